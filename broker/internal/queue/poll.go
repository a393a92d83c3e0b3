package queue

import (
	"cmp"
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal/record"
)

// MaxPollRecords is the maximum number of records in a poll's response. The response is also
// limited to logread.MaxPageBytes, unless it consists of a single larger record.
const MaxPollRecords = 1000

// A Poll is a Request that leases records, or waits until records are available. A completed Poll holds its records
// in memory. Its caller must call Release before it drops or overwrites the Poll, and may reuse the array of Claims.
type Poll struct {
	Header
	// MemberID is the consumer's ID, or 0 for an anonymous consumer.
	MemberID uint32
	// MaxRecords limits the records, up to MaxPollRecords. With zero, the Poll claims
	// nothing and only notifies the member, in OfferedRecords, when records are available.
	MaxRecords int
	// MaxBytes is the approximate size limit of the records. logread.MaxPageBytes is the default and
	// the maximum. A single larger record is still delivered.
	MaxBytes int
	// Lease is capped at Limits.MaxVisibility. Zero means the group's or the broker's lease time.
	Lease time.Duration
	// ClaimedOffer passes back the OfferedRecords of an earlier Poll, which ends their reservation.
	ClaimedOffer int
	// Wait makes the Poll wait until it has a result or Cancel is called.
	Wait bool
	// HoldsOtherRecords reports that the member has unsettled records. It then does not
	// receive a record's last attempt, which is delivered alone.
	HoldsOtherRecords bool
	// Prefetch makes the deliveries count as attempts only after StartAttempt. Their retries
	// use the default backoff.
	Prefetch bool
	// ReclaimLeases makes the member's first Poll on ConnectionID receive the records that it leased on
	// earlier connections. It is not forwarded.
	ReclaimLeases bool
	ConnectionID  uint64

	PollResult

	hasInherited bool // the group's settings were looked up in shard 0
}

// A PollResult is the result of a Poll that has succeeded.
type PollResult struct {
	// Claims lists the leased offsets. RecordsInMemory and RecordsOffCore return the records.
	Claims []queuestate.RecordRange
	// DeliveryID is the unique ID by which settlements refer to this delivery.
	DeliveryID uint64
	// DeliverySequence is the changelog offset of the delivery. Comparing it with
	// WatchState.RevokedBelowSequence shows whether a seek has revoked the delivery.
	DeliverySequence uint64
	// FirstNewOffset is the offset from which on the records are delivered for the first time.
	// Records below it may be redeliveries.
	FirstNewOffset record.Offset
	// OfferedRecords is set if MaxRecords is 0. It is the number of records that are set aside for the member.
	OfferedRecords int
	// SoloDeliveryPending tells a member that holds other records that a record is waiting for its
	// last attempt. That attempt is delivered alone, to a member with no other records, because the
	// record may crash the consumer.
	SoloDeliveryPending bool
	// SoloDeliveryReserved asks the member to finish its records and then poll for the record that
	// must be delivered alone. It is also set with the delivery of that record.
	SoloDeliveryReserved bool
	// NeedsDiskRead reports that the records must be fetched with RecordsOffCore, because some are
	// not in memory. MemoryBytes is an upper bound on the size of the records that are in memory.
	NeedsDiskRead bool
	MemoryBytes   int
	// HasRemovedRecords is set by RecordsOffCore if compaction by key has removed claimed records, or if tiered
	// records have left the cache. An empty result then does not mean that the group has no records, so the caller
	// should poll again.
	HasRemovedRecords bool
	// GrantedLease is the duration of the leases. IsOrdered reports that later records wait for the claimed records,
	// because the group is key-ordered or allows one record in flight. Neither field is set for a forwarded poll.
	GrantedLease time.Duration
	IsOrdered    bool

	historyEnd  record.Offset // Shard.HistoryEnd at the time of the claim
	isUncounted bool          // RecordsOffCore must count the deliveries, because the records may have been removed

	// The remaining fields are held until Release.
	frames           []*fanout.Frame // contain the records of Claims
	forwardedRecords []Record        // the records of a forwarded poll, as read by the leader
	forwardPermit    *flow.Share     // one unit of service.forwardedPolls; may be nil
}

