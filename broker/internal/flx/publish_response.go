package flx

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/service"
	"felix/netio/wire"
)

// appendResponse appends the response frame for p to dst, in the format that the client has
// negotiated.
func (p *publish) appendResponse(dst []byte) []byte {
	if p.encodedResponse != nil {
		return append(dst, p.encodedResponse...)
	}
	st := p.run.stream
	rejected := p.finalRejection(st.features)
	asJSON := p.respondInJSON || p.Idempotent && !st.features.Has(wire.FeatureBinaryPublishShard)
	isCommit := p.Commit != nil && p.Commit.Changes != nil
	if rejected == nil {
		if isCommit {
			return wire.AppendMessage(dst, &wire.CommitOK{
				RequestID: p.requestID, Offset: p.BaseOffset,
				Shard: p.Shard.Index(), HasShard: st.features.Has(wire.FeatureExactResults),
			})
		}
		hasOffset := st.supportedFrameFlags.Has(wire.FlagAckOffset) && p.Outcome != model.SequenceReused || p.Commit != nil
		if asJSON {
			return wire.AppendMessage(dst,
				&wire.PublishOK{RequestID: p.requestID, Offset: p.BaseOffset, HasOffset: hasOffset})
		}
		if len(p.Duplicates) > 0 && !st.features.Has(wire.FeatureDeduplication) ||
			p.Duplicates.HasOtherShard() && !st.features.Has(wire.FeatureDuplicateShards) {
			hasOffset = false // without the list of duplicates, the client would derive wrong offsets
		}
		if p.Forwarded && st.supportedFrameFlags.Has(wire.FlagAckOwner) {
			if owner := st.conn.coreState.cachedLeaderOf(p.Shard); owner.NodeID != "" {
				return wire.AppendAck(dst, &wire.Ack{
					RequestID: p.requestID, Owner: &owner, Offset: p.BaseOffset, HasOffset: hasOffset,
					Duplicates: p.Duplicates,
				})
			}
		}
		if len(p.Duplicates) > 0 {
			return wire.AppendAck(dst, &wire.Ack{
				RequestID: p.requestID, Offset: p.BaseOffset, HasOffset: hasOffset, Duplicates: p.Duplicates,
			})
		}
		return wire.AppendAckOK(dst, p.requestID, p.BaseOffset, hasOffset)
	}
	if rejected.publishRefusalReason.Kind != 0 {
		return wire.AppendMessage(dst,
			&wire.PublishRefused{RequestID: p.requestID, Reason: rejected.publishRefusalReason, Message: rejected.message})
	}
	if isCommit || rejected.movedShard != nil {
		return wire.AppendMessage(dst, st.rejectionMessage(rejected, p.requestID))
	}
	if asJSON {
		return wire.AppendMessage(dst, &wire.PublishError{RequestID: p.requestID, Error: *st.toWireError(rejected)})
	}
	hasCode := st.features.Has(wire.FeatureErrorCodes) && st.supportedFrameFlags.Has(wire.FlagAckCode)
	return wire.AppendAck(dst, &wire.Ack{
		RequestID: p.requestID, Failed: true, Message: rejected.message,
		Code: rejected.code, Retry: rejected.retryClass(), HasCode: hasCode,
		Reason: rejected.reason, RetryAfterMillis: rejected.retryAfterMillis,
		HasDetail: hasCode && rejected.hasDetail() && st.supportedFrameFlags.Has(wire.FlagAckDetail),
	})
}

// finalRejection returns the error for the client, or nil if p was appended or is a duplicate.
func (p *publish) finalRejection(client wire.Features) *rejection {
	if p.rejection != nil {
		return p.rejection
	}
	return p.outcomeRejection(client)
}

// outcomeRejection converts the shard's outcome to an error for a client with the given features.
// It returns nil on success.
func (p *publish) outcomeRejection(client wire.Features) *rejection {
	switch p.Outcome {
	case model.Appended, model.Duplicate:
		return nil
	case model.SequenceGap, model.UnknownProducer, model.SequenceExpired, model.SequenceReused:
		if p.Outcome == model.SequenceReused && !client.Has(wire.FeatureSequenceReused) {
			return nil // as older clients expect; nothing was appended
		}
		return sequenceRejection(p.Outcome, p.ProducerID, p.Sequence, p.ExpectedSequence)
	case model.OffsetMismatch:
		return producerRejection(wire.RefusalReason{Kind: wire.RefusalOffsetMismatch, Tail: p.BaseOffset},
			"the shard's next offset is %d, not %d; nothing was appended", p.BaseOffset, p.Commit.ExpectedOffset)
	}
	return rejectionFor(service.AppendError(&p.Append))
}

// sequenceRejection returns the error for an idempotent write whose producer or sequence number the
// shard did not accept. It returns nil for all other outcomes.
func sequenceRejection(o model.Outcome, producer, sequence, expected uint64) *rejection {
	switch o {
	case model.SequenceGap:
		return producerRejection(wire.RefusalReason{Kind: wire.RefusalSequenceGap, ExpectedSequence: expected},
			"sequence gap: got sequence %d, expected %d", sequence, expected)
	case model.UnknownProducer:
		return producerRejection(wire.RefusalReason{Kind: wire.RefusalUnknownProducer},
			"unknown producer %d; restart at sequence 0 with a new producer ID", producer)
	case model.SequenceExpired:
		return producerRejection(wire.RefusalReason{Kind: wire.RefusalSequenceExpired},
			"sequence %d is too old to be checked for duplicates", sequence)
	case model.SequenceReused:
		return producerRejection(wire.RefusalReason{Kind: wire.RefusalSequenceReused},
			"sequence %d was already used for different payloads", sequence)
	}
	return nil
}
