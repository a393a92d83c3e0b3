package shard

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal"
)

// This file carries out the end of a move on every broker: it replaces the Shard, passes the waiting
// requests to the successor in order, and deletes the obsolete copy. See "Moves" in the package documentation.

// A Move holds the part that one Shard plays in moves between lanes: its fence, and its replacement by a successor.
type Move struct {
	// Progress is the latest report of the destination, on the source's leader. Package mover maintains it.
	Progress atomic.Pointer[model.MoveProgress]

	shard     *Shard
	successor atomic.Pointer[Shard] // set when the catalog switches the shard to another lane
	lastMove  atomic.Uint32         // the current Placement.LastMove

	// The loop owns the remaining fields.

	busyCores   uint8 // cores that may still have requests in flight to this retired shard
	isFencing   bool  // the fence has been appended and has not completed
	awaitsCopy  bool  // the local replica does not have the whole copy yet; see setAsideIncompleteCopies
	isSuspended bool  // an in-memory shard is fenced, and keeps its clients and offsets for a rollback
}

// laneMoveState holds the fields of a Lane that concern moves.
type laneMoveState struct {
	obsoleteCopies   []obsoleteCopy
	retainedCopies   []obsoleteCopy // see retainCopy
	incompleteShards []*Shard       // shards that wait for Move.LoadCopyOffCore
	retryDeletionsAt time.Duration  // loop time before which obsoleteCopies are left alone
	requiredRevision uint64         // see SlotRequiredRevision; valid while the lane leads
}

// Current returns the shard that has replaced s through moves, or s itself. Any goroutine may call it.
// A replaced shard still passes appends and cache requests on, but it serves nothing else.
func (s *Shard) Current() *Shard {
	for next := s.Move.successor.Load(); next != nil; next = s.Move.successor.Load() {
		s = next
	}
	return s
}

// HasEnded reports whether this broker knows that a move is over. Any goroutine may call it.
func (m *Move) HasEnded(generation uint32) bool {
	return m.shard.Current().Move.lastMove.Load() >= generation || m.shard.stream.Deleted()
}

// isRunning reports whether the destination of a move is copying the shard. It knows that only on the source's leader.
func (m *Move) isRunning() bool {
	progress := m.Progress.Load()
	return progress != nil && !m.HasEnded(progress.Generation)
}

// SwitchLane replaces the shard, which must be current, by a new shard in target. hosts lists all hosts of the
// broker. It does not block, and must not run concurrently with other changes to the stream's shards.
func (m *Move) SwitchLane(hosts []*Host, target *Lane, placement model.Placement) {
	s := m.shard
	next := s.stream.openShard(int(s.index), target.host, target, placement)
	next.creationTerm = s.creationTerm
	next.order.AwaitsPredecessor = true
	next.notServing.Store(true)
	if s.raftLane.Load() != nil {
		next.raftLane.Store(target)
	}
	target.host.EnqueueOffCore(func(l *core.Loop) { target.addShard(l, next) })

	m.successor.Store(next)
	shards := slices.Clone(s.stream.Shards())
	shards[s.index] = next
	s.stream.shards.Store(&shards)
	if s.log != nil {
		s.stream.unpurgedShards.Add(1)
	}
	s.host.EnqueueOffCore(func(l *core.Loop) { m.retire(l, hosts) })
}

// RollBack ends the move with the given generation without a switch. The shard serves again, and the
// copy in target, which may be nil, is deleted. It does not block.
func (m *Move) RollBack(target *Lane, generation uint32) {
	s := m.shard
	m.lastMove.Store(generation)
	s.host.EnqueueOffCore(func(l *core.Loop) {
		route.SettleMove(l, s.Target(), m.settle)
		s.startServing(l)
	})
	if target != nil {
		s.stream.unpurgedShards.Add(1)
		copy := obsoleteCopy{stream: s.stream, id: model.StorageID(s.stream.ID, s.index, generation)}
		target.host.EnqueueOffCore(func(l *core.Loop) { target.retainCopy(l, copy) })
	}
}

