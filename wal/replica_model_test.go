package wal_test

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"hash/crc32"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

var replicaSeeds = flag.Uint64("replica-seeds", 6, "number of seeds of TestReplicaMatchesModel")

// A modelValue is the payload of a record or the value of a snapshot slot.
type modelValue struct {
	payload  []byte
	isStored bool // the replica has stored the value, so it must not be missing
}

// millis returns the producer timestamp of a record. The timestamps of a shard are unordered.
func (v *modelValue) millis() int64 { return int64(crc32.ChecksumIEEE(v.payload)) }

// setTimestamps gives a batch of s the extension with its largest timestamp.
func (s modelShard) setTimestamps(b *wal.Batch) {
	t := record.Timestamps{UsesProducerTime: true}
	for _, v := range s.records[b.Base:b.End()] {
		t.MaxProducerMillis = max(t.MaxProducerMillis, v.millis())
	}
	b.Extensions = wal.AppendTimestamps(nil, t)
}

type modelShard struct {
	start      record.Offset
	records    []*modelValue // by offset, including the trimmed records
	slot       *modelValue
	slotOffset record.Offset
}

func (s modelShard) end() record.Offset { return record.Offset(len(s.records)) }

// A modelEntry is a Raft entry and the state of the shards after it.
type modelEntry struct {
	wal.EntryID
	shards map[uint64]modelShard
}

const modelSlot = 1

// A replicaModel plays the Raft leader for one replica, and knows what the replica must hold. It runs in
// a synctest bubble.
type replicaModel struct {
	*owner
	rng  *rand.Rand
	disk *faultfs.Disk
	opts wal.Options

	entries     []modelEntry // by index
	term        wal.Term
	commitIndex uint64
	lastID      uint64 // of shards and payloads
	defrags     uint64

	nextRingFault func() wal.RingFault // nil unless the owner has a ring
}

func newReplicaModel(t *testing.T, seed uint64) *replicaModel {
	m := &replicaModel{owner: &owner{t: t}, rng: rand.New(rand.NewPCG(seed, 0)), term: 1}
	m.entries = []modelEntry{{shards: map[uint64]modelShard{}}}
	m.opts = wal.Options{SegmentBytes: 64 << 10, Backend: wal.BackendSync, ZeroAheadBytes: -1, Now: time.Now,
		CheckpointBytes: 20 << 10, DefragDelay: time.Second, PurgeAfter: 4 * time.Second}
	m.open(faultfs.New(64 << 20))
	t.Cleanup(func() { m.lane.Close() })
	m.store(&wal.RaftWrite{ReplicaID: 1})
	return m
}

func (m *replicaModel) open(disk *faultfs.Disk) {
	m.disk, m.opts.FS = disk, disk
	m.owner = openOwner(m.t, "lane", m.opts)
	if m.nextRingFault != nil {
		m.lane.UseSimulatedRing(m.nextRingFault)
	}
	synctest.Wait()
}

// reopen closes the lane and recovers it from image. The recovered log must be complete.
func (m *replicaModel) reopen(image *faultfs.Disk) {
	m.t.Helper()
	m.defrags += m.lane.StatsOffCore().Defrags
	m.mustClose()
	m.open(image)
	last := m.lane.AppliedIndexOffCore() + uint64(len(m.rec.PendingEntries))
	if m.rec.RaftStateLost || last != m.last().Index {
		m.t.Fatalf("recovered %d of %d entries: %+v", last, m.last().Index, m.rec)
	}
}

func (m *replicaModel) last() modelEntry { return m.entries[len(m.entries)-1] }

// applied returns the shards as of the last entry that the replica has applied.
func (m *replicaModel) applied() map[uint64]modelShard {
	return m.entries[m.lane.AppliedIndexOffCore()].shards
}

// retry calls try until the lane is not busy, and waits for the lane's goroutines to finish their work.
func (m *replicaModel) retry(try func() error) {
	m.t.Helper()
	err := try()
	for ; errors.Is(err, wal.ErrBusy); err = try() {
		m.wait()
	}
	if err != nil {
		m.t.Fatal(err)
	}
	synctest.Wait()
}

