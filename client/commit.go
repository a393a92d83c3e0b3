package client

import (
	"context"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file implements conditional publishes, and commits, which atomically write an event and its
// state changes. Both are idempotent writes (see idempotent.go).

// A StateChange sets or deletes one key in the state of an entity; see [Client.Commit]. The key
// must be valid UTF-8. The entity and the value may hold any bytes.
type StateChange = wire.StateChange

// Commit atomically publishes an event for an entity, such as an order, and applies changes to the
// entity's key-value state. Subscribers receive the event as an ordinary record, and a subscriber
// that has received it can read the changes with StateGet. The entity is the key of the record and
// selects the shard, as with [Key].
//
// The stream must be durable. Commit blocks until the event and the changes are on disk or the
// context ends. It is applied once, even if it has to be resent. The caller may reuse the slices
// after the call returns.
func (c *Client) Commit(ctx context.Context, stream, entity string, event []byte, changes ...StateChange) (Ack, error) {
	ack, _, err := c.commit(ctx, stream, &wire.Commit{EntityKey: []byte(entity), Event: event, Changes: changes})
	return ack, err
}

// CommitIf is like Commit, but succeeds only if next is the next offset of the shard, that is, if
// nothing was appended since the caller last read the shard. If ok is true, offset is the offset of
// the event. Otherwise nothing was written, and offset is the shard's actual next offset. A
// mismatch is not an error.
func (c *Client) CommitIf(
	ctx context.Context, stream, entity string, event []byte, next Offset, changes ...StateChange,
) (offset Offset, ok bool, err error) {
	return c.CommitIfIncarnation(ctx, stream, entity, event, 0, next, changes...)
}

// CommitIfIncarnation is like CommitIf for an offset that was read in the given incarnation of the
// stream. It fails with ErrIncarnationChanged if the stream now has a different incarnation.
func (c *Client) CommitIfIncarnation(
	ctx context.Context, stream, entity string, event []byte, incarnation Incarnation, next Offset,
	changes ...StateChange,
) (offset Offset, ok bool, err error) {
	ack, ok, err := c.commit(ctx, stream, &wire.Commit{
		Scope:     wire.Scope{Incarnation: incarnation},
		EntityKey: []byte(entity), Event: event, Changes: changes, ExpectedOffset: next, HasExpectedOffset: true,
	})
	return ack.Offset, ok, err
}

func (c *Client) commit(ctx context.Context, stream string, m *wire.Commit) (Ack, bool, error) {
	m.Scope = c.wireScopeWithIncarnation(stream, m.Incarnation)
	required := wire.FeatureAtomicCommit
	if m.HasExpectedOffset {
		required |= wire.FeaturePublishConditional
	}
	return c.writeToShard(ctx, m.Scope, &request{
		message: m, requestID: &m.RequestID, key: string(m.EntityKey), hasKey: true, requiredFeatures: required,
	})
}

// PublishIf atomically publishes batch only if next is the next offset of the target shard, so at
// most one of several writers that expect the same offset succeeds. [Key] or [ToShard] selects the
// shard; the default is shard 0. With [IfIncarnation], the stream must also still have the
// incarnation in which next was read.
//
// If ok is true, offset is the offset of the first record. Otherwise nothing was written, and
// offset is the shard's actual next offset. A mismatch is not an error. PublishIf copies batch and
// blocks until the broker responds or the context ends.
//
// The protocol sends batch as Base64, so a batch of more than three quarters of the broker's
// max_frame_bytes is rejected.
func (c *Client) PublishIf(ctx context.Context, stream string, next Offset, batch [][]byte, opts ...PublishOption) (
	offset Offset, ok bool, err error,
) {
	o := publishOptions{namespace: c.config.namespace, conditional: true}
	if err := o.apply(stream, opts); err != nil {
		return 0, false, err
	}
	if err := o.checkNullValues(stream, batch); err != nil {
		return 0, false, err
	}
	m := &wire.PublishIf{
		Scope: c.wireScopeWithIncarnation(stream, o.incarnation), Count: uint32(len(batch)), Key: []byte(o.key),
		HasKey: o.hasKey, Shard: o.shard, HasShard: o.hasShard, ExpectedOffset: next,
	}
	m.Namespace = o.namespace
	for _, data := range batch {
		m.HasAttributes = o.hasAttributes()
		if m.HasAttributes {
			m.Records = record.AppendWithMeta(m.Records, o.meta, o.key, o.hasKey, o.headers, data)
		} else {
			m.Records = record.Append(m.Records, data)
		}
	}
	ack, ok, err := c.writeToShard(ctx, m.Scope, &request{
		message: m, requestID: &m.RequestID, shard: o.shard, key: o.key, hasKey: o.hasKey && !o.hasShard,
		requiredFeatures: wire.FeaturePublishConditional,
	})
	return ack.Offset, ok, err
}

// writeToShard sends a commit or a conditional publish. If the expected offset did not match, ok is
// false and response.Offset is the shard's next offset.
func (c *Client) writeToShard(ctx context.Context, s wire.Scope, q *request) (response Ack, ok bool, err error) {
	if err := record.CheckName("stream", s.Stream); err != nil {
		return response, false, invalidf("publish", s.Stream, "%v", err)
	}
	q.target = c.getStreamStateForWrite(s.Namespace, s.Stream)
	if s.Incarnation != 0 {
		q.requiredFeatures |= wire.FeatureIncarnations
	}
	m, err := sendRequest[wire.Message](c, ctx, q)
	response = Ack{Shard: q.shard, HasOffset: true}
	switch m := m.(type) {
	case *wire.CommitOK:
		if m.HasShard && m.Shard != q.shard {
			// The stream was recreated with another number of shards since the route was fetched.
			q.target.invalidateRoute()
			response.Shard = m.Shard
		}
		response.Offset = m.Offset
		return response, true, nil
	case *wire.PublishOK:
		response.Offset = m.Offset
		return response, true, nil
	case *wire.PublishRefused:
		if m.Reason.Kind == wire.RefusalOffsetMismatch {
			response.Offset = m.Reason.Tail
			return response, false, nil
		}
	case nil:
		return Ack{}, false, err
	}
	return Ack{}, false, outcomeUnknownError(q.op, s.Stream, errUnexpectedResponse)
}

// State is the value of one key of an entity, as written by [Client.Commit].
type State struct {
	Value   []byte // nil if the key has no value; an empty value is not nil
	Version Offset // offset of the event that wrote Value; Absent if there is no value
	// AsOf is the offset of a record up to which Value reflects every commit of the shard, or Absent
	// if there is no such record. Pass AsOf+1 to [Client.CommitIf] for a read-modify-write.
	AsOf Offset
}

// StateGet returns the most recently committed value of a key of an entity. It blocks until the
// broker responds or the context ends. A missing key is not an error. The caller owns State.Value.
func (c *Client) StateGet(ctx context.Context, stream, entity, key string) (State, error) {
	if err := record.CheckName("stream", stream); err != nil {
		return State{}, invalidf("state get", stream, "%v", err)
	}
	m := &wire.StateGet{Scope: c.wireScope(stream), EntityKey: []byte(entity), Key: key}
	v, err := sendRequest[*wire.StateValue](c, ctx, &request{
		message: m, requestID: &m.RequestID, target: c.getStreamState(m.Namespace, stream), key: entity, hasKey: true,
		requiredFeatures: wire.FeatureAtomicCommit, retryMode: retryIdempotent,
	})
	if err != nil {
		return State{}, err
	}
	s := State{Value: v.Value, Version: Absent, AsOf: Absent}
	if v.HasValue {
		s.Version = v.Version
	}
	if v.HasAsOf {
		s.AsOf = v.AsOf
	}
	return s, nil
}