// DiscardLostCopy deletes the copy of a rolled-back move whose destination the catalog has lost. hosts lists all
// hosts of the broker. It does not block.
func (m *Move) DiscardLostCopy(hosts []*Host, generation uint32) {
	s := m.shard
	lost := obsoleteCopy{stream: s.stream, id: model.StorageID(s.stream.ID, s.index, generation)}
	for _, h := range hosts {
		h.EnqueueOffCore(func(l *core.Loop) {
			for _, ln := range h.lanes {
				if _, _, isStored := ln.Log().RangeOffCore(lost.id); isStored {
					s.stream.unpurgedShards.Add(1)
					ln.retainCopy(l, lost)
				}
			}
		})
	}
}

// retire stops the shard after its successor has been published. A core sends its requests to the successor
// from then on, but earlier requests may still be in flight. Each core therefore sends a marker
// behind them, and the handover waits for all markers.
func (m *Move) retire(l *core.Loop, hosts []*Host) {
	s := m.shard
	ln := s.Lane()
	s.order.IsRetired = true
	if s.log != nil {
		s.log.endFollowerReads(l)
	}
	// A durable shard is already fenced, unless this broker is a former leader that is about to step down.
	if s.log == nil && (s.ServedLocally() || m.isSuspended) {
		s.notServing.Store(true)
		ln.link.GiveBack(func() { s.stopServing(l, model.NotLeader) })
	}
	marker := core.Func(func(l *core.Loop) {
		m.busyCores--
		if m.busyCores == 0 {
			route.SettleMove(l, s.Target(), m.settle)
		}
	})
	m.busyCores = uint8(len(hosts))
	for _, h := range hosts {
		// The second task runs in a later pass, after the pollers have sent the requests that they had collected.
		h.EnqueueOffCore(func(*core.Loop) {
			h.EnqueueOffCore(func(l *core.Loop) { l.Send(s.Owner(), marker) })
		})
	}
}

// settle acts on a move that has ended; see route.SettleMove.
func (m *Move) settle(l *core.Loop) (isSettled bool) {
	s := m.shard
	s.order.AnnouncedMove = m.lastMove.Load()
	switch {
	case !s.order.IsRetired || m.busyCores > 0 || s.order.HasHandedOver:
	case s.order.AwaitsPredecessor || m.isFencing || s.ServedLocally() || s.Lane().Role() == lane.SteppingDown:
		return false
	default:
		s.Lane().handOver(l, s)
	}
	return true
}

// handOver sends the waiting requests of local clients to the successor of s, and releases the state of s.
func (ln *Lane) handOver(l *core.Loop, s *Shard) {
	next, traffic := s.Move.successor.Load(), s.traffic
	s.traffic = nil
	route.HandOver(l, s.Target(), func() { next.traffic = traffic })

	delete(ln.shards, s.ID())
	if !ln.loadingShards {
		ln.unloadedShards = slices.DeleteFunc(ln.unloadedShards, func(other *Shard) bool { return other == s })
	}
	s.unload(l)
	if s.log != nil {
		ln.retainCopy(l, obsoleteCopy{stream: s.stream, id: s.log.id, source: s})
	}
}

// setAsideIncompleteCopies takes the shards out of unloadedShards whose copy this replica has not
// received completely, because its catalog is ahead of its log. onCopyComplete puts them back. A replica
// that seems to lead is no exception, because another leader may have replaced it and completed the copy.
func (ln *Lane) setAsideIncompleteCopies(l *core.Loop) {
	if ln.Role() <= lane.Bootstrapping {
		return
	}
	ln.unloadedShards = slices.DeleteFunc(ln.unloadedShards, func(s *Shard) bool {
		s.Move.awaitsCopy = false
		if s.placement != nil {
			_, isComplete := ln.StoredSlotOffset(s.log.id, model.SlotCopyComplete)
			s.Move.awaitsCopy = !isComplete
		}
		if s.Move.awaitsCopy && ln.Role() == lane.Leading {
			s.CheckLeadership(l, ln.Term(), (*incompleteCopy)(s))
		}
		return s.Move.awaitsCopy
	})
}

