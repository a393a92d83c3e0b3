package wal

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"felix/wal/record"
)

// The footer of a segment lists the records of the Raft entries that were uncommitted at the seal. If a new
// leader replaces these entries, the replacements normally take over their offsets during recovery. This
// file keeps the old records out of the index even if the file with the replacements is lost.

// A segmentShard identifies the records of one shard in one segment of the log.
type segmentShard struct{ epoch, shard uint64 }

// markRolledBack records that a rollback has removed a shard's records from prev.end on from the sealed
// segment seg. The segment is defragmented soon, which keeps the list short. The caller holds x.mu for writing.
func (x *index) markRolledBack(seg *segment, prev shardEnd) {
	key := segmentShard{seg.epoch, prev.shard}
	if from, ok := x.rolledBackFrom[key]; !ok || prev.end < from {
		x.rolledBackFrom[key] = prev.end
	}
	seg.purgeRequested.Store(true)
}

// forgetRollbacksIn removes the rollbacks of a segment that checkpoints no longer list. It locks x.mu.
func (x *index) forgetRollbacksIn(seg *segment) {
	if seg.defragmented {
		return
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	maps.DeleteFunc(x.rolledBackFrom, func(key segmentShard, _ record.Offset) bool { return key.epoch == seg.epoch })
}

// appendRollbacks encodes x.rolledBackFrom for a checkpoint. The caller holds x.mu.
func (x *index) appendRollbacks(dst []byte) []byte {
	keys := slices.SortedFunc(maps.Keys(x.rolledBackFrom), func(a, b segmentShard) int {
		return cmp.Or(cmp.Compare(a.epoch, b.epoch), cmp.Compare(a.shard, b.shard))
	})
	dst = record.AppendUvarints(dst, uint64(len(keys)))
	for _, key := range keys {
		dst = record.AppendUvarints(dst, key.epoch, key.shard, uint64(x.rolledBackFrom[key]))
	}
	return dst
}

// restoreRollbacks decodes the output of appendRollbacks, and removes the rolled-back records that the
// segments before the checkpoint have added to the index.
func (r *recovery) restoreRollbacks(f *record.Decoder) {
	x := r.idx
	clear(x.rolledBackFrom) // the scan of a sealed segment also replays the rollbacks before its seal
	for range f.ListLen() {
		key := segmentShard{f.Uvarint(), f.Uvarint()}
		from := f.Offset()
		if !slices.Contains(r.checkpoint.segmentEpochs, key.epoch) {
			continue
		}
		x.rolledBackFrom[key] = from
		seg := r.segmentsByEpoch[key.epoch]
		if seg == nil {
			continue
		}
		seg.purgeRequested.Store(true)
		if s := x.shards[key.shard]; s != nil {
			s.removeRangeIn(seg, from, math.MaxUint64)
		}
	}
}

// removeRangeIn removes those of the offsets [from, to) that the index locates in seg.
func (s *shardIndex) removeRangeIn(seg *segment, from, to record.Offset) {
	for _, e := range slices.Clone(s.overlappingExtents(from, to)) {
		if e.seg == seg {
			s.removeRange(max(from, e.from), min(to, e.to()))
		}
	}
}
