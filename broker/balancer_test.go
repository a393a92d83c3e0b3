package broker

import (
	"context"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/api"
	"felix/client"
)

func TestGrowingClusterBalancesAStreamUnderLoad(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") != "1" {
		t.Skip("set FELIX_TEST_LONG=1")
	}
	for cores := 1; cores <= 2; cores++ {
		t.Run(fmt.Sprint(cores, " cores"), func(t *testing.T) { growUnderLoad(t, cores) })
	}
}

func growUnderLoad(t *testing.T, cores int) {
	const shards = 48
	f := newTestCluster(t)
	f.ctx = t.Context() // the test may outlast the usual timeout
	for name := range strings.SplitSeq("abcdef", "") {
		f.config(name).Cores = cores
	}
	f.addNodes("a")
	c := f.dial("a")
	f.must(c.CreateStream(f.ctx, "orders", client.StreamOptions{Shards: shards}))

	// Each publisher writes to its shards in turn, so that all shards grow at the same rate.
	const publishers = 4
	load, stop := context.WithCancel(f.ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	var published atomic.Int64
	for p := range publishers {
		wg.Go(func() {
			for i := p; load.Err() == nil; i += publishers {
				ack, err := c.Publish(f.ctx, "orders", make([]byte, 1024), client.ToShard(uint32(i%shards)))
				if err != nil || int(ack.Offset) != i/shards {
					t.Errorf("record %d of shard %d: offset %d, error %v", i/shards, i%shards, ack.Offset, err)
					return
				}
				published.Add(1)
				<-time.After(2 * time.Millisecond)
			}
		})
	}
	f.await("every shard has records", func() bool { return published.Load() > 50*shards })

	for _, added := range [][]string{{"b", "c"}, {"d", "e", "f"}} {
		start := time.Now()
		for _, name := range added {
			f.must(f.join(name, f.invite()))
		}
		var led, stored map[string]float64
		isAtRest := func(b *Broker) bool { return b.balancer.Status().AtRest }
		for isBalanced := false; !isBalanced; <-time.After(100 * time.Millisecond) {
			led, stored = f.measureBrokers("orders")
			isBalanced = slices.ContainsFunc(slices.Collect(maps.Values(f.brokers)), isAtRest) &&
				largestDeviation(led) <= 0.15 && largestDeviation(stored) <= 0.15
			if t.Failed() || time.Since(start) > 5*time.Minute {
				t.Fatalf("the brokers lead %v shards and store %v bytes", led, stored)
			}
		}
		t.Logf("%d brokers after %v, %d finished moves and %d publishes: shards led %v (%.1f %%), bytes %.0f (%.1f %%)",
			len(f.brokers), time.Since(start).Round(time.Second), len(f.brokers["a"].catalog.Moves.Finished()),
			published.Load(), led, 100*largestDeviation(led), slices.Sorted(maps.Values(stored)), 100*largestDeviation(stored))
	}
}

// measureBrokers returns the number of a stream's shards that each broker leads, and the live bytes in
// each broker's data lanes.
func (f *testCluster) measureBrokers(stream string) (led, stored map[string]float64) {
	led, stored = map[string]float64{}, map[string]float64{}
	for name, b := range f.brokers {
		led[name], stored[name] = 0, 0
		s, err := b.catalog.Streams.Get(DefaultName, DefaultName, stream)
		if err != nil {
			continue // the broker has just joined
		}
		for _, shard := range s.Shards() {
			if shard.ServedLocally() {
				led[name]++
			}
		}
		for _, lane := range b.store.Stats() {
			if lane.ID != api.CatalogLane {
				stored[name] += float64(lane.LiveBytes)
			}
		}
	}
	return led, stored
}

// largestDeviation returns the largest relative difference between a value and the mean.
func largestDeviation(values map[string]float64) (largest float64) {
	mean := 0.0
	for _, v := range values {
		mean += v / float64(len(values))
	}
	for _, v := range values {
		largest = max(largest, math.Abs(v/mean-1))
	}
	return largest
}
