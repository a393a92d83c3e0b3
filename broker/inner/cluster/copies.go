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
	// sickFor is how long a node gets no copy after its disk has failed.
	sickFor = time.Minute
	// reopenAfter is when a copy is tried again that could not be opened.
	reopenAfter = 5 * time.Second
)

var (
	errOutdated = fmt.Errorf("%w: it is from a time when it was the only one", replicate.ErrLost)
	errBroken   = fmt.Errorf("%w: damage has taken more than records", replicate.ErrLost)
	errGivenUp  = fmt.Errorf("%w, as an earlier start or --rejoin has said", replicate.ErrLost)
	errNotYet   = errors.New("the files of another copy are in its place, and stay until the lane has a leader")
)

// held is what a node knows of its copy of a lane. keep changes the first group, heal the second.
type held struct {
	id      uint64 // 0: none
	founded uint64 // Lane.Founded when it was opened
	open    bool
	failed  string
	last    wal.EntryID   // of one that has failed
	retry   time.Duration // when it is opened again; 0: never

	diverged bool // it has failed with consensus.ErrDiverged

	life     uint64 // to which the rest belongs
	lacks    uint64
	progress time.Duration
	missing  []wal.MissingRange
	since    uint64 // entry by which they were
	asOf     uint64 // entry by which no other copy had them
	hopeless bool
}

func (n *Node) held(lane uint64) (held, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	c, known := n.copies[lane]
	return c, known
}

func (n *Node) update(lane uint64, change func(*held)) {
	n.mu.Lock()
	c := n.copies[lane]
	change(&c)
	n.copies[lane] = c
	n.mu.Unlock()
}

// keep makes the copies on this node those of the layout.
func (n *Node) keep() {
	n.files <- struct{}{}
	defer func() { <-n.files }()
	n.crowded.Store(n.Crowded())
	v := n.View()
	for _, lane := range slices.Backward(v.Lanes) {
		want := lane.On(n.Self)
		c, known := n.held(lane.ID)
		switch {
		case n.Removed():
			_ = n.close(&lane) // its files stay as they are
			continue
		case want == nil && (c.id != 0 || !known):
			n.drop(v, &lane)
		case want == nil:
			continue
		case c.id != want.ID, c.founded != lane.Founded && want.Role == placement.Voter,
			c.retry != 0 && n.Elapsed() >= c.retry:
			_ = n.close(&lane) // what it could not write is not needed, or is found by the opening
			n.settle(&lane, want.ID, n.open(v, &lane, *want))
		case c.open && v.Copy(&lane, c.id).Err != nil:
			_ = n.close(&lane) // the same error
			n.settle(&lane, c.id, v.Copy(&lane, c.id).Err)
		default:
			continue
		}
		n.steering.ring()
	}
}

// settle notes that a copy is open, or why it is not.
func (n *Node) settle(lane *placement.Lane, id uint64, err error) {
	c := held{id: id, founded: lane.Founded, open: err == nil, progress: n.Elapsed()}
	switch {
	case err == nil:
	case errors.Is(err, errNotYet), errors.Is(err, wal.ErrBusy):
		c.retry, err = n.Elapsed()+beatInterval, nil
	case errors.Is(err, replicate.ErrDiverged):
		c.failed, c.diverged = err.Error(), true
		err = errors.Join(n.withDivergedAdvice(lane, err), n.mark(lane, divergedName(id)))
		c.last = n.lastOnDisk(lane)
	case errors.Is(err, replicate.ErrLost):
		c.failed, c.last = err.Error(), n.lastOnDisk(lane)
		err = errors.Join(fmt.Errorf("%w; it is made anew once the lane has a leader", err), n.mark(lane, lostName(id)))
		n.lost.Add(1)
	default:
		c.failed, c.last, c.retry = err.Error(), unreadable, n.Elapsed()+reopenAfter
		if errors.Is(err, wal.ErrPoisoned) {
			c.retry = 0
		}
		if before, _ := n.held(lane.ID); before.id != id || before.failed == "" {
			n.mu.Lock()
			n.sick = n.Elapsed() + sickFor
			n.mu.Unlock()
		}
	}
	n.Trouble(health.DiskDamaged, "the copy of "+lane.Name(), err)
	n.update(lane.ID, func(h *held) { *h = c })
}