// queue passes w to the lane, but does not wait for its completion.
func (m *replicaModel) queue(w *wal.RaftWrite) {
	m.t.Helper()
	w.Term = m.term
	if len(w.Entry.Data) > 0 {
		m.retry(func() error { return m.lane.ReserveEntry(w.Entry.Data) })
	}
	m.retry(func() error { return m.lane.Store(w) })
}

// awaitStored drains the lane until count writes are durable or the lane has failed. It returns the
// number of durable writes.
func (m *replicaModel) awaitStored(count int) (stored int) {
	for {
		m.lane.Drain(m)
		stored += m.lane.TakeStoredWriteCount()
		if stored >= count || m.lane.Err() != nil {
			synctest.Wait()
			m.lane.Drain(m)
			return stored + m.lane.TakeStoredWriteCount()
		}
		m.wait()
	}
}

func (m *replicaModel) store(writes ...*wal.RaftWrite) {
	m.t.Helper()
	for _, w := range writes {
		m.queue(w)
	}
	if stored := m.awaitStored(len(writes)); stored != len(writes) {
		m.t.Fatalf("%d of %d writes were stored: %v", stored, len(writes), m.lane.Err())
	}
}

func (m *replicaModel) checkEndFile() {
	m.t.Helper()
	if lag, err := m.lane.EndFileLag(); lag != 0 || err != nil {
		m.t.Fatalf("the END file lags by %d groups: %v", lag, err)
	}
}

func (m *replicaModel) newValue(isStored bool) *modelValue {
	m.lastID++
	payload := fmt.Appendf(nil, "<value %d>", m.lastID)
	return &modelValue{append(payload, make([]byte, m.rng.IntN(800))...), isStored}
}

// appendRecords adds count records to a shard of the model, and returns their batch.
func (m *replicaModel) appendRecords(shards map[uint64]modelShard, id uint64, count int, isStored bool) wal.Batch {
	s := shards[id]
	b := wal.Batch{Kind: wal.KindRecords, Shard: id, Base: s.end(), Count: uint32(count)}
	for range count {
		v := m.newValue(isStored)
		s.records = append(slices.Clip(s.records), v)
		b.Records = record.Append(b.Records, v.payload)
	}
	s.setTimestamps(&b)
	shards[id] = s
	return b
}

// randomBatch applies a random operation to shards, and returns its batch.
func (m *replicaModel) randomBatch(shards map[uint64]modelShard, isStored bool) wal.Batch {
	if len(shards) < 4 {
		m.lastID++
		return m.appendRecords(shards, m.lastID, 1, isStored)
	}
	id := slices.Sorted(maps.Keys(shards))[m.rng.IntN(len(shards))]
	switch s, luck := shards[id], m.rng.IntN(40); {
	case luck == 0:
		delete(shards, id)
		return wal.Batch{Kind: wal.KindDelete, Shard: id}
	case luck < 6:
		s.start += record.Offset(m.rng.IntN(int(s.end()-s.start) + 1))
		shards[id] = s
		return wal.Batch{Kind: wal.KindSetStart, Shard: id, Base: s.start}
	case luck < 12 && s.slotOffset < s.end(): // the offset identifies the version of a slot
		s.slot, s.slotOffset = m.newValue(isStored), s.end()
		shards[id] = s
		return wal.Batch{Kind: wal.KindSnapshotSlot, Shard: id, Slot: modelSlot, Base: s.end(), Records: s.slot.payload}
	}
	return m.appendRecords(shards, id, 1+m.rng.IntN(3), isStored)
}

// addEntry adds an entry to the model. build changes the shards and returns the entry's batches.
func (m *replicaModel) addEntry(build func(map[uint64]modelShard) []wal.Batch) wal.Entry {
	last := m.last()
	shards := maps.Clone(last.shards)
	e := wal.Entry{Index: last.Index + 1, Term: m.term, Data: wal.EntryData(build(shards)...)}
	m.entries = append(m.entries, modelEntry{e.ID(last.Checksum), shards})
	return e
}

func (m *replicaModel) addRandomEntry(isStored bool) wal.Entry {
	return m.addEntry(func(shards map[uint64]modelShard) (batches []wal.Batch) {
		for range 1 + m.rng.IntN(3) {
			batches = append(batches, m.randomBatch(shards, isStored))
		}
		return batches
	})
}

// randomUncommittedIndex returns an index between the commit index and the last entry.
func (m *replicaModel) randomUncommittedIndex() uint64 {
	return m.commitIndex + m.rng.Uint64N(m.last().Index-m.commitIndex+1)
}

