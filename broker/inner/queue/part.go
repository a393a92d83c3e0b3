package queue

import (
	"time"

	"felix/wal/record"
)

// Parts is how many parts the state has in checkpoints. It is on disk.
const Parts = 120

// PartOf returns the part that a group is in.
func PartOf(name string) int { return int(record.KeyHash([]byte(name)) % Parts) }

// AppendPart appends the committed groups of a part to dst. Nothing is appended when there are none.
//
//	group    length, name, next, lost, skipped, max in flight, number of delays, delays, entries in flight, dead letters
//	entries  their number; each: distance from the one before, due, copy, member, attempts, delivery, and
//	         1 + 2*mode if it is held, otherwise 0
func (f *Fold) AppendPart(dst []byte, part int) []byte {
	add := func(g *Group) {
		if g.Part != part {
			return
		}
		if g = f.committed(g); g == nil {
			return
		}
		dst = append(appendNumbers(dst, uint64(len(g.Name))), g.Name...)
		dst = appendNumbers(dst, uint64(g.Next), g.Lost, g.Skipped, uint64(g.Config.MaxInFlight), uint64(len(g.Config.RetryDelays)))
		for _, d := range g.Config.RetryDelays {
			dst = appendNumbers(dst, uint64(d.Microseconds()))
		}
		dst = g.dead.append(g.open.append(dst))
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
		dst = appendNumbers(dst, uint64(e.offset-before), uint64(e.due), uint64(e.copy), uint64(e.member), uint64(e.attempts),
			e.delivery, holds)
		before = e.offset
	}
	return dst
}

// RestorePart reads a part back into a fold that has none of its groups. After an error it still has none.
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

// entries reads what list.append has written.
func (f *Fold) entries(r *reader, l *list, letters bool) {
	at := record.Offset(0)
	for n := r.number(); n > 0 && !r.short; n-- {
		at += r.offset()
		e := entry{offset: at, due: int64(r.number()), copy: r.offset(), member: uint32(r.number()), attempts: uint16(r.number()),
			delivery: r.number()}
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