// close takes an open copy out of its lane.
func (n *Node) close(lane *placement.Lane) error {
	if c, _ := n.held(lane.ID); !c.open {
		return nil
	}
	n.update(lane.ID, func(c *held) { c.open = false })
	return n.Catalog.Lane(lane).DetachOffCore()
}

// drop deletes the copy of a lane that has none here any more, once another node serves the lane by the same catalog.
func (n *Node) drop(v *placement.View, lane *placement.Lane) {
	_ = n.close(lane) // nothing of it is needed
	if v.Leader(lane).Whole && n.newest(v) == n.Self {
		err := n.wipe(lane)
		n.Trouble(health.DiskDamaged, "the copy of "+lane.Name(), n.withDivergedAdvice(lane, err))
		n.update(lane.ID, func(c *held) { *c = held{diverged: errors.Is(err, replicate.ErrDiverged)} })
	}
}

// LaneDir returns the directory of a lane's log.
func LaneDir(root string, lane uint64) string {
	if lane == replicate.CatalogLane {
		return root + "/catalog"
	}
	return fmt.Sprintf("%s/lane-%d", root, lane)
}

func (n *Node) filesOf(lane *placement.Lane) (dir string, opts wal.Options) {
	return LaneDir(n.Dir, lane.ID), n.Options(lane.ID, n.Catalog.Lane(lane).Host())
}

// open gives a lane the copy that is wanted: the one on the disk, or a new one.
func (n *Node) open(v *placement.View, lane *placement.Lane, want placement.Copy) error {
	hl := n.Catalog.Lane(lane)
	if hl.Log().IsStandaloneOffCore() {
		return hl.AdoptOffCore(lane.Members())
	}
	dir, opts := n.filesOf(lane)
	founds := lane.Settled < lane.Founded && want.Role == placement.Voter
	names, _ := opts.FS.ReadDir(dir)
	if hasDivergedMarker(names) {
		if !founds || !slices.Contains(names, divergedName(want.ID)) {
			return errStillDiverged
		}
		// An operator's recovery has chosen this replica as the lane's log.
		if err := opts.FS.Remove(dir + "/" + divergedName(want.ID)); err != nil {
			return err
		}
	}
	if slices.Contains(names, lostName(want.ID)) || n.Rejoin {
		if !founds || n.Rejoin {
			return errGivenUp
		}
		if err := opts.FS.Remove(dir + "/" + lostName(want.ID)); err != nil {
			return err
		}
	}

	log, found, err := n.openLog(lane)
	var members replicate.Members
	if err == nil {
		members, err = replicate.ParseMembers(log.SnapshotOffCore().Members)
		if err == nil && found.ReplicaID == want.ID && !found.StateLost && (!founds || members.Revision >= lane.Founded) {
			if members.Alone(want.ID) {
				n.reportLostTail(lane, found.DiscardedTail)
				if mustSkipOffsets(lane, found) {
					return n.attachWithSkippedOffsets(lane, log, found)
				}
			}
			return n.attach(lane, log, found)
		}
		err = errors.Join(err, log.Close())
	}
	first := []*wal.Write{{ReplicaID: want.ID}}
	switch {
	case founds && lane.Anew:
		err = n.wipe(lane)
		first = []*wal.Write{{Snapshot: n.beginning(lane)}, {ReplicaID: want.ID, Term: lane.Term + 1}}
		first[1].Members = lane.Members().Encode()
	case err != nil && want.Role != placement.Learner:
	case founds:
		first[0].Term, first[0].Members = max(found.Term, lane.Term)+1, lane.Members().Encode()
	case err == nil && found.ReplicaID == want.ID && members.Alone(want.ID) && lane.Members().Alone(want.ID):
		first[0].Term, first[0].Members = found.Term+1, members.Encode() // nobody knows better
	case err == nil && found.ReplicaID == want.ID:
		return errBroken
	case err == nil && found.ReplicaID == 0 && found.Index == 0:
	case err == nil && found.ReplicaID > want.ID, !v.Leader(lane).Whole:
		return errNotYet
	default:
		err = n.wipe(lane)
	}
	if err == nil {
		err = wal.Prepare(dir, opts, first...)
	}
	if err == nil {
		log, found, err = n.openLog(lane)
	}
	if err != nil {
		return err
	}
	return n.attach(lane, log, found)
}

