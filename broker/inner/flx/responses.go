package flx

import (
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/netio/wire"
)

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
			if owner := st.conn.coreState.forwardedTo(p.Shard); owner.NodeID != "" {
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
