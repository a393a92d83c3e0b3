package queue

import (
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// A SettleOp ends or changes the lease of a record. The numbers are sent between brokers.
type SettleOp uint8

const (
	Ack    SettleOp = 0 // settles the record
	Nack   SettleOp = 1 // redelivers the record after Delay
	Extend SettleOp = 2 // renews the record's lease for Delay from now
	// StartAttempt reports that the application has received a prefetched record, which counts an attempt.
	StartAttempt SettleOp = 3
	// ReleasePrefetched gives back a prefetched record without counting an attempt.
	ReleasePrefetched SettleOp = 4
	// DeadLetter moves the record to the dead letters. It reads the record, so a SettleBatch cannot contain it.
	DeadLetter SettleOp = 5
)

// A Settle is a Request that applies a SettleOp to one record. It holds no memory after it has completed.
type Settle struct {
	Header
	Op     SettleOp
	Offset record.Offset
	// DeliveryID is the PollResult.DeliveryID of the record. The request succeeds until the record is
	// redelivered, and then fails with StaleClaim. If it is zero, Attempts applies instead.
	DeliveryID uint64
	// Attempts identifies a delivery by its attempt number. The request fails with StaleClaim unless it is the
	// record's latest attempt. Nack and Extend also require an unexpired lease. Zero matches any delivery, except
	// for Extend.
	Attempts uint32
	// Resent marks a retry. A resent Ack or DeadLetter with a DeliveryID succeeds if the record is
	// already settled or dead-lettered, because the first try may have done that. Without Resent it
	// fails with StaleClaim. Another consumer may also have finished the record, so the caller may trust
	// such a success only if it arrives during the lease. A relay never sets Resent. If its own lost attempt
	// may have finished the record, it reports LeaderLost, and the caller repeats the request.
	Resent bool
	// Delay is the lease duration for Extend, and the redelivery delay for Nack. It is capped
	// at Limits.MaxVisibility. For Nack, zero means the group's retry delay.
	Delay time.Duration

	// GrantedDelay is the result of an Extend or Nack: the delay that it actually applied.
	GrantedDelay time.Duration

	// The remaining fields are for DeadLetter.
	isAutomatic     bool                   // submitted by the shard, because the record has no attempts left
	isExpired       bool                   // set with isAutomatic, for a retry that retention will delete
	isOversized     bool                   // the record's consumer cannot receive it
	deadRecord      *queuestate.DeadRecord // the record, once it has been read
	readErr         error                  // the error of reading deadRecord
	readCopyOffset  record.Offset          // the changelog offset from which deadRecord was read, or 0
	deadLetterBytes int                    // the part of deadLetterQueue.uncommittedBytes that belongs to this request
}

// A SettleBatch is a Request that applies settlements in order. The array of Settlements belongs to the request
// until it has completed. A relay may replace the array, so the caller reads the results through the request.
type SettleBatch struct {
	Header
	Settlements []Settlement
}

// A Settlement applies a SettleOp to the records [From, To) of one delivery. Records for which the operation is
// invalid are skipped. The fields have the same meaning as in Settle.
type Settlement struct {
	Op         SettleOp
	Resent     bool
	MemberID   uint32 // for Extend: the new lease holder, or 0 to keep the current holder
	DeliveryID uint64
	From, To   record.Offset
	Delay      time.Duration

	// Rejected is the result. It describes the first skipped record, or is nil.
	Rejected *Status

	attempts     uint32
	isAutomatic  bool
	isExpired    bool
	grantedDelay time.Duration
}

// settlement returns the equivalent of r.
func (r *Settle) settlement() *Settlement {
	return &Settlement{
		Op: r.Op, Resent: r.Resent, DeliveryID: r.DeliveryID, From: r.Offset, To: r.Offset + 1, Delay: r.Delay,
		attempts: r.Attempts, isAutomatic: r.isAutomatic, isExpired: r.isExpired,
	}
}

// needsResentFlag reports whether a repetition of r fails only because Resent is not set.
func (r *Settlement) needsResentFlag() bool {
	return (r.Op == Ack || r.Op == DeadLetter) && r.DeliveryID != 0 && !r.Resent
}

func (r *Settle) spaceNeeded() (int, bool) {
	if d := r.deadRecord; d != nil {
		return r.changeBytes() + len(d.Payload) + len(d.Key) + len(d.Publisher), false
	}
	return r.changeBytes(), true
}

func (r *Settle) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	g = gs.store.orNew(g, r.Group)
	if r.Op == DeadLetter {
		isChanged := gs.deadLetters.serve(l, g, r)
		gs.finishOnCommit(l, &r.Header, isChanged)
		return
	}
	s := r.settlement()
	gs.store.service.leaseHolders.trackExtension(l, &r.Header, g, s)
	gs.settler.settle(l, g, s)
	r.GrantedDelay = s.grantedDelay
	if s.Rejected != nil {
		r.Status = *s.Rejected
	}
	gs.dispatcher.servePolls(l, r.Group)
	gs.finishOnCommit(l, &r.Header, false)
}

func (r *SettleBatch) spaceNeeded() (int, bool) {
	changes := 1
	for _, s := range r.Settlements { // a delivery has at most MaxPollRecords records
		changes += int(min(s.To-s.From, MaxPollRecords))
	}
	return changes * r.changeBytes(), true
}

func (r *SettleBatch) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	g = gs.store.orNew(g, r.Group)
	for i := range r.Settlements {
		gs.store.service.leaseHolders.trackExtension(l, &r.Header, g, &r.Settlements[i])
	}
	gs.settler.settleAll(l, g, r)
	gs.dispatcher.servePolls(l, r.Group)
	if slices.ContainsFunc(r.Settlements, func(s Settlement) bool { return s.Op != StartAttempt }) {
		gs.finishOnCommit(l, &r.Header, false)
		return
	}
	// Starts do not wait for a commit. If a crash loses a start, one attempt goes uncounted.
	r.finish(l, model.Succeeded)
}
