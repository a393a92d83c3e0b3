package queue

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"felix/wal/record"
)

// An op is the type of a change. A change is encoded as the op (1 byte), the length of the group's
// name (1 byte), the name, and the fields below. Numbers are unsigned varints, and times are Unix
// microseconds.
//
//	claim        next, member, due, delivery, (from, count, attempts, copy offset)*
//	lease        mode, then the fields of claim
//	release      from, count, attempts, copy offset, delivery, due
//	settle       from, count
//	dead letter  offset, record
//	relocate     offset, record
//	redrive      offset, copy offset
//	discard      offset
//	seek         next
//	lose         from, to, include copied, next, lost, skipped
//	delete       no fields
//	config       max in flight, retry delay in microseconds*
//
//	record       attempts, reason, dead-letter time, append time, key length + 1 (0 for no key), key,
//	             publisher length, publisher, attributed (1 byte), payload up to the end
type op uint8

// The values are stored on disk and must not change.
const (
	opClaim   op = 1  // leases records to a consumer
	opRelease op = 2  // ends leases; the records are available from the due time on
	opSettle  op = 3  // acknowledges records
	opBury    op = 4  // makes a record a dead letter
	opMove    op = 5  // rewrites a dead letter's copy, so that the changelog can be trimmed
	opRedrive op = 6  // makes a dead letter available for delivery again
	opDiscard op = 7  // deletes a dead letter
	opSeek    op = 8  // drops all records in flight and sets the next offset
	opLose    op = 9  // gives up records that the shard no longer has
	opDelete  op = 10 // deletes the group
	opConfig  op = 11 // replaces the group's configuration
	opLease   op = 12 // like opClaim, with a Mode
)

// appendUvarints appends each number to dst as an unsigned varint.
func appendNumbers(dst []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		dst = binary.AppendUvarint(dst, n)
	}
	return dst
}

// appendChange appends a change's op, the group's name and the given numeric fields to dst.
func (g *Group) change(dst []byte, o op, numbers ...uint64) []byte {
	dst = append(dst, byte(o), byte(len(g.Name)))
	return appendNumbers(append(dst, g.Name...), numbers...)
}

// AppendClaim appends to dst a change that leases the runs to a member until due, in Unix
// microseconds. The same change also extends an existing lease. runs must not be empty. delivery is
// a unique ID for this delivery.
func (g *Group) AppendClaim(dst []byte, runs []Run, member uint32, due int64, delivery uint64) []byte {
	return g.AppendLease(dst, runs, Claim{Member: member, Due: due, Delivery: delivery})
}

// AppendLease is like AppendClaim, but takes the member, deadline, delivery ID and mode from c.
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

// AppendRelease appends a change that ends the lease on r and sets its attempt count to r.Attempts.
// The records become available at due, or immediately if due is 0.
func (g *Group) AppendRelease(dst []byte, r Run, due int64) []byte {
	return g.change(dst, opRelease, uint64(r.From), uint64(r.To-r.From), uint64(r.Attempts), uint64(r.Copy), r.Delivery,
		uint64(due))
}

// AppendReturn is like AppendRelease for a single record, but its last delivery does not count as
// an attempt.
func (g *Group) AppendReturn(dst []byte, o record.Offset, due int64) []byte {
	e := g.open.get(o)
	return g.AppendRelease(dst, Run{From: o, To: o + 1, Attempts: max(e.attempts, 1) - 1, Copy: e.copy}, due)
}

// AppendSettle appends a change that acknowledges the records in [from, to).
func (g *Group) AppendSettle(dst []byte, from, to record.Offset) []byte {
	return g.change(dst, opSettle, uint64(from), uint64(to-from))
}

// AppendRedrive appends a change that makes a dead letter available again with an attempt count of
// 0.
func (g *Group) AppendRedrive(dst []byte, o record.Offset) []byte {
	copied := g.dead.get(o).copy
	// A record at or above Next will be delivered from the stream anyway, so it needs no entry.
	if o >= g.Next {
		copied = 0
	}
	return g.change(dst, opRedrive, uint64(o), uint64(copied))
}

// AppendDiscard appends a change that deletes a dead letter.
func (g *Group) AppendDiscard(dst []byte, o record.Offset) []byte {
	return g.change(dst, opDiscard, uint64(o))
}

// AppendSeek appends a change that drops all records in flight and makes the group continue at
// next.
func (g *Group) AppendSeek(dst []byte, next record.Offset) []byte {
	return g.change(dst, opSeek, uint64(next))
}

// CountLost returns how many unsettled records the group would lose if the offsets in [from, to)
// were removed. Records that have a copy in the changelog count only if includeCopied is set.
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

// AppendLose appends a change that gives up the records that CountLost counts.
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

// recordsBetween returns the number of records in [from, to). It returns 0 if the range spans an
// offset jump after data loss, because the real number is then unknown.
func gap(from, to record.Offset) uint64 {
	if to <= from || to-from >= lostOffsets {
		return 0
	}
	return uint64(to - from)
}

// offsetJump is the distance by which a shard's offsets skip ahead after it has lost the end of its
// log.
const lostOffsets = 1 << 40

