package catalog

import (
	"slices"

	"felix/replicate"
	"felix/replicate/placement"
)

// This file protects data from a catalog that may have lost changes. Such a catalog can have a shorter retention than
// the operator has set, so retention is paused. It can also lack streams whose last copy is in the object store, so the
// timeline ends. Rebuild needs only the pause, because a rebuilt catalog has no timeline.

// MarkRolledBack pauses retention and ends the timeline of a standalone broker whose journal may lack its last entries.
// random identifies the next timeline. The caller must store a snapshot of st.
func (st *State) MarkRolledBack(random uint64) {
	st.pauseRetention()
	st.bucket = st.bucket.WithNextTimeline(random)
}

// newLayoutEntry returns the entry for a layout step. The entry of a recovery also ends the timeline, because the lost
// entries of any lane can refer to objects. If the catalog's lane is recovered, the entry pauses retention too. If a
// lane continues from one replica, it has the offset to which streams skip. No broker can thus apply the recovery
// without its protection. The caller holds c.mu.
func (c *Catalog) newLayoutEntry(step *placement.Step) *entry {
	e := &entry{Op: opChangeLayout, LayoutStep: step}
	e.UsedEpochs = c.state.usedEpochs(e) // A forced recovery bypasses prepareEntry.
	isRecovered := func(lane placement.Lane) bool { return lane.WasRecoveredAfter(c.state.revision) }
	losesCatalog := slices.ContainsFunc(step.Lanes, func(lane placement.Lane) bool {
		return lane.ID == replicate.CatalogLane && isRecovered(lane)
	})
	// Placement also restarts a new lane whose first replica is stuck. Such a lane has never had a shard.
	losesShards := slices.ContainsFunc(step.Lanes, func(lane placement.Lane) bool {
		return lane.AcceptsShards && isRecovered(lane)
	})
	if losesCatalog || len(rolledBackLanes(c.state.layout, step)) > 0 {
		fields := optionalFields{MinOffset: c.cfg.Entropy.nextMinOffset(c.state, c.localLogs())}
		if losesCatalog {
			fields.IsRetentionPaused = new(true)
		}
		e.Optional = mustMarshalJSON(fields)
	}
	if (losesCatalog || losesShards) && !c.state.bucket.Timeline.IsZero() {
		e.Entries = []entry{{Op: opSetBucket, Bucket: c.state.bucket.WithNextTimeline(c.cfg.Entropy.random())}}
	}
	return e
}
