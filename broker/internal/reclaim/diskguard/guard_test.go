package diskguard

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/broker/internal/transaction/participant"
	"felix/netio/memnet"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

const (
	diskSize    = 16 << 20
	recordBytes = 64 << 10
	// tick is the time for one record, which makes a rate of 256 KiB/s.
	tick = 250 * time.Millisecond
)

// A fixture runs a Guard and a cleaner on a simulated disk and a virtual clock.
type fixture struct {
	*shardtest.Broker
	disk *faultfs.Disk
	s    *shard.Shard // the shard whose limits are suspended

	isCoordinatorDown     atomic.Bool
	peerLimit, quotaLimit atomic.Int64

	mu           sync.Mutex
	participants map[txn.ID][]*shard.Shard
	aborted      []uint64 // producer IDs
}

func withFixture(t *testing.T, config model.StreamConfig, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{disk: faultfs.New(diskSize), participants: map[txn.ID][]*shard.Shard{}}
		f.peerLimit.Store(math.MaxInt64)
		f.quotaLimit.Store(math.MaxInt64)
		durable := shardtest.OnSimulatedDisk()
		durable.WAL = wal.Options{FS: f.disk, SegmentBytes: 512 << 10, FirstSegmentBytes: 512 << 10, KeepsHeadroom: true}
		f.Broker = shardtest.Open(t, shardtest.Options{
			Host: shard.HostConfig{Tenants: quota.NewTable(0)}, SkipOwnerChecks: true,
			Setup: func(h *shard.Host) { queue.Register(h, queue.Limits{}) },
		}, durable)
		f.s = f.create("a", "held", config).Shards()[0]
		compactiontest.Start(f.Broker, 1<<20)
		guard := New(Config{
			Hosts: f.Hosts, Abort: f.abort, Log: slog.New(slog.DiscardHandler),
			PeerLimitBytes:   func(uint64) int64 { return f.peerLimit.Load() },
			TenantLimitBytes: func(string) (int64, int64) { return f.quotaLimit.Load(), math.MaxInt64 },
		})
		ctx, stop := context.WithCancel(t.Context())
		var running sync.WaitGroup
		running.Go(func() { guard.Run(ctx) })
		defer running.Wait()
		defer stop()
		test(f)
	})
}

func (f *fixture) create(tenant, name string, config model.StreamConfig) *shard.Stream {
	config.Tenant, config.Name, config.Durable = tenant, name, true
	return f.Stream(config)
}

func (f *fixture) abort(ctx context.Context, _ txn.Key, id txn.ID) error {
	if f.isCoordinatorDown.Load() {
		return txn.ErrUnavailable
	}
	f.mu.Lock()
	f.aborted = append(f.aborted, id.Producer.ID)
	shards := f.participants[id]
	f.mu.Unlock()
	for _, s := range shards {
		if err := participant.End(ctx, s, txn.Marker{ID: id, Decision: txn.Abort}); err != nil {
			return err
		}
	}
	return nil
}

func (f *fixture) abortedProducers() []uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.aborted)
}

func (f *fixture) wantAborted(producers ...uint64) {
	f.T.Helper()
	if got := f.abortedProducers(); !slices.Equal(got, producers) {
		f.T.Errorf("the transactions of the producers %v were aborted, want %v", got, producers)
	}
}

// wait lets time pass on the clocks of the loops and of the bubble.
func (f *fixture) wait(d time.Duration) {
	for range d / tick {
		f.Advance(tick)
		memnet.Advance(tick)
	}
}

func batch(headers record.Headers, bytes int) *shard.Append {
	records := record.AppendWithAttributes(nil, "key", true, headers, make([]byte, bytes))
	return &shard.Append{Records: records, RecordCount: 1, HasAttributes: true}
}

// publish appends a record, and waits for a tick.
func (f *fixture) publish(s *shard.Shard, a *shard.Append) model.Outcome {
	done, err := s.AppendOffCore(a)
	shardtest.Check(f.T, "error", err, nil)
	for f.wait(tick); len(done) == 0; {
		f.wait(tick)
	}
	return <-done
}

