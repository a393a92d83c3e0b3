package netio

import (
	"cmp"
	"encoding/binary"

	"felix/netio/flow"
	"felix/netio/wire"
	"felix/replicate"
	"felix/wal/record"
)

// This file takes commits and conditional publishes. They are publishes: they wait for a slot, count for the tenant's
// quota, and are answered in the order of the stream's requests.

// publishIf takes a batch that is appended only where the client expects it to be.
func (st *stream) publishIf(c *flow.Chunk, m *wire.PublishIf) error {
	return st.commitEntry(c, m.RequestID, targetOf(m.Scope, m.Key, m.HasKey, m.Shard, m.HasShard), m.Records, m.Count,
		m.Attributed, &m.WriteNumber, &replicate.Commit{Expected: m.ExpectedOffset, HasExpected: true}, 0)
}

// commit takes an event with the changes of keyed state that are made with it. The entity is the event's key.
func (st *stream) commit(c *flow.Chunk, m *wire.Commit) error {
	commit := &replicate.Commit{Expected: m.ExpectedOffset, HasExpected: m.HasExpectedOffset,
		Changes: make([]replicate.StateChange, 0, len(m.Changes))}
	bytes := 0
	for i := range m.Changes {
		change := &m.Changes[i]
		bytes += len(change.Key) + len(change.Value)
		commit.Changes = append(commit.Changes, replicate.StateChange{Key: stateKey(m.EntityKey, change.Key),
			Value: change.Value, Delete: change.Delete})
	}
	return st.commitEntry(c, m.RequestID, targetOf(m.Scope, m.EntityKey, true, m.Shard, m.HasShard),
		record.AppendAttributed(nil, string(m.EntityKey), true, nil, m.Event), 1, true, &m.WriteNumber, commit, bytes)
}

// commitEntry puts a batch with a commit among the stream's publishes. Its changes take so many bytes.
func (st *stream) commitEntry(
	c *flow.Chunk, id uint64, to target, records []byte, count uint32, attributed bool, n *wire.WriteNumber,
	commit *replicate.Commit, bytes int,
) error {
	p, err := st.entry(c, true)
	if err != nil {
		return err
	}
	p.json, p.requestID = true, id
	p.Records, p.Count, p.Attributed, p.Commit = records, count, attributed, commit
	p.Idempotent = n.HasNumber && st.features.Has(wire.FeatureNumberedWrites)
	p.ProducerID, p.Sequence = n.ProducerID, n.Sequence
	st.address(p, &st.need, to, len(records)+bytes)
	if p.failed == nil {
		p.failed = cmp.Or(refuseCommit(p), st.here(p.Shard))
	}
	return nil
}

// stateKey is what a key of an entity is called in its shard, which may have many entities.
func stateKey(entity []byte, key string) []byte {
	return append(append(binary.AppendUvarint(nil, uint64(len(entity))), entity...), key...)
}

// noState says why a shard has no keyed state and takes no conditions; nil when it does.
func noState(s *replicate.Shard) *refusal {
	if s == nil || s.Stream().Config.Durable {
		return nil
	}
	return invalid("commits, their state and conditional publishes need the log of a durable stream, and stream %s is in "+
		"memory", s.Stream().Config.Name)
}

// refuseCommit says what no shard can do; nil when one can.
func refuseCommit(p *publish) *refusal {
	if p.Count == 0 {
		return invalid("a conditional publish without records; give at least one")
	}
	if p.Attributed {
		if err := record.CheckAttributes(p.Records, 0); err != nil {
			return invalid("%v", err)
		}
	}
	for i := range p.Commit.Changes {
		if n := len(p.Commit.Changes[i].Key); n > replicate.MaxKeyBytes {
			return invalid("key %d of the commit and its entity_key have %d bytes; give at most %d", i, n, replicate.MaxKeyBytes)
		}
	}
	return noState(p.Shard)
}
