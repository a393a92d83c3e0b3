package classic

import (
	"time"

	"felix/wal/record"
)

// legacyEntryName names the only entry of a group in a backup of format 6. Its value is:
//
//	state, generation, protocol type, protocol, count of members, and for each member:
//	    ID, instance ID, client ID, client host, assignment, session and rebalance timeouts in ms,
//	    1 for the leader or else 0, count of protocols, and for each protocol: name, metadata
const legacyEntryName = ""

// restoreLegacy is like Restore for the value of a legacy entry. The next call of TakeChanges replaces that entry.
func restoreLegacy(config Config, now time.Duration, value []byte) (*Group, error) {
	g, err := Restore(config, now, convertLegacyEntry(value))
	if err != nil {
		return nil, err
	}
	for _, m := range g.members {
		m.isStored = false
	}
	g.hasLegacyEntry = true
	g.needsSnapshot = true
	return g, nil
}

// convertLegacyEntry returns the equivalent entries in the current format, or nil if value is malformed.
func convertLegacyEntry(value []byte) map[string][]byte {
	d := record.NewDecoder(value)
	g := &Group{needsSnapshot: true}
	g.state = State(d.Uvarint())
	g.generation = int32(d.Uvarint())
	g.protocolType = string(d.Bytes())
	g.protocol = string(d.Bytes())
	for i := range d.ListLen() {
		m := &member{number: uint64(i + 1)}
		for _, text := range [...]*string{&m.id, &m.instanceID, &m.clientID, &m.clientHost} {
			*text = string(d.Bytes())
		}
		m.assignment = d.Bytes()
		m.sessionTimeout = time.Duration(d.Uvarint()) * time.Millisecond
		m.rebalanceTimeout = time.Duration(d.Uvarint()) * time.Millisecond
		if d.Uvarint() == 1 {
			g.leader = m
		}
		for range d.ListLen() {
			name := string(d.Bytes())
			m.protocols = append(m.protocols, Protocol{name, d.Bytes()})
		}
		if d.Failed() {
			return nil
		}
		g.members = append(g.members, m)
	}
	if !d.Done() {
		return nil
	}
	entries := make(map[string][]byte)
	g.TakeChanges(func(name string, value []byte) { entries[name] = value })
	return entries
}
