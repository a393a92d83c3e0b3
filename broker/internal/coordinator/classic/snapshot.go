package classic

import (
	"bytes"
	"errors"
	"slices"
	"time"

	"felix/wal/record"
)

// A snapshot consists of unsigned varints and of byte strings with a varint length:
//
//	state, generation, protocol type, protocol, number of members, and for each member:
//	    ID, instance ID, client ID, client host, assignment, session and rebalance timeouts in ms,
//	    1 for the leader or else 0, number of protocols, and for each protocol: name, metadata

// TakeSnapshot returns the encoded group if it has changed in a way that must be stored, and otherwise nil.
// The owner calls it after every other method.
func (g *Group) TakeSnapshot() []byte {
	if !g.needsSnapshot {
		return nil
	}
	g.needsSnapshot = false
	b := record.AppendUvarints(nil, uint64(g.state), uint64(uint32(g.generation)))
	b = record.AppendBytes(b, g.protocolType)
	b = record.AppendBytes(b, g.protocol)
	b = record.AppendUvarints(b, uint64(len(g.members)))
	for _, m := range g.members {
		for _, text := range [...]string{m.id, m.instanceID, m.clientID, m.clientHost} {
			b = record.AppendBytes(b, text)
		}
		b = record.AppendBytes(b, m.assignment)
		isLeader := uint64(0)
		if m == g.leader {
			isLeader = 1
		}
		b = record.AppendUvarints(b, uint64(m.sessionTimeout.Milliseconds()), uint64(m.rebalanceTimeout.Milliseconds()),
			isLeader, uint64(len(m.protocols)))
		for _, p := range m.protocols {
			b = record.AppendBytes(b, p.Name)
			b = record.AppendBytes(b, p.Metadata)
		}
	}
	return b
}

var errMalformedSnapshot = errors.New("restore classic group: malformed snapshot")

// Restore returns the group that a snapshot describes. All sessions start again at now. It ignores the limits
// of config.
func Restore(config Config, now time.Duration, snapshot []byte) (*Group, error) {
	g := New(config)
	d := record.NewDecoder(snapshot)
	state := d.Uvarint()
	g.generation = int32(d.Uvarint())
	g.protocolType = string(d.Bytes())
	g.protocol = string(d.Bytes())
	for range d.ListLen() {
		m := new(member)
		for _, text := range [...]*string{&m.id, &m.instanceID, &m.clientID, &m.clientHost} {
			*text = string(d.Bytes())
		}
		m.assignment = bytes.Clone(d.Bytes())
		m.sessionTimeout = time.Duration(d.Uvarint()) * time.Millisecond
		m.rebalanceTimeout = time.Duration(d.Uvarint()) * time.Millisecond
		if d.Uvarint() == 1 {
			g.leader = m
		}
		for range d.ListLen() {
			name := string(d.Bytes())
			m.protocols = append(m.protocols, Protocol{name, bytes.Clone(d.Bytes())})
		}
		if d.Failed() || g.byID[m.id] != nil || g.byInstanceID[m.instanceID] != nil {
			return nil, errMalformedSnapshot
		}
		g.add(m)
		g.renewSession(now, m)
	}
	lacksProtocol := func(m *member) bool { return !slices.ContainsFunc(m.protocols, g.isCommon) }
	switch {
	case !d.Done(), slices.ContainsFunc(g.members, lacksProtocol):
		return nil, errMalformedSnapshot
	case state == uint64(Empty) && len(g.members) == 0:
	case state == uint64(Stable) && len(g.members) > 0:
		g.state = Stable
	case state == uint64(CompletingRebalance) && len(g.members) > 0:
		g.startSyncPhase(now)
	default:
		return nil, errMalformedSnapshot
	}
	return g, nil
}
