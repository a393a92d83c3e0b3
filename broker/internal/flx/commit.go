package flx

import (
	"cmp"
	"encoding/binary"

	"felix/broker/internal/shard"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file handles commits and conditional publishes. Like other publishes, they wait for a slot,
// count towards the tenant's quota, and get their responses in request order.

// maxCommitChanges limits the changes of one commit, which a core applies without interruption.
const maxCommitChanges = 10_000

// minChangeBytes is the size that a change has in a request, apart from its key and value.
const minChangeBytes = len(`{"op":"delete","key":""}`)

// handlePublishIf handles a batch that is appended only if the shard's next offset equals the
// expected offset.
func (h *publishHandler) handlePublishIf(c *flow.Chunk, m *wire.PublishIf) error {
	condition := &shard.Commit{ExpectedOffset: m.ExpectedOffset, HasExpectedOffset: true}
	p, err := h.newCommit(c, m.RequestID, &m.IdempotencyKey, condition)
	if err != nil {
		return err
	}
	p.Records, p.RecordCount, p.HasAttributes = m.Records, m.Count, m.HasAttributes
	if p.HasAttributes {
		// Admission reads the headers, so they are validated first, as they are for a binary publish.
		if err := record.CheckAttributes(p.Records, 0); err != nil {
			p.rejection = invalidRequest("%v", err)
			return nil
		}
	}
	h.admitCommit(p, newRouteTarget(m.Scope, m.Key, m.HasKey, m.Shard, m.HasShard), len(m.Records))
	return nil
}

// handleCommit handles an event that is appended atomically with changes to keyed state. The entity
// key becomes the event's key. Nothing is built from the request until it is authorized and within
// its limits.
func (h *publishHandler) handleCommit(c *flow.Chunk, m *wire.Commit) error {
	commit := &shard.Commit{
		ExpectedOffset: m.ExpectedOffset, HasExpectedOffset: m.HasExpectedOffset, Changes: []shard.StateChange{},
	}
	p, err := h.newCommit(c, m.RequestID, &m.IdempotencyKey, commit)
	if err != nil {
		return err
	}
	to := newRouteTarget(m.Scope, m.EntityKey, true, m.Shard, m.HasShard)
	_, p.rejection = h.stream.router.route(&h.stream.request.requiredPermissions, nil, to)
	if p.rejection != nil {
		return nil
	}
	commit.KeyPrefix = stateKey(m.EntityKey, "")
	bytes, rejected := h.commitBytes(m, len(commit.KeyPrefix))
	if rejected != nil {
		p.rejection = rejected
		return nil
	}
	commit.Changes = make([]shard.StateChange, len(m.Changes))
	for i, change := range m.Changes {
		commit.Changes[i] = shard.StateChange{
			Key: []byte(change.Key), Value: change.Value, Delete: change.Delete,
		}
	}
	p.Records = record.AppendWithAttributes(nil, string(m.EntityKey), true, nil, m.Event)
	p.RecordCount, p.HasAttributes = 1, true
	h.admitCommit(p, to, len(p.Records)+bytes)
	return nil
}

// commitBytes returns the size that a commit's changes have in the log, counting prefixBytes extra
// for each key. It returns a rejection if the commit exceeds a limit.
func (h *publishHandler) commitBytes(m *wire.Commit, prefixBytes int) (int, *rejection) {
	if len(m.Changes) > maxCommitChanges {
		return 0, invalidRequest("the commit has %d changes; the limit is %d", len(m.Changes),
			maxCommitChanges)
	}
	bytes := 0
	for i := range m.Changes {
		keyBytes := prefixBytes + len(m.Changes[i].Key)
		if keyBytes > shard.MaxKeyBytes {
			return 0, invalidRequest("key %d of the commit and its entity_key have %d bytes; the limit is %d",
				i, keyBytes, shard.MaxKeyBytes)
		}
		bytes += keyBytes + len(m.Changes[i].Value)
	}
	repeatedBytes := prefixBytes * len(m.Changes)
	contentBytes := bytes - repeatedBytes + minChangeBytes*len(m.Changes)
	if limit := shard.KeyExpansionLimit(contentBytes); repeatedBytes > limit {
		return 0, invalidRequest("the entity_key of the commit, counted once per change, takes %d bytes, and the "+
			"limit is %d; use fewer changes or a shorter entity_key", repeatedBytes, limit)
	}
	if maxBytes := h.stream.conn.server.service.Limits().FrameBytes; bytes > maxBytes {
		return 0, invalidRequest("the changes of the commit have %d bytes, with entity_key counted once per "+
			"change, and max_frame_bytes is %d; use fewer changes or a shorter entity_key", bytes, maxBytes)
	}
	return bytes, nil
}

// newCommit adds a conditional publish or a commit to the stream's publishes.
func (h *publishHandler) newCommit(
	c *flow.Chunk, id uint64, n *wire.IdempotencyKey, commit *shard.Commit,
) (*publish, error) {
	p, err := h.newPublish(c, true)
	if err != nil {
		return nil, err
	}
	p.respondInJSON, p.requestID, p.Commit = true, id, commit
	p.Idempotent = n.HasSequence && h.stream.features.Has(wire.FeatureIdempotentWrites)
	p.ProducerID, p.Sequence = n.ProducerID, n.Sequence
	return p, nil
}

// admitCommit routes and validates p, and charges the given number of bytes to the tenant's quota.
// It sets p.rejection on failure.
func (h *publishHandler) admitCommit(p *publish, to routeTarget, bytes int) {
	h.admit(p, &h.stream.request.requiredPermissions, to, bytes)
	if p.rejection == nil {
		// A replaced shard passes the commit on, in order with the earlier publishes.
		_, rejected := h.stream.router.requireLeader(p.Shard)
		p.rejection = cmp.Or(validateCommit(p), rejected)
	}
}

// stateKey returns the key under which a shard stores an entity's state entry: the length of entity
// as a uvarint, then entity, then key.
func stateKey(entity []byte, key string) []byte {
	return append(append(binary.AppendUvarint(nil, uint64(len(entity))), entity...), key...)
}

// requireDurableForCommit rejects commits, state reads and conditional publishes on an in-memory
// stream. It returns nil if s is nil or durable.
func requireDurableForCommit(s *shard.Shard) *rejection {
	if s == nil || s.Stream().Config.Durable {
		return nil
	}
	return invalidRequest("commits, keyed state and conditional publishes require a durable stream, "+
		"but stream %s is in memory", s.Stream().Config.Name)
}

// validateCommit rejects a commit or conditional publish that is empty or addresses an in-memory stream.
func validateCommit(p *publish) *rejection {
	if p.RecordCount == 0 {
		return invalidRequest("a conditional publish needs at least one record")
	}
	return requireDurableForCommit(p.Shard)
}
