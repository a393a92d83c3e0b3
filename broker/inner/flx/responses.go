package flx

import (
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio"
	"felix/netio/wire"
)

// answers is the sending side of a stream that publishes: what is owed, in request order, and what is encoded and not
// yet written. It is owned by the session's loop, except where a field says otherwise.
type answers struct {
	oldest, newest *publish // owed; linked by after
	encoded        []byte   // answers that may leave
	count          int32    // how many they are, but for those to requests
	calls          callDebt // of encoded
	dirty          bool     // in ingress.dirty
	waiting        bool     // a goroutine waits in Write; encoded grows behind it
	broken         bool     // the peer or the connection ended the sending side: answers are dropped

	refused []refusedBatch // of idempotent producers, oldest first; at most maxRefusedBatches

	readerDone bool          // nothing is read any more
	ended      chan struct{} // closed when readerDone and everything owed has been written or dropped
	over       bool          // ended is closed
}

// maxKeptAnswers bounds the buffer a stream keeps between writes, maxKeptRecords that of a consumer.
const maxKeptAnswers, maxKeptRecords = 16 << 10, 128 << 10

// expect puts p at the end of the stream's order.
func (a *answers) expect(p *publish) {
	if a.newest == nil {
		a.oldest = p
	} else {
		a.newest.after = p
	}
	a.newest = p
}

// endable reports that the sending side can be closed: nothing is read any more, everything accepted is finished, also
// what owes no answer, and every answer has been written.
func (st *stream) endable() bool {
	a := &st.answers
	return a.readerDone && a.oldest == nil && len(a.encoded) == 0 && !a.waiting && !a.over && st.unacked.Used() == 0 &&
		(st.calls.Load() == 0 || a.broken)
}

// write hands the encoded answers to the stream in one write that does not block. When there is no room for them a
// goroutine waits in its place; the stream's window keeps the answers behind it bounded.
func (st *stream) write() {
	a := &st.answers
	if a.waiting {
		return
	}
	if len(a.encoded) > 0 {
		if !a.broken {
			switch err := st.send.TryWriteAll(a.encoded); err {
			case nil:
			case netio.ErrWouldBlock:
				st.writeBlocked()
				return
			default:
				a.broken = true
			}
		}
		st.written()
	}
	if st.endable() {
		a.over = true
		if st.send != nil && !a.broken {
			st.endAnswers()
		}
		close(a.ended)
	}
}

// written forgets the encoded answers and gives their places in the window back.
func (st *stream) written() {
	a := &st.answers
	st.sent(len(a.encoded))
	st.acked.Release(a.count)
	st.pay(a.calls)
	a.count, a.calls = 0, callDebt{}
	if n := cap(a.encoded); n > maxKeptRecords || n > maxKeptAnswers && st.consumer.Load() == nil {
		a.encoded = nil
	}
	a.encoded = a.encoded[:0]
}

// writeBlocked writes what is encoded from a goroutine of its own. The stream's reader is still there, or waits for
// ended, so that the connection outlives the goroutine.
func (st *stream) writeBlocked() {
	a := &st.answers
	buf, count, calls := a.encoded, a.count, a.calls
	a.encoded, a.count, a.calls = nil, 0, callDebt{}
	a.waiting = true
	st.conn.goroutines.Go(func() {
		err := st.writeWaiting(buf)
		// The loop outlives every connection; an error means that the broker is gone without Close.
		_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
			a.waiting = false
			a.broken = a.broken || err != nil
			st.acked.Release(count)
			st.pay(calls)
			st.write()
			if c := st.consumer.Load(); c != nil {
				c.next(l)
			}
		}))
	})
}

