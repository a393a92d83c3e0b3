package consumer

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"felix/wal/record"
)

// A group is stored as records. The first byte of a key is the kind of the record, and the rest is
// the member ID. A value consists of unsigned varints and of byte strings with a varint length:
//
//	header:      version, group epoch, assignment epoch, hash of the topics
//	profile:     version, instance ID, rack ID, client ID, client host, assignor, regular expression,
//	             rebalance timeout in ms, names, matches
//	assignment:  version, member epoch, previous epoch, target, assigned, revoking
//
// Names and matches are a count followed by the strings. A list of partitions is the number of
// topics, and for each topic its ID, the number of partitions, and for each partition its index
// and the epoch of its grant, which is 0 in the target. Epochs are stored as uint32.
const (
	kindHeader     = "h"
	kindProfile    = "p"
	kindAssignment = "a"

	formatVersion = 1
)

// TakeChanges calls write for every record that has changed since the last call, in no particular
// order. value is nil for a deleted record. The owner must store the changes atomically.
func (g *Group) TakeChanges(write func(key string, value []byte)) {
	if g.headerChanged {
		g.headerChanged = false
		header := record.AppendUvarints(nil, formatVersion, stored(g.epoch), stored(g.assignmentEpoch), g.topicsHash)
		write(kindHeader, header)
	}
	take := func(kind string, changed map[string]bool, encode func(*member) []byte) {
		for id := range changed {
			var value []byte
			if m := g.members.Get(id); m != nil {
				value = encode(m)
			}
			write(kind+id, value)
		}
		clear(changed)
	}
	take(kindProfile, g.changedProfiles, (*member).encodeProfile)
	take(kindAssignment, g.changedAssignments, (*member).encodeAssignment)
}

func stored(epoch int32) uint64 { return uint64(uint32(epoch)) }

func (p *profile) texts() [6]*string {
	return [...]*string{&p.instanceID, &p.rackID, &p.clientID, &p.clientHost, &p.assignor, &p.regex}
}

func (m *member) encodeProfile() []byte {
	b := record.AppendUvarints(nil, formatVersion)
	for _, text := range m.texts() {
		b = record.AppendBytes(b, *text)
	}
	b = record.AppendUvarints(b, uint64(m.rebalanceTimeout.Milliseconds()))
	for _, names := range [...][]string{m.names, m.matches} {
		b = record.AppendUvarints(b, uint64(len(names)))
		for _, name := range names {
			b = record.AppendBytes(b, name)
		}
	}
	return b
}

func (m *member) encodeAssignment() []byte {
	target := make([]grant, len(m.target))
	for i, p := range m.target {
		target[i].Partition = p
	}
	b := record.AppendUvarints(nil, formatVersion, stored(m.epoch), stored(m.previousEpoch))
	for _, grants := range [...][]grant{target, m.assigned, m.revoking} {
		b = appendGrants(b, grants)
	}
	return b
}

func appendGrants(b []byte, sorted []grant) []byte {
	var byTopic [][]grant
	for start := 0; start < len(sorted); {
		end := start + 1
		for end < len(sorted) && sorted[end].Topic == sorted[start].Topic {
			end++
		}
		byTopic = append(byTopic, sorted[start:end])
		start = end
	}
	b = record.AppendUvarints(b, uint64(len(byTopic)))
	for _, grants := range byTopic {
		b = record.AppendBytes(b, grants[0].Topic[:])
		b = record.AppendUvarints(b, uint64(len(grants)))
		for _, held := range grants {
			b = record.AppendUvarints(b, uint64(held.Index), stored(held.epoch))
		}
	}
	return b
}

// Restore returns the group that the records describe, which are keyed as in TakeChanges. All
// timeouts start again at now. It ignores the limits of config. It fails if the records are
// malformed or inconsistent, which only corruption can cause.
func Restore(config Config, now time.Duration, records map[string][]byte) (*Group, error) {
	g := New(config)
	g.headerChanged = false
	d := record.NewDecoder(records[kindHeader])
	version := d.Uvarint()
	g.epoch = int32(d.Uvarint())
	g.assignmentEpoch = int32(d.Uvarint())
	g.topicsHash = d.Uvarint()
	if version != formatVersion || !d.Done() {
		return nil, fmt.Errorf("restore consumer group: the header is malformed or has the unknown version %d", version)
	}
	targeted := map[Partition]bool{}
	for key, value := range records {
		id, isProfile := strings.CutPrefix(key, kindProfile)
		if !isProfile {
			continue
		}
		m := &member{id: id}
		if !m.decodeProfile(value) || !m.decodeAssignment(records[kindAssignment+id]) {
			return nil, fmt.Errorf("restore consumer group: a record of member %q is missing or malformed", id)
		}
		wantHeld, wantTargeted := len(g.held)+len(m.assigned)+len(m.revoking), len(targeted)+len(m.target)
		isDuplicate := g.instances[m.instanceID] != nil
		g.add(m)
		for _, p := range m.target {
			targeted[p] = true
		}
		if isDuplicate || len(g.held) != wantHeld || len(targeted) != wantTargeted {
			return nil, fmt.Errorf("restore consumer group: member %q shares a partition or its instance ID", id)
		}
		g.renewSession(now, m)
		m.revokeDeadline = g.members.WatchDeadline(now + m.rebalanceTimeout)
	}
	if len(records) != 1+2*g.members.Len() {
		return nil, fmt.Errorf("restore consumer group: %d records for %d members", len(records), g.members.Len())
	}
	g.lookUpTopics(now)
	return g, nil
}

func (m *member) decodeProfile(value []byte) (ok bool) {
	d := record.NewDecoder(value)
	version := d.Uvarint()
	for _, text := range m.texts() {
		*text = string(d.Bytes())
	}
	m.rebalanceTimeout = time.Duration(min(d.Uvarint(), math.MaxInt32)) * time.Millisecond
	for _, names := range [...]*[]string{&m.names, &m.matches} {
		for range d.ListLen() {
			*names = append(*names, string(d.Bytes()))
		}
		*names = sortedSet(*names)
	}
	m.topics = unionOf(m.names, m.matches)
	return version == formatVersion && d.Done()
}

func (m *member) decodeAssignment(value []byte) (ok bool) {
	d := record.NewDecoder(value)
	ok = d.Uvarint() == formatVersion
	m.epoch = int32(d.Uvarint())
	m.previousEpoch = int32(d.Uvarint())
	var target []grant
	for _, grants := range [...]*[]grant{&target, &m.assigned, &m.revoking} {
		for range d.ListLen() {
			var id TopicID
			ok = copy(id[:], d.Bytes()) == len(id) && ok
			for range d.ListLen() {
				index := int32(min(d.Uvarint(), math.MaxInt32))
				*grants = append(*grants, grant{Partition{id, index}, int32(d.Uvarint())})
			}
		}
		slices.SortFunc(*grants, func(a, b grant) int { return a.compare(b.Partition) })
	}
	m.target = partitionsOf(target)
	return ok && d.Done()
}
