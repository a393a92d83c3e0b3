package cluster

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"felix/broker/health"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

const (
	// diskFailureCooldown is how long a node gets no copy after its disk has failed.
	diskFailureCooldown = time.Minute
	// reopenAfter is when a copy is tried again that could not be opened.
	reopenAfter = 5 * time.Second
)

var (
	errStaleSoleVoter  = fmt.Errorf("%w: it is from a time when it was the only one", replicate.ErrStateLost)
	errMetadataCorrupt = fmt.Errorf("%w: damage has taken more than records", replicate.ErrStateLost)
	errMarkedLost      = fmt.Errorf("%w, as an earlier start or --rejoin has said", replicate.ErrStateLost)
	errOldFilesPresent = errors.New("the files of another copy are in its place, and stay until the lane has a leader")
)

// localReplica is what a node knows of its copy of a lane. keep changes the first group, heal the second.
type localReplica struct {
	id                uint64 // 0: none
	bootstrapRevision uint64 // Lane.BootstrapRevision when it was opened
	open              bool
	failure           string
	last              wal.EntryID   // of one that has failed
	retryAt           time.Duration // when it is opened again; 0: never

	diverged bool // it has failed with consensus.ErrDiverged

	generation         uint64 // to which the rest belongs
	missingRecords     uint64
	lastProgressAt     time.Duration
	missing            []wal.MissingRange
	missingSinceIndex  uint64 // entry by which they were
	unavailableAtIndex uint64 // entry by which no other copy had them
	unrecoverable      bool
}

func (n *Node) replicaState(lane uint64) (localReplica, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	c, known := n.replicas[lane]
	return c, known
}

func (n *Node) updateReplica(lane uint64, change func(*localReplica)) {
	n.mu.Lock()
	c := n.replicas[lane]
	change(&c)
	n.replicas[lane] = c
	n.mu.Unlock()
}

// syncReplicas makes the copies on this node those of the layout.
func (n *Node) syncReplicas() {
	n.filesLock <- struct{}{}
	defer func() { <-n.filesLock }()
	n.lowOnDisk.Store(n.LowOnDisk())
	v := n.View()
	for _, lane := range slices.Backward(v.Lanes) {
		want := lane.ReplicaOn(n.Self)
		c, known := n.replicaState(lane.ID)
		switch {
		case n.Removed():
			_ = n.closeReplica(&lane) // its files stay as they are
			continue
		case want == nil && (c.id != 0 || !known):
			n.dropReplica(v, &lane)
		case want == nil:
			continue
		case c.id != want.ID, c.bootstrapRevision != lane.BootstrapRevision && want.Role == placement.Voter,
			c.retryAt != 0 && n.Elapsed() >= c.retryAt:
			_ = n.closeReplica(&lane) // what it could not write is not needed, or is found by the opening
			n.recordOpenResult(&lane, want.ID, n.openReplica(v, &lane, *want))
		case c.open && v.Replica(&lane, c.id).Err != nil:
			_ = n.closeReplica(&lane) // the same error
			n.recordOpenResult(&lane, c.id, v.Replica(&lane, c.id).Err)
		default:
			continue
		}
		n.wakeReconcile.notify()
	}
}

// recordOpenResult notes that a copy is open, or why it is not.
func (n *Node) recordOpenResult(lane *placement.Lane, id uint64, err error) {
	c := localReplica{id: id, bootstrapRevision: lane.BootstrapRevision, open: err == nil, lastProgressAt: n.Elapsed()}
	switch {
	case err == nil:
	case errors.Is(err, errOldFilesPresent), errors.Is(err, wal.ErrBusy):
		c.retryAt, err = n.Elapsed()+heartbeatInterval, nil
	case errors.Is(err, replicate.ErrDiverged):
		c.failure, c.diverged = err.Error(), true
		err = errors.Join(n.withDivergedAdvice(lane, err), n.createMarker(lane, divergedMarkerName(id)))
		c.last = n.lastOnDisk(lane)
	case errors.Is(err, replicate.ErrStateLost):
		c.failure, c.last = err.Error(), n.lastOnDisk(lane)
		err = errors.Join(fmt.Errorf("%w; it is made anew once the lane has a leader", err), n.createMarker(lane, lostMarkerName(id)))
		n.replicasLost.Add(1)
	default:
		c.failure, c.last, c.retryAt = err.Error(), unreadableLogEnd, n.Elapsed()+reopenAfter
		if errors.Is(err, wal.ErrPoisoned) {
			c.retryAt = 0
		}
		if before, _ := n.replicaState(lane.ID); before.id != id || before.failure == "" {
			n.mu.Lock()
			n.diskFailedUntil = n.Elapsed() + diskFailureCooldown
			n.mu.Unlock()
		}
	}
	n.SetFault(health.DiskCorrupt, "the copy of "+lane.Name(), err)
	n.updateReplica(lane.ID, func(h *localReplica) { *h = c })
}

