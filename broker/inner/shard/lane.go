package shard

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// retryInterval is how often appends rejected with wal.ErrBusy are retried when the lane sends no Notify.
const retryInterval = 100 * time.Millisecond

// A Lane is a lane of a host with the shards that wait for it. It is owned by the host's loop.
type Lane struct {
	id         uint64
	currentLog atomic.Pointer[wal.Lane] // see Log
	host       *Host
	clusterState
	producers producerList // of its shards: what they remember depends on no other log

	recovered map[uint64]wal.ShardState // what the lane holds, until Recover

	// shardsBySlot finds a shard by the token of a completion. A shard gets its slot with its first append and keeps it until
	// its deletion has completed.
	shardsBySlot []*Shard
	freeSlots    []uint32

	completedShards     []*Shard // had completions in this Drain
	blocked             []*Shard // were refused as busy, oldest first; each is in here once
	spareBlocked        []*Shard // memory of the last such list
	deletes             []*Shard // deleted, and not yet in the lane
	descriptions        []pendingDescription
	staleSnapshots      []*snapshotter          // have something that no snapshot in the lane has
	changelogs          map[*changelog]struct{} // all that are kept in the lane
	completedChangelogs []*changelog            // had completions in this Drain
	suspect             []uint64                // shards that refuse appends after damage
	logID               uint64                  // random, and the same for as long as the log lives
	term                wal.Term                // of this opening, or in which it leads
	batch               wal.Batch
	changelogBatch      wal.Batch // of a ledger
	extensionsBuf       []byte    // extensions of batch
	appendedBytes       uint64    // appended in this life
	closed              bool
}

// What a completion is of; the low bits of its token. The others are the place in slots.
const (
	tokenAppend uint64 = iota
	tokenDelete
	tokenOther     // registers and starts: nobody waits for them
	tokenChangelog // changes of the shard's ledger
	tokenLazy      // changes that are written and may not be synced

	tokenBits = 3
)

// AddLane gives the host a lane to keep durable shards in, as wal.Open returned it. id is the lane's id, unique over
// all hosts. The lane's Notify is the loop's WakeOffCore. It is called before streams are opened and before the group
// starts; from then on the lane belongs to the host, which closes it.
func (h *Host) AddLane(id uint64, lane *wal.Lane, recovered *wal.Recovered) {
	ln := h.newLane(id, recovered.LogID, lane)
	ln.recovered, ln.suspect, ln.term = make(map[uint64]wal.ShardState), recovered.UnknownEndShards, recovered.Term
	h.lastWriteMicros = max(h.lastWriteMicros, recovered.LastWriteMicros)
	for _, s := range recovered.Shards {
		ln.recovered[s.Shard] = s
	}
	h.lanes = append(h.lanes, ln)
	h.lanesByID.Store(id, ln)
}

func (h *Host) newLane(id, seed uint64, log *wal.Lane) *Lane {
	ln := &Lane{id: id, host: h, changelogs: make(map[*changelog]struct{}), logID: seed}
	ln.currentLog.Store(log)
	ln.shards = make(map[uint64]*Shard)
	ln.route.Store(new(Route))
	if h.cfg.NowMicros != nil {
		ln.lastRequestID = uint64(h.cfg.NowMicros()) << 8 // answers to an earlier process fit no request of this one
	}
	return ln
}

// Log returns the lane's log on this broker, wal.NewPlaceholder where it has no copy. Any goroutine may ask.
func (ln *Lane) Log() *wal.Lane { return ln.currentLog.Load() }

// LaneIDs returns the ids of the host's lanes.
func (h *Host) LaneIDs() []uint64 {
	ids := make([]uint64, len(h.lanes))
	for i, ln := range h.lanes {
		ids[i] = ln.id
	}
	return ids
}

// LaneAgent is the agent that takes the completions of a host's lanes. It runs before the agent that sends answers, so that
// a publish is answered in the pass in which its records became durable.
type LaneAgent struct{ host *Host }

// LaneAgent returns the agent. A host without lanes needs none.
func (h *Host) LaneAgent() *LaneAgent { return &LaneAgent{h} }

