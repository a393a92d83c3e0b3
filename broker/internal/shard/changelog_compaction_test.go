package shard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

const testPurgeAfter = 8 * time.Hour

// A purgeFixture is a broker on a simulated disk, with a wall clock that survives restarts.
type purgeFixture struct {
	*broker
	disk       durable
	wallMicros atomic.Int64
}

func newPurgeFixture(t *testing.T, diskBytes int64) *purgeFixture {
	f := &purgeFixture{}
	f.disk = durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{
		FS: faultfs.New(diskBytes), SegmentBytes: 512 << 10, ReserveBytes: 1 << 20, SpareSegments: -1,
	}}
	f.wallMicros.Store(time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).UnixMicro())
	f.start(t)
	return f
}

func (f *purgeFixture) start(t testing.TB) {
	host := HostConfig{PurgeAfter: testPurgeAfter, NowMicros: f.wallMicros.Load}
	f.broker = openBroker(t, options{skipOwnerChecks: true, host: host}, f.disk)
}

// restart stops and starts the broker. Unless checkpoint is set, it stops without a checkpoint.
func (f *purgeFixture) restart(checkpoint bool) {
	f.t.Helper()
	if !checkpoint {
		_ = f.hosts[0].RunOffCore(func(*core.Loop) { clear(f.hosts[0].lanes[0].shardsWithChangelog) })
	}
	check(f.t, "error of the shutdown", f.close(), nil)
	f.start(f.t)
	check(f.t, "warnings", fmt.Sprint(f.warnings), "[]")
}

func (f *purgeFixture) cache(name string) *Shard {
	return f.stream(model.StreamConfig{Name: name, Kind: model.KindCache, Durable: true}).Shards()[0]
}

func (f *purgeFixture) queue() *Shard {
	return f.stream(model.StreamConfig{Name: "q", Durable: true}).Shards()[0]
}

// pass lets time pass, and waits for the scan and the compactions that follow.
func (f *purgeFixture) pass(s *Shard, d time.Duration) {
	f.t.Helper()
	f.on(s, func(*core.Loop) {}) // the first loop pass arms the timers
	f.wallMicros.Add(d.Microseconds())
	f.advance(d)
	f.on(s, func(*core.Loop) {})
	f.eventually(s, "the compactions end", func(*core.Loop) bool {
		return s.Changelog().Stats().CoreCompactions == 0
	})
}

// changelogHolds reports whether a retained change or a snapshot slot of the shard's changelog
// contains marker.
func (f *purgeFixture) changelogHolds(s *Shard, marker string) (found bool) {
	f.t.Helper()
	log, id := s.log.lane.Log(), s.log.id
	if s.stream.Config.Kind != model.KindCache {
		id |= model.ChangelogIDBit
	}
	state, _ := log.ShardSnapshotOffCore(id)
	for at := state.Start; at < state.End; at++ {
		change, err := log.ReadRecordOffCore(id, at, nil)
		check(f.t, "error of reading a change", err, nil)
		found = found || bytes.Contains(change, []byte(marker))
	}
	for _, slot := range state.Slots {
		value, _, _, err := log.ReadSnapshotSlotOffCore(id, slot.Slot)
		check(f.t, "error of reading a slot", err, nil)
		found = found || bytes.Contains(value, []byte(marker))
	}
	return found
}

// deadLetter publishes a record and makes it a dead letter of group "g".
func (f *purgeFixture) deadLetter(payload string) record.Offset {
	f.t.Helper()
	s := f.queue()
	offset := f.publish(s, payloads(payload)).BaseOffset
	f.must(s, GroupRequest{MaxRecords: 1}).Release()
	f.must(s, GroupRequest{Op: GroupDeadLetter, Offset: offset})
	return offset
}