func (n *Node) attach(lane *placement.Lane, log *wal.Lane, found *wal.Recovered) error {
	for _, notice := range found.Warnings {
		n.Log.Warn("log: "+notice, "lane", lane.ID)
	}
	if len(log.MissingRangesOffCore()) > 0 {
		for _, d := range found.Corruption {
			if d.Segment != "" {
				n.damaged.Add(1)
				n.Log.Warn("log: damage; the records are fetched from the other copies", "damage", d.String())
			}
		}
	}
	if err := n.Catalog.Lane(lane).AttachOffCore(log, found); err != nil {
		return errors.Join(err, log.Close())
	}
	return nil
}

// beginning returns the snapshot with which a lane begins anew: its shards are empty, at offsets that were never used.
func (n *Node) beginning(lane *placement.Lane) []byte {
	var s wal.Snapshot
	if at := record.Offset(lane.Founded + 1); lane.ID == replicate.CatalogLane {
		s.Shards = append(s.Shards, wal.SnapshotShard{Start: at, End: at})
	}
	for _, shard := range n.Catalog.ShardsIn(lane.ID) {
		if shard.Stream().Config.Durable {
			at := record.Offset(lane.Lives)*record.GenerationOffsets + shard.Stream().FirstOffset()
			s.Shards = append(s.Shards, wal.SnapshotShard{ID: shard.ID(), Start: at, End: at})
		}
	}
	return s.Append(nil)
}

// unreadable stands for the end of a log that cannot be read. A recovery prefers it only to no log at all.
var unreadable = wal.EntryID{Index: 1}

// lastOnDisk returns the last entry of a copy that is closed.
func (n *Node) lastOnDisk(lane *placement.Lane) wal.EntryID {
	log, found, err := n.openLog(lane)
	if err != nil {
		return unreadable
	}
	defer log.Close()
	if n := len(found.Pending); n > 0 {
		return wal.EntryID{Index: found.Pending[n-1].Index, Term: found.Pending[n-1].Term}
	}
	return log.SnapshotOffCore().LastEntry()
}

const lostPrefix = "lost-"

// lostName is that of an empty file in the directory of a copy that may take no part again.
func lostName(id uint64) string { return fmt.Sprintf("%s%x", lostPrefix, id) }

// mark durably creates an empty file in the directory of a lane.
func (n *Node) mark(lane *placement.Lane, name string) error {
	dir, opts := n.filesOf(lane)
	if err := opts.FS.MkdirAll(dir); err != nil {
		return err
	}
	f, err := opts.FS.Create(dir + "/" + name)
	if err != nil {
		return err
	}
	return errors.Join(f.Close(), opts.FS.SyncDir(dir))
}

// wipe deletes the files of a lane's copy. What is not felix's stays. It fails with
// consensus.ErrDiverged for a diverged replica.
func (n *Node) wipe(lane *placement.Lane) error {
	dir, opts := n.filesOf(lane)
	names, err := opts.FS.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(names) == 0 {
		return nil
	}
	if hasDivergedMarker(names) {
		return errStillDiverged
	}
	for _, name := range names {
		if wal.IsLaneFile(name) || strings.HasPrefix(name, lostPrefix) {
			err = errors.Join(err, opts.FS.Remove(dir+"/"+name))
		}
	}
	return errors.Join(err, opts.FS.SyncDir(dir))
}
