package wal

import (
	"testing"

	"felix/wal/record"
)

// Moving a batch that contains the shard's start must leave no extent below the start, because the
// old segment may then be released.
func TestMovedAcrossTheStart(t *testing.T) {
	from, to := &segment{shards: map[uint64]struct{}{}}, &segment{shards: map[uint64]struct{}{}}
	batch := func(base record.Offset, n uint32, moved bool) *Batch {
		return &Batch{Kind: KindRecords, Shard: 1, Base: base, Count: n, relocated: moved}
	}
	s := &shardIndex{start: 15, end: 15}
	s.applyAppend(batch(15, 5, false), 100, from, 0)
	s.applyAppend(batch(20, 6, false), 100, from, 4096)
	s.setStart(23)
	s.applyRelocated(batch(20, 6, true), 100, to, 0)
	if len(s.extents) != 1 || s.extents[0].from != 23 || s.extents[0].to != 26 || s.extents[0].seg != to {
		t.Fatalf("%+v", s.extents)
	}
}
