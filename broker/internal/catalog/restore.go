package catalog

import (
	"encoding/json"
	"fmt"

	"felix/core/compat"
	"felix/replicate/placement"
)

// firstVersionWithCuts is the cluster version from which on every backup is a consistent cut.
const firstVersionWithCuts compat.Version = 18

// clusterSettings holds the settings of a layout that do not refer to its nodes. A standalone broker that was restored
// from a cluster's backup stores them until it bootstraps a cluster. The zero value means the defaults.
type clusterSettings struct {
	Factor int  `json:"replication_factor,omitempty"`
	Paused bool `json:"paused,omitempty"`
}

func clusterSettingsOf(l *placement.Layout) clusterSettings {
	s := clusterSettings{Paused: l.IsPaused()}
	if l.ReplicationFactor() != placement.MinReplicationFactor {
		s.Factor = l.Factor
	}
	return s
}

func (s clusterSettings) applyTo(l *placement.Layout) {
	l.Factor = s.Factor
	if s.Paused {
		l.Paused = new(true)
	}
}

// SnapshotVersion returns the active cluster version of a result of Catalog.Snapshot. Unlike Replay, it ignores unknown
// ops and keys, so it also reads the snapshots of later builds.
func SnapshotVersion(snapshot []byte) (compat.Version, error) {
	var decoded struct {
		Entries []struct {
			Version compat.Version `json:"version"`
			Layout  struct {
				Version compat.Version `json:"version"`
			} `json:"layout_step"`
		} `json:"entries"`
	}
	if err := json.Unmarshal(snapshot, &decoded); err != nil {
		return 0, fmt.Errorf("read the cluster version of the catalog: %w", err)
	}
	version := compat.First
	for _, e := range decoded.Entries {
		version = max(version, e.Version, e.Layout.Version)
	}
	return version, nil
}

// RestoreStandalone converts a catalog snapshot from a backup into the State of a standalone
// broker. The backup may come from a standalone broker or a cluster. It calls restoreLog for each
// lane to create the lane's log and obtain its log ID; used is true if any shard is assigned to the
// lane. Every stream and cache gets a new shard.Origin, so that clients can detect the restore.
// Retention is paused; see retention.go. Before it stores the result, the caller must call State.SkipLostOffsets.
func RestoreStandalone(
	snapshot []byte, entropy Entropy, restoreLog func(lane uint64, used bool) (uint64, error),
) (*State, error) {
	st, err := Replay([][]byte{snapshot})
	if err != nil {
		return nil, err
	}
	st.rollBackMoves("the broker was restored from a backup", func(Move) bool { return true })
	if st.layout != nil {
		st.clusterSettings = clusterSettingsOf(st.layout)
		st.lanes = nil
		st.removedLanes = st.layout.RemovedLanes
		for _, l := range st.layout.DataLanes() {
			st.lanes = append(st.lanes, Lane{
				ID: l.ID, HashSeedOverride: l.HashSeed, LostLogIDs: make([]uint64, l.OffsetGeneration),
			})
		}
	}
	for i := range st.lanes {
		l := &st.lanes[i]
		l.HashSeedOverride = l.HashSeed()
		l.LogID, err = restoreLog(l.ID, st.shardCountByLane[l.ID] > 0)
		if err != nil {
			return nil, err
		}
	}
	for _, s := range st.streams {
		s.laneTermsAtCreation = nil
		if !s.Config.Durable {
			s.shardLaneIDs, s.placements = nil, nil
		}
	}
	st.renewRestoredOrigins(entropy)
	st.layout = nil
	st.pauseRetention()
	st.bucket = st.bucket.Restored()
	// A backup takes the snapshot after its lanes and after a read barrier, so no data is newer than the active version.
	st.version = compat.Finalized(st.version.Active)
	return st, nil
}

// RestoreNotes returns a sentence for each of the operator's decisions in st that RestoreStandalone postpones or drops,
// and one if the backup may not be a consistent cut. stored is the result of SnapshotVersion.
func (st *State) RestoreNotes(stored compat.Version) (notes []string) {
	add := func(format string, args ...any) { notes = append(notes, fmt.Sprintf(format, args...)) }
	settings := st.clusterSettings
	if st.layout != nil {
		settings = clusterSettingsOf(st.layout)
	}
	if settings.Factor != 0 {
		add("The replication factor %d is kept, and takes effect when the new cluster has %[1]d brokers.", settings.Factor)
	}
	if settings.Paused {
		add("Placement stays paused: each lane gets up to %d replicas, but nothing is balanced or replaced "+
			"until you run `felix cluster resume`.", placement.MinReplicationFactor)
	}
	if v := st.version; v.Required > v.Active {
		add("The finalization of cluster version %d was incomplete and is not kept; "+
			"repeat `felix cluster upgrade --finalize`.", v.Required)
	}
	if stored < firstVersionWithCuts {
		add("The backup has a cluster version below %d. If a release without that version has taken it, it is not a "+
			"consistent cut, and can have a write to one lane without an earlier write to another.",
			firstVersionWithCuts)
	}
	if moves := len(st.runningMoves()); moves > 0 {
		add("Running shard moves (%d) are rolled back.", moves)
	}
	if st.layout == nil {
		return notes
	}
	for _, n := range st.layout.NodesInState(placement.Draining) {
		add("The drain of %s is not kept; repeat `felix cluster drain` if that broker joins again.", n.Name)
	}
	for _, lane := range st.layout.DataLanes() {
		if lane.LeaderPinned {
			add("The choice of %s as the leader of %s is not kept; repeat `felix cluster move` if you need it.",
				st.layout.NodeName(lane.PreferredLeader), lane.Name())
		}
	}
	return notes
}
