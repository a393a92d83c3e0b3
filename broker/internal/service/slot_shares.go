package service

import "felix/core"

// This file limits each tenant to a fair share of a core's publish slots. core.Slots hands out free
// slots fairly, but a publish keeps its slot while its shard applies backpressure, so a tenant with
// a subscriber that does not read could otherwise hold all of them.

// A slotShare counts the slots of one tenant on one core, and queues the publishes that exceed the
// tenant's share. It belongs to that core's loop.
//
// Invariant: outside admitHeldBack, publishes are held back only while admitted is positive, so a
// completion always follows that can admit them.
type slotShare struct {
	admitted    int      // publishes that hold a slot or wait in core.Slots
	first, last *Publish // the publishes that are held back, oldest first
	admitting   bool     // an outer call of admitHeldBack is running

	_ [32]byte // keeps the shares of different cores in separate cache lines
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
	p.heldBack = true
	p.prevHeldBack = s.last
	if s.last == nil {
		s.first = p
	} else {
		s.last.nextHeldBack = p
	}
	s.last = p
	d.heldBackCount++
}

func (d *Dispatcher) removeHeldBack(s *slotShare, p *Publish) {
	if p.prevHeldBack == nil {
		s.first = p.nextHeldBack
	} else {
		p.prevHeldBack.nextHeldBack = p.nextHeldBack
	}
	if p.nextHeldBack == nil {
		s.last = p.prevHeldBack
	} else {
		p.nextHeldBack.prevHeldBack = p.prevHeldBack
	}
	p.heldBack, p.prevHeldBack, p.nextHeldBack = false, nil, nil
	d.heldBackCount--
}

// admitHeldBack passes the publishes that are now within their tenant's share to core.Slots.
func (d *Dispatcher) admitHeldBack(l *core.Loop, s *slotShare) {
	if s.first == nil || s.admitting {
		return // a publish can complete during its admission, and recursion would be unlimited
	}
	s.admitting = true
	for s.first != nil && d.withinSlotShare(s) {
		p := s.first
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
	if p.heldBack {
		d.removeHeldBack(s, p)
		return true
	}
	if !d.slots.Cancel(&p.slotWaiter) {
		return false
	}
	s.admitted--
	return true
}
