package sharequeue

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/wal/record"
)

// Kafka's types of acknowledgement.
const (
	Gap     = 0 // the consumer has found no record at the offset
	Accept  = 1
	Release = 2
	Reject  = 3
	Renew   = 4
)

// settleOps maps each type of acknowledgement to its operation. Every delivered offset has a record, so a Gap can only
// mean that the consumer has failed to decode it.
var settleOps = [...]queue.SettleOp{
	Gap: queue.Nack, Accept: queue.Ack, Release: queue.Nack, Reject: queue.DeadLetter, Renew: queue.Extend,
}

var (
	// ErrInvalid is wrapped by the errors of malformed acknowledgements, which have no effect.
	ErrInvalid = errors.New("invalid acknowledgement")
	// ErrNotHeld is wrapped by the error for a record that the consumer does not hold, or no longer holds.
	ErrNotHeld = errors.New("the consumer does not hold the record")
)

// An Acknowledgement applies to the offsets from First to Last, inclusive. It has one type for all, or one for each.
type Acknowledgement struct {
	First, Last int64
	Types       []int8
}

// PartitionAcknowledgements holds the acknowledgements of one request for one partition, in ascending order.
type PartitionAcknowledgements struct {
	Key
	Batches []Acknowledgement
	// Err is the result: nil, an error of the Resolver, ErrInvalid, ErrNotHeld or a *service.Error. With the last two,
	// the acknowledgements of other records may have been applied.
	Err error
}

// check returns an error that wraps ErrInvalid unless the acknowledgements are well-formed.
func (p *PartitionAcknowledgements) check(allowsRenew bool) error {
	previous := int64(-1)
	for _, a := range p.Batches {
		switch n := int64(len(a.Types)); {
		case a.First <= previous || a.Last < a.First:
			return fmt.Errorf("%w of offsets %d to %d: use ascending ranges that do not overlap",
				ErrInvalid, a.First, a.Last)
		case n != 1 && n-1 != a.Last-a.First:
			return fmt.Errorf("%w of offsets %d to %d: it has %d types; give one, or one for each offset",
				ErrInvalid, a.First, a.Last, n)
		}
		for _, t := range a.Types {
			if t < Gap || t > Renew || t == Renew && !allowsRenew {
				return fmt.Errorf("%w of offsets %d to %d: this request cannot have the type %d",
					ErrInvalid, a.First, a.Last, t)
			}
		}
		previous = a.Last
	}
	return nil
}

// A settlement is the execution of PartitionAcknowledgements.
type settlement struct {
	*PartitionAcknowledgements
	partition   *partition
	batch       *queue.SettleBatch
	deadLetters []*queue.Settle
	ended       []record.Offset // the records that are not held after a definite result
	// resentUntil is the earliest lease.minDeadline of the records that are marked as resent, or 0. A later success
	// proves nothing, because another consumer may have finished such a record.
	resentUntil time.Duration
}

// Acknowledge applies acknowledgements, and blocks until they are committed or have timed out. It sets the Err of each
// element. No partition may occur twice. The type Renew is valid only if allowsRenew is true.
func (s *Session) Acknowledge(resolve Resolver, partitions []PartitionAcknowledgements, allowsRenew bool) {
	var settlements, repetitions []*settlement
	for i := range partitions {
		if t := s.prepareSettlement(resolve, &partitions[i], allowsRenew); t != nil {
			settlements = append(settlements, t)
		}
	}
	s.settle(settlements)
	for _, first := range settlements {
		// A relay could not tell who has finished a record; see queue.Settle.Resent.
		if e, ok := errors.AsType[*service.Error](first.Err); ok && e.Kind == service.KindLeaderLost {
			if t := s.prepareSettlement(resolve, first.PartitionAcknowledgements, allowsRenew); t != nil {
				repetitions = append(repetitions, t)
			}
		}
	}
	s.settle(repetitions)
}

// settle executes settlements and records their results.
func (s *Session) settle(settlements []*settlement) {
	var operations []*service.GroupOperation
	for _, t := range settlements {
		if len(t.batch.Settlements) > 0 {
			operations = append(operations, &service.GroupOperation{Request: t.batch, Shard: t.partition.shard})
		}
		for _, r := range t.deadLetters {
			operations = append(operations, &service.GroupOperation{Request: r, Shard: t.partition.shard})
		}
	}
	hasCompleted := len(operations) == 0 || s.execute(operations)
	for _, t := range settlements {
		if hasCompleted {
			s.finishSettlement(t, t.result(s.config.Group, s.config.Now()))
		} else {
			s.finishSettlement(t, service.TimeoutError(t.partition.shard, s.config.Timeout()))
		}
	}
}

