package queue

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

const testPurgeAfter = 8 * time.Hour

// A purgeFixture is a broker on a simulated disk, with a wall clock that survives restarts.
type purgeFixture struct {
	*broker
	disk       shardtest.Durable
	wallMicros atomic.Int64
}

func newPurgeFixture(t *testing.T, diskBytes int64) *purgeFixture {
	f := &purgeFixture{}
	f.disk = shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{}, WAL: wal.Options{
		FS: faultfs.New(diskBytes), SegmentBytes: 512 << 10, ReserveBytes: 1 << 20, SpareSegments: -1,
	}}
	f.wallMicros.Store(time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).UnixMicro())
	f.start(t)
	return f
}

func (f *purgeFixture) start(t testing.TB) {
	host := shard.HostConfig{PurgeAfter: testPurgeAfter, NowMicros: f.wallMicros.Load}
	f.broker = openBroker(t, shardtest.Options{SkipOwnerChecks: true, Host: host}, f.disk)
}

// restart stops and starts the broker. Unless checkpoint is set, it stops without a checkpoint.
func (f *purgeFixture) restart(checkpoint bool) {
	f.T.Helper()
	if !checkpoint {
		_ = f.Hosts[0].RunOffCore(func(*core.Loop) { shard.SkipCheckpointsForTest(shard.FindLane(f.Hosts, 0)) })
	}
	shardtest.Check(f.T, "error of the shutdown", f.Close(), nil)
	f.start(f.T)
	shardtest.Check(f.T, "warnings", fmt.Sprint(f.Warnings), "[]")
}

func (f *purgeFixture) cache(name string) *shard.Shard {
	return f.Stream(model.StreamConfig{Name: name, Kind: model.KindCache, Durable: true}).Shards()[0]
}

func (f *purgeFixture) queue() *shard.Shard {
	return f.Stream(model.StreamConfig{Name: "q", Durable: true}).Shards()[0]
}

// pass lets time pass, and waits for the scan and the rewrites that follow.
func (f *purgeFixture) pass(s *shard.Shard, d time.Duration) {
	f.T.Helper()
	f.On(s, func(*core.Loop) {}) // the first loop pass arms the timers
	f.wallMicros.Add(d.Microseconds())
	f.Advance(d)
	f.On(s, func(*core.Loop) {})
	f.Eventually(s, "the rewrites end", func(*core.Loop) bool {
		return s.Changelog().Stats().CoreRewrites == 0
	})
}

// changelogHolds reports whether a retained change or a snapshot slot of the shard's changelog
// contains marker.
func (f *purgeFixture) changelogHolds(s *shard.Shard, marker string) (found bool) {
	f.T.Helper()
	log, id := s.Lane().Log(), s.ID()
	if s.Stream().Config.Kind != model.KindCache {
		id |= model.ChangelogIDBit
	}
	state, _ := log.ShardSnapshotOffCore(id)
	for at := state.Start; at < state.End; at++ {
		change, err := log.ReadRecordOffCore(id, at, nil)
		shardtest.Check(f.T, "error of reading a change", err, nil)
		found = found || bytes.Contains(change, []byte(marker))
	}
	for _, slot := range state.Slots {
		value, _, _, err := log.ReadSnapshotSlotOffCore(id, slot.Slot)
		shardtest.Check(f.T, "error of reading a slot", err, nil)
		found = found || bytes.Contains(value, []byte(marker))
	}
	return found
}

// deadLetter publishes a record and makes it a dead letter of group "g".
func (f *purgeFixture) deadLetter(payload string) record.Offset {
	f.T.Helper()
	s := f.queue()
	offset := f.Publish(s, shardtest.Payloads(payload)).BaseOffset
	must(f.T, s, &Poll{MaxRecords: 1}).Release()
	must(f.T, s, &Settle{Op: DeadLetter, Offset: offset})
	return offset
}

func (f *purgeFixture) deadLetterPayloads() (all []string) {
	f.T.Helper()
	s := f.queue()
	for _, letter := range must(f.T, s, &Admin{Op: ListDeadLetters}).DeadLetters {
		dead, err := ReadDeadLetterOffCore(context.Background(), s, letter)
		if err != nil {
			f.T.Fatal(err)
		}
		all = append(all, string(dead.Payload))
	}
	return all
}

