package groups

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// This file has the format of the cache's entries, and loads them. Numbers are unsigned varints, and strings have
// a varint length. Every key begins with the tenant, the namespace and the group's name, followed by:
//
//	key                                         value
//	0                                           protocol, emptySinceMillis, namespaceRevision
//	1, name of the entry                        defined by the membership
//	2, topic, stream ID, incarnation, partition offset, leader epoch, commit time in Unix ms,
//	                                            incarnation at the commit, metadata
//	3, the fields of type 2, txn.ID             the fields of type 2, sequence, transactional ID
//
// A subgroup other than the first has only the types 0 and 1, and a slash and its number after the namespace.
//
// Further bytes in the values of types 0, 2 and 3 are optional fields of a later build. An unknown type or protocol
// keeps the shard from loading.
const (
	entryHeader     = 0
	entryMembership = 1
	entryOffset     = 2
	entryPending    = 3
)

func (k Key) appendPrefix(dst []byte) []byte {
	return record.AppendBytes(record.AppendBytes(record.AppendBytes(dst, k.Tenant), k.Namespace), k.Name)
}

// prefixBytes returns the approximate length of the common part of the group's keys.
func (k Key) prefixBytes() int64 { return int64(len(k.Tenant) + len(k.Namespace) + len(k.Name) + 4) }

func (k Key) headerKey() []byte { return append(k.appendPrefix(nil), entryHeader) }

func (k Key) membershipKey(name string) []byte {
	return record.AppendBytes(append(k.appendPrefix(nil), entryMembership), name)
}

func (k Key) offsetKey(topic topicID, partition int32) []byte {
	return k.partitionKey(entryOffset, topic, partition)
}

func (k Key) pendingKey(p *pendingOffset) []byte {
	return p.transaction.id.AppendTo(k.partitionKey(entryPending, p.topic, p.partition))
}

func (k Key) partitionKey(entryType byte, topic topicID, partition int32) []byte {
	b := k.appendPrefix(make([]byte, 0, int(k.prefixBytes())+len(topic.name)+16))
	b = record.AppendBytes(append(b, entryType), topic.name)
	return record.AppendUvarints(b, topic.streamID, topic.incarnation, uint64(partition))
}

// A header is stored with the entries of a membership.
type header struct {
	protocol          Protocol
	emptySinceMillis  int64
	namespaceRevision uint64
}

func (h header) encode() []byte {
	return record.AppendUvarints(nil, uint64(h.protocol), uint64(h.emptySinceMillis), h.namespaceRevision)
}

func (o *storedOffset) encode() []byte {
	b := make([]byte, 0, 32+len(o.Metadata))
	b = record.AppendUvarints(b, uint64(o.Offset), uint64(uint32(o.LeaderEpoch)), uint64(o.commitMillis),
		uint64(o.incarnation))
	return record.AppendBytes(b, o.Metadata)
}

func decodeOffset(v *record.Decoder) (o storedOffset) {
	o.Offset = int64(v.Uvarint())
	o.LeaderEpoch = int32(v.Uvarint())
	o.commitMillis = int64(v.Uvarint())
	o.incarnation = record.Incarnation(v.Uvarint())
	o.Metadata = string(v.Bytes())
	return o
}

// decodePartition reads the fields that partitionKey appends after the type.
func decodePartition(k *record.Decoder) (topicID, int32) {
	return topicID{string(k.Bytes()), k.Uvarint(), k.Uvarint()}, int32(k.Uvarint())
}

func (p *pendingOffset) encode() []byte {
	return record.AppendBytes(record.AppendUvarints(p.storedOffset.encode(), p.sequence), p.transaction.name)
}

// A loader builds a table from the entries of a shard.
type loader struct {
	table       *table
	memberships map[*group]map[string][]byte
	hasCaughtUp bool // the catalog has every stream and namespace that an entry names
}

// load reads a shard that this broker serves. It blocks on the disk.
func (c *Coordinator) load(ctx context.Context, s *shard.Shard) (*table, error) {
	s.Host().RegisterOffCore(shard.KafkaGroupService, shard.Service{State: c})
	store, err := cache.OpenExclusiveOffCore(s)
	if err != nil {
		return nil, err
	}
	t := &table{config: &c.config, store: store, closed: make(chan struct{}), groups: map[Key]*group{}}
	t.groupsWithPending = make(map[*group]struct{})
	t.guards = make(map[guardKey]*guard)
	t.loadedAt = c.config.Elapsed()
	l := loader{table: t, memberships: make(map[*group]map[string][]byte)}
	var entryErr error
	possiblyStale, err := store.Scan(ctx, func(key, value []byte) {
		if entryErr == nil {
			entryErr = l.addEntry(ctx, key, value)
		}
	})
	err = errors.Join(err, entryErr)
	if err != nil {
		t.Close()
		return nil, err
	}
	l.finish()
	if possiblyStale {
		c.config.Log.Error("corruption has destroyed changes of Kafka consumer groups; "+
			"their offsets may be outdated or missing", "shard", s.Index())
	}
	return t, nil
}