func (f *fixture) fill(s *shard.Shard, bytes int) {
	for range bytes / recordBytes {
		shardtest.Check(f.T, "outcome", f.publish(s, batch(nil, recordBytes)), model.Appended)
	}
}

// begin opens a transaction with one record in each shard.
func (f *fixture) begin(producer uint64, shards ...*shard.Shard) txn.ID {
	id := txn.ID{Producer: txn.Producer{ID: producer}, Number: 1}
	f.mu.Lock()
	f.participants[id] = shards
	f.mu.Unlock()
	for _, s := range shards {
		compactiontest.Join(f.T, s, id)
		a := batch(nil, 1)
		a.Transaction = id
		shardtest.Check(f.T, "outcome in the transaction", f.publish(s, a), model.Appended)
	}
	return id
}

// work lets a group finish all available records except the first one of the shard.
func (f *fixture) work() {
	header := queue.Header{Group: "workers"}
	poll := &queue.Poll{Header: header, MaxRecords: 100, Lease: time.Hour}
	shardtest.Check(f.T, "error", queuetest.Do(f.T.Context(), f.s, poll), nil)
	for _, run := range poll.Claims {
		for offset := max(run.From, 1); offset < run.To; offset++ {
			ack := &queue.Settle{Header: header, Op: queue.Ack, Offset: offset, DeliveryID: poll.DeliveryID}
			shardtest.Check(f.T, "error", queuetest.Do(f.T.Context(), f.s, ack), nil)
		}
	}
}

var (
	bySize    = model.StreamConfig{Retention: model.Retention{MaxSizeBytes: 1 << 20}}
	byAge     = model.StreamConfig{Retention: model.Retention{MaxAge: 2 * time.Second}}
	bySettled = model.StreamConfig{Retention: model.Retention{SettledGroups: "workers"}}
	compacted = model.StreamConfig{Compaction: model.Compaction{Policy: model.CleanupCompact, MaxLag: 4 * time.Second}}
	tiered    = model.StreamConfig{Tiering: model.Tiering{IsEnabled: true}}
)