// prepareSettlement converts acknowledgements to requests. It returns nil if it has rejected all of them.
func (s *Session) prepareSettlement(resolve Resolver, acks *PartitionAcknowledgements, allowsRenew bool) *settlement {
	_, err := resolve(acks.Key)
	acks.Err = cmp.Or(err, acks.check(allowsRenew))
	if acks.Err != nil || len(acks.Batches) == 0 {
		return nil
	}
	p := s.partitions[acks.Key]
	if p == nil || len(p.held) == 0 {
		acks.Err = notHeldError(record.Offset(acks.Batches[0].First))
		return nil
	}
	t := &settlement{PartitionAcknowledgements: acks, partition: p}
	t.batch = &queue.SettleBatch{Header: s.relayedHeader()}
	for _, a := range acks.Batches {
		s.addAcknowledgement(t, a)
	}
	return t
}

func notHeldError(offset record.Offset) error {
	return fmt.Errorf("acknowledge offset %d: %w; it was not delivered in this session, or its lease has ended",
		offset, ErrNotHeld)
}

// addAcknowledgement adds the requests for a to t. It stops at the first record that is not held, which limits the work
// for a long range.
func (s *Session) addAcknowledgement(t *settlement, a Acknowledgement) {
	now := s.config.Now()
	for i := int64(0); i <= a.Last-a.First; i++ {
		offset := record.Offset(a.First + i)
		l := t.partition.held[offset]
		if l == nil {
			t.Err = cmp.Or(t.Err, notHeldError(offset))
			return
		}
		op := settleOps[a.Types[min(i, int64(len(a.Types)-1))]]
		isResent := t.partition.mayHaveSettled && now < l.minDeadline && (op == queue.Ack || op == queue.DeadLetter)
		if isResent {
			t.resentUntil = min(cmp.Or(t.resentUntil, l.minDeadline), l.minDeadline)
		}
		if op == queue.DeadLetter {
			t.deadLetters = append(t.deadLetters, &queue.Settle{
				Header: s.relayedHeader(), Op: op, Offset: offset, DeliveryID: l.deliveryID, Resent: isResent,
			})
		} else {
			t.batch.Settlements = appendSettlement(t.batch.Settlements, op, offset, l)
			t.batch.Settlements[len(t.batch.Settlements)-1].Resent = isResent
		}
		if op == queue.Extend {
			l.deadline = now + l.duration
			s.heldUntil = max(s.heldUntil, l.deadline)
		} else {
			t.ended = append(t.ended, offset)
		}
	}
}

// appendSettlement adds one record to the last settlement if it continues that settlement, and otherwise appends a
// settlement.
func appendSettlement(all []queue.Settlement, op queue.SettleOp, offset record.Offset, l *lease) []queue.Settlement {
	if n := len(all); n > 0 && all[n-1].Op == op && all[n-1].DeliveryID == l.deliveryID && all[n-1].To == offset {
		all[n-1].To++
		return all
	}
	next := queue.Settlement{Op: op, DeliveryID: l.deliveryID, From: offset, To: offset + 1}
	if op == queue.Extend {
		next.Delay = l.duration
	}
	return append(all, next)
}

// execute submits operations and reports whether all have completed in time. If not, their shards still own them.
func (s *Session) execute(operations []*service.GroupOperation) bool {
	done, remaining := make(chan struct{}), len(operations)
	onComplete := service.CompleterFunc(func(*core.Loop) {
		remaining--
		if remaining == 0 {
			close(done)
		}
	})
	shards := make([]*shard.Shard, len(operations))
	for i, op := range operations {
		shards[i] = op.Shard
	}
	s.post(tasks{func(l *core.Loop) {
		for _, op := range operations {
			s.config.Dispatcher.SubmitGroupDeferred(l, op, onComplete)
		}
	}})
	return s.await(done, shard.SilenceOf(shards))
}

// result returns the error of the completed requests of t. An error that the client can retry takes precedence.
func (t *settlement) result(group string, now time.Duration) error {
	var statuses []*queue.Status
	if len(t.batch.Settlements) > 0 {
		statuses = append(statuses, &t.batch.Status)
	}
	for _, settled := range t.batch.Settlements {
		if settled.Rejected != nil {
			statuses = append(statuses, settled.Rejected)
		}
	}
	for _, r := range t.deadLetters {
		statuses = append(statuses, &r.Status)
	}
	var rejection error
	for _, status := range statuses {
		switch status.Outcome {
		case model.Succeeded:
		case model.StaleClaim, model.NotDelivered, model.OffsetOutOfRange:
			if rejection == nil {
				rejection = notHeldError(status.RejectedOffset)
			}
		default:
			return service.GroupError(t.partition.shard, group, status)
		}
	}
	if rejection == nil && t.resentUntil != 0 && now >= t.resentUntil {
		return fmt.Errorf("%w; its lease ended before a repeated acknowledgement was confirmed", ErrNotHeld)
	}
	return rejection
}

// finishSettlement records the result of t. After a failure of the shard, the records stay held, so that the client can
// repeat its acknowledgements.
func (s *Session) finishSettlement(t *settlement, err error) {
	p := t.partition
	t.Err = cmp.Or(err, t.Err)
	p.mayHaveSettled = err != nil && !errors.Is(err, ErrNotHeld)
	if p.mayHaveSettled {
		return
	}
	for _, offset := range t.ended {
		delete(p.held, offset)
	}
	s.heldRecords -= len(t.ended)
	s.dropIfUnused(p)
}
