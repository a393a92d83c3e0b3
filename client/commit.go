package client

import (
	"context"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file implements conditional publishes, and events with state changes, which the protocol
// calls commits. Both are idempotent writes (see idempotent.go).

// A StateChange sets or deletes one key in the state of an entity; see [Client.PublishEvent]. The key
// must be valid UTF-8. The entity and the value may hold any bytes.
type StateChange = wire.StateChange

// An Event is a record that belongs to an entity, such as an order, with changes to the entity's key-value state.
type Event struct {
	Entity  string // the key of the record, which selects the shard as [Key] does
	Data    []byte
	Changes []StateChange
}

// PublishEvent atomically publishes an event and applies its changes. Subscribers receive the event as an
// ordinary record, and a subscriber that has received it can read the changes with StateGet.
//
// The stream must be durable. PublishEvent blocks until the event and the changes are on disk or the
// context ends. It is applied once, even if it has to be resent. The caller may reuse the slices
// after the call returns.
func (c *Client) PublishEvent(ctx context.Context, stream string, e Event) (Ack, error) {
	ack, _, err := c.sendEvent(ctx, stream, e, &wire.Commit{})
	return ack, err
}

// PublishEventIf is like PublishEvent, but succeeds only if next is the next offset of the shard, that is, if
// nothing was appended since the caller last read the shard. If ok is true, offset is the offset of
// the event. Otherwise nothing was written, and offset is the shard's actual next offset. A
// mismatch is not an error. With [IfIncarnation], the stream must also still have the incarnation in which
// next was read.
func (c *Client) PublishEventIf(ctx context.Context, stream string, next Offset, e Event, opts ...IncarnationOption) (
	offset Offset, ok bool, err error,
) {
	m := &wire.Commit{ExpectedOffset: next, HasExpectedOffset: true}
	for _, option := range opts {
		m.Incarnation = option.incarnation
	}
	ack, ok, err := c.sendEvent(ctx, stream, e, m)
	return ack.Offset, ok, err
}

// sendEvent adds e to m, which holds the conditions, and sends it.
func (c *Client) sendEvent(ctx context.Context, stream string, e Event, m *wire.Commit) (Ack, bool, error) {
	m.EntityKey = []byte(e.Entity)
	m.Event = e.Data
	m.Changes = e.Changes
	m.Scope = c.wireScopeWithIncarnation(stream, m.Incarnation)
	return c.writeToShard(ctx, m.Scope, &request{
		message: m, requestID: &m.RequestID, key: string(m.EntityKey), hasKey: true,
	})
}

// PublishIf atomically publishes batch only if next is the next offset of the target shard, so at
// most one of several writers that expect the same offset succeeds. [Key] or [ToShard] selects the
// shard; the default is shard 0. Records with their own keys require ToShard, and none may have an ID.
// With [IfIncarnation], the stream must also still have the
// incarnation in which next was read.
//
// If ok is true, offset is the offset of the first record. Otherwise nothing was written, and
// offset is the shard's actual next offset. A mismatch is not an error. PublishIf copies batch and
// blocks until the broker responds or the context ends.
//
// The protocol sends batch as Base64, so a batch of more than three quarters of the broker's
// max_frame_bytes is rejected.
func (c *Client) PublishIf(
	ctx context.Context, stream string, next Offset, batch []BatchRecord, opts ...PublishIfOption,
) (offset Offset, ok bool, err error) {
	o := publishInput{records: batch}
	o.namespace, o.conditional = c.config.namespace, true
	if err := applyPublishOptions(&o.publishOptions, stream, opts); err != nil {
		return 0, false, err
	}
	if err := o.validate(stream); err != nil {
		return 0, false, err
	}
	switch {
	case o.ownIDCount > 0:
		return 0, false, invalidf("publish", stream, conditionalIDMessage)
	case o.ownKeyCount > 0 && !o.hasShard:
		return 0, false, invalidf("publish", stream, "the records have their own keys; select the shard with ToShard")
	}
	m := &wire.PublishIf{
		Scope: c.wireScopeWithIncarnation(stream, o.incarnation), Count: uint32(len(batch)), Key: []byte(o.key),
		HasKey: o.hasKey, Shard: o.shard, HasShard: o.hasShard, ExpectedOffset: next,
	}
	m.Namespace = o.namespace
	m.HasAttributes = o.hasAttributes()
	m.Records = o.appendRecords(nil, m.HasAttributes)
	ack, ok, err := c.writeToShard(ctx, m.Scope, &request{
		message: m, requestID: &m.RequestID, shard: o.shard, key: o.key, hasKey: o.hasKey && !o.hasShard,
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
	m, err := c.sendRequest[wire.Message](ctx, q)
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

// State is the value of one key of an entity, as written by [Client.PublishEvent].
type State struct {
	Value   []byte // nil if the key has no value; an empty value is not nil
	Version Offset // offset of the event that wrote Value; Absent if there is no value
	// AsOf is the offset of a record up to which Value reflects every commit of the shard, or Absent
	// if there is no such record. Pass AsOf+1 to [Client.PublishEventIf] for a read-modify-write.
	AsOf Offset
}

// StateGet returns the most recently committed value of a key of an entity. It blocks until the
// broker responds or the context ends. A missing key is not an error. The caller owns State.Value.
func (c *Client) StateGet(ctx context.Context, stream, entity, key string) (State, error) {
	if err := record.CheckName("stream", stream); err != nil {
		return State{}, invalidf("state get", stream, "%v", err)
	}
	m := &wire.StateGet{Scope: c.wireScope(stream), EntityKey: []byte(entity), Key: key}
	v, err := c.sendRequest[*wire.StateValue](ctx, &request{
		message: m, requestID: &m.RequestID, target: c.getStreamState(m.Namespace, stream), key: entity, hasKey: true,
		retryMode: retryIdempotent,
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