// TestNoPartyLetsAStreamFillTheDisk lists the ways in which one party can keep the limits of a stream from freeing
// space. Publishers offer more than the disk holds, and the disk must never become full.
func TestNoPartyLetsAStreamFillTheDisk(t *testing.T) {
	dieInTransaction := func(f *fixture) { f.begin(1, f.s) }
	publishID := func(f *fixture) {
		a := batch(record.AppendID(nil, "id"), 1)
		a.HasIDs = true
		f.publish(f.s, a)
	}
	delayRecord := func(f *fixture) {
		due := strconv.FormatInt(time.Now().Add(24*time.Hour).UnixMilli(), 10)
		f.publish(f.s, batch(record.AppendHeader(nil, record.DeliverAtHeader, due, false), 1))
	}
	var pin *wal.Pin
	for name, test := range map[string]struct {
		config     model.StreamConfig
		start      func(*fixture)
		repeat     func(*fixture)  // runs after each record
		isAborted  bool            // the transaction is aborted
		rejectsFor shard.HoldCause // the stream rejects publishes; otherwise it accepts all
	}{
		"transaction, retention by size": {config: bySize, start: dieInTransaction, isAborted: true},
		"transaction, retention by age":  {config: byAge, start: dieInTransaction, isAborted: true},
		"transaction, compaction":        {config: compacted, start: dieInTransaction, isAborted: true},
		"transaction, tiering":           {config: tiered, start: dieInTransaction, isAborted: true},
		"transaction, settled groups":    {config: bySettled, start: dieInTransaction, isAborted: true},
		"transaction that keeps writing": {
			config: bySize, start: dieInTransaction, isAborted: true,
			repeat: func(f *fixture) {
				a := batch(nil, 1)
				a.Transaction = txn.ID{Producer: txn.Producer{ID: 1}, Number: 1}
				f.publish(f.s, a)
			},
		},
		"transaction without a coordinator": {
			config: bySize, rejectsFor: shard.HeldByTransaction,
			start: func(f *fixture) {
				f.isCoordinatorDown.Store(true)
				f.begin(1, f.s)
			},
		},
		"message ID, retention by size":    {config: bySize, start: publishID},
		"message ID, retention by age":     {config: byAge, start: publishID, rejectsFor: shard.HeldByMessageIDs},
		"message ID, compaction":           {config: compacted, start: publishID, rejectsFor: shard.HeldByMessageIDs},
		"renewed lease, retention by size": {config: bySize, repeat: (*fixture).work},
		"renewed lease, settled groups": {
			config: bySettled, repeat: (*fixture).work, rejectsFor: shard.HeldByGroups,
		},
		"delayed record, retention by size": {config: bySize, start: delayRecord, repeat: (*fixture).work},
		"delayed record, settled groups": {
			config: bySettled, start: delayRecord, repeat: (*fixture).work, rejectsFor: shard.HeldByGroups,
		},
		"abandoned group, retention by size": {config: bySize, start: (*fixture).work},
		"abandoned group, settled groups": {
			config: model.StreamConfig{Retention: model.Retention{SettledGroups: "abandoned,workers"}},
			repeat: (*fixture).work, rejectsFor: shard.HeldByGroups,
		},
		"slow move, compaction": {config: compacted, rejectsFor: shard.HeldByMove, start: func(f *fixture) {
			f.s.Move.Progress.Store(&model.MoveProgress{Generation: 1})
		}},
		"retention that waits for compaction": {
			config: model.StreamConfig{
				Shards: 2, Retention: bySize.Retention,
				Compaction: model.Compaction{Policy: model.CleanupCompactDelete, MinLag: time.Hour},
			},
			start:      func(f *fixture) { f.s.Stream().SetGrowths([]model.Growth{{FromShards: 1, ToShards: 2}}) },
			rejectsFor: shard.HeldByCompaction,
		},
		"renewed pin": {
			config: bySize,
			start: func(f *fixture) {
				f.fill(f.s, 1<<20)
				pin, _ = f.s.Log().WAL().PinOffCore(nil)
			},
			repeat: func(f *fixture) { shardtest.Check(f.T, "error", pin.Renew(), nil) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, test.config, func(f *fixture) {
				if test.start != nil {
					test.start(f)
				}
				// The fixture has no offloader, and the groups of these cases have no consumer.
				endsWithAbort := test.isAborted && (test.config == tiered || test.config == bySettled)
				var rejectedFor shard.HoldCause
				for i := 0; i < diskSize*5/4/recordBytes && (!endsWithAbort || f.abortedProducers() == nil); i++ {
					overrun := f.s.Durable().Overrun()
					switch outcome := f.publish(f.s, batch(nil, recordBytes)); {
					case f.s.Log().WAL().DiskFullOffCore():
						f.T.Fatalf("the disk is full after %d records", i)
					case outcome == model.DiskFull && overrun != nil:
						rejectedFor = overrun.Cause
					case outcome != model.Appended:
						f.T.Fatalf("record %d has the outcome %v", i, outcome)
					}
					if test.repeat != nil {
						test.repeat(f)
					}
				}
				shardtest.Check(f.T, "cause of rejections", rejectedFor, test.rejectsFor)
				shardtest.Check(f.T, "aborted", f.abortedProducers() != nil, test.isAborted)
				f.fill(f.create("a", "other", model.StreamConfig{}).Shards()[0], 4*recordBytes)
			})
		})
	}
}

