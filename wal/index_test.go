package wal

import "testing"

// A backfilled batch that contains the shard's start must leave no extent below the start, because the
// old segment must then count as empty.
func TestBackfillAcrossTheStart(t *testing.T) {
	from, to := &segment{}, &segment{}
	s := &shardIndex{id: 1, start: 15, end: 15}
	s.applyRecords(&Batch{Shard: 1, Base: 15, Count: 5}, from, batchLocation{pos: 0, size: 100})
	s.applyRecords(&Batch{Shard: 1, Base: 20, Count: 6}, from, batchLocation{pos: 100, size: 100})
	s.setStart(23)
	s.applyRecords(&Batch{Shard: 1, Base: 20, Count: 6, backfilled: true}, to, batchLocation{size: 100})
	want := extent{from: 23, count: 3, bytes: 50, seg: to}
	if len(s.extents) != 1 || s.extents[0] != want || from.liveBytes.Load() != 0 {
		t.Fatalf("extents are %+v, and the old segment has %d live bytes", s.extents, from.liveBytes.Load())
	}
}

func TestRestoredPendingEntriesHideTheirRecords(t *testing.T) {
	saved := newIndex()
	for index, shard := range []uint64{1, 2, 3} {
		saved.pendingEntries = append(saved.pendingEntries,
			&pendingEntry{EntryID: EntryID{Index: uint64(index + 1)}, prevShardEnds: []shardEnd{{shard, 5}}})
	}
	r := &recovery{idx: newIndex()}
	r.idx.ensureShard(2) // The other shards are indexed after the entries.
	r.restoreReplicaState(saved.appendReplicaState(nil))
	r.idx.commitIndex.Store(1)
	for shard, want := range map[uint64]int{1: 9, 2: 5, 3: 5, 4: 9} {
		s := r.idx.ensureShard(shard)
		s.end = 9
		if got := r.idx.visibleEnd(s); int(got) != want {
			t.Errorf("shard %d is visible up to offset %d, want %d", shard, got, want)
		}
	}
}
