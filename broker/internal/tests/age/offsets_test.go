package age

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal"
	"felix/wal/record"
)

func TestOffsetsCrossPowersOfTwo(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t)
		limits := []record.Offset{1 << 31, 1 << 32, 1 << 53}
		starts := map[uint64]record.Offset{}
		for _, limit := range limits {
			f.createTieredStream(fmt.Sprint(limit))
			starts[f.streamOn(0, fmt.Sprint(limit)).Shards()[0].ID()] = limit - 2
		}
		f.restartAtOffsets(starts)
		f.formCluster()
		for _, limit := range limits {
			w := newWorkload(f, fmt.Sprint(limit))
			w.runRound()
			w.leapTo(w.age() + 2*day)
			w.runRound()
			w.checkAcknowledged()
			if next := w.subscription.Positions()[0]; next <= limit {
				t.Errorf("the next offset is %d, want more than %d", next, limit)
			}
		}
	})
}

func (f *fixture) streamOn(brokerIndex int, name string) *shard.Stream {
	s, err := unstable.Catalog(f.brokers[brokerIndex]).Streams.Get(tenant, "default", name)
	f.must(err)
	return s
}

// restartAtOffsets restarts a standalone broker, whose empty shards with the given IDs then begin at the offsets.
func (f *fixture) restartAtOffsets(starts map[uint64]record.Offset) {
	path := datadir.LanePath(filepath.Join(f.brokers[0].DataDir(), "lanes"), 0)
	f.must(f.brokers[0].Close())
	f.brokers = nil
	log, _, err := wal.Open(path, wal.Options{Now: f.now, SegmentBytes: 1 << 20})
	f.must(err)
	for id, start := range starts {
		f.must(log.SetStart(id, start, wal.Periodic, 0))
	}
	f.must(log.Close())
	f.addBroker()
}

// Each leader of an in-memory stream uses the next range of offsets, and the first range follows the last range.
func TestWrapOfInMemoryOffsetsEndsSubscriptionsWithAnError(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.formCluster()
		ctx, cancel := context.WithTimeout(f.ctx, time.Minute)
		defer cancel()
		c := f.dial(client.TCP)
		f.must(c.CreateStream(ctx, "live", client.StreamOptions{InMemory: true}))
		memnet.Advance(time.Second)
		for i := range f.brokers {
			origin := f.streamOn(i, "live").Origin()
			origin.BaseOffset = (shard.InMemoryTermsBeforeWrap - 2) * shard.InMemoryOffsetsPerTerm
			f.streamOn(i, "live").SetOrigin(origin)
		}
		f.moveLeader("live")
		subscription, err := c.Subscribe(ctx, "live")
		f.must(err)
		f.moveLeader("live")
		_, err = subscription.Next(ctx)
		if cursor, ok := errors.AsType[*client.CursorError](err); !ok || !cursor.InFuture {
			t.Errorf("the subscription returned %v, want an offset beyond the end", err)
		}
		subscription, err = c.Subscribe(ctx, "live")
		f.must(err)
		f.must(errorOf(c.Publish(ctx, "live", nil)))
		if m, err := subscription.Next(ctx); err != nil || m.Offset != 0 {
			t.Errorf("a new subscription returned offset %d and %v, want offset 0", m.Offset, err)
		}
	})
}

// moveLeader makes another broker the leader of the stream's first shard.
func (f *fixture) moveLeader(stream string) {
	for i := range f.brokers {
		if s := f.streamOn(i, stream).Shards()[0]; s.ServedLocally() {
			next := (i + 1) % len(f.brokers)
			f.request(fmt.Sprintf("POST /v1/cluster/lanes/%d/move", s.LaneID()), `{"node": "broker-%d"}`, next+1)
			f.eventually("the leader has moved", f.streamOn(next, stream).Shards()[0].ServedLocally)
			return
		}
	}
	f.fatalf("the stream %s has no leader", stream)
}
