package share

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"felix/wal/record"
)

// A group is stored as records. The first byte of a key is the kind of the record, and the rest is the member ID or
// the topic name. A value consists of unsigned varints and of byte strings with a varint length:
//
//	header:  group epoch, number of settings, and the name and value of each
//	member:  epoch, previous epoch, hash of the assignment, rack ID, client ID, client host, number of names, names
//	topic:   stream ID, number of partitions
//
// Further bytes in a value are optional fields of a later build.
const (
	kindHeader = "h"
	kindMember = "m"
	kindTopic  = "t"
)

// TakeChanges calls write for every record that has changed since the last call, in no particular order. value is nil
// for a deleted record. The owner must store the changes atomically.
func (g *Group) TakeChanges(write func(key string, value []byte)) {
	for key := range g.changed {
		write(key, g.encode(key[:1], key[1:]))
	}
	clear(g.changed)
}

// encode returns the value of a record, or nil if the record does not exist.
func (g *Group) encode(kind, name string) (b []byte) {
	m := g.members.Get(name)
	topic, hasTopic := g.topics[name]
	switch {
	case kind == kindHeader:
		b = record.AppendUvarints(b, uint64(g.epoch), uint64(len(g.settings)))
		for _, setting := range slices.Sorted(maps.Keys(g.settings)) {
			b = record.AppendBytes(record.AppendBytes(b, setting), g.settings[setting])
		}
	case kind == kindMember && m != nil:
		b = record.AppendUvarints(b, uint64(m.epoch), uint64(m.previousEpoch), m.assignmentHash)
		b = record.AppendBytes(record.AppendBytes(record.AppendBytes(b, m.rackID), m.clientID), m.clientHost)
		b = record.AppendUvarints(b, uint64(len(m.names)))
		for _, subscribed := range m.names {
			b = record.AppendBytes(b, subscribed)
		}
	case kind == kindTopic && hasTopic:
		b = record.AppendUvarints(b, topic.StreamID, uint64(topic.Partitions))
	}
	return b
}

// Restore returns the group that the records describe, which are keyed as in TakeChanges. All sessions start again at
// now. It ignores the limits of config, and fails if a record is malformed.
func Restore(config Config, now time.Duration, records map[string][]byte) (*Group, error) {
	g := New(config)
	for key, value := range records {
		if key == "" || !g.decode(now, key[:1], key[1:], value) {
			return nil, fmt.Errorf("restore share group: record %q is malformed", key)
		}
	}
	return g, nil
}

// decode adds a record to the group, and reports whether it is valid.
func (g *Group) decode(now time.Duration, kind, name string, value []byte) bool {
	d := record.NewDecoder(value)
	readInt32 := func() int32 { return int32(min(d.Uvarint(), math.MaxInt32)) }
	switch kind {
	case kindHeader:
		g.epoch = readInt32()
		g.settings = make(map[string]string)
		for range d.ListLen() {
			setting := string(d.Bytes())
			g.settings[setting] = string(d.Bytes())
		}
	case kindMember:
		m := &member{epoch: readInt32(), previousEpoch: readInt32(), assignmentHash: d.Uvarint()}
		m.profile = profile{id: name, rackID: string(d.Bytes()), clientID: string(d.Bytes())}
		m.clientHost = string(d.Bytes())
		for range d.ListLen() {
			m.names = append(m.names, string(d.Bytes()))
		}
		g.members.Add(m)
		g.renewSession(now, m)
	case kindTopic:
		g.topics[name] = Topic{Name: name, StreamID: d.Uvarint(), Partitions: readInt32()}
		g.topicBytes += topicBytes(name)
	default:
		return false
	}
	return !d.Failed()
}
