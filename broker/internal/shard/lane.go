package shard

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// retryInterval is how often appends that a busy lane rejected are retried if the lane does not
// wake the loop first.
const retryInterval = 100 * time.Millisecond

// A Lane connects a write-ahead log lane to the shards stored in it, and in a cluster to its Raft
// replica. It is owned by the host's loop.
type Lane struct {
	id         uint64
	currentLog atomic.Pointer[wal.Lane] // see Log
	host       *Host
	clusterState
	laneMoveState
	groupForwarding groupForwarding

	recoveredShards map[uint64]wal.ShardState // the shards found by wal.Open; cleared by Recover

	// shardsByTokenIndex maps the index in a completion token to its shard. A shard gets an index
	// with its first append and keeps it until its deletion completes.
	shardsByTokenIndex []*Shard
	freeTokenIndexes   []uint32

	completedShards      []*Shard // shards with completions in the current Drain
	blockedShards        []*Shard // shards whose append got wal.ErrBusy, oldest first, without duplicates
	spareBlockedShards   []*Shard // the previous blockedShards, kept for reuse
	pendingDeletes       []*Shard // shards whose deletion has not been written yet
	pendingDescriptions  []pendingDescription
	staleSnapshots       []*snapshotter             // snapshotters whose state is newer than their last snapshot
	changelogs           map[*ChangelogLog]struct{} // all changelogs stored in the lane
	completedChangelogs  []*ChangelogLog            // changelogs with completions in the current Drain
	shardsWithUnknownEnd []uint64                   // shards that reject appends because corruption hides their end
	logID                uint64                     // random, and constant for the lifetime of the log
	term                 wal.Term                   // the term in which the lane was opened or last became leader
	batch                wal.Batch                  // reused for record batches and snapshot slots
	changelogBatch       wal.Batch                  // reused by changelog.buildBatch
	extensionsBuf        []byte                     // reused by encodeExtensions
	appendedBytes        uint64                     // bytes appended since the process started; paces snapshots
	closed               bool
}

// Token kinds. The low tokenKindBits bits of a completion token hold its kind, and the other bits index
// Lane.shardsByTokenIndex.
const (
	tokenAppend uint64 = iota
	tokenDelete
	tokenNoWaiter          // snapshot slots and start offsets, which have no waiter
	tokenChangelog         // changelog changes whose completion commits them
	tokenUnsyncedChangelog // changelog changes that may not be synced yet
	tokenCompaction        // the last write of a full compaction
	tokenLaneWrite         // the batches of a laneWrite; has no index

	tokenKindBits = 3
)

// AddLane gives the host a lane for durable shards. lane and recovered are the results of wal.Open,
// and id must be unique across all hosts. The lane's Notify callback must be the loop's
// WakeOffCore. AddLane must be called before the lane's streams are opened and before the loops start.
// The host takes ownership of the lane and closes it.
func (h *Host) AddLane(id uint64, lane *wal.Lane, recovered *wal.Recovered) {
	ln := h.newLane(id, recovered.LogID, lane)
	ln.recoveredShards = make(map[uint64]wal.ShardState)
	ln.shardsWithUnknownEnd = recovered.UnknownEndShards
	ln.term = recovered.Term
	h.lastWriteMicros = max(h.lastWriteMicros, recovered.LastWriteMicros)
	for _, s := range recovered.Shards {
		ln.recoveredShards[s.Shard] = s
	}
	h.lanes = append(h.lanes, ln)
	h.lanesByID.Store(id, ln)
}

func (h *Host) newLane(id, seed uint64, log *wal.Lane) *Lane {
	ln := &Lane{id: id, host: h, changelogs: make(map[*ChangelogLog]struct{}), logID: seed}
	ln.currentLog.Store(log)
	ln.shards = make(map[uint64]*Shard)
	ln.route.Store(new(Route))
	if h.cfg.NowMicros != nil {
		// Start at the clock, so that late responses to an earlier process match no new request.
		ln.lastRequestID = uint64(h.cfg.NowMicros()) << 8
	}
	return ln
}

