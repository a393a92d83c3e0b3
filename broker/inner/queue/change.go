package queue

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"felix/wal/record"
)

// This file has the changes: how they are written, and what they do. Numbers are unsigned varints.
//
//	change   u8 op, u8 length, name of the group, then
//	claim    next, member, due, delivery, (from, records, attempts, copy)*
//	                                                                 handed out; next is the first never handed out
//	lease    mode, then as claim                                     a claim with a Mode
//	release  from, records, attempts, copy, delivery, due            owed from due on, 0 at once
//	settle   from, records                                           finished
//	bury     offset, letter                                          a dead letter
//	move     offset, letter                                          its copy again, so that the log can let go
//	redrive  offset, copy                                            a dead letter is owed again; copy 0: it is new anyway
//	discard  offset                                                  a dead letter is forgotten
//	seek     next                                                    below is finished, everything else is new
//	lose     from, to, copied, next, lost, skipped                   what was not finished of [from, to) is gone; with
//	                                                                 copied 0 only what has no copy
//	delete
//	config   max in flight, delays in microseconds*
//
//	letter   attempts, reason, buried and appended (microseconds since 1970), length of the key plus one (0: none), key,
//	         length, publisher, payload to the end
type op uint8

const (
	opClaim op = iota + 1
	opRelease
	opSettle
	opBury
	opMove
	opRedrive
	opDiscard
	opSeek
	opLose
	opDelete
	opConfig
	opLease
)

// appendNumbers appends numbers to dst.
func appendNumbers(dst []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		dst = binary.AppendUvarint(dst, n)
	}
	return dst
}

// change appends the beginning of a change to dst.
func (g *Group) change(dst []byte, o op, numbers ...uint64) []byte {
	dst = append(dst, byte(o), byte(len(g.Name)))
	return appendNumbers(append(dst, g.Name...), numbers...)
}

// AppendClaim appends the change that gives what Plan has returned to a member, until due, or lets that hold it for
// longer. delivery names the hand-out for as long as the group knows of it.
func (g *Group) AppendClaim(dst []byte, runs []Run, member uint32, due int64, delivery uint64) []byte {
	return g.AppendLease(dst, runs, Claim{Member: member, Due: due, Delivery: delivery})
}

// AppendLease is AppendClaim with the member, deadline, delivery and mode of c.
func (g *Group) AppendLease(dst []byte, runs []Run, c Claim) []byte {
	if c.Mode == 0 {
		dst = g.change(dst, opClaim)
	} else {
		dst = g.change(dst, opLease, uint64(c.Mode))
	}
	next := max(g.Next, runs[len(runs)-1].To)
	dst = appendNumbers(dst, uint64(next), uint64(c.Member), uint64(c.Due), c.Delivery)
	for _, r := range runs {
		dst = appendNumbers(dst, uint64(r.From), uint64(r.To-r.From), uint64(r.Attempts), uint64(r.Copy))
	}
	return dst
}

// AppendRelease appends the change that has records owed from due on, 0 at once, with the attempts that r says.
func (g *Group) AppendRelease(dst []byte, r Run, due int64) []byte {
	return g.change(dst, opRelease, uint64(r.From), uint64(r.To-r.From), uint64(r.Attempts), uint64(r.Copy), r.Delivery,
		uint64(due))
}

// AppendReturn appends the change that has a record owed from due on, 0 at once, as if its last delivery had not been.
func (g *Group) AppendReturn(dst []byte, o record.Offset, due int64) []byte {
	e := g.open.get(o)
	return g.AppendRelease(dst, Run{From: o, To: o + 1, Attempts: max(e.attempts, 1) - 1, Copy: e.copy}, due)
}

// AppendSettle appends the change that finishes the records [from, to).
func (g *Group) AppendSettle(dst []byte, from, to record.Offset) []byte {
	return g.change(dst, opSettle, uint64(from), uint64(to-from))
}

// AppendRedrive appends the change that has a dead letter owed again, with no attempts behind it.
func (g *Group) AppendRedrive(dst []byte, o record.Offset) []byte {
	copied := g.dead.get(o).copy
	if o >= g.Next {
		copied = 0
	}
	return g.change(dst, opRedrive, uint64(o), uint64(copied))
}

// AppendDiscard appends the change that forgets a dead letter.
func (g *Group) AppendDiscard(dst []byte, o record.Offset) []byte {
	return g.change(dst, opDiscard, uint64(o))
}