// changeLeader starts a term whose leader has the entries up to lastIndex.
func (m *replicaModel) changeLeader(lastIndex uint64) {
	m.term++
	m.entries = m.entries[:lastIndex+1]
}

func (m *replicaModel) commit(index uint64) {
	m.commitIndex = index
	m.lane.SetCommitIndex(index)
	m.lane.PollApplied(index)
	synctest.Wait()
}

// installSnapshot commits all entries of the model and sends the result as a snapshot.
func (m *replicaModel) installSnapshot() {
	var snapshot wal.Snapshot
	for i, e := range m.entries[1:] {
		if e.Index == m.last().Index || m.entries[i+2].Term != e.Term {
			snapshot.TermEnds = append(snapshot.TermEnds, e.EntryID)
		}
	}
	shards := m.last().shards
	for _, id := range slices.Sorted(maps.Keys(shards)) {
		s := shards[id]
		listed := wal.SnapshotShard{ID: id, Start: s.start, End: s.end()}
		if s.slot != nil {
			listed.Slots = []wal.SnapshotSlot{{Slot: modelSlot, Offset: s.slotOffset}}
		}
		snapshot.Shards = append(snapshot.Shards, listed)
	}
	m.store(&wal.RaftWrite{Snapshot: snapshot.Append(nil)})
	m.commit(m.last().Index)
}

// backfill sends the beginning of a missing range. It may also repeat a record that the replica has.
func (m *replicaModel) backfill(k wal.MissingRange) {
	s := m.applied()[k.Shard]
	b := wal.Batch{Kind: wal.KindSnapshotSlot, Shard: k.Shard, Slot: k.Slot, Base: k.From}
	if k.Slot != 0 {
		b.Records, s.slot.isStored = s.slot.payload, true
	} else {
		b.Kind = wal.KindRecords
		b.Base -= min(k.From, record.Offset(m.rng.IntN(2)))
		for _, v := range s.records[b.Base:min(k.To, k.From+4)] {
			b.Records = record.Append(b.Records, v.payload)
			b.Count++
			v.isStored = v.isStored || b.End() > s.start
		}
		s.setTimestamps(&b)
	}
	m.retry(func() error { return m.lane.BackfillOffCore(wal.EntryData(b)) })
}

// corruptAndRepair flips a bit of a record in a defragmented segment, and repairs the record.
func (m *replicaModel) corruptAndRepair() {
	<-time.After(time.Second) // the sync marker stores the commit index
	synctest.Wait()
	shards := m.applied()
	for _, id := range slices.Sorted(maps.Keys(shards)) {
		s := shards[id]
		if s.start == s.end() {
			continue
		}
		for _, name := range filesWithSuffix(m.disk, ".compacted") {
			if at := bytes.Index(m.disk.ReadFile(name), s.records[s.start].payload); at >= 0 {
				m.disk.FlipBit(name, int64(at), 0)
			}
		}
		for at := s.start; at < s.end(); at++ {
			m.lane.ReadRecordOffCore(id, at, nil) // detects the corruption
		}
		break
	}
	for missing := m.lane.MissingRangesOffCore(); len(missing) > 0; missing = m.lane.MissingRangesOffCore() {
		m.backfill(missing[0])
	}
}

func filesWithSuffix(disk *faultfs.Disk, suffix string) []string {
	return slices.DeleteFunc(disk.FileNames(), func(name string) bool { return !strings.HasSuffix(name, suffix) })
}

// commitAndCrash cuts the power at a random disk operation of the work that follows a commit.
func (m *replicaModel) commitAndCrash() {
	mode, rng := faultfs.CrashMode(m.rng.IntN(5)), rand.New(rand.NewPCG(m.rng.Uint64(), 0))
	disk := m.disk
	var image atomic.Pointer[faultfs.Disk]
	var opsLeft atomic.Int64
	opsLeft.Store(1 + m.rng.Int64N(30))
	disk.OnOp(func(faultfs.Op) {
		if opsLeft.Add(-1) == 0 {
			image.Store(disk.Crash(mode, rng))
		}
	})
	m.commit(m.randomUncommittedIndex())
	<-time.After(4 * time.Second)
	synctest.Wait()
	disk.OnOp(nil)
	if image.Load() == nil {
		image.Store(disk.Crash(mode, rng))
	}
	m.reopen(image.Load())
}