// Log returns the lane's local log, or a placeholder if this broker has no replica. Any goroutine
// may call it.
func (ln *Lane) Log() *wal.Lane { return ln.currentLog.Load() }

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
	a.host.runTasks(l)
	for _, ln := range a.host.lanes {
		progress += ln.processPending(l)
	}
	a.host.flushPeers()
	if a.host.needsTimersAfterRecovery {
		// Timers cannot be armed before the loop runs.
		a.host.needsTimersAfterRecovery = false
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

// processPending processes completions, drives Raft, and retries the writes that the lane rejected as busy.
func (ln *Lane) processPending(l *core.Loop) (progress int) {
	progress = ln.drainCompletions(l)
	if ln.role != standalone {
		progress += ln.stepRaft(l)
		if ln.role > leading {
			return progress
		}
	}
	if ln.role == standalone && len(ln.unloadedShards) > 0 {
		ln.loadShards()
	}
	if len(ln.obsoleteCopies) > 0 {
		ln.deleteObsoleteCopies(l)
	}
	if len(ln.writes) > 0 { // before the blocked appends, which could keep the log busy indefinitely
		progress += ln.appendWrites(l)
	}
	if len(ln.blockedShards) > 0 {
		progress += ln.retryBlocked(l)
	}
	if len(ln.pendingDeletes) > 0 {
		progress += ln.deleteShards(l)
	}
	if len(ln.pendingDescriptions) > 0 {
		progress += ln.writeDescriptions(l)
	}
	if progress > 0 {
		// The completions have freed publish slots and admitted waiting requests. Commit now, so
		// that those requests join this commit group and the disk works while the responses are
		// sent.
		for _, cl := range ln.host.dirtyChangelogs {
			if cl.lane == ln {
				cl.flush(l)
			}
		}
		ln.commit()
	}
	return progress
}

// commit starts the write of the appended batches. In a cluster, it proposes them to Raft.
func (ln *Lane) commit() {
	if ln.role == leading {
		ln.replica.Propose(ln.term)
	} else if ln.role == standalone {
		ln.Log().Commit()
	}
}

// drainCompletions processes the log's pending completions and returns their number.
func (ln *Lane) drainCompletions(l *core.Loop) int {
	n := ln.Log().Drain(ln)
	ln.processCompletions(l)
	return n
}

// processCompletions acts on the completions that OnDurable has recorded.
func (ln *Lane) processCompletions(l *core.Loop) {
	// Changelogs come first, so that a reader who sees the records of a commit also sees its changes.
	for i, cl := range ln.completedChangelogs {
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
	ln.completeWrites(l)
}

// OnDurable implements wal.CompletionSink. It only records the completion, because a response
// callback may append again and the log does not allow that during Drain.
func (ln *Lane) OnDurable(id uint64, upTo record.Offset, token uint64, err error) {
	if token == tokenLaneWrite {
		ln.onWriteDurable(err)
		return
	}
	slot := token >> tokenKindBits
	s := ln.shardsByTokenIndex[slot]
	if s == nil || s.log.id != id&^model.ChangelogIDBit {
		panic(fmt.Sprintf("BUG: shard: completion for shard %d in lane %d does not match slot %d", id, ln.id, slot))
	}
	switch kind := token & (1<<tokenKindBits - 1); kind {
	case tokenChangelog, tokenUnsyncedChangelog:
		cl := s.changelog
		cl.onDurable(upTo, kind == tokenChangelog, err)
		if !cl.hasCompletions {
			cl.hasCompletions = true
			ln.completedChangelogs = append(ln.completedChangelogs, cl)
		}
	case tokenCompaction:
		s.changelog.onCompactionDurable(err)
	case tokenAppend:
		if err != nil {
			s.log.failed = true
		} else {
			s.log.durableOffset = upTo
		}
		if !s.log.hasCompletions {
			s.log.hasCompletions = true
			ln.completedShards = append(ln.completedShards, s)
		}
	case tokenDelete:
		if err == nil {
			s.stream.unpurgedShards.Add(-1)
		}
		ln.shardsByTokenIndex[slot] = nil
		ln.freeTokenIndexes = append(ln.freeTokenIndexes, uint32(slot))
	}
}

// completionToken returns the value that the log passes to OnDurable when a batch of s completes.
// The token encodes its kind and the shard's token index, which is assigned here on first use.
func (ln *Lane) completionToken(s *Shard, kind uint64) uint64 {
	log := s.log
	if !log.hasTokenIndex {
		log.hasTokenIndex = true
		if n := len(ln.freeTokenIndexes); n > 0 {
			log.tokenIndex = ln.freeTokenIndexes[n-1]
			ln.freeTokenIndexes = ln.freeTokenIndexes[:n-1]
			ln.shardsByTokenIndex[log.tokenIndex] = s
		} else {
			log.tokenIndex = uint32(len(ln.shardsByTokenIndex))
			ln.shardsByTokenIndex = append(ln.shardsByTokenIndex, s)
		}
	}
	return uint64(log.tokenIndex)<<tokenKindBits | kind
}

// retryBlocked retries the appends that were rejected as busy, in order, until the lane is busy
// again.
func (ln *Lane) retryBlocked(l *core.Loop) (progress int) {
	list := ln.blockedShards
	ln.blockedShards, ln.spareBlockedShards = ln.spareBlockedShards[:0], list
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
		before := s.blockedAppends.length
		s.retryBlockedAppends(l)
		progress += max(before-s.blockedAppends.length, 0)
	}
	return progress
}

// deleteShards writes the pending shard deletions to the lane, including the shards' changelogs.
func (ln *Lane) deleteShards(l *core.Loop) (progress int) {
	for len(ln.pendingDeletes) > 0 && ln.role <= leading {
		s := ln.pendingDeletes[0]
		err := error(nil)
		_, known := ln.Log().End(s.log.id)
		_, side := ln.Log().End(s.log.id | model.ChangelogIDBit)
		if side {
			kind := tokenDelete
			if known {
				kind = tokenNoWaiter // the shard's own deletion follows and completes the purge
			}
			err = ln.Log().Delete(s.log.id|model.ChangelogIDBit, wal.OnCommit, ln.completionToken(s, kind))
		}
		if known && err == nil {
			err = ln.Log().Delete(s.log.id, wal.OnCommit, ln.completionToken(s, tokenDelete))
		}
		if !known && !side {
			s.stream.unpurgedShards.Add(-1)
			ln.releaseTokenIndex(s)
		}
		if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) {
			ln.host.scheduleRetry(l)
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

// scheduleRetry wakes the loop after retryInterval.
func (h *Host) scheduleRetry(l *core.Loop) {
	if !h.retryTimer.Armed() {
		l.Arm(&h.retryTimer, retryInterval, func(*core.Loop) {})
	}
}

// commitLanes dispatches outbound requests and commits the batches appended in this loop pass.
func (h *Host) commitLanes(l *core.Loop) (progress int) {
	for _, ln := range h.lanes {
		progress += ln.dispatchOutbound(l)
		ln.commit()
	}
	h.flushPeers()
	return progress
}

// CloseLanes flushes pending changes, writes snapshots and checkpoints, and closes the standalone
// lanes. Later appends fail with StorageFailed. It runs on the host's loop after publishing has
// stopped, and blocks on the disk. It returns the errors that had stopped any lanes. Further calls
// do nothing.
func (h *Host) CloseLanes(l *core.Loop) error {
	l.AssertOwner()
	h.readers.close()
	h.compactor.close(l)
	var errs []error
	for _, ln := range h.lanes {
		if ln.closed || ln.role != standalone { // DetachReplicaOffCore closes replicas
			continue
		}
		ln.closed = true
		if h.recoveryInterrupted {
			errs = append(errs, ln.Log().Close())
			continue
		}
		ln.processPending(l)
		for _, f := range slices.Clone(ln.staleSnapshots) {
			if f.shard.ServedLocally() { // a shard that is moving may be incomplete
				_ = f.save(wal.OnCommit) // on failure, recovery replays the batches instead
			}
		}
		for cl := range ln.changelogs {
			if cl.shard.ServedLocally() && cl.flush(l) {
				cl.writeFullCheckpoint()
			}
		}
		if err := ln.Log().Close(); err != nil {
			errs = append(errs, fmt.Errorf("lane %d: %w", ln.id, err))
		}
		ln.drainCompletions(l)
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
	h.readers.goroutines.Wait()
	return err
}