// AppendSeek appends the change that has the group go on at next.
func (g *Group) AppendSeek(dst []byte, next record.Offset) []byte {
	return g.change(dst, opSeek, uint64(next))
}

// Loses returns how many records of [from, to) the group has not finished; without copied only those that have no copy.
func (g *Group) Loses(from, to record.Offset, copied bool) (lost uint64) {
	if from <= g.Next {
		lost = gap(g.Next, to)
	}
	i, _ := g.open.find(from)
	for ; i < len(g.open.entries) && g.open.entries[i].offset < to; i++ {
		if e := g.open.entries[i]; e.state != gone && (copied || e.copy == 0) {
			lost++
		}
	}
	return lost
}

// AppendLose appends the change that finishes what Loses has counted.
func (g *Group) AppendLose(dst []byte, from, to record.Offset, copied bool) []byte {
	next, copies := g.Next, uint64(0)
	if copied {
		copies = 1
	}
	if from <= next {
		next = max(next, to)
	}
	return g.change(dst, opLose, uint64(from), uint64(to), copies, uint64(next), g.Lost+g.Loses(from, to, copied),
		g.Skipped+gap(g.Next, next))
}

// gap returns how many records there were from one offset to the next one that is there; 0 where a log was lost and
// went on further up, since then nobody knows.
func gap(from, to record.Offset) uint64 {
	if to <= from || to-from >= lostOffsets {
		return 0
	}
	return uint64(to - from)
}

// lostOffsets is at most what a log leaves out when it has lost its end.
const lostOffsets = 1 << 40

// AppendDelete appends the change that deletes the group with its dead letters.
func (g *Group) AppendDelete(dst []byte) []byte { return g.change(dst, opDelete) }

// AppendConfig appends the change that gives the group a configuration.
func (g *Group) AppendConfig(dst []byte, c *Config) []byte {
	return appendConfig(g.change(dst, opConfig), c)
}

func appendConfig(dst []byte, c *Config) []byte {
	dst = appendNumbers(dst, uint64(c.MaxInFlight))
	for _, d := range c.RetryDelays {
		dst = appendNumbers(dst, uint64(d.Microseconds()))
	}
	return dst
}

// A DeadRecord is what is kept of a record that its group has given up.
type DeadRecord struct {
	Offset     record.Offset `json:"offset"`
	Attempts   uint16        `json:"attempts"`
	Reason     Reason        `json:"reason"`
	Buried     int64         `json:"dead_letter_micros"` // microseconds since 1970
	Appended   int64         `json:"append_micros"`      // microseconds since 1970
	Key        []byte        `json:"key"`                // nil when there was none
	Publisher  string        `json:"publisher"`          // empty when nobody was named
	Attributed bool          `json:"attributed"`         // the payload begins with attributes (record.Split)
	Payload    []byte        `json:"payload"`
}

// A Reason is why a record became a dead letter. It is on disk.
type Reason uint8

const (
	NoReason     Reason = 0
	AttemptsUsed Reason = 1 // it was handed out as often as it may be
	GivenUp      Reason = 2 // its consumer said so
	TooLarge     Reason = 3 // its consumer cannot read records of that size
)

// leastLetter is what a dead letter counts at least: its entry and its place in lists take memory, too.
const leastLetter = 4 << 10

// Counts returns the bytes that a dead letter with such a payload counts.
func Counts(payload int) uint32 { return uint32(max(payload, leastLetter)) }

// AppendBury appends the change that makes d a dead letter.
func (g *Group) AppendBury(dst []byte, d *DeadRecord) []byte { return g.appendLetter(dst, opBury, d) }

// AppendMove appends the change that has a newer copy of a dead letter.
func (g *Group) AppendMove(dst []byte, d *DeadRecord) []byte { return g.appendLetter(dst, opMove, d) }

func (g *Group) appendLetter(dst []byte, o op, d *DeadRecord) []byte {
	key := 0
	if d.Key != nil {
		key = len(d.Key) + 1
	}
	dst = g.change(dst, o, uint64(d.Offset), uint64(d.Attempts), uint64(d.Reason), uint64(d.Buried), uint64(d.Appended), uint64(key))
	dst = appendNumbers(append(dst, d.Key...), uint64(len(d.Publisher)))
	dst = append(append(dst, d.Publisher...), 0)
	if d.Attributed {
		dst[len(dst)-1] = 1
	}
	return append(dst, d.Payload...)
}

