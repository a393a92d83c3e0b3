package client

import (
	"context"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file has writes that depend on where a shard is, and those of an event with the state that it changes. They are
// applied once, as those to caches are.

// A StateChange puts a value under a key of an entity, or deletes the key. The key must be
// valid UTF-8; the entity and the value may hold any bytes.
type StateChange = wire.StateChange

// Commit publishes an event of an entity, such as an order, and changes keys of the entity's state: all of it or
// nothing. Subscribers get the event like any record, and who has seen it finds the changes with StateGet. The entity
// picks the shard, and is the key of the event, as with Key. The stream has to be durable, and the answer comes once
// everything is on the disk.
func (c *Client) Commit(ctx context.Context, stream, entity string, event []byte, changes ...StateChange) (Ack, error) {
	ack, _, err := c.commit(ctx, stream, &wire.Commit{EntityKey: []byte(entity), Event: event, Changes: changes})
	return ack, err
}

// CommitIf is Commit if next is the next offset of the shard, which a reader knows that has seen all before. ok says
// whether it was, and now is the offset of the event, or else the next offset.
func (c *Client) CommitIf(
	ctx context.Context, stream, entity string, event []byte, next Offset, changes ...StateChange,
) (offset Offset, ok bool, err error) {
	return c.CommitIfIncarnation(ctx, stream, entity, event, 0, next, changes...)
}

// CommitIfIncarnation is CommitIf for an offset that was read in the given incarnation of the stream.
// It fails with ErrIncarnationChanged if the stream now has a different incarnation.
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
	m.Scope = c.scopeWithIncarnation(stream, m.Incarnation)
	required := wire.FeatureAtomicCommit
	if m.HasExpectedOffset {
		required |= wire.FeaturePublishConditional
	}
	return c.writeToShard(ctx, m.Scope, &request{
		message: m, id: &m.RequestID, key: string(m.EntityKey), keyed: true, requiredFeatures: required,
	})
}

// PublishIf publishes records together if next is the next offset of their shard: that of Key, ToShard or else shard 0.
// ok says whether it was, and now is the offset of the first record, or else the next offset. Of two writers who have
// seen the same records one succeeds. With IfIncarnation the stream must also be the one in which next was read.
func (c *Client) PublishIf(ctx context.Context, stream string, next Offset, batch [][]byte, opts ...PublishOption) (
	offset Offset, ok bool, err error,
) {
	o := publishOptions{namespace: c.config.namespace, conditional: true}
	if err := o.apply(stream, opts); err != nil {
		return 0, false, err
	}
	m := &wire.PublishIf{
		Scope: c.scopeWithIncarnation(stream, o.incarnation), Count: uint32(len(batch)), Key: []byte(o.key),
		HasKey: o.keyed, Shard: o.shard, HasShard: o.hasShard, ExpectedOffset: next,
	}
	m.Namespace = o.namespace
	for _, data := range batch {
		if m.HasAttributes = o.hasAttributes(); m.HasAttributes {
			m.Records = record.AppendWithAttributes(m.Records, o.key, o.keyed, o.headers, data)
		} else {
			m.Records = record.Append(m.Records, data)
		}
	}
	ack, ok, err := c.writeToShard(ctx, m.Scope, &request{
		message: m, id: &m.RequestID, shard: o.shard, key: o.key, keyed: o.keyed && !o.hasShard,
		requiredFeatures: wire.FeaturePublishConditional,
	})
	return ack.Offset, ok, err
}

// writeToShard sends a write to a shard. ok is false when the shard's next offset is another one, which the answer then has.
func (c *Client) writeToShard(ctx context.Context, s wire.Scope, q *request) (response Ack, ok bool, err error) {
	if err := record.CheckName("stream", s.Stream); err != nil {
		return response, false, invalidf("publish", s.Stream, "%v", err)
	}
	q.topic = c.streamTopic(s.Namespace, s.Stream)
	if s.Incarnation != 0 {
		q.requiredFeatures |= wire.FeatureIncarnations
	}
	m, err := sendRequest[wire.Message](c, ctx, q)
	response = Ack{Shard: q.shard, HasOffset: true}
	switch m := m.(type) {
	case *wire.CommitOK:
		if m.HasShard && m.Shard != q.shard {
			// The stream was recreated with another number of shards since the route was fetched.
			q.topic.route.Store(nil)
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

// State is a value that commits have written.
type State struct {
	Value   []byte // nil when there is none; an empty value is not nil
	Version Offset // of the event that it came with; Absent without a value
	AsOf    Offset // of the newest commit to the shard that the answer reflects; Absent when there was none
}

// StateGet returns what the last commit has left under a key of an entity.
func (c *Client) StateGet(ctx context.Context, stream, entity, key string) (State, error) {
	if err := record.CheckName("stream", stream); err != nil {
		return State{}, invalidf("state get", stream, "%v", err)
	}
	m := &wire.StateGet{Scope: c.scope(stream), EntityKey: []byte(entity), Key: key}
	v, err := sendRequest[*wire.StateValue](c, ctx, &request{
		message: m, id: &m.RequestID, topic: c.streamTopic(m.Namespace, stream), key: entity, keyed: true,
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
