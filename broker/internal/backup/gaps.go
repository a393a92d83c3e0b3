package backup

import (
	"felix/wal"
	"felix/wal/record"
)

// Gaps collects the offsets that the shards of a lane have skipped after restores. A snapshot does not tell them from
// records. The zero value is empty.
type Gaps struct {
	ends map[gapID]record.Offset // a gap can arrive in pieces, and more than once
}

type gapID struct {
	log   uint64
	start record.Offset
}

// Add notes the gap of b, if it has one.
func (g *Gaps) Add(b *wal.Batch) {
	start, isGap := b.GapStart()
	if !isGap {
		return
	}
	if g.ends == nil {
		g.ends = map[gapID]record.Offset{}
	}
	id := gapID{b.Shard, start}
	g.ends[id] = max(g.ends[id], b.End())
}

// Count returns the number of skipped offsets that SetCounts includes in File.Records.
func (g *Gaps) Count(snapshot *wal.Snapshot) (offsets uint64) {
	for id, end := range g.ends {
		if log := FindLog(snapshot, id.log); log != nil {
			from, to := max(id.start, log.Start), min(end, log.End)
			offsets += uint64(to - min(from, to))
		}
	}
	return offsets
}