// Poll is called by the loop.
func (a *LaneAgent) Poll(l *core.Loop) (progress int) {
	a.host.runTasks(l)
	for _, ln := range a.host.lanes {
		progress += ln.work(l)
	}
	a.host.flushPeers()
	if a.host.needsResume {
		// Timers cannot be armed before the loop runs.
		a.host.needsResume = false
		if len(a.host.retentionShards) > 0 && !a.host.retentionTimer.Armed() {
			l.Arm(&a.host.retentionTimer, retentionInterval, a.host.checkRetentionFn)
		}
		for _, ln := range a.host.lanes {
			for cl := range ln.changelogs {
				cl.resume(l)
			}
		}
	}
	return progress
}

// work takes completions, and retries what the lane had rejected as busy.
func (ln *Lane) work(l *core.Loop) (progress int) {
	progress = ln.drain(l)
	if ln.role != standalone {
		if progress += ln.stepRaft(l); ln.role > leading {
			return progress
		}
	}
	if len(ln.blocked) > 0 {
		progress += ln.retryBlocked(l)
	}
	if len(ln.deletes) > 0 {
		progress += ln.deleteShards(l)
	}
	if len(ln.descriptions) > 0 {
		progress += ln.writeDescriptions(l)
	}
	if progress > 0 {
		// The slots that completions freed have let waiters in, which go with this group and not with the one after it;
		// and the disk works on it while the answers are written.
		for _, cl := range ln.host.dirtyChangelogs {
			if cl.lane == ln {
				cl.flush(l)
			}
		}
		ln.commit()
	}
	return progress
}

// commit has what was appended written, or proposed.
func (ln *Lane) commit() {
	if ln.role == leading {
		ln.replica.Propose(ln.term)
	} else if ln.role == standalone {
		ln.Log().Commit()
	}
}

func (ln *Lane) drain(l *core.Loop) int {
	n := ln.Log().Drain(ln)
	ln.processCompletions(l)
	return n
}

// answer acts on the completions that OnDurable has recorded.
func (ln *Lane) processCompletions(l *core.Loop) {
	for i, cl := range ln.completedChangelogs { // first: who sees a commit's records finds its changes
		ln.completedChangelogs[i] = nil
		cl.processCompletions(l)
	}
	ln.completedChangelogs = ln.completedChangelogs[:0]
	for i, s := range ln.completedShards {
		ln.completedShards[i] = nil
		s.log.hasCompletions = false
		s.processCompletions(l)
	}
	ln.completedShards = ln.completedShards[:0]
}

// OnDurable implements wal.CompletionSink. It only records the completion: answering an append may append again, which the lane
// does not allow here.
func (ln *Lane) OnDurable(id uint64, upTo record.Offset, token uint64, err error) {
	slot := token >> tokenBits
	s := ln.shardsBySlot[slot]
	if s == nil || s.log.id != id&^SideLog {
		panic(fmt.Sprintf("BUG: replicate: completion of shard %d in lane %d, where %d has none", id, ln.id, slot))
	}
	switch kind := token & (1<<tokenBits - 1); kind {
	case tokenChangelog, tokenLazy:
		cl := s.changelog
		cl.onDurable(upTo, kind == tokenChangelog, err)
		if !cl.hasCompletions {
			cl.hasCompletions = true
			ln.completedChangelogs = append(ln.completedChangelogs, cl)
		}
	case tokenAppend:
		if err != nil {
			s.log.failed = true
		} else {
			s.log.durable = upTo
		}
		if !s.log.hasCompletions {
			s.log.hasCompletions = true
			ln.completedShards = append(ln.completedShards, s)
		}
	case tokenDelete:
		if err == nil {
			s.stream.unpurged.Add(-1)
		}
		ln.shardsBySlot[slot] = nil
		ln.freeSlots = append(ln.freeSlots, uint32(slot))
	}
}

// token returns the token for a batch of s.
func (ln *Lane) token(s *Shard, kind uint64) uint64 {
	log := s.log
	if !log.hasSlot {
		log.hasSlot = true
		if n := len(ln.freeSlots); n > 0 {
			log.slot = ln.freeSlots[n-1]
			ln.freeSlots = ln.freeSlots[:n-1]
			ln.shardsBySlot[log.slot] = s
		} else {
			log.slot = uint32(len(ln.shardsBySlot))
			ln.shardsBySlot = append(ln.shardsBySlot, s)
		}
	}
	return uint64(log.slot)<<tokenBits | kind
}

