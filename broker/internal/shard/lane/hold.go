package lane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
)

var (
	// ErrHoldExpired means that a hold has reached its limit before it was released.
	ErrHoldExpired = errors.New("the hold on writes has expired")

	errHoldReused = errors.New("the hold on writes was cancelled or used out of order")
)

// A Hold pins a lane, and delays all later writes for a limited time. It delays their commit and not only their
// responses, so they are invisible on every replica. Package cut explains its purpose. Its methods are safe for
// concurrent use, and block until the lane's loop has run them.
type Hold struct {
	lane    *Lane
	log     *wal.Lane
	barrier *wal.Barrier
	role    Role
	term    wal.Term

	ctx    context.Context // ends when the hold is cancelled
	cancel context.CancelFunc
	pinned chan struct{} // is closed when pin and pinErr are set
	pin    *wal.Pin
	pinErr error

	// These fields belong to the loop.
	hasBegun bool
	isActive bool
	endErr   error // the reason why the hold is not valid
	timer    core.Timer
}

// NewHoldOffCore prepares a hold whose pin omits the data of previous, as wal.Lane.PinOffCore describes. It returns
// model.ErrNotLeader unless this broker serves the lane.
func (ln *Lane) NewHoldOffCore(previous *wal.Snapshot) (*Hold, error) {
	h := &Hold{lane: ln, pinned: make(chan struct{})}
	err := ln.core.RunOffCore(func(*core.Loop) {
		h.log = ln.Log()
		h.role = ln.role
		h.term = ln.term
	})
	if err != nil {
		return nil, err
	}
	if h.role != Standalone && h.role != Leading {
		return nil, model.ErrNotLeader
	}
	h.barrier = h.log.NewBarrierOffCore(previous)
	h.ctx, h.cancel = context.WithCancel(context.Background())
	return h, nil
}

// Log returns the log that the hold pins.
func (h *Hold) Log() *wal.Lane { return h.log }

// BeginOffCore delays the lane's writes until ReleaseOffCore or CancelOffCore is called, but at most for limit.
func (h *Hold) BeginOffCore(limit time.Duration) error {
	return h.run(func(l *core.Loop) error {
		if h.hasBegun || h.ctx.Err() != nil {
			return errHoldReused
		}
		if !h.isLeading() {
			return model.ErrNotLeader
		}
		var lastIndex uint64
		if h.role == Leading {
			lastIndex = h.lane.replica.LastIndex()
		}
		if err := h.barrier.Raise(lastIndex); err != nil {
			return err
		}
		h.hasBegun = true
		h.isActive = true
		l.Arm(&h.timer, limit, func(l *core.Loop) { h.end(l, fmt.Errorf("%w after %v", ErrHoldExpired, limit)) })
		go h.awaitPin()
		return nil
	})
}

func (h *Hold) awaitPin() {
	h.pin, h.pinErr = h.barrier.PinOffCore(h.ctx)
	if h.pinErr == nil {
		context.AfterFunc(h.ctx, h.pin.Release)
	}
	close(h.pinned)
}

// ReleaseOffCore lets the writes continue at once, and then blocks until the pin exists and a quorum has confirmed the
// leadership. A success proves that the pin has every write of the lane that was visible anywhere before this call.
func (h *Hold) ReleaseOffCore(ctx context.Context) (*wal.Pin, error) {
	confirmed := make(LeadershipChan, 1)
	err := h.run(func(l *core.Loop) error {
		h.end(l, nil)
		switch {
		case !h.hasBegun:
			return errHoldReused
		case h.endErr != nil:
			return h.endErr
		case !h.isLeading():
			return model.ErrNotLeader
		}
		h.lane.CheckLeadership(l, h.term, confirmed)
		return nil
	})
	if err != nil {
		return nil, err
	}
	if err := confirmed.Await(ctx); err != nil {
		return nil, fmt.Errorf("confirm the leader: %w", err)
	}
	select {
	case <-h.pinned:
	case <-ctx.Done():
		return nil, fmt.Errorf("wait for the disk or the quorum: %w", ctx.Err())
	}
	if h.pinErr == nil && h.role == Leading && h.pin.Snapshot().LastEntry().Term != h.term {
		return nil, model.ErrNotLeader
	}
	return h.pin, h.pinErr
}

// CancelOffCore lets the writes continue, and releases the pin. It is idempotent.
func (h *Hold) CancelOffCore() {
	h.cancel()
	_ = h.lane.core.RunOffCore(func(l *core.Loop) { h.end(l, errHoldReused) }) // A closed loop has no writes.
}

func (h *Hold) run(f func(*core.Loop) error) (err error) {
	closed := h.lane.core.RunOffCore(func(l *core.Loop) { err = f(l) })
	return cmp.Or(closed, err)
}

// isLeading reports whether the lane has served without interruption since the hold was prepared.
func (h *Hold) isLeading() bool {
	ln := h.lane
	return ln.role == h.role && ln.term == h.term && ln.Log() == h.log
}

// end lowers the barrier of an active hold. cause is nil for a release.
func (h *Hold) end(l *core.Loop, cause error) {
	if !h.isActive {
		return
	}
	h.isActive = false
	h.endErr = cmp.Or(cause, h.barrier.Lower())
	l.Disarm(&h.timer)
	l.WakeOffCore() // The next pass commits the waiting writes.
}