// errMalformed is about bytes that are none of this package's.
var errMalformed = errors.New("group: malformed")

// ParseLetter reads back what AppendBury or AppendMove has written. The letter's bytes are those of change.
func ParseLetter(change []byte) (group string, d *DeadRecord, err error) {
	r := reader{rest: change}
	o := op(r.byte())
	group = string(r.take(uint64(r.byte())))
	d = r.letter()
	if r.short || o != opBury && o != opMove {
		return "", nil, errMalformed
	}
	return group, d, nil
}

// A reader takes numbers and bytes off the front. Once they are short it returns zeros.
type reader struct {
	rest  []byte
	short bool
	modes uint64 // the union of the lease modes that Fold.entries has read
}

func (r *reader) take(n uint64) []byte {
	if n > uint64(len(r.rest)) {
		r.rest, r.short = nil, true
		return nil
	}
	b := r.rest[:n:n]
	r.rest = r.rest[n:]
	return b
}

func (r *reader) byte() byte {
	if b := r.take(1); b != nil {
		return b[0]
	}
	return 0
}

func (r *reader) number() uint64 {
	if len(r.rest) > 0 && r.rest[0] < 0x80 { // most are small
		v := r.rest[0]
		r.rest = r.rest[1:]
		return uint64(v)
	}
	v, n := binary.Uvarint(r.rest)
	if n <= 0 {
		r.take(uint64(len(r.rest)) + 1)
		return 0
	}
	r.rest = r.rest[n:]
	return v
}

func (r *reader) offset() record.Offset { return record.Offset(r.number()) }

func (r *reader) letter() *DeadRecord {
	d := &DeadRecord{Offset: r.offset(), Attempts: uint16(r.number()), Reason: Reason(r.number()), Buried: int64(r.number()),
		Appended: int64(r.number())}
	if n := r.number(); n > 0 {
		d.Key = r.take(n - 1)
	}
	d.Publisher = string(r.take(r.number()))
	d.Attributed = r.byte() != 0
	d.Payload, r.rest = r.rest, nil
	return d
}

func (r *reader) config() *Config {
	c := &Config{MaxInFlight: uint32(r.number())}
	for len(r.rest) > 0 {
		c.RetryDelays = append(c.RetryDelays, time.Duration(r.number())*time.Microsecond)
	}
	return c
}

// ErrUnknownFormat reports stored data that this version of felix does not write.
var ErrUnknownFormat = errors.New("unknown format of consumer group data")

// CheckChange returns an error that wraps ErrUnknownFormat if a stored change has an unknown
// operation or lease mode, or lacks a field. Apply accepts every change that passes this check.
func CheckChange(change []byte) error {
	r := reader{rest: change}
	o := op(r.byte())
	r.take(uint64(r.byte()))
	switch o {
	case opClaim, opLease:
		if o == opLease {
			err := checkMode(r.number())
			if err != nil {
				return err
			}
		}
		r.skipNumbers(4)
		for len(r.rest) > 0 {
			r.skipNumbers(4)
		}
	case opRelease, opLose:
		r.skipNumbers(6)
	case opSettle, opRedrive:
		r.skipNumbers(2)
	case opDiscard, opSeek:
		r.skipNumbers(1)
	case opBury, opMove:
		r.letter()
	case opConfig:
		r.config()
	case opDelete:
	default:
		return fmt.Errorf("%w: operation %d", ErrUnknownFormat, o)
	}
	if r.short {
		return fmt.Errorf("%w: operation %d lacks a field", ErrUnknownFormat, o)
	}
	return nil
}

// checkMode rejects a stored Mode that has unknown bits.
func checkMode(mode uint64) error {
	if mode&^uint64(Unstarted|Backoff) != 0 {
		return fmt.Errorf("%w: lease mode %#x", ErrUnknownFormat, mode)
	}
	return nil
}

func (r *reader) skipNumbers(n int) {
	for range n {
		r.number()
	}
}