func (f *purgeFixture) deadLetterPayloads() (all []string) {
	f.t.Helper()
	s := f.queue()
	for _, letter := range f.must(s, GroupRequest{Op: GroupListDeadLetters}).DeadLetters {
		dead, err := s.DeadLetterOffCore(context.Background(), letter)
		if err != nil {
			f.t.Fatal(err)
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
		delete func(f *purgeFixture, s *Shard)
	}{
		{"overwritten value", false, func(f *purgeFixture, s *Shard) {
			f.put(s, "k", marker, 0)
			f.put(s, "k", "new", 0)
		}},
		{"deleted key in a checkpoint", false, func(f *purgeFixture, s *Shard) {
			f.put(s, marker, marker, 0)
			f.on(s, func(*core.Loop) { s.changelog.WriteFullCheckpoint() })
			f.doCache(s, &CacheRequest{Op: DeleteValue, Key: []byte(marker)})
		}},
		{"expired key", false, func(f *purgeFixture, s *Shard) {
			f.put(s, marker, marker, time.Second)
			f.pass(s, 3*time.Second)
			f.eventually(s, "the key is deleted", func(*core.Loop) bool {
				return s.cacheStore.Counts().ExpiringKeys == 0 && !s.cacheStore.HasUncommittedChanges()
			})
		}},
		{"overwritten counter", false, func(f *purgeFixture, s *Shard) {
			const encodedAsMarker = 0x2121544552434553
			f.doCache(s, &CacheRequest{Op: AddCounter, Key: []byte("n"), Delta: encodedAsMarker})
			f.doCache(s, &CacheRequest{Op: AddCounter, Key: []byte("n"), Delta: 1})
		}},
		{"discarded dead letter", true, func(f *purgeFixture, s *Shard) {
			f.must(s, GroupRequest{Op: GroupDiscardDeadLetter, Offset: f.deadLetter(marker)})
		}},
		{"redriven and settled dead letter", true, func(f *purgeFixture, s *Shard) {
			offset := f.deadLetter(marker)
			f.must(s, GroupRequest{Op: GroupRedrive, Offset: offset})
			f.pass(s, testPurgeAfter) // the record still needs its copy
			f.must(s, GroupRequest{MaxRecords: 1}).Release()
			f.must(s, GroupRequest{Op: GroupAck, Offset: offset})
		}},
		{"deleted group", true, func(f *purgeFixture, s *Shard) {
			f.must(s, GroupRequest{Op: GroupConfigure, Group: marker})
			f.must(s, GroupRequest{Op: GroupDelete, Group: marker})
		}},
	} {
		for _, interruption := range []string{"none", "restart", "crash"} {
			t.Run(test.name+"/"+interruption, func(t *testing.T) {
				f := newPurgeFixture(t, 64<<20)
				shard := func() *Shard { return f.cache("c") }
				if test.queue {
					shard = f.queue
					f.deadLetter("kept")
					f.trim(shard(), 1) // only the changelog has the record now
				} else {
					f.put(shard(), "kept", "kept", 0)
				}
				test.delete(f, shard())

				f.pass(shard(), testPurgeAfter/2)
				check(t, "data is present before the compaction is due", f.changelogHolds(shard(), marker), true)
				if interruption != "none" {
					f.restart(interruption == "restart")
				}
				f.pass(shard(), testPurgeAfter*3/8)
				check(t, "data is present after the compaction is due", f.changelogHolds(shard(), marker), false)

				f.restart(false)
				s := shard()
				f.on(s, func(*core.Loop) {
					check(t, "time of the oldest deletion", s.changelog.Stats().OldestDeletionMicros, 0)
				})
				if test.queue {
					check(t, "dead letters", fmt.Sprint(f.deadLetterPayloads()), "[kept]")
				} else {
					check(t, "value", string(f.get(s, "kept").Result), "kept")
				}
			})
		}
	}
}

func TestCacheIsRewrittenOncePerDeletion(t *testing.T) {
	f := newPurgeFixture(t, 64<<20)
	s := f.cache("c")
	copies := &s.host.Changelogs.Counters.ValuesCompacted
	for i := range 20 {
		f.put(s, fmt.Sprint(i), strings.Repeat("v", 1000), 0)
	}
	f.pass(s, 2*testPurgeAfter)
	check(t, "error of a forced compaction", s.host.CompactChangelogsOffCore(t.Context()), nil)
	check(t, "copies without a deletion", copies.Load(), 0)
	f.on(s, func(*core.Loop) { check(t, "changelogs left to scan", s.Changelog().Stats().IsTracked, false) })

	f.put(s, "0", "new", 0)
	for range 3 {
		f.pass(s, testPurgeAfter)
		check(t, "copies after an overwrite", copies.Load(), 20)
	}
}

func TestGarbageOfSmallChangelogsAddsUp(t *testing.T) {
	const limit, shards = 200 << 10, 3 * changelog.MaxFullCompactions
	f := newPurgeFixture(t, 64<<20)
	first := f.cache("0")
	f.on(first, func(*core.Loop) { first.host.Changelogs.GarbageLimitBytes = limit })
	write := func(from, to int) (logBytes int64) {
		for i := from; i < to; i++ {
			f.put(f.cache(fmt.Sprint(i)), "k", strings.Repeat("v", 10<<10), 0)
			f.put(f.cache(fmt.Sprint(i)), "k", "small", 0)
		}
		f.pass(first, changelog.MaxScanInterval)
		for i := range to {
			logBytes += first.log.lane.Log().ContentsOffCore(f.cache(fmt.Sprint(i)).ID()).Bytes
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
		return f.doCache(s, &CacheRequest{Op: PutValue, Key: []byte("k"), Value: make([]byte, 30<<10)}).Outcome
	}
	outcome := overwrite()
	for outcome == model.Succeeded {
		outcome = overwrite()
	}
	check(t, "outcome of the last put", outcome, model.DiskFull)
	f.eventually(s, "the lane reports a full disk", func(*core.Loop) bool { return s.log.lane.RejectsNewData() })
	f.pass(s, changelog.MaxScanInterval)
	f.eventually(s, "the disk has space", func(*core.Loop) bool { return !s.log.lane.RejectsNewData() })
	check(t, "outcome after the compaction", overwrite(), model.Succeeded)
	check(t, "value", string(f.get(s, "kept").Result), "kept")
}

func TestForcedCompaction(t *testing.T) {
	f := newPurgeFixture(t, 64<<20)
	s := f.cache("c")
	f.put(s, "k", "SECRET", 0)
	f.put(s, "k", "new", 0)
	check(t, "error", s.host.CompactChangelogsOffCore(t.Context()), nil)
	check(t, "the old value is present", f.changelogHolds(s, "SECRET"), false)

	// A shutdown ends a compaction that waits for a backup.
	f.put(s, "k", "newer", 0)
	s.log.lane.Log().PauseCompactionOffCore()
	result := make(chan error)
	go func() { result <- s.host.CompactChangelogsOffCore(t.Context()) }()
	f.eventually(s, "the compaction starts", func(*core.Loop) bool { return s.changelog.Stats().IsCompacting })
	f.restart(true)
	check(t, "the error reports the shutdown", errors.Is(<-result, core.ErrClosed), true)
	s = f.cache("c")
	f.pass(s, testPurgeAfter)
	check(t, "copies after the restart", s.host.Changelogs.Counters.ValuesCompacted.Load(), 1)
}

// A redriven record is read off the loop when it becomes a dead letter again, so compaction can move
// its copy after the read has been queued.
func TestMovedDeadLetterIsNotLost(t *testing.T) {
	f := newPurgeFixture(t, 64<<20)
	s := f.queue()
	offset := f.deadLetter("job")
	f.trim(s, offset+1)
	f.must(s, GroupRequest{Op: GroupRedrive, Offset: offset})
	poll := f.must(s, GroupRequest{MaxRecords: 1})
	check(t, "error of the compaction", s.host.CompactChangelogsOffCore(t.Context()), nil)
	done := make(groupDone, 1)
	f.on(s, func(*core.Loop) {
		r := &GroupRequest{Op: GroupDeadLetter, Group: "g", Offset: offset, Done: done, shard: s}
		s.groups.readForDeadLetter(r, poll.Claims[0].ChangelogCopyOffset)
	})
	poll.Release()
	check(t, "outcome", f.waitGroup(done).Outcome, model.Overloaded)
	f.must(s, GroupRequest{Op: GroupDeadLetter, Offset: offset})
	check(t, "dead letters", fmt.Sprint(f.deadLetterPayloads()), "[job]")
}