// closeReplica takes an open copy out of its lane.
func (n *Node) closeReplica(lane *placement.Lane) error {
	if c, _ := n.replicaState(lane.ID); !c.open {
		return nil
	}
	n.updateReplica(lane.ID, func(c *localReplica) { c.open = false })
	return n.Catalog.Lane(lane).DetachOffCore()
}

// dropReplica deletes the copy of a lane that has none here any more, once another node serves the lane by the same catalog.
func (n *Node) dropReplica(v *placement.View, lane *placement.Lane) {
	_ = n.closeReplica(lane) // nothing of it is needed
	if v.Leader(lane).InSync && n.nodeWithNewestCatalog(v) == n.Self {
		err := n.deleteReplicaFiles(lane)
		n.SetFault(health.DiskCorrupt, "the copy of "+lane.Name(), n.withDivergedAdvice(lane, err))
		n.updateReplica(lane.ID, func(c *localReplica) { *c = localReplica{diverged: errors.Is(err, replicate.ErrDiverged)} })
	}
}

// LaneDir returns the directory of a lane's log.
func LaneDir(root string, lane uint64) string {
	if lane == replicate.CatalogLane {
		return root + "/catalog"
	}
	return fmt.Sprintf("%s/lane-%d", root, lane)
}

func (n *Node) laneFiles(lane *placement.Lane) (dir string, opts wal.Options) {
	return LaneDir(n.Dir, lane.ID), n.LogOptions(lane.ID, n.Catalog.Lane(lane).Host())
}

// openReplica gives a lane the copy that is wanted: the one on the disk, or a new one.
func (n *Node) openReplica(v *placement.View, lane *placement.Lane, want placement.Replica) error {
	hostLane := n.Catalog.Lane(lane)
	if hostLane.Log().IsStandaloneOffCore() {
		return hostLane.AdoptOffCore(lane.Members())
	}
	dir, opts := n.laneFiles(lane)
	bootstrapping := lane.AppliedRevision < lane.BootstrapRevision && want.Role == placement.Voter
	names, _ := opts.FS.ReadDir(dir)
	if hasDivergedMarker(names) {
		if !bootstrapping || !slices.Contains(names, divergedMarkerName(want.ID)) {
			return errStillDiverged
		}
		// An operator's recovery has chosen this replica as the lane's log.
		if err := opts.FS.Remove(dir + "/" + divergedMarkerName(want.ID)); err != nil {
			return err
		}
	}
	if slices.Contains(names, lostMarkerName(want.ID)) || n.Rejoin {
		if !bootstrapping || n.Rejoin {
			return errMarkedLost
		}
		if err := opts.FS.Remove(dir + "/" + lostMarkerName(want.ID)); err != nil {
			return err
		}
	}

	log, recovered, err := n.openLog(lane)
	var members replicate.Members
	if err == nil {
		members, err = replicate.ParseMembers(log.SnapshotOffCore().Members)
		if err == nil && recovered.ReplicaID == want.ID && !recovered.StateLost && (!bootstrapping || members.Revision >= lane.BootstrapRevision) {
			if members.IsSoleVoter(want.ID) {
				n.reportLostTail(lane, recovered.DiscardedTail)
				if mustSkipOffsets(lane, recovered) {
					return n.attachWithSkippedOffsets(lane, log, recovered)
				}
			}
			return n.attach(lane, log, recovered)
		}
		err = errors.Join(err, log.Close())
	}
	initialWrites := []*wal.Write{{ReplicaID: want.ID}}
	switch {
	case bootstrapping && lane.BootstrapEmpty:
		err = n.deleteReplicaFiles(lane)
		initialWrites = []*wal.Write{{Snapshot: n.emptySnapshot(lane)}, {ReplicaID: want.ID, Term: lane.MinTerm + 1}}
		initialWrites[1].Members = lane.Members().Encode()
	case err != nil && want.Role != placement.Learner:
	case bootstrapping:
		initialWrites[0].Term, initialWrites[0].Members = max(recovered.Term, lane.MinTerm)+1, lane.Members().Encode()
	case err == nil && recovered.ReplicaID == want.ID && members.IsSoleVoter(want.ID) && lane.Members().IsSoleVoter(want.ID):
		initialWrites[0].Term, initialWrites[0].Members = recovered.Term+1, members.Encode() // nobody knows better
	case err == nil && recovered.ReplicaID == want.ID:
		return errMetadataCorrupt
	case err == nil && recovered.ReplicaID == 0 && recovered.Index == 0:
	case err == nil && recovered.ReplicaID > want.ID, !v.Leader(lane).InSync:
		return errOldFilesPresent
	default:
		err = n.deleteReplicaFiles(lane)
	}
	if err == nil {
		err = wal.Prepare(dir, opts, initialWrites...)
	}
	if err == nil {
		log, recovered, err = n.openLog(lane)
	}
	if err != nil {
		return err
	}
	return n.attach(lane, log, recovered)
}