// An incompleteCopy is a shard that a leader has set aside.
type incompleteCopy Shard

// OnLeadershipChecked implements lane.LeadershipWaiter. A confirmed leader has every committed entry. The rest
// of the copy was therefore lost in a recovery of the lane, and the cluster node must look for the source copy.
func (c *incompleteCopy) OnLeadershipChecked(_ *core.Loop, ok bool) {
	s := (*Shard)(c)
	if ln := s.Lane(); ok {
		ln.incompleteShards = append(ln.incompleteShards, s)
		ln.host.hasPendingCopies.Store(true)
	}
}

// onCopyComplete schedules the load of a shard that has been set aside.
func (ln *Lane) onCopyComplete(s *Shard) {
	if s.Move.awaitsCopy {
		s.Move.awaitsCopy = false
		ln.unloadedShards = append(ln.unloadedShards, s)
	}
}

// An obsoleteCopy is one generation of a shard that a lane must delete. It is counted in
// Stream.unpurgedShards.
type obsoleteCopy struct {
	stream *Stream
	id     uint64 // storage ID without model.LogIDBits
	source *Shard // the retired shard that has served the copy, or nil
}

// discardCopy schedules the deletion of a copy if the lane leads. Any later leader finds the copy itself.
func (ln *Lane) discardCopy(l *core.Loop, c obsoleteCopy) {
	if ln.Role() <= lane.Leading {
		ln.obsoleteCopies = append(ln.obsoleteCopies, c)
		l.WakeOffCore()
	}
}

// deleteObsoleteCopies writes the scheduled deletions.
func (ln *Lane) deleteObsoleteCopies(l *core.Loop) {
	if l.Now() < ln.retryDeletionsAt || ln.host.KeepsObsoleteCopies.Load() {
		ln.host.ScheduleRetry(l)
		return
	}
	for _, c := range ln.obsoleteCopies {
		ln.QueueWrite(l, &lane.Write{
			Step: func(_ *core.Loop, w *lane.Write) error { return ln.deleteCopy(w, c) },
			Done: func(l *core.Loop, err error) { ln.onCopyDeleted(l, c, err) },
		})
	}
	ln.obsoleteCopies = nil
}

func (ln *Lane) deleteCopy(w *lane.Write, c obsoleteCopy) error {
	if ln.Role() == lane.Standalone && !c.stream.Deleted() && ln.outlivesLostLane(c) {
		return nil // The next start reports it as an orphan.
	}
	revision := c.currentShard().Placement().Revision
	if ln.Role() != lane.Standalone && revision > ln.requiredRevision {
		if err := w.SetSlot(model.LaneStateID, model.SlotRequiredRevision, revision); err != nil {
			return err
		}
		ln.requiredRevision = revision
	}
	ids := model.LogIDs(c.id)
	for _, id := range slices.Backward(ids[:]) {
		if err := w.Delete(id); err != nil {
			return err
		}
	}
	return nil
}

// onCopyDeleted handles the result of a deletion. After any error but a full disk the lane has stopped
// serving, and its next leader or the next start deletes the copy.
func (ln *Lane) onCopyDeleted(l *core.Loop, c obsoleteCopy, err error) {
	if errors.Is(err, wal.ErrDiskFull) {
		ln.retryDeletionsAt = l.Now() + lane.RetryInterval
		ln.discardCopy(l, c)
	}
	if err != nil {
		return
	}
	c.stream.unpurgedShards.Add(-1)
	if c.source != nil {
		c.source.log.writer.Release()
	}
}

// hasRequiredCatalog reports whether this broker's catalog is recent enough for it to lead the lane.
func (ln *Lane) hasRequiredCatalog() bool {
	ln.requiredRevision, _ = ln.StoredSlotOffset(model.LaneStateID, model.SlotRequiredRevision)
	return ln.host.peers.CatalogRevision() >= ln.requiredRevision
}