func TestStreamResumesWhenTheCoordinatorIsBack(t *testing.T) {
	config := bySize
	config.Shards = 16
	withFixture(t, config, func(f *fixture) {
		f.isCoordinatorDown.Store(true)
		shards := f.s.Stream().Shards()
		f.s.Stream().SetSettings(model.Settings{Retention: model.Retention{MaxSizeBytes: recordBytes}})
		f.begin(1, shards...)
		for i := range diskSize * 5 / 4 / recordBytes {
			f.publish(shards[i%len(shards)], batch(nil, recordBytes))
		}
		shardtest.Check(f.T, "the disk is full", f.s.Log().WAL().DiskFullOffCore(), false)
		shardtest.Check(f.T, "start of an open transaction", f.s.Log().Contents().Start, 0)
		f.isCoordinatorDown.Store(false)
		f.wait(5 * time.Second)
		f.wantAborted(1)
		for _, s := range shards {
			f.fill(s, recordBytes)
			shardtest.Check(f.T, "overrun", s.Durable().Overrun(), nil)
		}
	})
}

func TestOnlyTheTransactionThatHoldsTheSpaceIsAborted(t *testing.T) {
	withFixture(t, bySize, func(f *fixture) {
		f.begin(1, f.s)
		for i, other := range []struct {
			tenant string
			config model.StreamConfig
		}{{"a", bySize}, {"b", bySize}, {"a", model.StreamConfig{}}} {
			s := f.create(other.tenant, fmt.Sprint("healthy-", i), other.config).Shards()[0]
			f.begin(uint64(2+i), s)
			f.fill(s, 3<<19)
		}
		for i := 0; f.abortedProducers() == nil && i < diskSize/recordBytes; i++ {
			f.fill(f.s, recordBytes)
		}
		f.wait(5 * time.Second)
		f.wantAborted(1)
	})
}

// Another tenant or another program fills the disk. An abort would free less than the disk's reserve.
func TestFullDiskDoesNotAbortATransactionThatHoldsLittle(t *testing.T) {
	withFixture(t, bySize, func(f *fixture) {
		id := f.begin(1, f.s)
		f.fill(f.s, 5<<18)
		other := f.create("b", "greedy", model.StreamConfig{}).Shards()[0]
		for f.publish(other, batch(nil, recordBytes)) == model.Appended {
		}
		f.wait(5 * time.Second)
		f.wantAborted()
		compactiontest.End(f.T, f.s, id, txn.Commit)
	})
}

func TestTransactionIsNotAbortedWhileRetentionIsPaused(t *testing.T) {
	withFixture(t, bySize, func(f *fixture) {
		f.Hosts[0].IsRetentionPaused.Store(true)
		f.quotaLimit.Store(1 << 20)
		f.begin(1, f.s)
		f.fill(f.s, 4<<20)
		f.wantAborted()
		f.Hosts[0].IsRetentionPaused.Store(false)
		f.wait(3 * time.Second)
		f.wantAborted(1)
	})
}

func TestEachLimitAbortsATransactionAndFreesItsRecords(t *testing.T) {
	for name, lower := range map[string]func(*fixture){
		"quota":         func(f *fixture) { f.quotaLimit.Store(1 << 20) },
		"small replica": func(f *fixture) { f.peerLimit.Store(1 << 20) },
		"full disk": func(f *fixture) {
			f.isCoordinatorDown.Store(true)
			f.disk.ConsumeSpace(diskSize)
			other := f.create("a", "other", model.StreamConfig{}).Shards()[0]
			for f.publish(other, batch(nil, recordBytes)) == model.Appended {
			}
			f.isCoordinatorDown.Store(false)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, bySize, func(f *fixture) {
				f.begin(1, f.s)
				f.fill(f.s, 4<<20)
				f.wantAborted()
				lower(f)
				f.wait(3 * time.Second)
				f.wantAborted(1)
				if bytes := f.s.Log().Contents().Bytes; bytes > 3<<19 {
					f.T.Errorf("the shard still has %d bytes", bytes)
				}
			})
		})
	}
}

func TestNoTransactionIsAbortedWhileRetentionIsPaused(t *testing.T) {
	withFixture(t, bySize, func(f *fixture) {
		f.s.Host().IsRetentionPaused.Store(true)
		f.quotaLimit.Store(1)
		f.begin(1, f.s)
		f.fill(f.s, 6<<20)
		f.wantAborted()
		f.s.Host().IsRetentionPaused.Store(false)
		f.wait(10 * time.Second)
		f.wantAborted(1)
	})
}
