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
		g = s.committedView(g)
		if g == nil {
			return
		}
		dst = append(appendUvarints(dst, uint64(len(g.Name))), g.Name...)
		dst = appendUvarints(dst, uint64(g.NextOffset), g.LostRecords, g.LostBeforeNext)
		dst = appendUvarints(dst, uint64(g.Config.MaxInFlight), uint64(len(g.Config.RetryDelays)))
		for _, d := range g.Config.RetryDelays {
			dst = appendUvarints(dst, uint64(d.Microseconds()))
		}
		dst = g.inFlight.appendEncoded(dst)
		dst = g.deadLetters.appendEncoded(dst)
	}
	for _, g := range s.groups {
		add(g)
	}
	for _, u := range s.uncommittedUndos() {
		if u.kind == undoDelete {
			add(u.group)
		}
	}
	return dst
}

func (l *entryList) appendEncoded(dst []byte) []byte {
	dst = appendUvarints(dst, uint64(l.len()))
	previous := record.Offset(0)
	for _, e := range l.entries {
		if e.state == stateRemoved {
			continue
		}
		leaseFlags := uint64(0)
		if e.state == stateLeased {
			leaseFlags = 1 | uint64(e.mode)<<1
		}
		dst = appendUvarints(dst, uint64(e.offset-previous), uint64(e.deadlineMicros), uint64(e.changelogCopyOffset),
			uint64(e.member), uint64(e.attempts), e.deliveryID, leaseFlags)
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
		g.LostRecords, g.LostBeforeNext = r.uvarint(), r.uvarint()
		g.Config = &Config{MaxInFlight: uint32(r.uvarint())}
		for n := r.uvarint(); n > 0 && !r.truncated; n-- {
			g.Config.RetryDelays = append(g.Config.RetryDelays, time.Duration(r.uvarint())*time.Microsecond)
		}
		s.readEntries(&r, &g.inFlight, false)
		s.readEntries(&r, &g.deadLetters, true)
		if r.truncated || g.Partition != partition {
			return errMalformed
		}
		err := checkLeaseMode(r.seenLeaseModes)
		if err != nil {
			return err
		}
		all = append(all, g)
	}
	for _, g := range all {
		s.add(g)
	}
	s.oldestNeededOffset = 0
	return nil
}

// readEntries decodes into l the entries that list.appendEncoded encoded.
func (s *State) readEntries(r *reader, l *entryList, deadLetters bool) {
	offset := record.Offset(0)
	for n := r.uvarint(); n > 0 && !r.truncated; n-- {
		offset += r.offset()
		e := entry{
			offset:              offset,
			deadlineMicros:      int64(r.uvarint()),
			changelogCopyOffset: r.offset(),
			member:              uint32(r.uvarint()),
			attempts:            uint16(r.uvarint()),
			deliveryID:          r.uvarint(),
		}
		switch leaseFlags := r.uvarint(); {
		case deadLetters:
			e.state = stateDeadLetter
		case leaseFlags != 0:
			e.state = stateLeased
			e.mode = LeaseMode(leaseFlags >> 1)
			r.seenLeaseModes |= leaseFlags >> 1
		case e.deadlineMicros != 0:
			e.state = stateRetryDelay
		default:
			e.state = s.stateAfterLease(e.attempts)
		}
		l.put(e)
	}
}