func (n *Node) attach(lane *placement.Lane, log *wal.Lane, recovered *wal.Recovered) error {
	for _, notice := range recovered.Warnings {
		n.Log.Warn("log: "+notice, "lane", lane.ID)
	}
	if len(log.MissingRangesOffCore()) > 0 {
		for _, d := range recovered.Corruption {
			if d.Segment != "" {
				n.corruptionsFound.Add(1)
				n.Log.Warn("log: damage; the records are fetched from the other copies", "damage", d.String())
			}
		}
	}
	if err := n.Catalog.Lane(lane).AttachOffCore(log, recovered); err != nil {
		return errors.Join(err, log.Close())
	}
	return nil
}

// emptySnapshot returns the snapshot with which a lane begins anew: its shards are empty, at offsets that were never used.
func (n *Node) emptySnapshot(lane *placement.Lane) []byte {
	var s wal.Snapshot
	if at := record.Offset(lane.BootstrapRevision + 1); lane.ID == replicate.CatalogLane {
		s.Shards = append(s.Shards, wal.SnapshotShard{Start: at, End: at})
	}
	for _, shard := range n.Catalog.ShardsIn(lane.ID) {
		if shard.Stream().Config.Durable {
			at := record.Offset(lane.OffsetGeneration)*record.GenerationOffsets + shard.Stream().FirstOffset()
			s.Shards = append(s.Shards, wal.SnapshotShard{ID: shard.ID(), Start: at, End: at})
		}
	}
	return s.Append(nil)
}

// unreadableLogEnd stands for the end of a log that cannot be read. A recovery prefers it only to no log at all.
var unreadableLogEnd = wal.EntryID{Index: 1}

// lastOnDisk returns the last entry of a copy that is closed.
func (n *Node) lastOnDisk(lane *placement.Lane) wal.EntryID {
	log, recovered, err := n.openLog(lane)
	if err != nil {
		return unreadableLogEnd
	}
	defer log.Close()
	if n := len(recovered.Pending); n > 0 {
		return wal.EntryID{Index: recovered.Pending[n-1].Index, Term: recovered.Pending[n-1].Term}
	}
	return log.SnapshotOffCore().LastEntry()
}

const lostMarkerPrefix = "lost-"

// lostMarkerName is that of an empty file in the directory of a copy that may take no part again.
func lostMarkerName(id uint64) string { return fmt.Sprintf("%s%x", lostMarkerPrefix, id) }

// createMarker durably creates an empty file in the directory of a lane.
func (n *Node) createMarker(lane *placement.Lane, name string) error {
	dir, opts := n.laneFiles(lane)
	if err := opts.FS.MkdirAll(dir); err != nil {
		return err
	}
	f, err := opts.FS.Create(dir + "/" + name)
	if err != nil {
		return err
	}
	return errors.Join(f.Close(), opts.FS.SyncDir(dir))
}

// deleteReplicaFiles deletes the files of a lane's copy. What is not felix's stays. It fails with
// consensus.ErrDiverged for a diverged replica.
func (n *Node) deleteReplicaFiles(lane *placement.Lane) error {
	dir, opts := n.laneFiles(lane)
	names, err := opts.FS.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(names) == 0 {
		return nil
	}
	if hasDivergedMarker(names) {
		return errStillDiverged
	}
	for _, name := range names {
		if wal.IsLaneFile(name) || strings.HasPrefix(name, lostMarkerPrefix) {
			err = errors.Join(err, opts.FS.Remove(dir+"/"+name))
		}
	}
	return errors.Join(err, opts.FS.SyncDir(dir))
}
