package cache

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// commitOf returns a commit that sets a key to a number, or deletes the key if the number is 0.
func commitOf(key, number int) *shard.Append {
	a := shardtest.Payloads(fmt.Sprintf("%d=%d", key, number))
	a.Commit = &shard.Commit{Changes: []shard.StateChange{{Key: fmt.Append(nil, key), Value: fmt.Append(nil, number), Delete: number == 0}}}
	return a
}

// checkCommits compares the key-value state of a shard with a replay of its commits' records.
func checkCommits(t *testing.T, b *Broker, s *shard.Shard, when string) (events int) {
	t.Helper()
	last := map[int]model.Record{}
	for at := record.Offset(0); ; {
		page, next, err := inspect.Read(context.Background(), s, at, 0, 0, 0)
		if err != nil {
			t.Fatal(err)
		}
		if len(page) == 0 {
			break
		}
		for _, r := range page {
			var key, number int
			if n, _ := fmt.Sscanf(string(r.Payload), "%d=%d", &key, &number); n == 2 {
				last[key] = r
				events++
			}
		}
		at = next
	}
	b.On(s, func(*core.Loop) {
		store := storeOf(s)
		for key := range 20 {
			e := store.Lookup(false, fmt.Append(nil, key), 0)
			r, ok := last[key]
			deleted := string(r.Payload) == fmt.Sprintf("%d=0", key)
			if e.Found != (ok && !deleted) || e.Found && e.Version != r.Offset {
				t.Errorf("%s: key %d is %+v, its last event is %q at %d", when, key, e, r.Payload, r.Offset)
			}
		}
	})
	return events
}

// Commits run concurrently with publishes, through random power cuts. Every surviving record has
// its changes, and every change has its record.
func TestCommitsAreAtomic(t *testing.T) {
	cuts := uint64(30)
	if testing.Short() {
		cuts = 5
	}
	for seed := range cuts {
		rng := rand.New(rand.NewPCG(seed, 8))
		disk := faultfs.New(256 << 20)
		d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{},
			// smaller than two commits
			WAL: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 150}}
		b := Open(t, shardtest.Options{SkipOwnerChecks: true}, d)
		s := b.Stream(model.StreamConfig{Name: "s", Durable: true, FsyncMode: wal.Mode(seed % 3)}).Shards()[0]
		var cut atomic.Pointer[faultfs.Disk]
		var left, acked atomic.Int64
		left.Store(int64(50 + rng.IntN(400)))
		before := int64(0)
		disk.OnOp(func(faultfs.Op) {
			if left.Add(-1) == 0 {
				before = acked.Load()
				cut.Store(disk.Crash(faultfs.CrashMode(seed%5), rand.New(rand.NewPCG(seed, 9))))
			}
		})
		var work sync.WaitGroup
		for range 4 {
			rng := rand.New(rand.NewPCG(rng.Uint64(), 1))
			work.Go(func() {
				for cut.Load() == nil {
					if rng.IntN(3) == 0 {
						b.Publish(s, shardtest.Payloads("nothing"))
						continue
					}
					if a := b.Publish(s, commitOf(rng.IntN(20), rng.IntN(5))); a.Outcome == model.Appended {
						acked.Add(1)
					}
				}
			})
		}
		work.Wait()
		checkCommits(t, b, s, fmt.Sprintf("seed %d, before", seed))
		b.Close()
		d.WAL.FS = cut.Load()
		b = Open(t, shardtest.Options{SkipOwnerChecks: true}, d)
		s = b.Stream(model.StreamConfig{Name: "s"}).Shards()[0]
		shardtest.Check(t, "warnings", fmt.Sprint(b.Warnings), "[]")
		if n := checkCommits(t, b, s, fmt.Sprintf("seed %d, after", seed)); int64(n) < before {
			t.Errorf("seed %d: %d commits are left, %d were acknowledged", seed, n, before)
		}
		b.Close()
	}
}

// Of several writers that expect the same offset, exactly one succeeds. The others write nothing
// and learn the next offset once it is committed.
func TestExpectedOffsetAdmitsOneWriter(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir()}
	gate := shardtest.Stuck(&d.WAL)
	b := Open(t, shardtest.Options{}, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	done := make(shardtest.Completion, 10)
	b.On(s, func(l *core.Loop) {
		for i := range 3 {
			a := commitOf(1, 1+i)
			a.Commit.HasExpectedOffset, a.Done = true, done
			s.Append(l, a)
		}
	})
	b.On(s, func(*core.Loop) { shardtest.Check(t, "responses before anything is durable", len(done), 0) })
	close(gate)
	for i, want := range []model.Outcome{model.Appended, model.OffsetMismatch, model.OffsetMismatch} {
		a := b.Wait(done)
		shardtest.Check(t, fmt.Sprint("outcome of ", i), a.Outcome, want)
		shardtest.Check(t, "offset", a.BaseOffset, record.Offset(min(i, 1)))
	}
	a := shardtest.Payloads("x", "y")
	a.Commit = &shard.Commit{HasExpectedOffset: true, ExpectedOffset: 1}
	shardtest.Check(t, "outcome", b.Publish(s, a).Outcome, model.Appended)
	shardtest.Check(t, "outcome of the same again", b.Publish(s, a).Outcome, model.OffsetMismatch)
	shardtest.Check(t, "next offset", a.BaseOffset, 3)
	shardtest.Check(t, "events", checkCommits(t, b, s, "after"), 1)
}
