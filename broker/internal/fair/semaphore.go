package fair

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sync"
)

// ErrTooManyWaiters is returned by Acquire at Limits.Waiters.
var ErrTooManyWaiters = errors.New("too many requests are waiting")

// An Owner identifies the requests that share one turn.
type Owner struct {
	Name string
	// Urgent requests are served before others, and do not wait behind the other requests with the
	// same Name.
	Urgent bool
}

// Limits configures a Semaphore.
type Limits struct {
	Slots         int // for all owners together; zero means no limit
	SlotsPerOwner int // zero means Slots
	// Waiters is the number of waiting requests from which Acquire rejects each owner that has its
	// equal share of them. Zero means that the callers limit their own number.
	Waiters int
}

// A Semaphore limits concurrent work and shares it fairly between owners.
type Semaphore struct {
	limits Limits

	mu            sync.Mutex
	heldSlots     int
	waiterCount   int
	owners        map[Owner]*ownerState // owners that hold a slot or wait for a slot
	turns         []*ownerState         // owners with waiters, least recently served first
	lastWasUrgent bool                  // the most recent slot went to an urgent owner
}

type ownerState struct {
	Owner
	heldSlots int
	waiters   []chan struct{} // oldest first; closed when the waiter gets a slot
}

// NewSemaphore returns a semaphore whose slots are all free.
func NewSemaphore(limits Limits) *Semaphore {
	limits.Slots = cmp.Or(limits.Slots, math.MaxInt)
	limits.SlotsPerOwner = cmp.Or(limits.SlotsPerOwner, limits.Slots)
	return &Semaphore{limits: limits, owners: make(map[Owner]*ownerState)}
}

// Acquire blocks until the owner gets a slot, and returns a function that the caller must call
// exactly once to release the slot. The error is ErrTooManyWaiters or the error of ctx.
func (s *Semaphore) Acquire(ctx context.Context, owner Owner) (release func(), err error) {
	o, granted := s.enqueue(owner)
	if granted == nil {
		return nil, ErrTooManyWaiters
	}
	release = func() { s.release(o) }
	select {
	case <-granted:
		return release, nil
	case <-ctx.Done():
	}
	if !s.withdraw(o, granted) {
		release()
	}
	return nil, ctx.Err()
}

// enqueue adds a waiter and returns its channel, or nil at Limits.Waiters.
func (s *Semaphore) enqueue(owner Owner) (*ownerState, chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o := s.owners[owner]
	if o == nil {
		o = &ownerState{Owner: owner}
		s.owners[owner] = o
	}
	limit := s.limits.Waiters
	if len(o.waiters) == 0 {
		s.turns = append(s.turns, o)
	} else if limit > 0 && s.waiterCount >= limit && len(o.waiters) >= limit/len(s.turns) {
		return nil, nil
	}
	granted := make(chan struct{})
	o.waiters = append(o.waiters, granted)
	s.waiterCount++
	s.grantLocked()
	return o, granted
}

// withdraw removes a waiter. It returns false if the waiter has already been given a slot.
func (s *Semaphore) withdraw(o *ownerState, granted chan struct{}) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.Index(o.waiters, granted)
	if i < 0 {
		return false
	}
	o.waiters = slices.Delete(o.waiters, i, i+1)
	s.waiterCount--
	if len(o.waiters) == 0 {
		s.turns = slices.DeleteFunc(s.turns, func(other *ownerState) bool { return other == o })
	}
	s.forgetIfIdleLocked(o)
	return true
}

func (s *Semaphore) release(o *ownerState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o.heldSlots--
	s.heldSlots--
	// The owner has just had its turn, so it goes behind the owners that arrived in the meantime.
	if i := slices.Index(s.turns, o); i >= 0 {
		s.turns = append(slices.Delete(s.turns, i, i+1), o)
	}
	s.forgetIfIdleLocked(o)
	s.grantLocked()
}

func (s *Semaphore) forgetIfIdleLocked(o *ownerState) {
	if o.heldSlots == 0 && len(o.waiters) == 0 {
		delete(s.owners, o.Owner)
	}
}

// grantLocked hands the free slots to waiters.
func (s *Semaphore) grantLocked() {
	for s.heldSlots < s.limits.Slots {
		next := -1
		for i, o := range s.turns {
			if o.heldSlots < s.limits.SlotsPerOwner && (next < 0 || s.goesBefore(o, s.turns[next])) {
				next = i
			}
		}
		if next < 0 {
			return
		}
		o := s.turns[next]
		close(o.waiters[0])
		o.waiters = o.waiters[1:]
		o.heldSlots++
		s.heldSlots++
		s.waiterCount--
		s.lastWasUrgent = o.Urgent
		s.turns = slices.Delete(s.turns, next, next+1)
		if len(o.waiters) > 0 {
			s.turns = append(s.turns, o)
		}
	}
}

// goesBefore reports whether a is served before b although it is later in s.turns.
func (s *Semaphore) goesBefore(a, b *ownerState) bool {
	if a.Urgent != b.Urgent {
		return a.Urgent != s.lastWasUrgent
	}
	return a.heldSlots < b.heldSlots
}

// WaiterCount returns the number of the owner's callers that are blocked in Acquire.
func (s *Semaphore) WaiterCount(owner Owner) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if o := s.owners[owner]; o != nil {
		return len(o.waiters)
	}
	return 0
}
