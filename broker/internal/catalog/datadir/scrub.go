package datadir

import (
	"context"
	"fmt"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/core/pace"
	"felix/replicate"
	"felix/wal"
)

// maxMetaScrubInterval limits the time between two checks of meta/. Its files are small, and only a running
// broker can restore them.
const maxMetaScrubInterval = 10 * time.Minute

// ScrubMetaFiles verifies the files under meta/ periodically until ctx ends, and restores them from memory.
// Corruptions reports the files that it cannot restore. It must have returned before Close is called.
func (s *Store) ScrubMetaFiles(ctx context.Context) {
	for s.config.ScrubInterval > 0 {
		if !pace.Sleep(ctx, min(s.config.ScrubInterval, maxMetaScrubInterval)) {
			return
		}
		var found []corruption
		for _, err := range append(s.dir.files.scrub(s.log), s.journal.scrub(s.catalog)) {
			if err != nil {
				found = append(found, corruption{description: err.Error()})
			}
		}
		s.metaCorruptions.Store(&found)
	}
}

// ScrubbedLogs returns the logs of all lanes on this broker. The key is the ID of a data lane, or "catalog".
func (s *Store) ScrubbedLogs() map[string]*wal.Lane {
	logs := map[string]*wal.Lane{}
	for id, log := range s.Logs() {
		logs[fmt.Sprint(id)] = log
	}
	if layout := s.catalog.Layout(); layout != nil {
		if log := s.catalog.Lane(layout.Lane(replicate.CatalogLane)).Log(); !log.IsPlaceholderOffCore() {
			logs["catalog"] = log
		}
	}
	return logs
}

// ScrubFailures describes the lanes whose scrubbers cannot check a segment.
func (s *Store) ScrubFailures() (texts []string) {
	for id, log := range s.ScrubbedLogs() {
		if err := log.ScrubStatsOffCore().Failure; err != nil {
			texts = append(texts, fmt.Sprintf("lane %s: %v", id, err))
		}
	}
	slices.Sort(texts)
	return texts
}

// appendScrubFindings appends the findings of a standalone broker's scrubbers to known, unless a read has
// found the same records. In a cluster, the repair reports the findings instead.
func (s *Store) appendScrubFindings(known []corruption) []corruption {
	if s.catalog.Layout() != nil {
		return known
	}
	for _, lane := range s.standaloneLanes() {
		for _, f := range lane.ScrubFindingsOffCore() {
			name := s.catalog.LogShardName(f.Shard)
			where := fmt.Sprintf("(lane %d, %s, found by the scrubber); restore the file from a backup",
				lane.startupStats.ID, f.Segment)
			affected := []wal.ShardRange{{Shard: f.Shard, To: f.To}}
			isSame := func(c corruption) bool { return slices.Equal(c.affectedRanges, affected) }
			switch {
			case f.Slot == model.SlotHistoryDirectory:
				text := fmt.Sprintf("%s: the directory of the compacted records is corrupt %s, "+
					"or run `felix storage purge` to write it again", name, where)
				known = append(known, corruption{description: text})
			case f.Slot == model.SlotTierDirectory:
				text := fmt.Sprintf("%s: the directory of the tiered records is corrupt %s", name, where)
				known = append(known, corruption{description: text})
			case f.Shard&model.CleanedLogIDBit != 0:
				affected[0].From = f.From
				text := fmt.Sprintf("%s are corrupt %s", name, where)
				known = append(known, corruption{description: text, affectedRanges: affected})
			case f.Slot != 0:
				text := fmt.Sprintf("%s: snapshot slot %d is corrupt %s", name, f.Slot, where)
				known = append(known, corruption{description: text})
			case !slices.ContainsFunc(known, isSame):
				text := fmt.Sprintf("%s: offsets [%d, %d) are corrupt %s", name, f.From, f.To, where)
				known = append(known, corruption{description: text, affectedRanges: affected})
			}
		}
	}
	return known
}