func TestDeletedDataLeavesChangelogInTime(t *testing.T) {
	const marker = "SECRET!!"
	for _, test := range []struct {
		name   string
		queue  bool
		delete func(f *purgeFixture, s *shard.Shard)
	}{
		{"overwritten value", false, func(f *purgeFixture, s *shard.Shard) {
			f.put(s, "k", marker, 0)
			f.put(s, "k", "new", 0)
		}},
		{"deleted key in a checkpoint", false, func(f *purgeFixture, s *shard.Shard) {
			f.put(s, marker, marker, 0)
			f.On(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() })
			f.doCache(s, &cache.Request{Op: cache.DeleteValue, Key: []byte(marker)})
		}},
		{"expired key", false, func(f *purgeFixture, s *shard.Shard) {
			f.put(s, marker, marker, time.Second)
			f.pass(s, 3*time.Second)
			f.Eventually(s, "the key is deleted", func(*core.Loop) bool {
				return s.Charged.Keys == 1 && s.Changelog().CommittedOffset() == s.Changelog().NextOffset()
			})
		}},
		{"overwritten counter", false, func(f *purgeFixture, s *shard.Shard) {
			const encodedAsMarker = 0x2121544552434553
			f.doCache(s, &cache.Request{Op: cache.AddCounter, Key: []byte("n"), Delta: encodedAsMarker})
			f.doCache(s, &cache.Request{Op: cache.AddCounter, Key: []byte("n"), Delta: 1})
		}},
		{"discarded dead letter", true, func(f *purgeFixture, s *shard.Shard) {
			must(f.T, s, &Admin{Op: DiscardDeadLetter, Offset: f.deadLetter(marker)})
		}},
		{"redriven and settled dead letter", true, func(f *purgeFixture, s *shard.Shard) {
			offset := f.deadLetter(marker)
			must(f.T, s, &Admin{Op: Redrive, Offset: offset})
			f.pass(s, testPurgeAfter) // the record still needs its copy
			must(f.T, s, &Poll{MaxRecords: 1}).Release()
			must(f.T, s, &Settle{Op: Ack, Offset: offset})
		}},
		{"deleted group", true, func(f *purgeFixture, s *shard.Shard) {
			must(f.T, s, &Admin{Header: Header{Group: marker}, Op: Configure})
			must(f.T, s, &Admin{Header: Header{Group: marker}, Op: Delete})
		}},
	} {
		for _, interruption := range []string{"none", "restart", "crash"} {
			t.Run(test.name+"/"+interruption, func(t *testing.T) {
				f := newPurgeFixture(t, 64<<20)
				target := func() *shard.Shard { return f.cache("c") }
				if test.queue {
					target = f.queue
					f.deadLetter("kept")
					f.Trim(target(), 1) // only the changelog has the record now
				} else {
					f.put(target(), "kept", "kept", 0)
				}
				test.delete(f, target())

				f.pass(target(), testPurgeAfter/2)
				shardtest.Check(t, "data is present before the rewrite is due",
					f.changelogHolds(target(), marker), true)
				if interruption != "none" {
					f.restart(interruption == "restart")
				}
				f.pass(target(), testPurgeAfter*3/8)
				shardtest.Check(t, "data is present after the rewrite is due",
					f.changelogHolds(target(), marker), false)

				f.restart(false)
				s := target()
				f.On(s, func(*core.Loop) {
					shardtest.Check(t, "time of the oldest deletion", s.Changelog().Stats().OldestDeletionMicros, 0)
				})
				if test.queue {
					shardtest.Check(t, "dead letters", fmt.Sprint(f.deadLetterPayloads()), "[kept]")
				} else {
					shardtest.Check(t, "value", string(f.get(s, "kept").Result), "kept")
				}
			})
		}
	}
}

func TestCacheIsRewrittenOncePerDeletion(t *testing.T) {
	f := newPurgeFixture(t, 64<<20)
	s := f.cache("c")
	copies := &s.Host().Changelogs.Counters.ValuesRewritten
	for i := range 20 {
		f.put(s, fmt.Sprint(i), strings.Repeat("v", 1000), 0)
	}
	f.pass(s, 2*testPurgeAfter)
	shardtest.Check(t, "error of a forced rewrite", s.Host().RewriteChangelogsOffCore(t.Context()), nil)
	shardtest.Check(t, "copies without a deletion", copies.Load(), 0)
	f.On(s, func(*core.Loop) {
		shardtest.Check(t, "changelogs left to scan", s.Changelog().Stats().IsTracked, false)
	})

	f.put(s, "0", "new", 0)
	for range 3 {
		f.pass(s, testPurgeAfter)
		shardtest.Check(t, "copies after an overwrite", copies.Load(), 20)
	}
}

