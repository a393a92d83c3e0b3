package lane

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/replicate"
	"felix/wal"
)

// BatchOverheadBytes is the approximate size of a batch in a lane, excluding its records.
const BatchOverheadBytes = 80

// A Lane drives one write-ahead log, and in a cluster its Raft replica. It is owned by its core's loop.
type Lane struct {
	// AppendedBytes counts the bytes appended since the process started. The writers add to it, and pace their
	// snapshots by it.
	AppendedBytes uint64

	id                   uint64
	logID                uint64
	core                 *Core
	state                State
	currentLog           atomic.Pointer[wal.Lane] // see Log
	role                 Role
	term                 wal.Term
	shardsWithUnknownEnd []uint64

	// writers maps the index in a completion token to its Writer. A Writer gets an index with its first
	// append and keeps it until its deletion completes.
	writers             []*Writer
	freeTokenIndexes    []uint32
	completedRecords    []*Writer // writers whose records have completions in the current Drain
	completedChangelogs []*Writer // writers whose changelogs have completions in the current Drain
	writes              []*Write
	slotBatch           wal.Batch // reused by Writer.WriteSlot

	largeWindow largeWindow
	gatherer    gatherer
	gatherTimer core.Timer // wakes the loop when the open commit group must close

	// The remaining fields are used only in a cluster.

	replica            *replicate.Replica // nil if this node has no replica
	bootstrapReplicaID uint64             // the replica ID that BootstrapRaftOffCore assigned
	steppedDownAt      time.Duration      // loop time of the last stepDown
	uncommittedOutcome model.Outcome
	inSync             bool // the replica has every committed record that any replica still has
	unrecoverable      atomic.Bool
	generation         uint64
	mustNotServe       bool                   // see Directive.MustNotServe
	isDegraded         bool                   // see Directive.IsDegraded
	lastReportedStatus replicate.StatusDigest // the replica's state at the last Cluster.NotifyChanged
	pendingReads       []pendingRead
	electionTimer      core.Timer
	diskTimer          diskTimer
}

// State is the state that is derived from a lane's log. A lane of a cluster calls its methods on the loop.
type State interface {
	// Apply applies the batches of a committed Raft entry that another replica has proposed.
	Apply(l *core.Loop, entry []byte)
	// Unload discards the state, because the log is being replaced. The lane is following.
	Unload(l *core.Loop)
	// Load starts to read the missing state from the log, if Lane.IsReadable. It is called in every loop pass.
	Load()
	// LoadStatus reports whether any state has yet to be loaded, and whether a load is running.
	LoadStatus() (isIncomplete, isRunning bool)
	// MayLead reports whether the completely loaded state may be served in a term that the replica has won.
	MayLead(term wal.Term) bool
	// OnRoleChanged is called after the role has become Leading, SteppingDown or Following. For Following, it
	// must roll back all uncommitted changes, whose batches will never complete.
	OnRoleChanged(l *core.Loop)
}

// NewStandalone returns a lane that serves without a cluster. log and recovered are the results of wal.Open.
func NewStandalone(c *Core, state State, id uint64, log *wal.Lane, recovered *wal.Recovered) *Lane {
	ln := &Lane{
		id: id, logID: recovered.LogID, core: c, state: state,
		term: recovered.Term, shardsWithUnknownEnd: recovered.UnknownEndShards,
	}
	ln.currentLog.Store(log)
	return ln
}

// NewFollower returns a lane of a cluster that has no local replica yet. logID must be equal on all nodes.
func NewFollower(c *Core, state State, id, logID uint64) *Lane {
	ln := &Lane{id: id, logID: logID, core: c, state: state, role: Following}
	ln.currentLog.Store(wal.NewPlaceholder())
	return ln
}

// ID returns the lane's ID. Any goroutine may call it.
func (ln *Lane) ID() uint64 { return ln.id }

// LogID returns a random number that is constant for the lifetime of the log. Any goroutine may call it.
func (ln *Lane) LogID() uint64 { return ln.logID }

// Core returns the core that drives the lane. Any goroutine may call it.
func (ln *Lane) Core() *Core { return ln.core }

// HasUnknownEnd reports whether the log with the given storage ID rejects appends because corruption hides its end.
func (ln *Lane) HasUnknownEnd(id uint64) bool { return slices.Contains(ln.shardsWithUnknownEnd, id) }

// Log returns the lane's local log, or a placeholder if this broker has no replica. Any goroutine
// may call it.
func (ln *Lane) Log() *wal.Lane { return ln.currentLog.Load() }

// StoredSlotOffset is like model.FindSlot for a shard of the local log. It does not access the disk.
func (ln *Lane) StoredSlotOffset(id uint64, slot uint8) (offset uint64, ok bool) {
	shard, _ := ln.Log().ShardSnapshotOffCore(id)
	return model.FindSlot(shard, slot)
}

// RejectsNewData reports whether the lane's disk, or in a cluster the disks of its quorum, are full.
func (ln *Lane) RejectsNewData() bool {
	err := ln.Log().Reserve(1, false)
	if err == nil {
		ln.Log().Unreserve(1)
	}
	return errors.Is(err, wal.ErrDiskFull)
}

// Commit starts the write of the appended batches. In a cluster, it proposes them to Raft. If the open
// commit group should collect more batches first, Commit schedules a loop pass for the end of that time.
func (ln *Lane) Commit() {
	l, log := ln.core.loop, ln.Log()
	if ln.role != Standalone && ln.role != Leading {
		ln.observeDisk()
		log.Commit()
		return
	}
	hold := ln.gatherer.holdTime(l.Now(), log.OpenGroupBytes())
	if ln.role == Leading {
		proposed := ln.replica.Propose(ln.term, hold > 0)
		ln.gatherer.onProposed(l.Now(), proposed)
		ln.observeDisk()
	}
	if ln.role == Leading || hold == 0 {
		log.Commit()
	}
	if hold > 0 {
		l.Arm(&ln.gatherTimer, hold, func(*core.Loop) {})
	} else if ln.gatherer.isOpen && log.OpenGroupBytes() == 0 {
		ln.gatherer.onClosed(l.Now(), ln.core.commitDelay)
		l.Disarm(&ln.gatherTimer)
	}
}