// verify compares the replica with the model as of the replica's applied index.
func (m *replicaModel) verify() error {
	shards := m.applied()
	for _, got := range m.lane.SnapshotOffCore().Shards {
		if _, ok := shards[got.ID]; !ok {
			return fmt.Errorf("shard %d should not exist: %+v", got.ID, got)
		}
	}
	for id, s := range shards {
		if start, end, _ := m.lane.RangeOffCore(id); start != s.start || end != s.end() {
			return fmt.Errorf("shard %d has [%d, %d), want [%d, %d)", id, start, end, s.start, s.end())
		}
		for at := s.start; at < s.end(); at++ {
			got, err := m.lane.ReadRecordOffCore(id, at, nil)
			if want := s.records[at]; !bytes.Equal(got, want.payload) && (want.isStored || err == nil) {
				return fmt.Errorf("shard %d has %.14q at %d, want %.14q: %v", id, got, at, want.payload, err)
			}
			if err := m.verifyTimestampIndex(id, at, s.records[at]); err != nil {
				return err
			}
		}
		got, _, ok, err := m.lane.ReadSnapshotSlotOffCore(id, modelSlot)
		mustExist := s.slot != nil && s.slot.isStored
		if err != nil || !ok && mustExist || ok && (s.slot == nil || !bytes.Equal(got, s.slot.payload)) {
			return fmt.Errorf("shard %d has the wrong snapshot slot %.14q: %v", id, got, err)
		}
	}
	return nil
}

// verifyTimestampIndex checks that a search does not skip a matching record, even if that record is missing, and
// that it skips a stored record whose batch cannot match.
func (m *replicaModel) verifyTimestampIndex(shard uint64, at record.Offset, v *modelValue) error {
	p := record.NewTimestampProbe(v.millis(), at, at+1)
	if err := m.lane.ProbeTimestampsOffCore(shard, &p); err != nil || p.From != at || p.To != at+1 {
		return fmt.Errorf("the search in shard %d skips offset %d: %+v, %v", shard, at, p, err)
	}
	p = record.NewTimestampProbe(1<<32, at, at+1)
	if err := m.lane.ProbeTimestampsOffCore(shard, &p); err != nil || v.isStored && p.From != at+1 {
		return fmt.Errorf("the search in shard %d does not skip offset %d: %+v, %v", shard, at, p, err)
	}
	return nil
}

// step performs a random operation and returns its name.
func (m *replicaModel) step() string {
	switch luck := m.rng.IntN(100); {
	case luck < 52:
		m.store(&wal.RaftWrite{Entry: m.addRandomEntry(true)})
		return "store"
	case luck < 60:
		m.changeLeader(m.randomUncommittedIndex())
		m.store(&wal.RaftWrite{Entry: m.addRandomEntry(true)})
		return "roll back"
	case luck < 70:
		m.commit(m.randomUncommittedIndex())
		return "commit"
	case luck < 73:
		m.changeLeader(m.randomUncommittedIndex())
		for range 1 + m.rng.IntN(6) {
			m.addRandomEntry(false)
		}
		m.installSnapshot()
		return "snapshot"
	case luck < 85:
		if missing := m.lane.MissingRangesOffCore(); len(missing) > 0 {
			m.backfill(missing[m.rng.IntN(len(missing))])
		}
		return "backfill"
	case luck < 91:
		<-time.After(time.Duration(m.rng.Int64N(int64(4 * time.Second))))
		synctest.Wait()
		return "wait"
	case luck < 93:
		m.corruptAndRepair()
		return "repair"
	}
	m.commitAndCrash()
	return "crash"
}

// A replica stores, rolls back, commits, installs snapshots, backfills and crashes at random, while it
// defragments and purges. It never loses a committed value that it has stored, and never returns another.
func TestReplicaMatchesModel(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // makes the order of the goroutines reproducible
	for seed := range *replicaSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m := newReplicaModel(t, seed)
				var steps []string
				for range 200 {
					steps = append(steps, m.step())
					if err := m.verify(); err != nil {
						t.Fatalf("%v\nafter %q", err, steps)
					}
				}
				if m.defrags == 0 {
					t.Error("nothing was defragmented")
				}
			})
		})
	}
}