func TestGarbageOfSmallChangelogsAddsUp(t *testing.T) {
	const limit, shards = 200 << 10, 3 * changelog.MaxFullRewrites
	f := newPurgeFixture(t, 64<<20)
	first := f.cache("0")
	f.On(first, func(*core.Loop) { first.Host().Changelogs.GarbageLimitBytes = limit })
	write := func(from, to int) (logBytes int64) {
		for i := from; i < to; i++ {
			f.put(f.cache(fmt.Sprint(i)), "k", strings.Repeat("v", 10<<10), 0)
			f.put(f.cache(fmt.Sprint(i)), "k", "small", 0)
		}
		f.pass(first, changelog.MaxScanInterval)
		for i := range to {
			logBytes += first.Lane().Log().ContentsOffCore(f.cache(fmt.Sprint(i)).ID()).Bytes
		}
		return logBytes
	}
	if kept := write(0, 10); kept < 100<<10 {
		t.Errorf("below the limit, the logs have %d bytes, want all of their history", kept)
	}
	if kept := write(10, shards); kept > limit/2 {
		t.Errorf("above the limit, the logs have %d bytes, want at most %d", kept, limit/2)
	}
}

func TestOverwrittenValuesFreeFullDisk(t *testing.T) {
	t.Parallel()
	f := newPurgeFixture(t, 6<<20)
	s := f.cache("c")
	f.put(s, "kept", "kept", 0)
	overwrite := func() model.Outcome {
		return f.doCache(s, &cache.Request{Op: cache.PutValue, Key: []byte("k"), Value: make([]byte, 30<<10)}).Outcome
	}
	outcome := overwrite()
	for outcome == model.Succeeded {
		outcome = overwrite()
	}
	shardtest.Check(t, "outcome of the last put", outcome, model.DiskFull)
	f.Eventually(s, "the lane reports a full disk", func(*core.Loop) bool { return s.Lane().RejectsNewData() })
	f.pass(s, changelog.MaxScanInterval)
	f.Eventually(s, "the disk has space", func(*core.Loop) bool { return !s.Lane().RejectsNewData() })
	shardtest.Check(t, "outcome after the rewrite", overwrite(), model.Succeeded)
	shardtest.Check(t, "value", string(f.get(s, "kept").Result), "kept")
}

// An idleWatcher reads no events.
type idleWatcher struct{ cache.EventEncoder }

func (idleWatcher) OnWatching(*core.Loop, error) {}

func TestForcedRewrite(t *testing.T) {
	f := newPurgeFixture(t, 64<<20)
	s := f.cache("c")
	f.put(s, "k", "SECRET", 0)
	f.put(s, "k", "new", 0)
	shardtest.Check(t, "error", s.Host().RewriteChangelogsOffCore(t.Context()), nil)
	shardtest.Check(t, "the old value is present", f.changelogHolds(s, "SECRET"), false)

	// A shutdown ends a rewrite that waits for a watch, which has not read its initial value from the log.
	f.put(s, "k", "newer", 0)
	f.restart(true)
	s = f.cache("c")
	watch := &cache.Watch{
		Queue: new(fanout.Subscription), Key: "k", SendCurrentValues: true, Encoder: idleWatcher{}, Done: idleWatcher{},
	}
	f.On(s, func(l *core.Loop) { cache.StartWatch(l, s, watch) })
	result := make(chan error)
	go func() { result <- s.Host().RewriteChangelogsOffCore(t.Context()) }()
	f.Eventually(s, "the rewrite starts", func(*core.Loop) bool { return s.Changelog().Stats().IsRewriting })
	f.restart(true)
	shardtest.Check(t, "the error reports the shutdown", errors.Is(<-result, core.ErrClosed), true)
	s = f.cache("c")
	f.pass(s, testPurgeAfter)
	shardtest.Check(t, "copies after the restart", s.Host().Changelogs.Counters.ValuesRewritten.Load(), 1)
}
