package queue

import (
	"cmp"
	"maps"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

const (
	// maxTrackedReclaims limits the entries in dispatcher.lastReclaimConnection. At the limit
	// the map is cleared. A member that then asks to reclaim its leases may receive its records a
	// second time.
	maxTrackedReclaims = 4096
	// minTrackedReclaims replaces maxTrackedReclaims while the tenant may add no state.
	minTrackedReclaims = 64
)

// A dispatcher leases a shard's records to polls, and divides them among the polls that wait.
type dispatcher struct {
	store    *store
	waiting  *waitingPolls
	admitter *admitter
	scanner  *scanner
	tier     *tierGate

	lastReclaimConnection map[groupMember]uint64 // the connection on which each member last reclaimed its leases
	// soloDeliveryMembers maps a group to the member that will receive the next record that must be
	// delivered alone, once that member has finished its current records. See
	// PollResult.SoloDeliveryPending.
	soloDeliveryMembers map[string]uint32
	// offeredRecordCounts counts, per group, the records that members were told to claim and have
	// not claimed yet. See PollResult.OfferedRecords.
	offeredRecordCounts map[string]int
	fences              memberFences
}

// A groupMember identifies one member of a consumer group.
type groupMember struct {
	groupHash uint64 // record.KeyHash of the name, which may be 255 bytes long
	member    uint32
}

// tryClaim leases up to limit records to the poll r and responds to it. If r only asks to be
// notified (MaxRecords is 0), the response tells the member to claim limit records instead. If no
// records are available, tryClaim returns false without responding.
func (d *dispatcher) tryClaim(l *core.Loop, g *queuestate.Group, r *Poll, limit int) bool {
	maxInFlight := d.store.admittedInFlight(l, g)
	p := queuestate.Poll{
		StartOffset: d.store.startOffset(), EndOffset: d.scanner.deliverableEnd(g),
		MaxInFlight: maxInFlight, HoldsOtherRecords: r.HoldsOtherRecords,
	}
	if r.MaxRecords == 0 && d.tier.mayOffer(l, g, p) {
		r.OfferedRecords = limit
		d.offeredRecordCounts[r.Group] += limit
		r.finish(l, model.Succeeded)
		return true
	}
	if r.MaxRecords == 0 && d.tier.isWaiting(r.Group) {
		return false
	}
	d.releaseOffer(r.Group, r.ClaimedOffer)
	r.SoloDeliveryPending = r.HoldsOtherRecords && g.SoloDeliveryCount() > 0
	if r.SoloDeliveryPending && d.soloDeliveryMembers[r.Group] == 0 {
		r.SoloDeliveryReserved = true
		d.soloDeliveryMembers[r.Group] = r.MemberID
		return false
	}
	if !r.HoldsOtherRecords {
		d.cancelSoloReservation(r.Group, r.MemberID)
	}
	if mean := int(d.store.shard.MeanRecordBytes()); mean > 0 {
		limit = min(limit, r.byteLimit()/mean+1)
	}
	p.MaxRecords = min(limit, r.MaxRecords, MaxPollRecords)
	if r.ReclaimLeases && r.MemberID != 0 {
		r.ReclaimLeases = false
		m := groupMember{record.KeyHash([]byte(r.Group)), r.MemberID}
		if d.lastReclaimConnection[m] != r.ConnectionID {
			if d.tracksTooManyReclaims() {
				clear(d.lastReclaimConnection)
			}
			d.lastReclaimConnection[m] = r.ConnectionID
			p.ReclaimMemberID = r.MemberID
		}
	}
	r.Claims = d.tier.selectReadable(l, g, r.Claims[:0], p)
	if len(r.Claims) == 0 {
		if g.NextOffset < d.store.endOffset() && p.MaxRecords > 0 && g.Delivered() >= maxInFlight {
			d.store.counters().PollsAtInFlightLimit.Add(1)
		}
		return false
	}
	d.deliver(l, g, r)
	return true
}

// deliver leases the records of r.Claims to the poll r and responds to it.
func (d *dispatcher) deliver(l *core.Loop, g *queuestate.Group, r *Poll) {
	s, limits := d.store.shard, d.store.limits()
	r.historyEnd = s.HistoryEnd()
	for _, run := range r.Claims {
		r.retainFrames(run, d.store.endOffset())
		if run.Attempts > 1 {
			r.SoloDeliveryReserved = run.Attempts >= g.MaxAttempts()
		}
	}
	r.isUncounted = r.NeedsDiskRead && (r.historyEnd > 0 || s.Stream().Compaction().IsEnabled())
	if !r.isUncounted {
		d.store.service.countDeliveries(s, r.Claims)
	}
	leaseTime := min(cmp.Or(r.Lease, g.Config.Lease, limits.Visibility), limits.MaxVisibility)
	due := d.store.nowMicros(l) + leaseTime.Microseconds()
	r.DeliveryID = deliveryID(s.Stream(), d.store.changelog.NextOffset(), s.LeaderEpoch(s.Term()))
	r.DeliverySequence = uint64(d.store.changelog.NextOffset())
	r.FirstNewOffset = g.Redeliveries().FirstNewOffset(r.Claims)
	r.GrantedLease = leaseTime
	r.IsOrdered = d.store.isOrdered(g)
	member := d.store.service.leaseHolders.track(l, &r.Header, r.MemberID, leaseTime)
	lease := queuestate.Claim{MemberID: member, DeadlineMicros: due, DeliveryID: r.DeliveryID}
	lease.LeaseMillis = d.store.restartableLeaseMillis(g, leaseTime)
	if r.Prefetch {
		lease.Mode = queuestate.LeaseUnstarted | queuestate.LeaseDefaultBackoff
	}
	at := d.store.appendWithoutSync(l, g, g.AppendLease(d.store.changeBuffer(), r.Claims, lease))
	d.store.scheduleExpiry(l, due)
	s.UpdateUsage() // the next poll may be for another shard
	if r.IsOrdered || s.Lane().MayLoseLeadership() {
		// Ordering requires a committed delivery. After a crash, the group could otherwise
		// deliver a record while the consumer is still processing the previous delivery.
		// In a cluster, a deposed leader could deliver a record that its successor has already settled.
		r.Outcome = model.Succeeded
		d.store.changelog.WaitForCommit(l, at+1, (*call)(&r.Header))
		return
	}
	r.finish(l, model.Succeeded)
}

// tracksTooManyReclaims reports whether lastReclaimConnection must be cleared before it grows.
func (d *dispatcher) tracksTooManyReclaims() bool {
	tracked := len(d.lastReclaimConnection)
	return tracked >= maxTrackedReclaims ||
		tracked >= minTrackedReclaims && !d.store.shard.Tenant().AllowsState(groupMapEntryBytes)
}

// waitOrRespond queues a poll that found no records, or responds immediately if the poll does not
// wait. Such a poll still waits for the group's scan, so that it is not told that a backlog is empty. A claim
// with Prefetch need not, because its consumer waits with another poll.
func (d *dispatcher) waitOrRespond(l *core.Loop, r *Poll) {
	if !r.Wait && (r.Prefetch || !d.isScanning(r.Group)) {
		r.finish(l, model.Succeeded)
		return
	}
	d.waiting.add(r)
}

// isScanning reports whether the named group may soon have more records although none is published.
func (d *dispatcher) isScanning(name string) bool {
	return d.tier.isWaiting(name) || d.scanner.isPending(name)
}

// finishIfIdle implements pollWaker.
func (d *dispatcher) finishIfIdle(l *core.Loop, name string) {
	if !d.isScanning(name) {
		d.waiting.finishImmediate(l, name)
	}
}

// servePolls divides the available records of a group evenly among its waiting polls, oldest first,
// with at least one record per poll. When a poll is only notified of its share, that share is
// withheld from later polls until the member claims it or the offer expires.
func (d *dispatcher) servePolls(l *core.Loop, name string) {
	for len(d.waiting.byGroup[name]) > 0 && d.store.isActive() {
		g := d.store.Group(name)
		polls := d.waiting.byGroup[name]
		r := polls[0]
		if g == nil {
			if o := d.store.admitGroup(&r.Header); o != model.Pending { // A limit was reached while the poll waited.
				d.waiting.remove(name, 0)
				r.finish(l, o)
				continue
			}
			g = d.store.NewGroup(name, d.store.startOffset())
		}
		g, isDiskFull := d.admitter.admitRecords(l, g)
		available := g.AvailableCount(d.scanner.deliverableEnd(g), d.store.admittedInFlight(l, g), r.HoldsOtherRecords)
		if available == 0 {
			if isDiskFull {
				d.waiting.failAll(l, name, model.DiskFull)
			}
			return
		}
		left := available - d.offeredRecordCounts[name]
		if left <= 0 {
			d.store.scheduleExpiryIn(l, leaseCheckInterval)
			return
		}
		bytes, mayUseReserve := r.spaceNeeded()
		if o := d.store.changelog.ReserveForBackgroundWork(l, bytes, mayUseReserve); o == model.DiskFull {
			d.waiting.failAll(l, name, o)
			return
		} else if o != model.Pending {
			d.store.scheduleExpiryIn(l, leaseCheckInterval)
			return
		}
		d.waiting.remove(name, 0)
		if !d.tryClaim(l, g, r, (left+len(polls)-1)/len(polls)) {
			d.waitOrRespond(l, r)
			return
		}
	}
}

// serveAllPolls calls servePolls for every group that has waiting polls.
func (d *dispatcher) serveAllPolls(l *core.Loop) {
	for name := range d.waiting.byGroup {
		d.servePolls(l, name)
	}
}

// releaseOffer stops withholding a number of offered records of the named group.
func (d *dispatcher) releaseOffer(group string, records int) {
	if records > 0 {
		d.offeredRecordCounts[group] = max(d.offeredRecordCounts[group]-records, 0)
	}
}

// expireOffers stops withholding the offered records of all groups.
func (d *dispatcher) expireOffers() { clear(d.offeredRecordCounts) }

// cancelSoloReservation applies if the member was chosen to receive a record that must be
// delivered alone. It cancels that choice, so that another member can receive the record.
func (d *dispatcher) cancelSoloReservation(group string, member uint32) {
	if d.soloDeliveryMembers[group] == member {
		delete(d.soloDeliveryMembers, group)
	}
}

// oldestWantedOffset computes shard.TailReader.OldestWantedOffset. Unsettled records are wanted, because they may be
// redelivered.
func (d *dispatcher) oldestWantedOffset(from record.Offset) record.Offset {
	oldest := fanout.NoReader
	for name := range d.waiting.byGroup {
		if next := d.store.nextOffsetOf(d.store.Group(name)); next >= from {
			oldest = min(oldest, next)
		}
	}
	for name, g := range d.store.Groups() {
		isActive := g.InFlight() > 0 || d.offeredRecordCounts[name] > 0
		if isActive && g.NextOffset >= from {
			oldest = min(oldest, g.Position())
		}
	}
	return oldest
}

// mapEntries returns the number of entries in the maps of d and of its waiting polls.
func (d *dispatcher) mapEntries() int {
	return len(d.waiting.byGroup) + len(d.lastReclaimConnection) +
		len(d.soloDeliveryMembers) + len(d.offeredRecordCounts)
}

// dropUnused deletes the entries of groups that neither exist nor have waiting polls.
func (d *dispatcher) dropUnused() {
	isUnused := func(name string) bool { return d.store.Group(name) == nil && d.waiting.byGroup[name] == nil }
	maps.DeleteFunc(d.soloDeliveryMembers, func(name string, _ uint32) bool { return isUnused(name) })
	maps.DeleteFunc(d.offeredRecordCounts, func(name string, _ int) bool { return isUnused(name) })
	if len(d.store.Groups()) == 0 && len(d.waiting.byGroup) == 0 {
		clear(d.lastReclaimConnection) // no member has a lease or is about to get a lease
	}
}

// reallocateMaps moves the entries that mapEntries counts to new maps.
func (d *dispatcher) reallocateMaps() {
	d.waiting.byGroup = maps.Collect(maps.All(d.waiting.byGroup))
	d.lastReclaimConnection = maps.Collect(maps.All(d.lastReclaimConnection))
	d.soloDeliveryMembers = maps.Collect(maps.All(d.soloDeliveryMembers))
	d.offeredRecordCounts = maps.Collect(maps.All(d.offeredRecordCounts))
}

// close cancels the solo reservations and ends all polls when this broker stops serving the shard.
func (d *dispatcher) close(l *core.Loop, outcome model.Outcome) {
	clear(d.soloDeliveryMembers)
	d.waiting.close(l, outcome)
}
