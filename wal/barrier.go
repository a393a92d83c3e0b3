package wal

import (
	"context"
	"errors"
	"time"

	"felix/core/pace"
)

// barrierPollInterval is how often Barrier.PinOffCore checks whether the groups in flight have completed.
const barrierPollInterval = time.Millisecond

var (
	// ErrPinInProgress means that the lane is still creating another pin.
	ErrPinInProgress = errors.New("wal: the lane is taking another snapshot; retry later")
	// ErrBarrierSkipped means that the log was replaced, or has become a replica, before it reached a barrier.
	ErrBarrierSkipped = errors.New("wal: the log was replaced while it took a snapshot; take a new snapshot")
)

// A Barrier separates the commit groups that a lane has submitted or proposed from all later groups. While it is
// raised, the lane accepts appends as long as it has buffers, but neither writes nor proposes them. Its pin has exactly
// the groups before the barrier, even if these complete after the barrier was lowered. A slow disk or quorum therefore
// does not prolong the time for which the barrier must stay raised.
type Barrier struct {
	lane    *Lane
	capture *capture

	// Raise sets these fields.
	isReplicated bool
	position     uint64 // see index.position
}

// NewBarrierOffCore returns a barrier that can be raised once. previous has the same meaning as in PinOffCore.
func (l *Lane) NewBarrierOffCore(previous *Snapshot) *Barrier {
	return &Barrier{lane: l, capture: l.idx.newCapture(previous)}
}

// Raise is called by the lane's owner, and does not block. lastIndex is the last entry in the Raft log of a leader, and
// is ignored by a standalone lane. After a success, Lower and PinOffCore must each be called once. Raise returns
// ErrPinInProgress, ErrClosed or ErrPoisoned.
func (b *Barrier) Raise(lastIndex uint64) error {
	l := b.lane
	if err := l.checkUsable(); err != nil {
		return err
	}
	if l.hasBarrier {
		return ErrPinInProgress
	}
	select {
	case l.pins.creating <- struct{}{}:
	default:
		return ErrPinInProgress
	}
	b.isReplicated = l.replicated.Load()
	b.position = l.submittedGroups
	if b.isReplicated {
		b.position = lastIndex
	}
	l.hasBarrier = true
	l.idx.barrier.Store(b)
	return nil
}

// Lower is called by the lane's owner, which must then commit or propose the waiting groups. It returns ErrClosed if
// Close has already written them, and ErrPoisoned after a disk error.
func (b *Barrier) Lower() error {
	b.lane.hasBarrier = false
	return b.lane.checkUsable()
}

// PinOffCore blocks until the groups before the barrier are written or committed, and returns their pin. On a replica
// that has lost its leadership, the pin can end with the entries of a later leader, which the snapshot's last term
// reveals. The errors are those of Lane.PinOffCore and of ctx, and ErrBarrierSkipped.
func (b *Barrier) PinOffCore(ctx context.Context) (*Pin, error) {
	l, x := b.lane, b.lane.idx
	defer func() { <-l.pins.creating }()
	for {
		l.PollApplied(l.CommitIndexOffCore())
		err := ctx.Err()
		if l.isStopped() {
			err = ErrClosed
		}
		x.mu.Lock()
		x.captureAtBarrier()
		hasBegun := x.capture == b.capture
		if !b.isOnLogOf(x) || x.position() > b.position {
			err = ErrBarrierSkipped
		}
		if err != nil {
			x.barrier.Store(nil)
		}
		x.mu.Unlock()
		if hasBegun {
			return l.finishPin(b.capture)
		}
		if err != nil {
			return nil, err
		}
		pace.Sleep(ctx, barrierPollInterval)
	}
}

// isOnLogOf reports whether b.position can be compared with x.position. The caller holds x.mu.
func (b *Barrier) isOnLogOf(x *index) bool { return b.isReplicated == (x.replicaID != 0) }

// position returns the last committed entry of a replica, or the number of groups that a standalone lane has written
// for its owner since it was opened. The caller holds x.mu.
func (x *index) position() uint64 {
	if x.replicaID != 0 {
		return x.lastCommitted().Index
	}
	return x.writtenGroups
}

// captureAtBarrier begins the capture of a barrier that the index has reached. It must be called before the position
// advances. The caller holds x.mu for writing.
func (x *index) captureAtBarrier() {
	if b := x.barrier.Load(); b != nil && b.isOnLogOf(x) && x.position() == b.position {
		x.barrier.Store(nil)
		x.beginCapture(b.capture)
	}
}