// Apply takes up the change at an offset of the log. It says the result, so it may be applied again, and onto a later
// state, as long as all that follow are applied, too. A change that was read from disk must pass
// CheckChange first.
func (f *Fold) Apply(at record.Offset, change []byte) {
	r := reader{rest: change}
	o := op(r.byte())
	name := r.take(uint64(r.byte()))
	g := f.recent
	if g == nil || g.Name != string(name) {
		g = f.groups[string(name)]
	}
	if g == nil {
		g = f.Blank(string(name), 0)
		f.add(g)
		f.undos = append(f.undos, undo{at: at, group: g, what: created})
	}
	f.recent, g.changed = g, at
	switch o {
	case opClaim, opLease:
		var mode Mode
		if o == opLease {
			mode = Mode(r.number())
		}
		next := r.offset()
		e := entry{member: uint32(r.number()), due: int64(r.number()), delivery: r.number(), state: held, mode: mode}
		for len(r.rest) > 0 {
			from, n := r.offset(), r.offset()
			e.attempts, e.copy = uint16(r.number()), r.offset()
			for e.offset = from; e.offset < from+n; e.offset++ {
				if e.offset >= g.Next {
					g.open.put(e) // the undo of Next takes it back
				} else {
					f.put(at, g, inOpen, e)
				}
			}
		}
		if next != g.Next {
			f.mark(at, g, next, g.Lost, 0)
		}
	case opRelease:
		e := entry{offset: r.offset(), state: later}
		to := e.offset + r.offset()
		e.attempts, e.copy, e.delivery, e.due = uint16(r.number()), r.offset(), r.number(), int64(r.number())
		if e.due == 0 {
			e.state = f.owing(e.attempts)
		}
		for ; e.offset < to; e.offset++ {
			f.put(at, g, inOpen, e)
		}
	case opSettle:
		e := entry{offset: r.offset()}
		for to := e.offset + r.offset(); e.offset < to; e.offset++ {
			f.put(at, g, inOpen, e)
		}
	case opBury:
		d := r.letter()
		f.put(at, g, inOpen, entry{offset: d.Offset})
		f.put(at, g, inDead, entry{offset: d.Offset, copy: at, member: Counts(len(d.Payload)), attempts: d.Attempts, state: dead})
		if f.oldest != 0 {
			f.oldest = min(f.oldest, at)
		}
	case opMove:
		d := r.letter()
		if e := g.dead.get(d.Offset); e.state != gone {
			e.copy = at
			f.put(at, g, inDead, e)
		}
		if e := g.open.get(d.Offset); e.copy != 0 && e.state != gone {
			e.copy = at
			f.put(at, g, inOpen, e)
		}
	case opRedrive:
		e := entry{offset: r.offset(), copy: r.offset(), state: f.owing(0)}
		f.put(at, g, inDead, entry{offset: e.offset})
		if e.copy != 0 {
			f.put(at, g, inOpen, e)
		}
	case opDiscard:
		f.put(at, g, inDead, entry{offset: r.offset()})
	case opSeek:
		f.finish(at, g, 0, ^record.Offset(0), true)
		f.mark(at, g, r.offset(), g.Lost, 0)
	case opLose:
		f.finish(at, g, r.offset(), r.offset(), r.number() != 0)
		f.mark(at, g, r.offset(), r.number(), r.number())
	case opDelete:
		f.recent = nil
		f.undos = append(f.undos, undo{at: at, group: g, what: deleted})
		f.remove(g.Name)
	case opConfig:
		f.undos = append(f.undos, undo{at: at, group: g, what: inConfig, config: g.Config})
		g.Config = r.config()
	default:
		r.short = true
	}
	if r.short {
		panic(fmt.Sprintf("BUG: group: change %d cannot be read: %.100x", at, change))
	}
}

// put makes e an entry of g, and keeps what it replaces.
func (f *Fold) put(at record.Offset, g *Group, where replaced, e entry) {
	l := &g.open
	if where == inDead {
		l = &g.dead
	}
	f.undos = append(f.undos, undo{at: at, group: g, what: where, entry: l.put(e)})
}

// mark sets the numbers of a group.
func (f *Fold) mark(at record.Offset, g *Group, next record.Offset, lost, skipped uint64) {
	f.undos = append(f.undos, undo{at: at, group: g, what: inMarks, entry: g.marks()})
	g.Next, g.Lost, g.Skipped = next, lost, skipped
}

// finish settles what is in flight of [from, to); without copied only records that nobody has a copy of.
func (f *Fold) finish(at record.Offset, g *Group, from, to record.Offset, copied bool) {
	i, _ := g.open.find(from)
	for ; i < len(g.open.entries) && g.open.entries[i].offset < to; i++ {
		if e := g.open.entries[i]; e.state != gone && (copied || e.copy == 0) {
			f.put(at, g, inOpen, entry{offset: e.offset})
		}
	}
}
