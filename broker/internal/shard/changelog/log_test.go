package changelog_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A tally is a simple state machine that maps keys to numbers. A change is (u8 key, u32 version,
// u32 number, padding), and the number 0 deletes the key. The version is one more than the offset
// of the change that set the number. Copies keep it, and 0 means the change's own offset.
type tally struct {
	entries   map[byte]tallyEntry
	undo      []tallyUndo
	committed record.Offset
	lost      map[int]record.Offset

	hasDeadlines bool
}

type tallyEntry struct {
	number  uint32
	version record.Offset
	at      record.Offset // offset of the change that stores the entry
}

type tallyUndo struct {
	at  record.Offset
	key byte
	old tallyEntry // number is 0 if the key did not exist
}

func newTally() *tally { return &tally{entries: map[byte]tallyEntry{}, lost: map[int]record.Offset{}} }

func tallyPart(key byte) int { return int(key) * 7 % changelog.PartitionsPerMachine }

func (f *tally) set(key byte, e tallyEntry) {
	if e.number == 0 {
		delete(f.entries, key)
	} else {
		f.entries[key] = e
	}
}

func (f *tally) Apply(at record.Offset, b []byte) (deletesData bool) {
	e := tallyEntry{number: binary.BigEndian.Uint32(b[5:]), version: record.Offset(binary.BigEndian.Uint32(b[1:])), at: at}
	if e.version == 0 {
		e.version = at + 1
	}
	f.undo = append(f.undo, tallyUndo{at, b[0], f.entries[b[0]]})
	f.set(b[0], e)
	return false
}

func (f *tally) Commit(upTo record.Offset) {
	f.committed = max(f.committed, upTo)
	for len(f.undo) > 0 && f.undo[0].at < upTo {
		f.undo = f.undo[1:]
	}
}

func (f *tally) Rollback(from record.Offset) {
	for n := len(f.undo); n > 0 && f.undo[n-1].at >= from; n-- {
		f.set(f.undo[n-1].key, f.undo[n-1].old)
		f.undo = f.undo[:n-1]
	}
}

// committedEntries returns the entries without the uncommitted changes.
func (f *tally) committedEntries() map[byte]tallyEntry {
	c := tally{entries: maps.Clone(f.entries), undo: append([]tallyUndo(nil), f.undo...)}
	c.Rollback(0)
	return c.entries
}

func (f *tally) AppendPartition(dst []byte, partition int) []byte {
	for key, e := range f.committedEntries() {
		if tallyPart(key) == partition {
			dst = append(dst, key)
			dst = binary.BigEndian.AppendUint32(dst, e.number)
			dst = binary.BigEndian.AppendUint64(dst, uint64(e.version))
			dst = binary.BigEndian.AppendUint64(dst, uint64(e.at))
		}
	}
	return dst
}

func (f *tally) RestorePartition(partition int, b []byte) error {
	for ; len(b) >= 21; b = b[21:] {
		f.entries[b[0]] = tallyEntry{binary.BigEndian.Uint32(b[1:]), record.Offset(binary.BigEndian.Uint64(b[5:])),
			record.Offset(binary.BigEndian.Uint64(b[13:]))}
	}
	if len(b) > 0 {
		return errors.New("not whole")
	}
	return nil
}

func (f *tally) MarkPartitionStale(partition int, below record.Offset) { f.lost[partition] = below }

func (f *tally) OldestNeededOffset() record.Offset {
	oldest := record.Offset(math.MaxUint64)
	for _, e := range f.entries {
		oldest = min(oldest, e.at)
	}
	for _, u := range f.undo {
		if u.old.number != 0 {
			oldest = min(oldest, u.old.at)
		}
	}
	return oldest
}

func (*tally) OldestLiveOffset() record.Offset            { return math.MaxUint64 }
func (*tally) RewriteIfLive(record.Offset, []byte) []byte { return nil }
func (*tally) CheckChange([]byte) error                   { return nil }
func (f *tally) HasDeadlines() bool                       { return f.hasDeadlines }
func (*tally) Shrink()                                    {}
func (*tally) LiveSize() (int64, int)                     { return 0, 0 }

// useTally makes a tally the key-value state machine of the host's changelogs.
func useTally(h *shard.Host) {
	attach := func(s *shard.Shard) shard.Attachment {
		s.Changelog().Attach(changelog.KindCache, newTally())
		s.Changelog().Attach(changelog.KindIdempotentWrite, h.Producers.NewWriters(s.Tenant()))
		return nil
	}
	h.RegisterOffCore(shard.KeyService, shard.Service{Attach: attach})
	h.RegisterOffCore(shard.GroupService, shard.Service{})
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A commitChan is a changelog.CommitWaiter that sends the result to a channel.
type commitChan chan bool

func (w commitChan) OnCommitted(_ *core.Loop, ok bool) { w <- ok }

// A commitBarrier is a request that completes when all earlier requests are committed.
type commitBarrier struct {
	commitChan
	g *changelog.Log
}

func (commitBarrier) SpaceNeeded() (int, bool) { return 0, false }

func (w commitBarrier) Serve(l *core.Loop, _ model.Outcome) {
	w.g.WaitForCommit(l, w.g.NextOffset(), w)
}

// A sharedSource is a random source that the test and the loop can use concurrently.
type sharedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (s *sharedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}

// A changelogScenario is a random history of one changelog, with the expected contents of its log.
type changelogScenario struct {
	t     *testing.T
	rng   *rand.Rand
	b     *shardtest.Broker
	shard *shard.Shard
	log   [][]byte // by offset; nil for no-op changes
	acked atomic.Uint64
}

func (s *changelogScenario) changelog() *changelog.Log { return s.shard.Changelog() }

func (s *changelogScenario) machine() *tally {
	return s.changelog().Machine(changelog.KindCache).(*tally)
}

// A randomWrite is a request that appends random changes and records how far they are committed.
type randomWrite struct {
	s    *changelogScenario
	upTo record.Offset
	done func(ok bool)
}

func (c *randomWrite) OnCommitted(_ *core.Loop, ok bool) {
	if ok && uint64(c.upTo) > c.s.acked.Load() {
		c.s.acked.Store(uint64(c.upTo))
	}
	if c.done != nil {
		c.done(ok)
	}
}

func (c *randomWrite) SpaceNeeded() (int, bool) { return 5 * (1000 + changelog.HeaderBytes), false }

// Serve appends a few changes and waits for some of them.
func (c *randomWrite) Serve(l *core.Loop, o model.Outcome) {
	s, g := c.s, c.s.changelog()
	if o != model.Pending {
		if o != model.StorageFailed && o != model.Overloaded {
			s.t.Errorf("refused: %v", o)
		}
		return
	}
	for range 1 + s.rng.IntN(5) {
		change := make([]byte, 9+s.rng.IntN(990))
		change[0] = byte(s.rng.IntN(40))
		if s.rng.IntN(4) > 0 {
			binary.BigEndian.PutUint32(change[5:], 1+s.rng.Uint32N(1000))
		}
		s.appendChange(l, g, change, s.rng.IntN(3) == 0)
	}
	switch s.rng.IntN(3) {
	case 0:
		c.upTo = g.NextOffset()
	case 1:
		c.upTo = g.NextOffset() - 1 // wait for an earlier change, out of order
	default:
		return
	}
	g.WaitForCommit(l, c.upTo, c)
}

func (s *changelogScenario) appendChange(l *core.Loop, g *changelog.Log, change []byte, lazily bool) {
	var at record.Offset
	if lazily {
		at = g.AppendWithoutSync(l, changelog.KindCache, tallyPart(change[0]), change)
	} else {
		at = g.Append(l, changelog.KindCache, tallyPart(change[0]), change)
	}
	for record.Offset(len(s.log)) < at {
		s.log = append(s.log, nil) // the changelog has inserted a no-op for a waiter
	}
	s.log = append(s.log, change)
}

// step performs a random operation on the changelog's loop.
func (s *changelogScenario) step() {
	s.b.On(s.shard, func(l *core.Loop) {
		g := s.changelog()
		switch s.rng.IntN(10) {
		case 0:
			g.SetNextCheckpoint(0)
		case 1: // a rewrite: copy the oldest entries
			if g.ReserveForBackgroundWork(l, 40*(9+changelog.HeaderBytes), true) != model.Pending {
				return
			}
			for key, e := range maps.Clone(s.machine().committedEntries()) {
				if now := s.machine().entries[key]; now == e && e.at < g.StartOffset()+50 {
					change := binary.BigEndian.AppendUint32([]byte{key}, uint32(e.version))
					s.appendChange(l, g, binary.BigEndian.AppendUint32(change, e.number), true)
				}
			}
		case 2:
			g.Trim()
		default:
			g.Submit(l, &randomWrite{s: s})
		}
	})
}

// check compares the state with a replay of the expected log, and reads back the changes that the
// state refers to.
func (s *changelogScenario) check(when string) {
	s.t.Helper()
	var got map[byte]tallyEntry
	var start, end record.Offset
	s.b.On(s.shard, func(*core.Loop) {
		g := s.changelog()
		got, start, end = maps.Clone(s.machine().committedEntries()), g.StartOffset(), g.CommittedOffset()
		if len(s.machine().lost) > 0 {
			s.t.Errorf("%s: lost %v", when, s.machine().lost)
		}
	})
	want := newTally()
	for at, change := range s.log[:min(int(end), len(s.log))] {
		if change != nil {
			want.Apply(record.Offset(at), change)
		}
	}
	if !maps.Equal(got, want.entries) {
		s.t.Fatalf("%s: the state up to %d is\n%v, want\n%v", when, end, got, want.entries)
	}
	for key, e := range got {
		change, err := s.changelog().ReadOffCore(e.at)
		if err != nil || !bytes.Equal(change, s.log[e.at]) {
			s.t.Fatalf("%s: key %d at %d of [%d, %d): %v", when, key, e.at, start, end, err)
		}
	}
}

// A deadlineWrite is a request that appends a change with a deadline, and waits for its commit.
type deadlineWrite struct {
	commitChan
	log *changelog.Log
}

func (deadlineWrite) SpaceNeeded() (int, bool) { return 9 + changelog.HeaderBytes, false }

func (w deadlineWrite) Serve(l *core.Loop, o model.Outcome) {
	if o != model.Pending {
		w.OnCommitted(l, false)
		return
	}
	w.log.Machine(changelog.KindCache).(*tally).hasDeadlines = true
	w.log.Append(l, changelog.KindCache, tallyPart(0), make([]byte, 9))
	w.log.WaitForCommit(l, w.log.NextOffset(), w)
}

// Each changelog must store its clock before its first deadline. The reservations for the changes alone would fill the
// lane's segments here.
func TestFirstDeadlinesOfManyShardsInOnePass(t *testing.T) {
	const shards = 600
	b := shardtest.Open(t, shardtest.Options{Setup: useTally}, shardtest.OnSimulatedDisk())
	cache := b.Stream(model.StreamConfig{Name: "c", Durable: true, Kind: model.KindCache, Shards: shards})
	commits := make(commitChan, shards)
	b.On(cache.Shards()[0], func(l *core.Loop) {
		for i := range shards {
			log := cache.Shards()[i].Changelog()
			log.Submit(l, deadlineWrite{commits, log})
		}
	})
	b.Eventually(cache.Shards()[0], "all changes are committed", func(*core.Loop) bool { return len(commits) == shards })
	for range shards {
		if !<-commits {
			t.Fatal("a change has failed")
		}
	}
}

// In random histories of changelogs and caches, the state after every restart, crash and disk
// failure matches the surviving log, which includes all acknowledged changes.
func TestChangelogRandomHistories(t *testing.T) {
	rounds := shardtest.Iterations(6, 20, 40)
	trimmed := record.Offset(0)
	for seed := range rounds {
		rng := rand.New(&sharedSource{source: rand.NewPCG(seed, 5)})
		disk := faultfs.New(256 << 20)
		d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{},
			WAL: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		cfg := model.StreamConfig{Name: "s", Durable: true, Kind: []model.Kind{model.KindStream, model.KindCache}[seed%2]}
		s := &changelogScenario{t: t, rng: rng}
		open := func() {
			s.b = shardtest.Open(t, shardtest.Options{Setup: useTally, SkipOwnerChecks: true}, d)
			s.shard = s.b.Stream(cfg).Shards()[0]
			shardtest.Check(t, "warnings", fmt.Sprint(s.b.Warnings), "[]")
		}
		open()
		for range 6 {
			for range rng.IntN(150) {
				s.step()
			}
			failed := rng.IntN(4) == 0
			if failed {
				disk.InjectFaults(func(op faultfs.Op) error {
					if op.Kind == faultfs.OpSync {
						return syscall.EIO
					}
					return nil
				})
				for range 3 {
					s.step()
				}
			}
			done := make(commitChan, 1)
			s.b.On(s.shard, func(l *core.Loop) { s.changelog().Submit(l, commitBarrier{done, s.changelog()}) })
			<-done
			s.check(fmt.Sprintf("seed %d, before", seed))
			if rng.IntN(2) == 0 && !failed {
				d.WAL.FS = disk.CrashProcess() // simulates a crash of the process
				s.b.Close()
			} else {
				if err := s.b.Close(); err != nil && !failed {
					t.Fatal(err)
				}
				disk.InjectFaults(nil)
				d.WAL.FS = disk.CrashProcess()
			}
			disk = d.WAL.FS.(*faultfs.Disk)
			open()
			s.b.On(s.shard, func(*core.Loop) {
				g := s.changelog()
				if uint64(g.CommittedOffset()) < s.acked.Load() {
					t.Errorf("seed %d: %d changes are left, %d were acknowledged", seed, g.CommittedOffset(), s.acked.Load())
				}
				s.log = s.log[:min(len(s.log), int(g.CommittedOffset()))]
				trimmed += g.StartOffset()
			})
			s.check(fmt.Sprintf("seed %d, after", seed))
		}
		s.b.Close()
	}
	if trimmed == 0 {
		t.Error("no log was ever cut")
	}
}

// After a power cut at a random disk operation, all acknowledged changes survive and the state
// matches the surviving log.
func TestChangelogSurvivesPowerCuts(t *testing.T) {
	cuts := shardtest.Iterations(8, 20, 60)
	for seed := range cuts {
		rng := rand.New(&sharedSource{source: rand.NewPCG(seed, 6)})
		disk := faultfs.New(256 << 20)
		d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{},
			WAL: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		cfg := model.StreamConfig{Name: "s", Durable: true, Kind: []model.Kind{model.KindStream, model.KindCache}[seed%2]}
		s := &changelogScenario{t: t, rng: rng, b: shardtest.Open(t, shardtest.Options{Setup: useTally, SkipOwnerChecks: true}, d)}
		s.shard = s.b.Stream(cfg).Shards()[0]
		var cut atomic.Pointer[faultfs.Disk]
		acked := uint64(0)
		var left atomic.Int64
		left.Store(int64(50 + rng.IntN(400)))
		survival := []faultfs.CrashMode{faultfs.DropUnsynced, faultfs.KeepUnsynced, faultfs.TearAt512Bytes, faultfs.TearAt4KiB, faultfs.KeepRandomSectors}[seed%5]
		disk.OnOp(func(faultfs.Op) {
			if left.Add(-1) == 0 {
				acked = s.acked.Load()
				cut.Store(disk.Crash(survival, rand.New(rand.NewPCG(seed, 7))))
			}
		})
		for cut.Load() == nil {
			s.step()
		}
		s.b.Close()
		d.WAL.FS = cut.Load()
		s.b = shardtest.Open(t, shardtest.Options{Setup: useTally, SkipOwnerChecks: true}, d)
		s.shard = s.b.Stream(cfg).Shards()[0]
		shardtest.Check(t, "warnings", fmt.Sprint(s.b.Warnings), "[]")
		s.b.On(s.shard, func(*core.Loop) {
			if end := s.changelog().CommittedOffset(); uint64(end) < acked {
				t.Errorf("seed %d: %d changes are left, %d were acknowledged", seed, end, acked)
			}
		})
		s.check(fmt.Sprintf("seed %d, after the cut", seed))
		s.b.Close()
	}
}

// put is a request for one change of a given size.
type put struct {
	g             *changelog.Log
	bytes         int
	mayUseReserve bool
	done          func(o model.Outcome)
}

func (p *put) SpaceNeeded() (int, bool) { return p.bytes + changelog.HeaderBytes, p.mayUseReserve }

func (p *put) Serve(l *core.Loop, o model.Outcome) {
	if o != model.Pending {
		p.done(o)
		return
	}
	change := make([]byte, p.bytes)
	change[8] = 1
	p.g.WaitForCommit(l, p.g.Append(l, changelog.KindCache, 0, change)+1, p)
}

func (p *put) OnCommitted(_ *core.Loop, ok bool) {
	if ok {
		p.done(model.Appended)
	} else {
		p.done(model.OutcomeUnknown)
	}
}

// While the disk is stalled, requests beyond the lane's capacity are held, and requests beyond
// MaxBlockedRequests are rejected. Afterwards the blocked requests are served in order.
func TestChangelogHoldsRequestsWhileLaneIsBusy(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), WAL: wal.Options{SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
	gate := shardtest.Stuck(&d.WAL)
	b := shardtest.Open(t, shardtest.Options{Setup: useTally, Host: shard.HostConfig{MaxBlockedRequests: 50}}, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	var served []int
	refused, all := 0, 0
	b.On(s, func(l *core.Loop) {
		for ; refused == 0; all++ {
			s.Changelog().Submit(l, &put{s.Changelog(), 5000, false, func(o model.Outcome) {
				switch o {
				case model.Appended:
					served = append(served, all)
				case model.Overloaded:
					refused++
				default:
					t.Errorf("outcome %v", o)
				}
			}})
		}
		shardtest.Check(t, "held", s.Changelog().BlockedRequests(), 50)
		shardtest.Check(t, "served while the disk is stuck", len(served), 0)
	})
	close(gate)
	b.Eventually(s, "all are served", func(*core.Loop) bool { return len(served) == all-1 })
	b.On(s, func(*core.Loop) { shardtest.Check(t, "in the log", int(s.Changelog().CommittedOffset()), all-1) })
}

// On a full disk, puts are rejected and requests that free space continue. Puts succeed again once
// the log is trimmed.
func TestChangelogOnFullDisk(t *testing.T) {
	disk := faultfs.New(8 << 20)
	d := shardtest.Durable{Dir: "d",
		WAL: wal.Options{FS: disk, SegmentBytes: 512 << 10, ReserveBytes: 1 << 20, SpareSegments: -1}}
	b := shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	submit := func(mayUseReserve bool) model.Outcome {
		done := make(chan model.Outcome, 1)
		b.On(s, func(l *core.Loop) {
			s.Changelog().SetNextCheckpoint(math.MaxUint64)
			bytes := 20000
			if mayUseReserve {
				bytes = 100
			}
			s.Changelog().Submit(l, &put{s.Changelog(), bytes, mayUseReserve, func(o model.Outcome) { done <- o }})
		})
		return <-done
	}
	o := model.Appended
	for n := 0; o == model.Appended; n++ {
		// Until the lane has tried to create its next segment, puts could use up the rest of the active segment.
		b.Eventually(s, "the lane knows whether the disk is full", func(*core.Loop) bool {
			stats := s.Log().WAL().StatsOffCore()
			return stats.HasNextSegment || stats.IsDiskFull
		})
		if o = submit(false); n > 1000 {
			t.Fatal("the disk is never full")
		}
	}
	shardtest.Check(t, "outcome", o, model.DiskFull)
	for range 5 {
		shardtest.Check(t, "outcome of what frees room", submit(true), model.Appended)
		shardtest.Check(t, "outcome", submit(false), model.DiskFull)
	}
	// allows trimming up to the last put
	b.On(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() })
	b.Eventually(s, "there is room again", func(*core.Loop) bool {
		return !s.Log().WAL().StatsOffCore().IsDiskFull
	})
	shardtest.Check(t, "outcome after", submit(false), model.Appended)
}

// A changelog is deleted with its stream and does not become an orphan, even after a crash before
// the lane has the deletion.
func TestSideLogsAreDeleted(t *testing.T) {
	d := shardtest.OnSimulatedDisk()
	b := shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
	done := make(chan model.Outcome, 1)
	use := func(name string, records int) *shard.Stream {
		s := b.Stream(model.StreamConfig{Name: name, Durable: true}).Shards()[0]
		if records > 0 {
			shardtest.Check(t, "outcome", b.Publish(s, shardtest.Payloads("x")).Outcome, model.Appended)
		}
		b.On(s, func(l *core.Loop) {
			s.Changelog().Submit(l, &put{s.Changelog(), 9, false, func(o model.Outcome) { done <- o }})
		})
		shardtest.Check(t, "outcome", <-done, model.Appended)
		return s.Stream()
	}
	use("kept", 1)
	for _, s := range []*shard.Stream{use("records", 1), use("no records", 0)} {
		lane, id := s.Shards()[0].Log().WAL(), s.Shards()[0].ID()
		killed := d.CrashImage()
		b.Delete(s.Config.Name)
		b.Eventually(s.Shards()[0], "the lane has nothing of it", func(*core.Loop) bool { return s.Purged() })
		if _, _, known := lane.RangeOffCore(id | model.ChangelogIDBit); known {
			t.Errorf("the changelog of stream %q is still there", s.Config.Name)
		}
		// the catalog has the deletion, but the lane does not
		again := shardtest.Open(t, shardtest.Options{Setup: useTally}, killed)
		shardtest.Check(t, "orphans", len(again.Orphans), 0)
		gone := again.Streams[s.ID]
		again.Eventually(again.Stream(model.StreamConfig{Name: "kept"}).Shards()[0], "it is deleted after all",
			func(*core.Loop) bool { return gone.Purged() })
		again.Close()
	}
}

// Corrupt changes that no checkpoint covers are reported to the state machine, and later changes
// are still applied.
func TestChangelogReportsCorruptChanges(t *testing.T) {
	disk := faultfs.New(64 << 20)
	d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{}, WAL: wal.Options{FS: disk}}
	b := shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	note := func(key byte) {
		done := make(commitChan, 1)
		b.On(s, func(l *core.Loop) {
			g := s.Changelog()
			shardtest.Check(t, "admitted", g.ReserveForBackgroundWork(l, 100, false), model.Pending)
			at := g.Append(l, changelog.KindCache, tallyPart(key), append([]byte{key, 0, 0, 0, 0, 0, 0, 0, 1}, fmt.Sprint("change of ", key)...))
			g.WaitForCommit(l, at+1, done)
		})
		shardtest.Check(t, "committed", <-done, true)
	}
	note(1)
	b.On(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() })
	note(2)
	note(3)
	note(4)
	disk = disk.CrashProcess()
	b.Close()
	for _, name := range disk.FileNames() {
		if at := bytes.Index(disk.ReadFile(name), []byte("change of 3")); at >= 0 {
			disk.FlipBit(name, int64(at), 1)
		}
	}
	d.WAL.FS = disk
	b = shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
	s = b.Stream(model.StreamConfig{Name: "s"}).Shards()[0]
	b.On(s, func(*core.Loop) {
		f := s.Changelog().Machine(changelog.KindCache).(*tally)
		shardtest.Check(t, "keys", len(f.entries), 3)
		shardtest.Check(t, "parts that lack changes", len(f.lost), changelog.PartitionsPerMachine)
		shardtest.Check(t, "lost below", f.lost[tallyPart(1)], 3)
		shardtest.Check(t, "number of the key behind the hole", f.entries[4].number, 1)
	})
	if len(b.Warnings) != 1 || len(b.Hosts[0].Reads().Corruptions()) != 1 {
		t.Errorf("warnings %q, corruption %v", b.Warnings, b.Hosts[0].Reads().Corruptions())
	}
}

