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
	id     uint64
	opened atomic.Pointer[wal.Lane] // see Log
	host   *Host
	membership
	producers producerList // of its shards: what they remember depends on no other log

	recovered map[uint64]wal.ShardState // what the lane holds, until Recover

	// slots finds a shard by the token of a completion. A shard gets its slot with its first append and keeps it until
	// its deletion has completed.
	slots []*Shard
	free  []uint32

	completed []*Shard // had completions in this Drain
	blocked   []*Shard // were refused as busy, oldest first; each is in here once
	spare     []*Shard // memory of the last such list
	deletes   []*Shard // deleted, and not yet in the lane
	describes []description
	folds     []*keptFold          // have something that no snapshot in the lane has
	ledgers   map[*ledger]struct{} // all that are kept in the lane
	finished  []*ledger            // had completions in this Drain
	suspect   []uint64             // shards that refuse appends after damage
	log       uint64               // random, and the same for as long as the log lives
	term      wal.Term             // of this opening, or in which it leads
	batch     wal.Batch
	noted     wal.Batch // of a ledger
	encoded   []byte    // extensions of batch
	bytes     uint64    // appended in this life
	closed    bool
}

// What a completion is of; the low bits of its token. The others are the place in slots.
const (
	tokenAppend uint64 = iota
	tokenDelete
	tokenOther  // registers and starts: nobody waits for them
	tokenLedger // changes of the shard's ledger
	tokenLazy   // changes that are written and may not be synced

	tokenBits = 3
)

// AddLane gives the host a lane to keep durable shards in, as wal.Open returned it. id is the lane's id, unique over
// all hosts. The lane's Notify is the loop's WakeOffCore. It is called before streams are opened and before the group
// starts; from then on the lane belongs to the host, which closes it.
func (h *Host) AddLane(id uint64, lane *wal.Lane, recovered *wal.Recovered) {
	hl := h.newLane(id, recovered.LogID, lane)
	hl.recovered, hl.suspect, hl.term = make(map[uint64]wal.ShardState), recovered.UnknownEndShards, recovered.Term
	h.newest = max(h.newest, recovered.LastWriteMicros)
	for _, s := range recovered.Shards {
		hl.recovered[s.Shard] = s
	}
	h.lanes = append(h.lanes, hl)
	h.byID.Store(id, hl)
}

func (h *Host) newLane(id, seed uint64, log *wal.Lane) *Lane {
	hl := &Lane{id: id, host: h, ledgers: make(map[*ledger]struct{}), log: seed}
	hl.opened.Store(log)
	hl.shards = make(map[uint64]*Shard)
	hl.route.Store(new(Route))
	if h.cfg.NowMicros != nil {
		hl.lastSent = uint64(h.cfg.NowMicros()) << 8 // answers to an earlier process fit no request of this one
	}
	return hl
}

// Log returns the lane's log on this broker, wal.NewPlaceholder where it has no copy. Any goroutine may ask.
func (hl *Lane) Log() *wal.Lane { return hl.opened.Load() }

// LaneIDs returns the ids of the host's lanes.
func (h *Host) LaneIDs() []uint64 {
	ids := make([]uint64, len(h.lanes))
	for i, hl := range h.lanes {
		ids[i] = hl.id
	}
	return ids
}

// Lanes is the agent that takes the completions of a host's lanes. It runs before the agent that sends answers, so that
// a publish is answered in the pass in which its records became durable.
type Lanes struct{ host *Host }

// Lanes returns the agent. A host without lanes needs none.
func (h *Host) Lanes() *Lanes { return &Lanes{h} }

// Poll is called by the loop.
func (a *Lanes) Poll(l *core.Loop) (did int) {
	a.host.runErrands(l)
	for _, hl := range a.host.lanes {
		did += hl.work(l)
	}
	a.host.flush()
	if a.host.restored {
		// Timers cannot be armed before the loop runs.
		a.host.restored = false
		if len(a.host.aging) > 0 && !a.host.timer.Armed() {
			l.Arm(&a.host.timer, agingInterval, a.host.sweepAgingFunc)
		}
		for _, hl := range a.host.lanes {
			for g := range hl.ledgers {
				g.resume(l)
			}
		}
	}
	return did
}

// work takes completions, and retries what the lane had rejected as busy.
func (hl *Lane) work(l *core.Loop) (did int) {
	did = hl.drain(l)
	if hl.role != alone {
		if did += hl.agree(l); hl.role > leading {
			return did
		}
	}
	if len(hl.blocked) > 0 {
		did += hl.unblock(l)
	}
	if len(hl.deletes) > 0 {
		did += hl.delete(l)
	}
	if len(hl.describes) > 0 {
		did += hl.describe(l)
	}
	if did > 0 {
		// The slots that completions freed have let waiters in, which go with this group and not with the one after it;
		// and the disk works on it while the answers are written.
		for _, g := range hl.host.ledgers {
			if g.lane == hl {
				g.write(l)
			}
		}
		hl.commit()
	}
	return did
}

// commit has what was appended written, or proposed.
func (hl *Lane) commit() {
	if hl.role == leading {
		hl.copy.Propose(hl.term)
	} else if hl.role == alone {
		hl.Log().Commit()
	}
}

func (hl *Lane) drain(l *core.Loop) int {
	n := hl.Log().Drain(hl)
	hl.answer(l)
	return n
}

// answer acts on the completions that OnDurable has recorded.
func (hl *Lane) answer(l *core.Loop) {
	for i, g := range hl.finished { // first: who sees a commit's records finds its changes
		hl.finished[i] = nil
		g.complete(l)
	}
	hl.finished = hl.finished[:0]
	for i, s := range hl.completed {
		hl.completed[i] = nil
		s.log.completed = false
		s.complete(l)
	}
	hl.completed = hl.completed[:0]
}

