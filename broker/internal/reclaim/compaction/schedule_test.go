package compaction_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/await"
	"felix/netio/flow"
	"felix/wal/faultfs"
)

const pacedBytesPerSec, pacedMemoryBytes = 1 << 10, 1 << 20

// A pacedBroker has a cleaner with a simulated clock of its own, which advances when the cleaner sleeps.
type pacedBroker struct {
	*shardtest.Broker
	*compaction.Cleaner
	disk    *faultfs.Disk
	elapsed atomic.Int64
	log     strings.Builder
	onSleep func()
}

func newPacedBroker(t *testing.T) *pacedBroker {
	durable := shardtest.OnSimulatedDisk()
	durable.WAL.Now = func() time.Time { return time.Unix(1<<30, 0) } // a pause never expires
	b := &pacedBroker{disk: durable.WAL.FS.(*faultfs.Disk), onSleep: func() {}}
	b.Broker = shardtest.Open(t, shardtest.Options{Cores: 1}, durable)
	b.Cleaner = compaction.New(compaction.Config{
		Hosts: b.Hosts, Log: slog.New(slog.NewTextHandler(&b.log, nil)),
		MemoryBytes: func() int64 { return pacedMemoryBytes },
		BytesPerSec: func() int64 { return pacedBytesPerSec },
		Elapsed:     func() time.Duration { return time.Duration(b.elapsed.Load()) },
		Sleep: func(_ context.Context, d time.Duration) bool {
			b.onSleep()
			b.elapsed.Add(int64(max(d, 0)))
			return true
		},
	})
	var running sync.WaitGroup
	running.Go(func() { b.Cleaner.Run(t.Context()) })
	t.Cleanup(running.Wait)
	return b
}

// newShard returns a compacted shard with the given number of distinct keys.
func (b *pacedBroker) newShard(tenant, name string, keys int) *shard.Shard {
	s := b.Stream(model.StreamConfig{
		Tenant: tenant, Name: name, Durable: true,
		Compaction: model.Compaction{Policy: model.CleanupCompact, MaxLag: 10 * time.Hour},
	}).Shards()[0]
	var pairs []string
	for i := range keys {
		pairs = append(pairs, fmt.Sprint("key-", i), "value")
	}
	for batch := range slices.Chunk(pairs, 2000) {
		shardtest.Check(b.T, "outcome", b.Publish(s, compactiontest.Updates(batch...)).Outcome, model.Appended)
	}
	b.On(s, func(*core.Loop) {})
	return s
}

var eventually = await.Poller{Timeout: 20 * time.Second, Interval: time.Millisecond}.Until

func TestTenantsTakeTurns(t *testing.T) {
	b := newPacedBroker(t)
	var shards, order []*shard.Shard
	for i, tenant := range strings.Split("aaaaaabb", "") {
		shards = append(shards, b.newShard(tenant, fmt.Sprint(i), 1))
	}
	allQueued, release := context.WithCancel(t.Context())
	b.onSleep = func() {
		<-allQueued.Done()
		order = append(order, shards[slices.IndexFunc(shards, func(s *shard.Shard) bool { return b.Status(s).IsRunning })])
	}
	var passes sync.WaitGroup
	for _, s := range shards {
		passes.Go(func() { shardtest.Check(t, "error", b.Compact(t.Context(), s), nil) })
		eventually(t, "the pass is queued", func() bool {
			b.elapsed.Add(1)
			return b.Status(s).DueFor > 0
		})
	}
	release()
	passes.Wait()
	tenants := ""
	for _, s := range slices.Compact(order) {
		tenants += s.Tenant().Name
	}
	shardtest.Check(t, "order of the passes", tenants, "ababaaaa")
}