// unblock retries the appends that were rejected as busy, until one is rejected again.
func (ln *Lane) retryBlocked(l *core.Loop) (progress int) {
	list := ln.blocked
	ln.blocked, ln.spareBlocked = ln.spareBlocked[:0], list
	for i, s := range list {
		list[i] = nil
		if len(ln.blocked) > 0 {
			ln.blocked = append(ln.blocked, s)
			continue
		}
		if s.deleted {
			continue
		}
		s.log.blocked = false
		before := s.held.n
		s.appendHeld(l)
		progress += max(before-s.held.n, 0)
	}
	return progress
}

// delete deletes the shards of deleted streams from the lane.
func (ln *Lane) deleteShards(l *core.Loop) (progress int) {
	for len(ln.deletes) > 0 && ln.role <= leading {
		s := ln.deletes[0]
		err := error(nil)
		_, known := ln.Log().End(s.log.id)
		_, side := ln.Log().End(s.log.id | SideLog)
		if side {
			kind := tokenDelete
			if known {
				kind = tokenOther // the shard's own follows
			}
			err = ln.Log().Delete(s.log.id|SideLog, wal.OnCommit, ln.token(s, kind))
		}
		if known && err == nil {
			err = ln.Log().Delete(s.log.id, wal.OnCommit, ln.token(s, tokenDelete))
		}
		if !known && !side {
			s.stream.unpurged.Add(-1)
			if s.log.hasSlot {
				ln.shardsBySlot[s.log.slot] = nil
				ln.freeSlots = append(ln.freeSlots, s.log.slot)
			}
		}
		if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) {
			ln.host.scheduleRetry(l)
			break
		}
		// Any other error means that the lane takes nothing more: the next start deletes what the catalog says is
		// deleted.
		ln.deletes[0] = nil
		ln.deletes = ln.deletes[1:]
		progress++
	}
	return progress
}

// scheduleRetry wakes the loop after retryInterval.
func (h *Host) scheduleRetry(l *core.Loop) {
	if !h.retryTimer.Armed() {
		l.Arm(&h.retryTimer, retryInterval, func(*core.Loop) {})
	}
}

// commitLanes has the lanes write what the pass has appended.
func (h *Host) commitLanes(l *core.Loop) (progress int) {
	for _, ln := range h.lanes {
		progress += ln.dispatchOutbound(l)
		ln.commit()
	}
	h.flushPeers()
	return progress
}

// CloseLanes writes what was appended and the snapshots of folds, and closes the lanes; later appends end with
// StorageFailed. It runs on the host's loop, once nothing is published any more, and waits for the disk. It returns the
// errors that had stopped lanes. Calling it again does nothing.
func (h *Host) CloseLanes(l *core.Loop) error {
	l.AssertOwner()
	h.readers.close()
	var errs []error
	for _, ln := range h.lanes {
		if ln.closed || ln.role != standalone { // a copy is closed by whoever has attached it
			continue
		}
		ln.closed = true
		ln.work(l)
		for _, f := range slices.Clone(ln.staleSnapshots) {
			_ = f.save(wal.OnCommit) // what it would have said is in the batches, too
		}
		for cl := range ln.changelogs {
			if cl.flush(l) {
				cl.writeFullCheckpoint()
			}
		}
		if err := ln.Log().Close(); err != nil {
			errs = append(errs, fmt.Errorf("lane %d: %w", ln.id, err))
		}
		ln.drain(l)
		ln.retryBlocked(l) // the lane refuses for good now
	}
	return errors.Join(errs...)
}

// CloseOffCore runs CloseLanes on the loop and waits until no goroutine of the host reads a lane any more. It is called
// after the group has started and before it closes; whoever gives up before the start closes the lanes itself.
func (h *Host) CloseOffCore() error {
	if h.lanesByID.Size() == 0 {
		return nil
	}
	done := make(chan error, 1)
	err := h.loop.PostOffCore(core.Func(func(l *core.Loop) { done <- h.CloseLanes(l) }))
	if err != nil {
		return fmt.Errorf("replicate: lanes of core %d are not closed: %w", h.loop.ID(), err)
	}
	err = <-done
	h.readers.goroutines.Wait()
	return err
}