func (l *loader) addEntry(ctx context.Context, key, value []byte) error {
	t := l.table
	k, v := record.NewDecoder(key), record.NewDecoder(value)
	groupKey, number := parseStoredKey(Key{string(k.Bytes()), string(k.Bytes()), string(k.Bytes())})
	root := t.groups[groupKey]
	if root == nil {
		root = t.newGroup(groupKey)
	}
	g := root.numbered(number)
	if g == nil {
		g = root.addSubgroup(number)
	}
	isValid := false
	switch k.Uvarint() {
	case entryHeader:
		protocol := v.Uvarint()
		g.storedHeader = &header{Protocol(protocol), int64(v.Uvarint()), v.Uvarint()}
		g.namespaceRevision = g.storedHeader.namespaceRevision
		if !v.Failed() && k.Done() && protocol < uint64(len(protocols)) {
			return l.awaitRevision(ctx, g.namespaceRevision)
		}
	case entryMembership:
		if l.memberships[g] == nil {
			l.memberships[g] = make(map[string][]byte)
		}
		l.memberships[g][string(k.Bytes())] = value
		isValid = true
	case entryOffset:
		topic, partition := decodePartition(&k)
		o := decodeOffset(&v)
		if !v.Failed() && k.Done() {
			return l.addOffset(ctx, g, topic, partition, o)
		}
	case entryPending:
		p := &pendingOffset{storedOffset: decodeOffset(&v), sequence: v.Uvarint()}
		name := string(v.Bytes())
		p.topic, p.partition = decodePartition(&k)
		id := txn.DecodeID(&k)
		if !v.Failed() && k.Done() {
			g.setPending(id, name, p) // If the stream was deleted, the next sweep removes the offset.
			return l.awaitRevision(ctx, p.topic.streamID)
		}
	}
	if !isValid || !k.Done() {
		return fmt.Errorf("entry %q has an %w; upgrade this broker", key, record.ErrUnknownFormat)
	}
	return nil
}

// awaitRevision updates the catalog if it lacks a revision that an entry names. The previous coordinator may have
// had a newer catalog.
func (l *loader) awaitRevision(ctx context.Context, revision uint64) error {
	names := l.table.config.Catalog
	if !l.hasCaughtUp && names.Revision() < revision {
		if err := names.CatchUp(ctx); err != nil {
			return fmt.Errorf("update the catalog: %w", err)
		}
		l.hasCaughtUp = true
	}
	return nil
}

// addOffset adds an offset to g, or deletes it if its stream no longer exists.
func (l *loader) addOffset(ctx context.Context, g *group, topic topicID, partition int32, o storedOffset) error {
	// A stream's ID is the revision that created it.
	if err := l.awaitRevision(ctx, topic.streamID); err != nil {
		return err
	}
	if g.streamOf(topic) == nil {
		l.table.remove(g.key.offsetKey(topic, partition))
	} else {
		g.setOffset(topic, partition, o)
	}
	return nil
}

// finish restores the memberships, deletes the obsolete entries and starts the timers.
func (l *loader) finish() {
	t := l.table
	t.mu.Lock()
	defer t.mu.Unlock()
	for g, entries := range l.memberships {
		if g.storedHeader == nil { // only after corruption; the members will join again
			for name := range entries {
				t.remove(g.storedKey().membershipKey(name))
			}
			continue
		}
		for name := range entries {
			g.storedEntries[name] = struct{}{}
		}
		members, err := protocols[g.storedHeader.protocol].restore(g, entries)
		if err != nil {
			// Corruption can leave a mix of old and new entries, which must not keep other groups from loading.
			t.config.Log.Error("cannot restore the members of a Kafka consumer group; they will join again",
				"tenant", g.key.Tenant, "namespace", g.key.Namespace, "group", g.key.DisplayName(), "error", err)
			g.setMembership(g.newClassicMembership())
			g.hadMembers = true // The retention of its offsets starts now.
			continue
		}
		g.members = members
		g.emptySinceMillis = g.storedHeader.emptySinceMillis
	}
	t.submitChanges() // No tenant is charged for these deletions.
	for _, root := range t.groups {
		for g := range root.all() {
			t.flush(g)
		}
	}
}