func TestPassKeepsToItsRateAndChargesItsMemory(t *testing.T) {
	b := newPacedBroker(t)
	s := b.newShard("a", "table", 30_000) // several times the keys that fit
	memory := b.Hosts[0].Config().Tenants.Memory
	var charges []int64
	b.onSleep = func() { charges = append(charges, memory.Bytes(flow.MemoryCleaner)) }
	shardtest.Check(t, "error", b.Compact(t.Context(), s), nil)

	bytes := b.Counters.ReadBytes.Load() + b.Counters.WrittenBytes.Load()
	rate := float64(bytes) / time.Duration(b.elapsed.Load()).Seconds()
	if !(rate > 0.99*pacedBytesPerSec && rate < 1.01*pacedBytesPerSec) {
		t.Errorf("processed %d bytes at %.0f bytes/s", bytes, rate)
	}
	// A small shard gets a quarter of the memory, and its buffers come on top.
	if least, most := slices.Min(charges), slices.Max(charges); least < pacedMemoryBytes/5 || most > pacedMemoryBytes {
		t.Errorf("the charge ranged from %d to %d bytes", least, most)
	}
	shardtest.Check(t, "charge after the pass", memory.Bytes(flow.MemoryCleaner), 0)
}

func TestPersistentFailureIsLoggedOnceAndStalls(t *testing.T) {
	b := newPacedBroker(t)
	s := b.newShard("a", "table", 10)
	b.disk.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpRead {
			return syscall.ENOMEM
		}
		return nil
	})
	for _, want := range []bool{false, false, true} {
		if b.Compact(t.Context(), s) == nil {
			t.Fatal("the pass has succeeded")
		}
		b.elapsed.Add(int64(20 * time.Second))
		shardtest.Check(t, "stalled", b.Status(s).IsStalled(), want)
	}
	shardtest.Check(t, "failures", b.Counters.Failures.Load(), 3)
	shardtest.Check(t, "log lines", strings.Count(b.log.String(), "stream=table"), 1)
	shardtest.Check(t, "charge", b.Hosts[0].Config().Tenants.Memory.Bytes(flow.MemoryCleaner), 0)
	b.disk.InjectFaults(nil)
	shardtest.Check(t, "error", b.Compact(t.Context(), s), nil)
	shardtest.Check(t, "status", b.Status(s), compaction.Status{})
}

// A repeated failure would pause the shard for many times the duration of its pass.
func TestLossAndReturnOfLeadershipIsNoFailure(t *testing.T) {
	b := newPacedBroker(t)
	s := b.newShard("a", "table", 10)
	b.onSleep = func() { s.ServingPeriod.Add(1) }
	for range 2 {
		if err := b.Compact(t.Context(), s); !errors.Is(err, model.ErrNotLeader) {
			t.Fatal(err)
		}
		shardtest.Check(t, "status", b.Status(s), compaction.Status{})
	}
	shardtest.Check(t, "failures", b.Counters.Failures.Load(), 0)
	shardtest.Check(t, "log", b.log.String(), "")
}

func TestOnlyALongPauseStalls(t *testing.T) {
	b := newPacedBroker(t)
	s := b.newShard("a", "table", 10)
	s.Move.Progress.Store(&model.MoveProgress{Generation: 1})
	for _, want := range []bool{false, false, true} {
		if err := b.Compact(t.Context(), s); !errors.Is(err, shard.ErrHistoryPaused) {
			t.Fatal(err)
		}
		shardtest.Check(t, "stalled", b.Status(s).IsStalled(), want)
		b.elapsed.Add(int64(40 * time.Minute))
	}
	shardtest.Check(t, "failures", b.Counters.Failures.Load(), 0)
	shardtest.Check(t, "log", b.log.String(), "")
}

func TestSlowPassStallsAfterTheMaximumLag(t *testing.T) {
	b := newPacedBroker(t)
	b.onSleep = func() { <-t.Context().Done() }
	overdue := b.newShard("a", "overdue", 10)
	b.Advance(6 * time.Hour)
	due := b.newShard("a", "due", 10)
	b.Advance(6 * time.Hour)
	eventually(t, "both shards wait", func() bool {
		b.Advance(time.Second)
		b.elapsed.Add(1)
		return b.Status(overdue).IsOverdue && b.Status(due).DueFor > 0
	})
	shardtest.Check(t, "stalled at once", b.Status(overdue).IsStalled(), false)
	b.elapsed.Add(int64(time.Minute))
	shardtest.Check(t, "stalled after a minute", b.Status(overdue).IsStalled(), true)
	shardtest.Check(t, "stalled within the maximum lag", b.Status(due).IsStalled(), false)
}
