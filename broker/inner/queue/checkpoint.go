package queue

import (
	"time"

	"felix/wal/record"
)

// Partitions is the number of partitions into which a checkpoint divides the groups. It is part of
// the on-disk format.
const Parts = 120

// PartitionOf returns the checkpoint partition of the named group.
func PartOf(name string) int { return int(record.KeyHash([]byte(name)) % Parts) }

// AppendPartition appends the committed state of a partition's groups to dst. It appends nothing
// for an empty partition. All numbers are unsigned varints.
//
//	group    name length, name, next, lost, skipped, max in flight, delay count, delays,
//	         in-flight entries, dead-letter entries
//	entries  count, then for each entry: offset delta, due, copy offset, member, attempts, delivery,
//	         and 1 + 2*mode if it is leased or 0 otherwise
func (f *Fold) AppendPart(dst []byte, part int) []byte {
	add := func(g *Group) {
		if g.Part != part {
			return
		}
		g = f.committed(g)
		if g == nil {
			return
		}
		dst = append(appendNumbers(dst, uint64(len(g.Name))), g.Name...)
		dst = appendNumbers(dst, uint64(g.Next), g.Lost, g.Skipped)
		dst = appendNumbers(dst, uint64(g.Config.MaxInFlight), uint64(len(g.Config.RetryDelays)))
		for _, d := range g.Config.RetryDelays {
			dst = appendNumbers(dst, uint64(d.Microseconds()))
		}
		dst = g.open.append(dst)
		dst = g.dead.append(dst)
	}
	for _, g := range f.groups {
		add(g)
	}
	for _, u := range f.pending() {
		if u.what == deleted {
			add(u.group)
		}
	}
	return dst
}

func (l *list) append(dst []byte) []byte {
	dst = appendNumbers(dst, uint64(l.len()))
	before := record.Offset(0)
	for _, e := range l.entries {
		if e.state == gone {
			continue
		}
		holds := uint64(0)
		if e.state == held {
			holds = 1 | uint64(e.mode)<<1
		}
		dst = appendNumbers(dst, uint64(e.offset-before), uint64(e.due), uint64(e.copy),
			uint64(e.member), uint64(e.attempts), e.delivery, holds)
		before = e.offset
	}
	return dst
}

// RestorePartition loads the groups that AppendPartition encoded. The state must not contain groups
// of that partition yet. If the data is malformed, it returns an error and adds no groups.
func (f *Fold) RestorePart(part int, snapshot []byte) error {
	r := reader{rest: snapshot}
	var all []*Group
	for len(r.rest) > 0 {
		g := f.Blank(string(r.take(r.number())), r.offset())
		g.Lost, g.Skipped = r.number(), r.number()
		g.Config = &Config{MaxInFlight: uint32(r.number())}
		for n := r.number(); n > 0 && !r.short; n-- {
			g.Config.RetryDelays = append(g.Config.RetryDelays, time.Duration(r.number())*time.Microsecond)
		}
		f.entries(&r, &g.open, false)
		f.entries(&r, &g.dead, true)
		if r.short || g.Part != part {
			return errMalformed
		}
		err := checkMode(r.modes)
		if err != nil {
			return err
		}
		all = append(all, g)
	}
	for _, g := range all {
		f.add(g)
	}
	f.oldest = 0
	return nil
}

// readEntries decodes into l the entries that list.append encoded.
func (f *Fold) entries(r *reader, l *list, letters bool) {
	at := record.Offset(0)
	for n := r.number(); n > 0 && !r.short; n-- {
		at += r.offset()
		e := entry{
			offset:   at,
			due:      int64(r.number()),
			copy:     r.offset(),
			member:   uint32(r.number()),
			attempts: uint16(r.number()),
			delivery: r.number(),
		}
		switch holds := r.number(); {
		case letters:
			e.state = dead
		case holds != 0:
			e.state = held
			e.mode = Mode(holds >> 1)
			r.modes |= holds >> 1
		case e.due != 0:
			e.state = later
		default:
			e.state = f.owing(e.attempts)
		}
		l.put(e)
	}
}