// AppendDelete appends a change that deletes the group and its dead letters.
func (g *Group) AppendDelete(dst []byte) []byte { return g.change(dst, opDelete) }

// AppendConfig appends a change that replaces the group's configuration.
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

// A DeadRecord is the copy of a dead-lettered record that is stored in the changelog.
type DeadRecord struct {
	Offset     record.Offset `json:"offset"`
	Attempts   uint16        `json:"attempts"`
	Reason     Reason        `json:"reason"`
	Buried     int64         `json:"dead_letter_micros"` // Unix microseconds
	Appended   int64         `json:"append_micros"`      // Unix microseconds
	Key        []byte        `json:"key"`                // nil if the record has no key
	Publisher  string        `json:"publisher"`          // empty if the publisher is unknown
	Attributed bool          `json:"attributed"`         // the payload starts with attributes; see record.Split
	Payload    []byte        `json:"payload"`
}

// A Reason is the reason why a record became a dead letter.
type Reason uint8

// The values are stored on disk and must not change.
const (
	NoReason     Reason = 0
	AttemptsUsed Reason = 1 // the record reached the maximum number of attempts
	GivenUp      Reason = 2 // the consumer dead-lettered the record explicitly
	TooLarge     Reason = 3 // the record exceeds the consumer's size limit
)

// minDeadLetterBytes is the smallest size that a dead letter is charged, which covers its
// bookkeeping.
const leastLetter = 4 << 10

// ChargedBytes returns how many bytes a dead letter with the given payload size counts against the
// limit.
func Counts(payload int) uint32 { return uint32(max(payload, leastLetter)) }

// AppendDeadLetter appends a change that makes d a dead letter.
func (g *Group) AppendBury(dst []byte, d *DeadRecord) []byte { return g.appendLetter(dst, opBury, d) }

// AppendRelocate appends a change that stores a new copy of an existing dead letter, so that the
// old copy can be trimmed from the changelog.
func (g *Group) AppendMove(dst []byte, d *DeadRecord) []byte { return g.appendLetter(dst, opMove, d) }

func (g *Group) appendLetter(dst []byte, o op, d *DeadRecord) []byte {
	key := 0
	if d.Key != nil {
		key = len(d.Key) + 1
	}
	dst = g.change(dst, o, uint64(d.Offset), uint64(d.Attempts), uint64(d.Reason),
		uint64(d.Buried), uint64(d.Appended), uint64(key))
	dst = appendNumbers(append(dst, d.Key...), uint64(len(d.Publisher)))
	dst = append(append(dst, d.Publisher...), 0)
	if d.Attributed {
		dst[len(dst)-1] = 1
	}
	return append(dst, d.Payload...)
}

// errMalformed reports a change or checkpoint that cannot be decoded.
var errMalformed = errors.New("malformed consumer group data")

// ParseDeadRecord decodes a change that AppendDeadLetter or AppendRelocate encoded. The key and the
// payload of the result alias change.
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

// A reader decodes fields from the front of a byte slice. After the input is exhausted, it sets
// truncated and returns zero values.
type reader struct {
	rest  []byte
	short bool
	modes uint64 // the union of the lease modes that readEntries has read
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
	if len(r.rest) > 0 && r.rest[0] < 0x80 { // fast path for single-byte varints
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
	d := &DeadRecord{
		Offset:   r.offset(),
		Attempts: uint16(r.number()),
		Reason:   Reason(r.number()),
		Buried:   int64(r.number()),
		Appended: int64(r.number()),
	}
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

// Apply applies the change at the given changelog offset and records how to undo it. It creates the
// group if necessary. Replaying changes that the state already reflects is safe, provided that all
// later changes are replayed too. A change that was read from disk must pass CheckChange first;
// Apply panics on a malformed change.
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
					g.open.put(e) // undoing the update of Next also removes this entry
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
		f.put(at, g, inDead, entry{
			offset: d.Offset, copy: at, member: Counts(len(d.Payload)), attempts: d.Attempts, state: dead,
		})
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

// put stores e in g's in-flight list or dead-letter list, and records the previous entry for undo.
func (f *Fold) put(at record.Offset, g *Group, where replaced, e entry) {
	l := &g.open
	if where == inDead {
		l = &g.dead
	}
	f.undos = append(f.undos, undo{at: at, group: g, what: where, entry: l.put(e)})
}

// setCounters sets a group's Next, Lost and Skipped, and records the previous values for undo.
func (f *Fold) mark(at record.Offset, g *Group, next record.Offset, lost, skipped uint64) {
	f.undos = append(f.undos, undo{at: at, group: g, what: inMarks, entry: g.marks()})
	g.Next, g.Lost, g.Skipped = next, lost, skipped
}

// dropRange removes the records in flight in [from, to). It keeps records that have a copy in the
// changelog unless includeCopied is set.
func (f *Fold) finish(at record.Offset, g *Group, from, to record.Offset, copied bool) {
	i, _ := g.open.find(from)
	for ; i < len(g.open.entries) && g.open.entries[i].offset < to; i++ {
		if e := g.open.entries[i]; e.state != gone && (copied || e.copy == 0) {
			f.put(at, g, inOpen, entry{offset: e.offset})
		}
	}
}
