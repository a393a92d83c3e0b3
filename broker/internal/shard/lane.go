package shard

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal"
)

// A Lane is a lane.Lane together with the shards that it stores or serves. It is owned by the host's loop.
type Lane struct {
	*lane.Lane
	host *Host
	link *route.Link

	shards map[uint64]*Shard // by storage ID; on a standalone broker, only the shards that have moved here

	unloadedShards []*Shard // durable shards whose state has yet to be loaded from the log
	loadWarnings   []string // sorted warnings of the previous load, which are already logged
	loadingShards  bool
	loadIsStale    bool // the lane has stopped leading during the load, so the load may miss entries

	laneMoveState

	zones         atomic.Pointer[Zones] // nil unless this broker is in a cluster and has a zone
	followerReads followerReads

	recoveredShards map[uint64]wal.ShardState // the shards found by wal.Open; cleared by Recover

	blockedShards       []*Shard // shards whose append got wal.ErrBusy, oldest first, without duplicates
	spareBlockedShards  []*Shard // the previous blockedShards, kept for reuse
	pendingDeletes      []*Shard // shards whose deletion has not been written yet
	pendingGaps         []*Shard // shards that must skip offsets
	pendingDescriptions []pendingDescription
	shardsWithChangelog map[*Shard]struct{} // the durable shards whose changelog is open
	batch               wal.Batch           // reused for record batches
	extensionsBuf       []byte              // reused by encodeExtensions
	closed              bool
}

// AddLane gives the host a lane for durable shards. log and recovered are the results of wal.Open,
// and id must be unique across all hosts. The lane's Notify callback must be the loop's
// WakeOffCore. AddLane must be called before the lane's streams are opened and before the loops start.
// The host takes ownership of the lane and closes it.
func (h *Host) AddLane(id uint64, log *wal.Lane, recovered *wal.Recovered) {
	ln := h.newLane()
	ln.attach(lane.NewStandalone(h.Core, ln, id, log, recovered))
	ln.recoveredShards = make(map[uint64]wal.ShardState)
	h.Changelogs.StartClockAfter(recovered.LastWriteMicros)
	for _, s := range recovered.Shards {
		ln.recoveredShards[s.Shard] = s
	}
	h.lanes = append(h.lanes, ln)
	h.lanesByID.Store(id, ln)
}

func (h *Host) newLane() *Lane {
	return &Lane{host: h, shards: make(map[uint64]*Shard), shardsWithChangelog: make(map[*Shard]struct{})}
}

// attach completes the result of newLane with the lane.Lane that reports to it.
func (ln *Lane) attach(base *lane.Lane) {
	var nowMicros int64
	if now := ln.host.cfg.NowMicros; now != nil {
		nowMicros = now()
	}
	ln.Lane = base
	ln.link = ln.host.router.NewLink(base, nowMicros)
}

