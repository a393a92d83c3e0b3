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
	waiters   []*Ticket // oldest first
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
	granted := make(chan struct{})
	ticket := &Ticket{OnGranted: func() { close(granted) }}
	if !s.Enqueue(owner, ticket) {
		return nil, ErrTooManyWaiters
	}
	select {
	case <-granted:
		return ticket.Release, nil
	case <-ctx.Done():
		ticket.Release()
		return nil, ctx.Err()
	}
}

// A Ticket is a request for a slot that needs no goroutine while it waits. It is used only once.
type Ticket struct {
	// OnGranted is called without the semaphore's lock when the ticket gets its slot: by Enqueue, or by
	// the Release of another ticket. It must not block.
	OnGranted func()

	semaphore *Semaphore
	owner     *ownerState
	hasSlot   bool // guarded by semaphore.mu
}

// Enqueue is like Acquire, but does not block. It returns false at Limits.Waiters. Otherwise the caller
// must call t.Release exactly once.
func (s *Semaphore) Enqueue(owner Owner, t *Ticket) bool {
	s.mu.Lock()
	defer s.grantAndUnlock()
	o := s.owners[owner]
	if o == nil {
		o = &ownerState{Owner: owner}
		s.owners[owner] = o
	}
	limit := s.limits.Waiters
	if len(o.waiters) == 0 {
		s.turns = append(s.turns, o)
	} else if limit > 0 && s.waiterCount >= limit && len(o.waiters) >= limit/len(s.turns) {
		return false
	}
	t.semaphore, t.owner = s, o
	o.waiters = append(o.waiters, t)
	s.waiterCount++
	return true
}

// Release frees the ticket's slot, or withdraws the ticket if it is still waiting.
func (t *Ticket) Release() {
	s, o := t.semaphore, t.owner
	s.mu.Lock()
	defer s.grantAndUnlock()
	if t.hasSlot {
		s.releaseLocked(o)
	} else {
		s.withdrawLocked(o, t)
	}
	if o.heldSlots == 0 && len(o.waiters) == 0 {
		delete(s.owners, o.Owner)
	}
}

func (s *Semaphore) withdrawLocked(o *ownerState, t *Ticket) {
	i := slices.Index(o.waiters, t)
	o.waiters = slices.Delete(o.waiters, i, i+1)
	s.waiterCount--
	if len(o.waiters) == 0 {
		s.turns = slices.DeleteFunc(s.turns, func(other *ownerState) bool { return other == o })
	}
}

func (s *Semaphore) releaseLocked(o *ownerState) {
	o.heldSlots--
	s.heldSlots--
	// The owner has just had its turn, so it goes behind the owners that arrived in the meantime.
	if i := slices.Index(s.turns, o); i >= 0 {
		s.turns = append(slices.Delete(s.turns, i, i+1), o)
	}
}

// grantAndUnlock ends a change of the semaphore. A change adds one waiter or frees one slot, so at most
// one waiter can proceed.
func (s *Semaphore) grantAndUnlock() {
	t := s.grantLocked()
	s.mu.Unlock()
	if t != nil {
		t.OnGranted()
	}
}

// grantLocked hands a free slot to the next waiter and returns that waiter, or nil.
func (s *Semaphore) grantLocked() *Ticket {
	if s.heldSlots >= s.limits.Slots {
		return nil
	}
	next := -1
	for i, o := range s.turns {
		if o.heldSlots < s.limits.SlotsPerOwner && (next < 0 || s.goesBefore(o, s.turns[next])) {
			next = i
		}
	}
	if next < 0 {
		return nil
	}
	o := s.turns[next]
	t := o.waiters[0]
	t.hasSlot = true
	o.waiters[0] = nil
	o.waiters = o.waiters[1:]
	o.heldSlots++
	s.heldSlots++
	s.waiterCount--
	s.lastWasUrgent = o.Urgent
	s.turns = slices.Delete(s.turns, next, next+1)
	if len(o.waiters) > 0 {
		s.turns = append(s.turns, o)
	}
	return t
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
