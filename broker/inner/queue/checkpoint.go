package queue

import (
	"time"

	"felix/wal/record"
)

// Partitions is the number of partitions into which a checkpoint divides the groups. It is part of
// the on-disk format.
const Partitions = 120

// PartitionOf returns the checkpoint partition of the named group.
func PartitionOf(name string) int { return int(record.KeyHash([]byte(name)) % Partitions) }

// AppendPartition appends the committed state of a partition's groups to dst. It appends nothing
// for an empty partition. All numbers are unsigned varints.
//
//	group    name length, name, next, lost, skipped, max in flight, delay count, delays,
//	         in-flight entries, dead-letter entries
//	entries  count, then for each entry: offset delta, due, copy offset, member, attempts, delivery,
//	         and 1 + 2*mode if it is leased or 0 otherwise
func (s *State) AppendPartition(dst []byte, partition int) []byte {
	add := func(g *Group) {
		if g.Partition != partition {
			return
		}
		g = s.committed(g)
		if g == nil {
			return
		}
		dst = append(appendUvarints(dst, uint64(len(g.Name))), g.Name...)
		dst = appendUvarints(dst, uint64(g.Next), g.Lost, g.Skipped)
		dst = appendUvarints(dst, uint64(g.Config.MaxInFlight), uint64(len(g.Config.RetryDelays)))
		for _, d := range g.Config.RetryDelays {
			dst = appendUvarints(dst, uint64(d.Microseconds()))
		}
		dst = g.inFlight.append(dst)
		dst = g.dead.append(dst)
	}
	for _, g := range s.groups {
		add(g)
	}
	for _, u := range s.pending() {
		if u.kind == undoDelete {
			add(u.group)
		}
	}
	return dst
}

func (l *list) append(dst []byte) []byte {
	dst = appendUvarints(dst, uint64(l.len()))
	previous := record.Offset(0)
	for _, e := range l.entries {
		if e.state == removed {
			continue
		}
		leaseFlags := uint64(0)
		if e.state == leased {
			leaseFlags = 1 | uint64(e.mode)<<1
		}
		dst = appendUvarints(dst, uint64(e.offset-previous), uint64(e.due), uint64(e.copyOffset),
			uint64(e.member), uint64(e.attempts), e.delivery, leaseFlags)
		previous = e.offset
	}
	return dst
}

// RestorePartition loads the groups that AppendPartition encoded. The state must not contain groups
// of that partition yet. If the data is malformed, it returns an error and adds no groups.
func (s *State) RestorePartition(partition int, snapshot []byte) error {
	r := reader{rest: snapshot}
	var all []*Group
	for len(r.rest) > 0 {
		g := s.NewGroup(string(r.bytes(r.uvarint())), r.offset())
		g.Lost, g.Skipped = r.uvarint(), r.uvarint()
		g.Config = &Config{MaxInFlight: uint32(r.uvarint())}
		for n := r.uvarint(); n > 0 && !r.truncated; n-- {
			g.Config.RetryDelays = append(g.Config.RetryDelays, time.Duration(r.uvarint())*time.Microsecond)
		}
		s.readEntries(&r, &g.inFlight, false)
		s.readEntries(&r, &g.dead, true)
		if r.truncated || g.Partition != partition {
			return errMalformed
		}
		err := checkMode(r.modes)
		if err != nil {
			return err
		}
		all = append(all, g)
	}
	for _, g := range all {
		s.add(g)
	}
	s.oldestCopy = 0
	return nil
}

// readEntries decodes into l the entries that list.append encoded.
func (s *State) readEntries(r *reader, l *list, deadLetters bool) {
	offset := record.Offset(0)
	for n := r.uvarint(); n > 0 && !r.truncated; n-- {
		offset += r.offset()
		e := entry{
			offset:     offset,
			due:        int64(r.uvarint()),
			copyOffset: r.offset(),
			member:     uint32(r.uvarint()),
			attempts:   uint16(r.uvarint()),
			delivery:   r.uvarint(),
		}
		switch leaseFlags := r.uvarint(); {
		case deadLetters:
			e.state = dead
		case leaseFlags != 0:
			e.state = leased
			e.mode = Mode(leaseFlags >> 1)
			r.modes |= leaseFlags >> 1
		case e.due != 0:
			e.state = delayed
		default:
			e.state = s.availableState(e.attempts)
		}
		l.put(e)
	}
}