// appendAnswer appends the frame that answers p.
func (p *publish) appendAnswer(dst []byte) []byte {
	if p.raw != nil {
		return append(dst, p.raw...)
	}
	st := p.run.stream
	refused := p.refusal(st.features)
	asJSON := p.json || p.Idempotent && !st.features.Has(wire.FeatureNamedShard)
	isCommit := p.Commit != nil && p.Commit.Changes != nil
	if refused == nil {
		if isCommit {
			return wire.AppendMessage(dst, &wire.CommitOK{
				RequestID: p.requestID, Offset: p.Base,
				Shard: p.Shard.Index(), HasShard: st.features.Has(wire.FeatureExactResults),
			})
		}
		hasOffset := st.flags.Has(wire.FlagAckOffset) && p.Outcome != shard.SequenceReused || p.Commit != nil
		if asJSON {
			return wire.AppendMessage(dst,
				&wire.PublishOK{RequestID: p.requestID, Offset: p.Base, HasOffset: hasOffset})
		}
		if p.Forwarded && st.flags.Has(wire.FlagAckOwner) {
			if owner := st.conn.ingress.forwardedTo(p.Shard); owner.NodeID != "" {
				return wire.AppendAck(dst, &wire.Ack{RequestID: p.requestID, Owner: &owner, Offset: p.Base, HasOffset: hasOffset})
			}
		}
		return wire.AppendAckOK(dst, p.requestID, p.Base, hasOffset)
	}
	if refused.producer.Kind != 0 {
		return wire.AppendMessage(dst,
			&wire.PublishRefused{RequestID: p.requestID, Reason: refused.producer, Message: refused.message})
	}
	if isCommit || refused.moved != nil {
		return wire.AppendMessage(dst, st.refusalMessage(refused, p.requestID))
	}
	if asJSON {
		return wire.AppendMessage(dst, &wire.PublishError{RequestID: p.requestID, Error: *st.errorFor(refused)})
	}
	hasCode := st.features.Has(wire.FeatureErrorCodes) && st.flags.Has(wire.FlagAckCode)
	return wire.AppendAck(dst, &wire.Ack{
		RequestID: p.requestID, Failed: true, Message: refused.message,
		Code: refused.code, Retry: refused.class(), HasCode: hasCode,
		Reason: refused.reason, RetryAfterMillis: refused.retryAfterMillis,
		HasDetail: hasCode && refused.hasDetail() && st.flags.Has(wire.FlagAckDetail),
	})
}

// refusal says why p was not appended; nil when it was, or had been before.
func (p *publish) refusal(client wire.Features) *refusal {
	if p.failed != nil {
		return p.failed
	}
	return p.outcome(client)
}

// outcome is refusal for what the shard has said.
func (p *publish) outcome(client wire.Features) *refusal {
	switch p.Outcome {
	case shard.Appended, shard.Duplicate:
		return nil
	case shard.SequenceGap, shard.UnknownProducer, shard.SequenceExpired, shard.SequenceReused:
		if p.Outcome == shard.SequenceReused && !client.Has(wire.FeatureSequenceReused) {
			return nil // as older clients expect; nothing was appended
		}
		return numberRefusal(p.Outcome, p.ProducerID, p.Sequence, p.ExpectedSequence)
	case shard.OffsetMismatch:
		return outOfOrder(wire.RefusalReason{Kind: wire.RefusalOffsetMismatch, Tail: p.Base},
			"the shard's next offset is %d, not %d; nothing was appended", p.Base, p.Commit.Expected)
	}
	return refusalFor(service.AppendError(&p.Append))
}

// numberRefusal says why a shard has not taken a batch or a write for its number; nil for other outcomes.
func numberRefusal(o shard.Outcome, producer, sequence, expected uint64) *refusal {
	switch o {
	case shard.SequenceGap:
		return outOfOrder(wire.RefusalReason{Kind: wire.RefusalSequenceGap, Expected: expected},
			"sequence %d is ahead: %d comes next", sequence, expected)
	case shard.UnknownProducer:
		return outOfOrder(wire.RefusalReason{Kind: wire.RefusalUnknownProducer},
			"producer %d is not known here: start again at sequence 0 with a new id", producer)
	case shard.SequenceExpired:
		return outOfOrder(wire.RefusalReason{Kind: wire.RefusalSequenceExpired},
			"sequence %d is older than what is remembered", sequence)
	case shard.SequenceReused:
		return outOfOrder(wire.RefusalReason{Kind: wire.RefusalSequenceReused},
			"sequence %d was used for other payloads", sequence)
	}
	return nil
}

// respondTimeout responds to a cache or group request whose shard has not responded in time. A read
// can be retried safely, whereas the outcome of a write is unknown.
func (st *stream) respondTimeout(id uint64, hasID, isRead bool, err error) {
	why := refusalFor(err)
	if isRead {
		why.retry = wire.RetryRetry
	}
	e := st.errorFor(why)
	e.RequestID, e.HasRequestID = id, hasID && st.features.Has(wire.FeatureSharedStream)
	st.answers.encoded = wire.AppendMessage(st.answers.encoded, e)
	st.delivered(0)
}
