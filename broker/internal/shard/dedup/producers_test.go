package dedup

import (
	"fmt"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

func check[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// newProducerTable returns an empty table with a pool of its own.
func newProducerTable() *Producers {
	pool := &Pool{MaxPerTable: 1 << 20, MaxPerTenant: 1 << 20, Tenants: quota.NewTable(0), Cores: 1}
	ps := pool.NewProducers(pool.Tenants.Tenant("t"))
	return &ps
}

// outcomeOf checks an empty batch.
func outcomeOf(ps *Producers, id, sequence uint64) model.Outcome {
	o, _ := ps.Check(Sequence{Producer: id, Number: sequence}, nil, 0)
	return o
}

func TestPinnedProducersOutlastTheLimits(t *testing.T) {
	const pinned = 3 * maxPinnedSkips
	for _, limits := range [][2]int{{4, 1000}, {1000, 4}} {
		ps := newProducerTable()
		ps.pool.MaxPerTable, ps.pool.MaxPerTenant = limits[0], limits[1]
		ps.IsPinned = func(id uint64) bool { return id < pinned }
		for id := range uint64(3 * pinned) {
			ps.Remember(Sequence{Producer: id}, nil, 0)
			check(t, "retry of the newest producer", outcomeOf(ps, id, 0), model.Duplicate)
		}
		for id := range uint64(pinned) {
			check(t, "retry of a pinned producer", outcomeOf(ps, id, 0), model.Duplicate)
		}
		check(t, "other producers are evicted", ps.Len() <= pinned+4, true)
		ps.IsPinned = nil
		ps.Remember(Sequence{Producer: 3 * pinned}, nil, 0)
		check(t, "producers without pins", ps.Len(), 4)
	}
}

func TestPoolEvictsAcrossTables(t *testing.T) {
	first := newProducerTable()
	pool := first.pool
	pool.MaxPerTable, pool.MaxPerTenant = 10, 15
	second := pool.NewProducers(first.tenant)
	for _, ps := range []*Producers{first, &second} {
		for id := range uint64(12) {
			ps.Remember(Sequence{Producer: id}, nil, 0)
		}
	}
	check(t, "of the core", pool.byTenant[first.tenant].lru.Len(), 15)
	check(t, "entries", len(first.byID), 5)
	first.Reset()
	second.Reset()
	check(t, "bytes after a reset", pool.bytes, 0)
}

// After a replay with gaps and repeats, the batches in the log are still classified correctly.
func TestReplayOfProducersWithGaps(t *testing.T) {
	ps := newProducerTable()
	// as if retention had deleted the earlier batches
	ps.recordBatch(1, 10, batchEntry{digest: 1, baseOffset: 5})
	ps.recordBatch(1, 11, batchEntry{digest: 2, baseOffset: 6})
	// repeated in the log
	ps.recordBatch(1, 11, batchEntry{digest: 9, baseOffset: 9})
	// the batches in between were corrupt
	ps.recordBatch(1, 90, batchEntry{digest: 3, baseOffset: 7})
	ps.recordBatch(2, 0, batchEntry{digest: 1})
	for seq, want := range map[uint64]model.Outcome{
		9: model.SequenceExpired, 11: model.SequenceExpired, 89: model.SequenceExpired, 90: model.SequenceReused,
		91: model.Appended, 92: model.SequenceGap,
	} {
		check(t, fmt.Sprint("outcome of ", seq), outcomeOf(ps, 1, seq), want)
	}
	again := newProducerTable()
	if err := again.Restore(ps.AppendSnapshot(nil)); err != nil {
		t.Error(err)
	}
	for seq, want := range map[uint64]model.Outcome{
		89: model.SequenceExpired, 90: model.SequenceReused, 91: model.Appended,
	} {
		check(t, fmt.Sprint("outcome of ", seq, " after a restart"), outcomeOf(again, 1, seq), want)
	}
}

func FuzzParseTable(f *testing.F) {
	f.Add((&Producers{}).AppendSnapshot(nil))
	ps := newProducerTable()
	for i := range uint64(3) {
		for seq := range 30 * i {
			ps.recordBatch(i, seq, batchEntry{digest: seq, baseOffset: record.Offset(seq)})
		}
	}
	f.Add(ps.AppendSnapshot(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		ps := newProducerTable()
		if ps.Restore(b) != nil {
			return
		}
		// A restored snapshot encodes to the same bytes again.
		once := ps.AppendSnapshot(nil)
		again := newProducerTable()
		if err := again.Restore(once); err != nil {
			t.Fatal(err)
		}
		if twice := again.AppendSnapshot(nil); string(once) != string(twice) {
			t.Fatalf("%x became %x", once, twice)
		}
	})
}

func TestEpochHistorySurvivesReplaySnapshotAndRollback(t *testing.T) {
	table := newProducerTable()
	const batches = epochWindowBatches + 2
	for i := range batches {
		q := NewRecordSequence(0, int32(2*i), 2)
		for piece := range 2 {
			table.Apply(&wal.Batch{Producer: 7, Sequence: uint64(q), Base: record.Offset(2*i + piece), Count: 1})
		}
	}
	table.Apply(&wal.Batch{Producer: 7, Base: 2 * batches, Count: 1})
	largest := NewRecordSequence(1, 0, 1<<16)
	table.Apply(&wal.Batch{Producer: 7, Sequence: uint64(largest), Base: 100, Count: 1})

	restored := newProducerTable()
	check(t, "restore", restored.Restore(table.AppendSnapshot(nil)), nil)
	h := restored.historyOf(7)
	check(t, "history", *h, *table.historyOf(7))
	check(t, "native sequence", restored.byID[7].nextSequence, 1)
	check(t, "older records", h.olderRecords, 6)
	check(t, "largest count", h.newest().sequence.recordCount(), 1<<16)

	restored.rollbackEpochBatches(7, 100)
	check(t, "newest after a rollback", h.newest(), epochBatch{NewRecordSequence(0, 2*batches-2, 2), 2*batches - 2})
	restored.rollbackEpochBatches(7, 0)
	check(t, "producers after a whole rollback", len(restored.byID), 0)
}

func TestProducerSnapshotFormat(t *testing.T) {
	saved, restored := newProducerTable(), newProducerTable()
	saved.recordBatch(7, 0, batchEntry{digest: digest([]byte("first")), baseOffset: 100})
	saved.recordBatch(7, 1, batchEntry{digest: digest([]byte("second")), baseOffset: 103})
	saved.recordBatch(9, 500, batchEntry{digest: digest([]byte("third")), baseOffset: 104})
	withEpoch := epochBatch{sequence: NewRecordSequence(2, 40, 3), baseOffset: 105}
	saved.recordEpochBatch(11, withEpoch).olderRecords = 40

	stored := golden.Hex(t, "testdata/producer_snapshot.hex", saved.AppendSnapshot(nil))
	if err := restored.Restore(stored); err != nil {
		t.Fatal(err)
	}
	check(t, "batch with an epoch", restored.historyOf(11).newest(), withEpoch)
	outcome, base := restored.Check(Sequence{Producer: 7, Number: 1}, []byte("second"), 0)
	check(t, "outcome of a retry", outcome, model.Duplicate)
	check(t, "base of a retry", base, 103)
	check(t, "outcome of the next batch", outcomeOf(restored, 9, 501), model.Appended)
}