// LaneIDs returns a new slice of the sorted IDs of the host's lanes. Any goroutine may call it.
func (h *Host) LaneIDs() (ids []uint64) {
	for id := range h.lanesByID.Range {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

// A LanePoller is the poller that processes the completions of a host's lanes. It must run
// before the poller that sends responses, so that a publish is acknowledged in the pass in which it
// becomes durable.
type LanePoller struct{ host *Host }

// LanePoller returns the poller for the host's lanes. A host without lanes does not need it.
func (h *Host) LanePoller() *LanePoller { return &LanePoller{h} }

// Poll runs the host's queued tasks and processes the completions of each lane. The loop calls it
// in every pass.
func (a *LanePoller) Poll(l *core.Loop) (progress int) {
	a.host.RunTasks(l)
	for _, ln := range a.host.lanes {
		progress += ln.processPending(l)
	}
	a.host.router.Flush(l)
	if a.host.needsTimersAfterRecovery {
		// Timers cannot be armed before the loop runs.
		a.host.needsTimersAfterRecovery = false
		a.host.retention.schedule(l)
		for _, ln := range a.host.lanes {
			for s := range ln.shardsWithChangelog {
				s.changelog.Resume(l)
				s.notify(l, ServingStarted)
			}
		}
	}
	return progress
}

// processPending processes completions, drives Raft, and retries the writes that the lane rejected as busy.
func (ln *Lane) processPending(l *core.Loop) (progress int) {
	progress = ln.DrainCompletions(l)
	if ln.Role() != lane.Standalone {
		progress += ln.StepRaft(l)
		if ln.Role() > lane.Leading {
			return progress
		}
	}
	if ln.Role() == lane.Standalone && len(ln.unloadedShards) > 0 {
		ln.Load()
	}
	if len(ln.obsoleteCopies) > 0 {
		ln.deleteObsoleteCopies(l)
	}
	progress += ln.AppendWrites(l) // before the blocked appends, which could keep the log busy indefinitely
	if len(ln.blockedShards) > 0 {
		progress += ln.retryBlocked(l)
	}
	if len(ln.pendingDeletes) > 0 {
		progress += ln.deleteShards(l)
	}
	if len(ln.pendingGaps) > 0 {
		progress += ln.writeGaps(l)
	}
	if len(ln.pendingDescriptions) > 0 {
		progress += ln.writeDescriptions(l)
	}
	if progress > 0 {
		// The completions have freed publish slots and admitted waiting requests. Commit now, so
		// that those requests join this commit group and the disk works while the responses are
		// sent.
		ln.host.Changelogs.FlushLane(l, ln.Lane)
		ln.Commit()
	}
	return progress
}

// retryBlocked retries the appends that were rejected as busy, in order, until the lane is busy
// again. A shard that has filled the lane goes to the end of the list, so that it cannot starve the other shards.
func (ln *Lane) retryBlocked(l *core.Loop) (progress int) {
	list := ln.blockedShards
	ln.blockedShards, ln.spareBlockedShards = ln.spareBlockedShards[:0], list
	hasUsedTurn := false
	for i, s := range list {
		list[i] = nil
		if len(ln.blockedShards) > 0 {
			ln.blockedShards = append(ln.blockedShards, s)
			continue
		}
		if s.deleted {
			continue
		}
		s.log.blockedByBusyLane = false
		before := s.appender.blocked.length
		s.appender.retryBlocked(l)
		progress += max(before-s.appender.blocked.length, 0)
		hasUsedTurn = s.appender.blocked.length < before
	}
	if blocked := ln.blockedShards; hasUsedTurn && len(blocked) > 1 {
		first := blocked[0]
		copy(blocked, blocked[1:])
		blocked[len(blocked)-1] = first
	}
	return progress
}

// queueDeletion schedules the deletion of a log of a deleted stream that has no open shard.
func (ln *Lane) queueDeletion(stream *Stream, id uint64) {
	s := &Shard{stream: stream, host: ln.host, deleted: true}
	s.log = newDurableLog(s, ln, id)
	ln.pendingDeletes = append(ln.pendingDeletes, s)
}

// deleteShards writes the pending shard deletions to the lane, for all logs of each shard.
func (ln *Lane) deleteShards(l *core.Loop) (progress int) {
	for len(ln.pendingDeletes) > 0 && ln.Role() <= lane.Leading {
		s := ln.pendingDeletes[0]
		var stored []uint64
		for _, id := range model.LogIDs(s.log.id) {
			if _, exists := ln.Log().End(id); exists {
				stored = append(stored, id)
			}
		}
		var err error
		for i := len(stored) - 1; i >= 0 && err == nil; i-- {
			kind := lane.TokenNoWaiter
			if i == 0 {
				kind = lane.TokenDelete // the last deletion completes the purge
			}
			err = ln.Log().Delete(stored[i], wal.OnCommit, s.log.writer.Token(kind))
		}
		if len(stored) == 0 {
			s.stream.unpurgedShards.Add(-1)
			s.log.writer.Release()
		}
		if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) {
			ln.host.ScheduleRetry(l)
			break
		}
		// Any other error means that the lane has stopped. The next start deletes the shards of all
		// streams that the catalog lists as deleted.
		ln.pendingDeletes[0] = nil
		ln.pendingDeletes = ln.pendingDeletes[1:]
		progress++
	}
	return progress
}

// commitLanes dispatches outbound requests and commits the batches appended in this loop pass.
func (h *Host) commitLanes(l *core.Loop) (progress int) {
	for _, ln := range h.lanes {
		progress += ln.link.Dispatch(l)
		ln.Commit()
	}
	h.router.Flush(l)
	return progress
}

// CloseLanes flushes pending changes, writes snapshots and checkpoints, and closes the standalone
// lanes. Later appends fail with StorageFailed. It runs on the host's loop after publishing has
// stopped, and blocks on the disk. It returns the errors that had stopped any lanes. Further calls
// do nothing.
func (h *Host) CloseLanes(l *core.Loop) error {
	l.AssertOwner()
	h.reads.Close()
	h.Changelogs.Close(l)
	var errs []error
	for _, ln := range h.lanes {
		if ln.closed || ln.Role() != lane.Standalone { // DetachReplicaOffCore closes replicas
			continue
		}
		ln.closed = true
		if h.recoveryInterrupted {
			errs = append(errs, ln.Log().Close())
			continue
		}
		ln.processPending(l)
		h.derived.SaveSnapshots(ln.Lane)
		for s := range ln.shardsWithChangelog {
			if s.ServedLocally() && s.changelog.Flush(l) {
				s.changelog.WriteFullCheckpoint()
			}
		}
		if err := ln.Log().Close(); err != nil {
			errs = append(errs, fmt.Errorf("lane %d: %w", ln.ID(), err))
		}
		ln.DrainCompletions(l)
		ln.retryBlocked(l) // the closed log now rejects these appends permanently
	}
	return errors.Join(errs...)
}

// CloseOffCore runs CloseLanes on the loop and waits for the host's read goroutines to exit. The
// loop must be running. A caller that aborts before starting the loops must close the lanes itself.
func (h *Host) CloseOffCore() error {
	if h.lanesByID.Size() == 0 {
		return nil
	}
	done := make(chan error, 1)
	err := h.loop.PostOffCore(core.Func(func(l *core.Loop) { done <- h.CloseLanes(l) }))
	if err != nil {
		return fmt.Errorf("close lanes of core %d: %w", h.loop.ID(), err)
	}
	err = <-done
	h.reads.Wait()
	return err
}

// RemoveLaneOffCore makes the host forget a lane that has no shards, and closes the log of a
// standalone lane. A replica must have been detached. It waits for the loop, and reports whether the
// host is now without the lane. In a cluster the lane stays while requests are queued for its leader,
// and the caller must try again later.
func (h *Host) RemoveLaneOffCore(id uint64) (removed bool, err error) {
	ln, known := h.lanesByID.Load(id)
	if !known {
		return true, nil
	}
	failed := h.RunOffCore(func(l *core.Loop) {
		i := slices.Index(h.lanes, ln)
		if i < 0 || ln.link.HasQueued() {
			return
		}
		if ln.Role() == lane.Standalone && !ln.closed {
			ln.closed = true
			err = ln.Log().Close()
			ln.DrainCompletions(l)
		}
		// The loop may be iterating over the old slice.
		h.lanes = slices.Delete(slices.Clone(h.lanes), i, i+1)
		h.lanesByID.Delete(id)
		ln.link.Close(l)
		removed = true
	})
	return removed, errors.Join(failed, err)
}

// FindLaneOffCore returns the host's lane with the given ID, or nil if the host has no such lane.
func (h *Host) FindLaneOffCore(id uint64) *Lane {
	ln, _ := h.lanesByID.Load(id)
	return ln
}