// OnDurable implements wal.CompletionSink. It only records the completion: answering an append may append again, which the lane
// does not allow here.
func (hl *Lane) OnDurable(id uint64, upTo record.Offset, token uint64, err error) {
	place := token >> tokenBits
	s := hl.slots[place]
	if s == nil || s.log.id != id&^SideLog {
		panic(fmt.Sprintf("BUG: replicate: completion of shard %d in lane %d, where %d has none", id, hl.id, place))
	}
	switch kind := token & (1<<tokenBits - 1); kind {
	case tokenLedger, tokenLazy:
		g := s.book
		g.onDurable(upTo, kind == tokenLedger, err)
		if !g.finished {
			g.finished = true
			hl.finished = append(hl.finished, g)
		}
	case tokenAppend:
		if err != nil {
			s.log.failed = true
		} else {
			s.log.durable = upTo
		}
		if !s.log.completed {
			s.log.completed = true
			hl.completed = append(hl.completed, s)
		}
	case tokenDelete:
		if err == nil {
			s.stream.unpurged.Add(-1)
		}
		hl.slots[place] = nil
		hl.free = append(hl.free, uint32(place))
	}
}

// token returns the token for a batch of s.
func (hl *Lane) token(s *Shard, kind uint64) uint64 {
	log := s.log
	if !log.placed {
		log.placed = true
		if n := len(hl.free); n > 0 {
			log.place = hl.free[n-1]
			hl.free = hl.free[:n-1]
			hl.slots[log.place] = s
		} else {
			log.place = uint32(len(hl.slots))
			hl.slots = append(hl.slots, s)
		}
	}
	return uint64(log.place)<<tokenBits | kind
}

// unblock retries the appends that were rejected as busy, until one is rejected again.
func (hl *Lane) unblock(l *core.Loop) (did int) {
	list := hl.blocked
	hl.blocked, hl.spare = hl.spare[:0], list
	for i, s := range list {
		list[i] = nil
		if len(hl.blocked) > 0 {
			hl.blocked = append(hl.blocked, s)
			continue
		}
		if s.gone {
			continue
		}
		s.log.blocked = false
		before := s.held.n
		s.goOn(l)
		did += max(before-s.held.n, 0)
	}
	return did
}

// delete deletes the shards of deleted streams from the lane.
func (hl *Lane) delete(l *core.Loop) (did int) {
	for len(hl.deletes) > 0 && hl.role <= leading {
		s := hl.deletes[0]
		err := error(nil)
		_, known := hl.Log().End(s.log.id)
		_, side := hl.Log().End(s.log.id | SideLog)
		if side {
			kind := tokenDelete
			if known {
				kind = tokenOther // the shard's own follows
			}
			err = hl.Log().Delete(s.log.id|SideLog, wal.OnCommit, hl.token(s, kind))
		}
		if known && err == nil {
			err = hl.Log().Delete(s.log.id, wal.OnCommit, hl.token(s, tokenDelete))
		}
		if !known && !side {
			s.stream.unpurged.Add(-1)
			if s.log.placed {
				hl.slots[s.log.place] = nil
				hl.free = append(hl.free, s.log.place)
			}
		}
		if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) {
			hl.host.retryLater(l)
			break
		}
		// Any other error means that the lane takes nothing more: the next start deletes what the catalog says is
		// deleted.
		hl.deletes[0] = nil
		hl.deletes = hl.deletes[1:]
		did++
	}
	return did
}

// retryLater wakes the loop after retryInterval.
func (h *Host) retryLater(l *core.Loop) {
	if !h.retry.Armed() {
		l.Arm(&h.retry, retryInterval, func(*core.Loop) {})
	}
}

// commit has the lanes write what the pass has appended.
func (h *Host) commit(l *core.Loop) (did int) {
	for _, hl := range h.lanes {
		did += hl.pump(l)
		hl.commit()
	}
	h.flush()
	return did
}

// CloseLanes writes what was appended and the snapshots of folds, and closes the lanes; later appends end with
// StorageFailed. It runs on the host's loop, once nothing is published any more, and waits for the disk. It returns the
// errors that had stopped lanes. Calling it again does nothing.
func (h *Host) CloseLanes(l *core.Loop) error {
	l.AssertOwner()
	h.readers.close()
	var errs []error
	for _, hl := range h.lanes {
		if hl.closed || hl.role != alone { // a copy is closed by whoever has attached it
			continue
		}
		hl.closed = true
		hl.work(l)
		for _, f := range slices.Clone(hl.folds) {
			_ = f.save(wal.OnCommit) // what it would have said is in the batches, too
		}
		for g := range hl.ledgers {
			if g.write(l) {
				g.finish()
			}
		}
		if err := hl.Log().Close(); err != nil {
			errs = append(errs, fmt.Errorf("lane %d: %w", hl.id, err))
		}
		hl.drain(l)
		hl.unblock(l) // the lane refuses for good now
	}
	return errors.Join(errs...)
}

// CloseOffCore runs CloseLanes on the loop and waits until no goroutine of the host reads a lane any more. It is called
// after the group has started and before it closes; whoever gives up before the start closes the lanes itself.
func (h *Host) CloseOffCore() error {
	if h.byID.Size() == 0 {
		return nil
	}
	done := make(chan error, 1)
	err := h.loop.PostOffCore(core.Func(func(l *core.Loop) { done <- h.CloseLanes(l) }))
	if err != nil {
		return fmt.Errorf("replicate: lanes of core %d are not closed: %w", h.loop.ID(), err)
	}
	err = <-done
	h.readers.ended.Wait()
	return err
}
