package continuous

import (
	"fmt"
	"slices"

	"felix/broker/internal/backup"
	"felix/wal"
)

// Records that no replica can read must not stop the backup of all other data. A chain lists them, a restore reports
// them, and reads of them fail on the restored broker as they did before.

// maxLostRanges limits the list of a chain, which every manifest repeats. A lost log tail adds one range for each shard.
// At the limit, steps fail.
const maxLostRanges = 1 << 16

// skipLost moves corrupt records from the missing data to the chain's lost records. It fails if they can still be repaired,
// or if a new base would discard their only intact copy.
func (s *step) skipLost(corrupt *wal.CorruptionError) error {
	config := s.uploader.config
	name := config.Catalog.LogShardName(corrupt.Shard)
	overlaps := func(r wal.MissingRange) bool {
		return r.Shard == corrupt.Shard && r.Slot == 0 && max(r.From, corrupt.From) < min(r.To, corrupt.To)
	}
	i := slices.IndexFunc(s.missing, overlaps)
	if i < 0 || len(s.Chain.Lost) >= maxLostRanges {
		return fmt.Errorf("read %s: %w; run `felix doctor`", name, corrupt)
	}
	before, lost, after := s.missing[i], s.missing[i], s.missing[i]
	lost.From = max(lost.From, corrupt.From)
	lost.To = min(lost.To, corrupt.To)
	if !config.Node.IsUnrecoverable(s.Lane, lost) {
		return temporaryError{fmt.Errorf("wait for the repair of %s: %w", name, corrupt)}
	}
	if s.IsBase {
		includesFirst := func(r wal.MissingRange) bool { return overlaps(r) && r.From <= lost.From && lost.From < r.To }
		known := slices.IndexFunc(s.LostInOldChain, includesFirst)
		if known < 0 {
			return fmt.Errorf("the backup may have the only intact copy of records of %s; restore or trim them: %w", name, corrupt)
		}
		lost.To = min(lost.To, s.LostInOldChain[known].To)
	}
	before.To = lost.From
	after.From = lost.To
	rest := slices.DeleteFunc([]wal.MissingRange{before, after}, func(r wal.MissingRange) bool { return r.From == r.To })
	s.missing = slices.Replace(s.missing, i, i+1, rest...)
	s.Chain.Lost = append(s.Chain.Lost, lost)
	return nil
}

// lostWithin returns the parts of the lost ranges that a snapshot lists, in a new slice.
func lostWithin(snapshot *wal.Snapshot, lost []wal.MissingRange) (within []wal.MissingRange) {
	for _, r := range lost {
		if s := backup.FindLog(snapshot, r.Shard); s != nil && max(r.From, s.Start) < min(r.To, s.End) {
			within = append(within, wal.MissingRange{Shard: r.Shard, From: max(r.From, s.Start), To: min(r.To, s.End)})
		}
	}
	return within
}
