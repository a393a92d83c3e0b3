package service

import (
	"felix/core"
	"felix/core/intrusive"
)

// This file limits each tenant to a fair share of a core's publish slots. core.Slots hands out free
// slots fairly, but a publish keeps its slot while its shard applies backpressure, so a tenant with
// a subscriber that does not read could otherwise hold all of them.

// A slotShare counts the slots of one tenant on one core, and queues the publishes that exceed the
// tenant's share. It belongs to that core's loop.
//
// Invariant: outside admitHeldBack, publishes are held back only while admitted is positive, so a
// completion always follows that can admit them.
type slotShare struct {
	admitted  int                     // publishes that hold a slot or wait in core.Slots
	heldBack  intrusive.List[Publish] // oldest first
	admitting bool                    // an outer call of admitHeldBack is running

	_ [24]byte // keeps the shares of different cores in separate cache lines
}

// slotShare returns the tenant's share of the slots of d.
func (a *Account) slotShare(d *Dispatcher) *slotShare {
	a.createSlotShares.Do(func() { a.slotShares = make([]slotShare, len(d.service.dispatchers)) })
	return &a.slotShares[d.core]
}

// withinSlotShare reports whether the tenant may ask for another slot. The threshold is the number
// of free slots; see package quota.
func (d *Dispatcher) withinSlotShare(s *slotShare) bool {
	return s.admitted < d.slots.Free() || s.admitted == 0 || !d.service.config.Tenants.IsShared()
}

// holdBack appends p to the publishes that wait for their tenant's share.
func (d *Dispatcher) holdBack(s *slotShare, p *Publish) {
	s.heldBack.PushBack(p, &p.heldBackLink)
	d.heldBackCount++
}

func (d *Dispatcher) removeHeldBack(s *slotShare, p *Publish) {
	s.heldBack.Remove(&p.heldBackLink)
	d.heldBackCount--
}

// admitHeldBack passes the publishes that are now within their tenant's share to core.Slots.
func (d *Dispatcher) admitHeldBack(l *core.Loop, s *slotShare) {
	if s.heldBack.Len() == 0 || s.admitting {
		return // a publish can complete during its admission, and recursion would be unlimited
	}
	s.admitting = true
	for s.heldBack.Len() > 0 && d.withinSlotShare(s) {
		p := s.heldBack.Front()
		d.removeHeldBack(s, p)
		s.admitted++
		if d.slots.Acquire(l, &p.slotWaiter) {
			(*publishCallbacks)(p).OnAdmit(l)
		}
	}
	s.admitting = false
}

// cancelSlotWait removes p from the queue in which it waits for a slot, and reports whether it was
// waiting. The caller must call admitHeldBack afterwards.
func (d *Dispatcher) cancelSlotWait(s *slotShare, p *Publish) bool {
	if p.heldBackLink.Linked() {
		d.removeHeldBack(s, p)
		return true
	}
	if !d.slots.Cancel(&p.slotWaiter) {
		return false
	}
	s.admitted--
	return true
}
