package classic

import (
	"bytes"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/wal/record"
)

// A group is stored as several entries, so that a request writes only the members that it has changed. Values
// consist of unsigned varints and of byte strings with a varint length:
//
//	name                  value
//	"h"                   state, generation, protocol type, protocol, number of the leader, count of members
//	"p", member's number  ID, instance ID, client ID, client host, session and rebalance timeouts in ms,
//	                      count of protocols, and for each protocol: name, metadata
//	"a", member's number  assignment
//
// A member's number is decimal. It gives the order of the members, and survives the restart of a static member.
const (
	headerName       = "h"
	profilePrefix    = "p"
	assignmentPrefix = "a"
)

func entryName(prefix string, number uint64) string { return prefix + strconv.FormatUint(number, 10) }

// TakeChanges calls write for each entry that must be stored, with a nil value to delete it. The owner calls it
// after every other method, and stores the changes atomically.
func (g *Group) TakeChanges(write func(name string, value []byte)) {
	if !g.needsSnapshot {
		return
	}
	g.needsSnapshot = false
	write(headerName, g.encodeHeader())
	for _, number := range g.removedNumbers {
		write(entryName(profilePrefix, number), nil)
		write(entryName(assignmentPrefix, number), nil)
	}
	g.removedNumbers = nil
	for _, m := range g.members {
		if !m.isStored || m.profileChanged {
			write(entryName(profilePrefix, m.number), m.encodeProfile())
		}
		if !m.isStored || m.assignmentChanged {
			write(entryName(assignmentPrefix, m.number), record.AppendBytes(nil, m.assignment))
		}
		m.isStored = true
		m.profileChanged, m.assignmentChanged = false, false
	}
}

func (g *Group) encodeHeader() []byte {
	b := record.AppendUvarints(nil, uint64(g.state), uint64(uint32(g.generation)))
	b = record.AppendBytes(b, g.protocolType)
	b = record.AppendBytes(b, g.protocol)
	leaderNumber := uint64(0)
	if g.leader != nil {
		leaderNumber = g.leader.number
	}
	return record.AppendUvarints(b, leaderNumber, uint64(len(g.members)))
}

func (m *member) encodeProfile() (b []byte) {
	for _, text := range [...]string{m.id, m.instanceID, m.clientID, m.clientHost} {
		b = record.AppendBytes(b, text)
	}
	b = record.AppendUvarints(b, uint64(m.sessionTimeout.Milliseconds()), uint64(m.rebalanceTimeout.Milliseconds()),
		uint64(len(m.protocols)))
	for _, p := range m.protocols {
		b = record.AppendBytes(b, p.Name)
		b = record.AppendBytes(b, p.Metadata)
	}
	return b
}

// decodeMember returns the member with the given number, or nil if one of its entries is missing or malformed.
func decodeMember(entries map[string][]byte, number uint64) *member {
	m := &member{number: number, isStored: true}
	d := record.NewDecoder(entries[entryName(profilePrefix, number)])
	for _, text := range [...]*string{&m.id, &m.instanceID, &m.clientID, &m.clientHost} {
		*text = string(d.Bytes())
	}
	m.sessionTimeout = time.Duration(d.Uvarint()) * time.Millisecond
	m.rebalanceTimeout = time.Duration(d.Uvarint()) * time.Millisecond
	for range d.ListLen() {
		name := string(d.Bytes())
		m.protocols = append(m.protocols, Protocol{name, bytes.Clone(d.Bytes())})
	}
	assignment := record.NewDecoder(entries[entryName(assignmentPrefix, number)])
	m.assignment = bytes.Clone(assignment.Bytes())
	if !d.Done() || !assignment.Done() {
		return nil
	}
	return m
}

// memberNumbers returns the numbers of the stored members in ascending order.
func memberNumbers(entries map[string][]byte) (numbers []uint64) {
	for name := range entries {
		digits, isProfile := strings.CutPrefix(name, profilePrefix)
		if number, err := strconv.ParseUint(digits, 10, 63); isProfile && err == nil {
			numbers = append(numbers, number)
		}
	}
	slices.Sort(numbers)
	return numbers
}

var errMalformedSnapshot = errors.New("restore classic group: the entries are malformed or inconsistent")

// Restore returns the group that the entries of TakeChanges describe. All sessions start again at now. It ignores
// the limits of config. Only corruption can make it fail.
func Restore(config Config, now time.Duration, entries map[string][]byte) (*Group, error) {
	g := New(config)
	d := record.NewDecoder(entries[headerName])
	state := d.Uvarint()
	g.generation = int32(d.Uvarint())
	g.protocolType = string(d.Bytes())
	g.protocol = string(d.Bytes())
	leaderNumber := d.Uvarint()
	memberCount := d.Uvarint()
	for _, number := range memberNumbers(entries) {
		m := decodeMember(entries, number)
		if m == nil || g.byID[m.id] != nil || g.byInstanceID[m.instanceID] != nil {
			return nil, errMalformedSnapshot
		}
		if number == leaderNumber {
			g.leader = m
		}
		g.add(m)
		g.renewSession(now, m)
	}
	isComplete := memberCount == uint64(len(g.members)) && len(entries) == 1+2*len(g.members)
	lacksProtocol := func(m *member) bool { return !slices.ContainsFunc(m.protocols, g.isCommon) }
	switch {
	case !d.Done(), !isComplete, slices.ContainsFunc(g.members, lacksProtocol):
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