// byteLimit returns the effective size limit for the records.
func (r *Poll) byteLimit() int {
	return min(cmp.Or(r.MaxBytes, logread.MaxPageBytes), logread.MaxPageBytes)
}

func (r *Poll) spaceNeeded() (int, bool) {
	return r.changeBytes() + groupChangeBytes/2*min(r.MaxRecords, MaxPollRecords), true
}

func (r *Poll) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	gs.store.shard.OnPull(l, gs.store.nextOffsetOf(g))
	switch {
	case gs.dispatcher.fences.blocks(l.Now(), r):
		gs.dispatcher.releaseOffer(r.Group, r.ClaimedOffer)
		gs.dispatcher.servePolls(l, r.Group)
		r.finish(l, model.Overloaded)
	case g == nil && !r.hasInherited && isAddedShard(r.shard):
		r.hasInherited = true
		r.fetchSettings(r.inherit)
	case g == nil && !gs.store.mayCreate(l, &r.Header):
	case r.MaxRecords == 0 && r.Wait:
		gs.dispatcher.waitOrRespond(l, r)
		gs.dispatcher.servePolls(l, r.Group)
	default:
		g, isDiskFull := gs.admitter.admitRecords(l, gs.store.orNew(g, r.Group))
		switch {
		case gs.dispatcher.tryClaim(l, g, r, MaxPollRecords):
		case isDiskFull:
			r.finish(l, model.DiskFull)
		default:
			gs.dispatcher.waitOrRespond(l, r)
		}
	}
}

func (r *Poll) onFinished(_ *core.Loop, o model.Outcome) {
	if o != model.Succeeded {
		r.Release() // The poll may have claimed records before its commit failed.
	}
}

// retainFrames adds the ring's frames for run to r.frames. It sets r.NeedsDiskRead if any record of the
// run is not in the ring. end is the end of the records that polls may receive.
func (r *Poll) retainFrames(run queuestate.RecordRange, end record.Offset) {
	ring := r.shard.Ring()
	if run.ChangelogCopyOffset != 0 || run.From < r.historyEnd { // The ring may still have removed records.
		r.NeedsDiskRead = true
		return
	}
	for at := run.From; at < run.To; {
		if n := len(r.frames); n > 0 && r.frames[n-1].BaseOffset <= at && at < r.frames[n-1].End() {
			at = r.frames[n-1].End()
			continue
		}
		n := len(r.frames)
		r.frames = ring.ReadFramesTo(r.frames, at, end, 8, math.MaxInt)
		if len(r.frames) == n {
			r.NeedsDiskRead = true
			return
		}
		last := len(r.frames) - 1
		for ; r.frames[last].BaseOffset >= run.To; last-- {
			r.frames[last].Release()
			r.frames[last] = nil
		}
		r.frames = r.frames[:last+1]
		for _, f := range r.frames[n:] {
			r.MemoryBytes += f.Size()
		}
		at = r.frames[last].End()
	}
}

// DeclineOffer makes the OfferedRecords of a completed poll available to other polls. It runs on any
// event loop, and the caller may reuse r as soon as it returns.
func (r *Poll) DeclineOffer(l *core.Loop) {
	if r.OfferedRecords > 0 {
		l.Send(r.shard.Owner(), &declinedOffer{r.shard, r.Group, r.OfferedRecords})
	}
}

// A declinedOffer is a number of records that a member was offered and will not claim.
type declinedOffer struct {
	shard   *shard.Shard
	group   string
	records int
}

// Run implements core.Task. It ends the offer, on the loop of its shard.
func (o *declinedOffer) Run(l *core.Loop) {
	switch gs := groupsOf(o.shard); {
	case !o.shard.ServedLocally():
		header := Header{Group: o.group, ForwardToLeader: true}
		Submit(l, o.shard, &Member{Header: header, Op: declineOffer, offeredRecords: o.records})
	case gs != nil:
		gs.dispatcher.releaseOffer(o.group, o.records)
		gs.dispatcher.servePolls(l, o.group)
	}
}