// After the loss of a lane, a changelog starts in the same generation as its shard.
func TestSideLogStartsInShardGeneration(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}}
	b := shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.On(s, func(*core.Loop) { // as at a startup that accepts the loss
		if err := s.Log().WAL().SetStart(s.ID(), 3*record.OffsetsPerGeneration, wal.OnCommit,
			s.Changelog().Writer().Token(lane.TokenNoWaiter)); err != nil {
			t.Error(err)
		}
	})
	for run := range 2 {
		b.Close()
		b = shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
		s = b.Stream(model.StreamConfig{Name: "s"}).Shards()[0]
		done := make(chan model.Outcome, 1)
		b.On(s, func(l *core.Loop) {
			shardtest.Check(t, "next", s.Changelog().NextOffset(), 3*record.OffsetsPerGeneration+record.Offset(run))
			s.Changelog().Submit(l, &put{s.Changelog(), 9, false, func(o model.Outcome) { done <- o }})
		})
		shardtest.Check(t, "outcome", <-done, model.Appended)
	}
	shardtest.Check(t, "warnings", fmt.Sprint(b.Warnings), "[]")
}

// The golden files cover the framing of changes, the slot numbers and the results of idempotent writes.
// The payloads of cache and group changes are defined by their own packages, so a tally stands in.
func TestChangelogFormat(t *testing.T) {
	d := shardtest.OnSimulatedDisk()
	config := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	b := shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
	s := b.Stream(config).Shards()[0]

	results := []dedup.WriteResult{
		{Digest: 0x1e5e00ae0000002a, Flags: dedup.WriteApplied | dedup.WriteFound, Value: 4},
		{Digest: 0x83880aaa00000088, Flags: dedup.WriteOverflowed, Value: 5},
	}
	const key = 3
	committed := make(commitChan, 1)
	b.On(s, func(l *core.Loop) {
		cl := s.Changelog()
		shardtest.Check(t, "reservation", cl.ReserveForBackgroundWork(l, 1000, false), model.Pending)
		cl.Append(l, changelog.KindCache, tallyPart(key), []byte{key, 0, 0, 0, 0, 0, 0, 0, 42})
		cl.StageNoOp()
		for writer, result := range results {
			cl.Append(l, changelog.KindIdempotentWrite, 0, dedup.AppendWriteResult(nil, uint64(writer+1), 6, &result))
		}
		cl.WaitForCommit(l, cl.NextOffset(), committed)
	})
	shardtest.Check(t, "commit", <-committed, true)

	page, _, err := inspect.Read(context.Background(), s, 0, 0, 0, 0)
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, r := range page {
		fmt.Fprintf(&text, "offset %d: slot %d, change %q\n", r.Offset, r.Payload[0], hex.EncodeToString(r.Payload[1:]))
	}
	golden.Check(t, "testdata/changelog_records.txt", text.String())

	// checkRecovered opens the data in d and checks the state that was decoded from it.
	checkRecovered := func(d shardtest.Durable) *shard.Shard {
		b := shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
		s := b.Stream(config).Shards()[0]
		b.On(s, func(*core.Loop) {
			shardtest.Check(t, "number", s.Changelog().Machine(changelog.KindCache).(*tally).entries[key].number, 42)
			for writer, want := range results {
				got, _, outcome := s.Changelog().Machine(changelog.KindIdempotentWrite).(*dedup.Writers).Check(uint64(writer+1), 6, want.Digest)
				got.Offset = 0
				shardtest.Check(t, "outcome of a retry", outcome, model.Duplicate)
				shardtest.Check(t, "saved result", got, want)
			}
		})
		return s
	}
	crashed := d.CrashImage()
	if err := b.Close(); err != nil { // writes a checkpoint
		t.Fatal(err)
	}
	checkRecovered(crashed)
	s = checkRecovered(d)

	text.Reset()
	for slot := range 256 {
		value, offset, ok, err := s.Log().WAL().ReadSnapshotSlotOffCore(s.ID(), uint8(slot))
		if err != nil {
			t.Fatal(err)
		}
		if ok {
			fmt.Fprintf(&text, "slot %d: offset %d, value %q\n", slot, offset, hex.EncodeToString(value))
		}
	}
	golden.Check(t, "testdata/changelog_checkpoint.txt", text.String())
}

