package datadir

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// A rangeLocator finds the records that corrupt ranges affect.
type rangeLocator struct {
	lanes       []openLane
	directories map[uint64]*history.Cache // by storage ID
}

// retainedEnd returns the offset in the shard after the last record that r affects, or 0 if the shard needs no data
// of r. The range of a read is in the offsets of the shard. Other ranges are in the offsets of one of its logs, which
// for a cleaned log are positions of chunks. The call may block on the read of a directory.
func (l *rangeLocator) retainedEnd(r wal.ShardRange, isFromRead bool) record.Offset {
	for _, lane := range l.lanes {
		start, _, known := lane.RangeOffCore(r.Shard)
		if isFromRead {
			start = history.ReadBounds(lane.Lane, r.Shard).Start
		}
		switch {
		case !known || start >= r.To:
		case r.Shard&model.CleanedLogIDBit != 0:
			return l.endOfChunks(lane.Lane, r)
		default:
			return r.To
		}
	}
	return 0
}

func (l *rangeLocator) endOfChunks(lane *wal.Lane, r wal.ShardRange) (end record.Offset) {
	id := r.Shard &^ model.LogIDBits
	if l.directories[id] == nil {
		l.directories[id] = new(history.Cache)
	}
	bounds, d, err := l.directories[id].Load(lane, id)
	if err != nil {
		return bounds.End
	}
	for _, chunk := range d.Chunks[d.Find(bounds.Start):] {
		if r.From <= chunk.Position && chunk.Position < r.To {
			end = chunk.To
		}
	}
	return end
}
