package client

import (
	"slices"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// DeliverAt keeps consumer groups from receiving the records before the given time, by the wall clock of the
// broker. The records are stored at once, and subscriptions receive them at once. In a key-ordered group,
// later records with the same key wait for them. A time in the past has no effect.
//
// The time travels in the header felix-deliver-at, rounded up to a millisecond. It replaces a [Header] of that name
// in any position among the options, such as one that was copied from a received record. The publish fails with
// ErrInvalid if the time is more than 366 days ahead, if the stream's retention by age would delete the
// records before that time, if the time is in the future and the stream is not durable, or if the publish uses [NoAck].
//
// A copied header felix-id would make the records duplicates of their original. Unless the publish also has the option
// [ID], the client therefore appends "/delayed-" and a hash of that ID and the payloads to the ID. A repetition of
// the publish with the same payloads is still a duplicate.
func DeliverAt(at time.Time) RecordOption {
	return RecordOption{publishSetting{kind: optionDeliverAt, value: record.FormatDeliveryTime(at)}}
}

// Delay is like [DeliverAt] with a delivery time of d after each publish call, by the client's clock.
//
// The brokers compare that time with their own clocks. If the client's clock is behind, the records are therefore
// delivered early by the difference, and if it is ahead, they are late. The delay of [Group.Nack] is a duration that
// the broker measures, and does not depend on the client's clock.
func Delay(d time.Duration) RecordOption {
	return RecordOption{publishSetting{kind: optionDelay, delay: d}}
}

// applyDelay completes the options of a publish call that has a delay or a delivery time.
func (o *publishOptions) applyDelay(stream string) (err error) {
	if o.guarantee == noAck {
		return invalidf("publish", stream,
			"a delayed record needs an acknowledgement, because the broker may reject it")
	}
	if o.isPublisherDefault || !o.hasDelay && o.deliveryTime == "" {
		return nil
	}
	if o.hasDeliveryHeader {
		if _, err := record.DeliveryMicros(o.headers); err != nil {
			return invalidf("publish", stream, "%v", err)
		}
		o.headers = withoutHeader(o.headers, record.DeliverAtHeader)
	}
	at := o.deliveryTime
	if o.hasDelay {
		at = record.FormatDeliveryTime(time.Now().Add(o.delay))
	}
	if o.headers, err = record.AddHeader(o.headers, record.DeliverAtHeader, at); err != nil {
		return invalidf("publish", stream, "%v", err)
	}
	return nil
}

// withoutHeader returns a copy of headers without those that have the given name.
func withoutHeader(headers Headers, name string) (kept Headers) {
	for len(headers) > 0 {
		found, _, rest := record.NextHeader(headers)
		if string(found) != name {
			kept = append(kept, headers[:len(headers)-len(rest)]...)
		}
		headers = rest
	}
	return kept
}

// mayFailForOneDelay reports whether the rejection e of f may concern the delivery time of only some of its
// publishes.
func (f *publishFrame) mayFailForOneDelay(e *Error) bool {
	if e.Code != wire.CodeInvalidRequest || len(f.publishes) < 2 || !f.hasAttributes || f.retries.maybeApplied {
		return false
	}
	latest, err := record.LatestDeliveryMicros(f.buf[f.recordsPos:])
	return latest != 0 || err != nil
}

// splitFrame moves the publishes of f, which the broker has rejected, from index at onwards into a new frame.
// Repeated splitting isolates the invalid publishes. The caller must hold q.mu, and the queue must be inactive.
func (q *shardQueue) splitFrame(f *publishFrame, at int) {
	second := &publishFrame{
		queue: q, guarantee: f.guarantee, shardCount: f.shardCount, routing: f.routing, hasAttributes: true,
		publishes: slices.Clone(f.publishes[at:]), recordsPos: f.recordsPos, codec: f.codec,
		precedingNoAckFrames: f.precedingNoAckFrames,
		reservedBytes:        f.reservedBytes, // held until both frames have completed
	}
	second.refs.Store(1)
	end := len(f.buf)
	for _, u := range second.publishes {
		second.recordCount += u.recordCount
		end -= int(u.recordBytes)
	}
	second.buf = slices.Concat(f.buf[:f.recordsPos], f.buf[end:])

	f.buf = f.buf[:end]
	f.publishes = slices.Delete(f.publishes, at, len(f.publishes))
	f.recordCount -= second.recordCount
	f.reservedBytes = 0
	f.producerID, f.sequence = 0, 0
	q.frames = slices.Insert(q.frames, slices.Index(q.frames, f)+1, second)
	q.lastFrameOpen = false
	q.needsNewProducer = true // the later frames need new sequence numbers
}