// A replica that installs a Raft snapshot keeps its own value of a slot whose offset is unchanged, and an outdated
// value of this slot would hide a deletion.
func TestFirstDeletionAfterPurgeChangesSlotOffset(t *testing.T) {
	b := shardtest.Open(t, shardtest.Options{Setup: useTally}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	deleteKey := func() { // also waits for the earlier writes
		done := make(commitChan, 1)
		b.On(s, func(l *core.Loop) {
			g := s.Changelog()
			// A checkpoint can save the time of a deletion that is not committed yet.
			shardtest.Check(t, "error of the write", g.SaveDeletion(1), nil)
			shardtest.Check(t, "reservation", g.ReserveForBackgroundWork(l, 100, false), model.Pending)
			g.WaitForCommit(l, g.Append(l, changelog.KindCache, 0, make([]byte, 9))+1, done)
		})
		shardtest.Check(t, "commit", <-done, true)
	}
	slot := func() (micros uint64, offset record.Offset) {
		value, offset, found, err := s.Log().WAL().ReadSnapshotSlotOffCore(s.ID(), model.SlotOldestDeletion)
		if err != nil || !found {
			t.Fatalf("read slot: found %v, error %v", found, err)
		}
		return binary.LittleEndian.Uint64(value), offset
	}
	deleteKey()
	shardtest.Check(t, "error of the purge", s.Host().RewriteChangelogsOffCore(t.Context()), nil)
	micros, withoutDeletions := slot()
	shardtest.Check(t, "oldest deletion after the purge", micros, 0)
	deleteKey()
	_, offset := slot()
	shardtest.Check(t, "offset has changed", offset != withoutDeletions, true)
}

func TestStateOfUnregisteredServiceIsKept(t *testing.T) {
	for _, hasCheckpoint := range []bool{false, true} {
		d, cfg := shardtest.OnSimulatedDisk(), model.StreamConfig{Name: "s", Durable: true}
		b := shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
		s, committed := b.Stream(cfg).Shards()[0], make(commitChan, 1)
		b.On(s, func(l *core.Loop) {
			cl := s.Changelog()
			cl.SetNextCheckpoint(math.MaxUint64)
			shardtest.Check(t, "reservation", cl.ReserveForBackgroundWork(l, 100, false), model.Pending)
			at := cl.Append(l, changelog.KindCache, tallyPart(1), []byte{1, 0, 0, 0, 0, 0, 0, 0, 7})
			cl.WaitForCommit(l, at+1, committed)
		})
		shardtest.Check(t, "committed", <-committed, true)
		if !hasCheckpoint {
			d = d.CrashImage()
		}
		b.Close()

		b = shardtest.Open(t, shardtest.Options{}, d)
		shardtest.Check(t, "warned", strings.Contains(fmt.Sprint(b.Warnings), "no service is registered"), true)
		b.Close()

		b = shardtest.Open(t, shardtest.Options{Setup: useTally}, d)
		s = b.Stream(cfg).Shards()[0]
		b.On(s, func(*core.Loop) {
			shardtest.Check(t, "number", s.Changelog().Machine(changelog.KindCache).(*tally).entries[1].number, 7)
		})
	}
}
