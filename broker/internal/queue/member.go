package queue

import (
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// A MemberOp is the operation of a Member request. The numbers are sent between brokers.
type MemberOp uint8

const (
	// Join creates a missing group at the oldest record. It never moves an existing group.
	Join MemberOp = 0
	// Leave reports that the member has closed. Its prefetched records are released, and the
	// attempts that it had started fail.
	Leave MemberOp = 1
	// ReleaseAllPrefetched gives back all prefetched records of the member without counting attempts. The member
	// has been replaced, so its polls fail with model.Overloaded for memberFenceTime.
	ReleaseAllPrefetched MemberOp = 2
	// Disconnect reports that the member has lost its connection but keeps its leases.
	Disconnect MemberOp = 3
	// ReturnClaims takes back Claims that never reached the member, without counting an attempt.
	ReturnClaims MemberOp = 4
	declineOffer MemberOp = 5 // makes offeredRecords available to other polls
	skipLost     MemberOp = 6 // settles Claims whose records cannot be read; rejected from peers
	skipRemoved  MemberOp = 7 // settles Claims that compaction by key has removed; rejected from peers
)

// A Member is a Request by which a consumer joins or leaves its group, or gives up records. Its only result is the
// Status. The array of Claims belongs to the request until it has completed.
type Member struct {
	Header
	Op       MemberOp
	MemberID uint32
	// DeliveryID and Claims are a part of a PollResult, for ReturnClaims, skipLost and skipRemoved.
	DeliveryID uint64
	Claims     []queuestate.RecordRange

	offeredRecords       int
	revokedBelowSequence uint64 // set by a Join that has created the group
}

// MemberID returns the nonzero member ID for a principal's named consumer. Two consumers collide
// with a probability of 2^-32. Each can then reclaim the other's records, which are processed
// twice.
func MemberID(principal, consumer string) uint32 {
	h := record.KeyHash([]byte(principal + "\x00" + consumer))
	return max(uint32(h^h>>32), 1)
}

func (r *Member) spaceNeeded() (int, bool) {
	switch r.Op {
	case Disconnect, declineOffer:
		return 0, false
	case Leave, ReleaseAllPrefetched:
		return MaxPollRecords * r.changeBytes(), true
	case skipLost:
		return (1+len(r.Claims))*r.changeBytes() + r.dropBytes(), true
	}
	changes := 1
	for _, run := range r.Claims {
		changes += int(run.To - run.From)
	}
	return changes * r.changeBytes(), true
}

func (r *Member) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	isNew := g == nil
	g = gs.store.orNew(g, r.Group)
	switch r.Op {
	case Join:
		if !isNew {
			gs.finishOnCommit(l, &r.Header, false)
		} else if gs.store.mayCreate(l, &r.Header) {
			r.revokedBelowSequence = gs.moveGroup(l, g, gs.store.startOffset())
			gs.finishOnCommit(l, &r.Header, true)
		}
		return
	case Disconnect:
		gs.dispatcher.cancelSoloReservation(r.Group, r.MemberID)
		r.finish(l, model.Succeeded)
		return
	case declineOffer:
		gs.dispatcher.releaseOffer(r.Group, r.offeredRecords)
		gs.dispatcher.servePolls(l, r.Group)
		r.finish(l, model.Succeeded)
		return
	case Leave, ReleaseAllPrefetched:
		if r.Op == ReleaseAllPrefetched {
			gs.dispatcher.fences.add(l.Now(), r.Group, r.MemberID)
		}
		gs.settler.endMemberLeases(l, g, r)
		gs.dispatcher.cancelSoloReservation(r.Group, r.MemberID)
	case ReturnClaims:
		gs.settler.returnClaims(l, g, r)
	case skipRemoved:
		gs.sweeper.skipRemovedClaims(l, g, r)
	case skipLost:
		if !isNew { // A change would recreate the deleted group.
			gs.retention.skipLostClaims(l, g, r)
		}
	}
	gs.dispatcher.servePolls(l, r.Group)
	gs.finishOnCommit(l, &r.Header, false)
}

func (r *Member) onFinished(l *core.Loop, o model.Outcome) {
	if gs := groupsOf(r.shard); o == model.Succeeded && r.revokedBelowSequence > 0 && gs != nil && gs.store.isActive() {
		gs.watches.onSeek(l, r.Group, r.revokedBelowSequence)
	}
	r.revokedBelowSequence = 0
}

const (
	// memberFenceTime exceeds the 8 s after which a broker closes the connection of a silent client.
	memberFenceTime = 15 * time.Second
	// maxMemberFences limits the fences of a shard. Without its fence, a member can delay records by one lease.
	maxMemberFences = 64
)

// memberFences lists the members whose clients have reconnected, oldest first. If the client has left a slow or
// unreachable broker, that broker still claims records for the member, and no client would receive them.
type memberFences []memberFence

type memberFence struct {
	groupMember
	end time.Duration // in loop time
}

func (f *memberFences) add(now time.Duration, group string, member uint32) {
	if len(*f) == maxMemberFences {
		*f = slices.Delete(*f, 0, 1)
	}
	*f = append(*f, memberFence{groupMember{record.KeyHash([]byte(group)), member}, now + memberFenceTime})
}

// blocks reports whether the member of r has a fence. It frees the list once all fences have ended.
func (f *memberFences) blocks(now time.Duration, r *Poll) bool {
	if n := len(*f); n > 0 && (*f)[n-1].end <= now {
		*f = nil
	}
	return slices.ContainsFunc(*f, func(fence memberFence) bool {
		return fence.member == r.MemberID && now < fence.end && fence.groupHash == record.KeyHash([]byte(r.Group))
	})
}
