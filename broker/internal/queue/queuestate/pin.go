package queuestate

import (
	"fmt"
	"iter"
	"maps"
	"slices"
	"unsafe"

	"felix/broker/internal/base/txn"
	"felix/wal/record"
)

// This file pins leased records to transactions. The stored forms are:
//
//	pin     txn.ID, txn.Key, runs
//	unpin   txn.ID, txn.Decision, runs
//	runs    (from, count, attempts, delivery)* up to the end
//
// An unpin repeats the runs, so that its effect does not depend on the state (invariant 2).

const (
	// maxRunBytes is the maximum stored size of a pinnedRun.
	maxRunBytes = 28
	// maxPinHeadBytes is the maximum size of a pin or an unpin without its names and runs.
	maxPinHeadBytes = 40
	// pinSetBytes is the memory of a pinSet whose map has its initial size.
	pinSetBytes = 352
	// pinSlotBytes is the memory of one element of pinSet.byID, in a map that has just grown.
	pinSlotBytes = 80
)

// A Pin holds the records of one group that a transaction acknowledges if it commits. It is immutable.
type Pin struct {
	txn.Transaction
	runs []pinnedRun // in offset order
}

// A pinnedRun holds the records [from, to) of one delivery.
type pinnedRun struct {
	from, to   record.Offset
	deliveryID uint64
	attempts   uint16
}

// A pinSet holds the pins of a group. It is never empty.
type pinSet struct {
	byID  map[txn.ID]*Pin
	bytes int64
}

// NewPin returns a pin for the leased records at the given sorted and distinct offsets. It does not change the group.
func (g *Group) NewPin(t txn.Transaction, offsets []record.Offset) *Pin {
	p := &Pin{Transaction: t}
	for _, o := range offsets {
		e := g.inFlight.get(o)
		n := len(p.runs) - 1
		if n >= 0 && p.runs[n].to == o && p.runs[n].deliveryID == e.deliveryID && p.runs[n].attempts == e.attempts {
			p.runs[n].to++
		} else {
			p.runs = append(p.runs, pinnedRun{o, o + 1, e.deliveryID, e.attempts})
		}
	}
	return p
}

// HasSameRecords reports whether both pins hold the same deliveries of the same records.
func (p *Pin) HasSameRecords(other *Pin) bool { return slices.Equal(p.runs, other.runs) }

// Records returns the number of pinned records.
func (p *Pin) Records() (n int) {
	for _, run := range p.runs {
		n += int(run.to - run.from)
	}
	return n
}

// MaxPinBytes returns the maximum size of the change that pins or unpins a number of records of the named group.
func MaxPinBytes(group string, key txn.Key, records int) int {
	return maxPinHeadBytes + len(group) + keyBytes(key) + records*maxRunBytes
}

func keyBytes(key txn.Key) int { return len(key.Tenant) + len(key.Namespace) + len(key.Name) }

func (p *Pin) memoryBytes() int64 {
	return int64(pinSlotBytes + int(unsafe.Sizeof(*p)) + keyBytes(p.Key) + cap(p.runs)*int(unsafe.Sizeof(pinnedRun{})))
}

// memoryBytes returns 0 if set is nil.
func (set *pinSet) memoryBytes() int64 {
	if set == nil {
		return 0
	}
	return set.bytes
}

// clone returns a copy without unused capacity, or nil if set is nil.
func (set *pinSet) clone() *pinSet {
	if set == nil {
		return nil
	}
	return &pinSet{maps.Collect(maps.All(set.byID)), set.bytes}
}

// HasPins reports whether a transaction has pinned records of the group.
func (g *Group) HasPins() bool { return g.pins != nil }

// Pin returns the pin of a transaction, or nil.
func (g *Group) Pin(id txn.ID) *Pin { return g.Pins()[id] }

// Pins returns the pins by transaction. The caller must not modify the map.
func (g *Group) Pins() map[txn.ID]*Pin {
	if g.pins == nil {
		return nil
	}
	return g.pins.byID
}

// NextPinned returns the offset of the first pinned record in [from, to), or to if there is none.
func (g *Group) NextPinned(from, to record.Offset) record.Offset {
	l := &g.inFlight
	for i, _ := l.find(from); i < len(l.entries) && l.entries[i].offset < to; i++ {
		if l.entries[i].isPinned {
			return l.entries[i].offset
		}
	}
	return to
}

// AppendPin appends a change that adds p. None of its records may be pinned yet.
func (g *Group) AppendPin(dst []byte, p *Pin) []byte { return p.appendTo(g.appendChange(dst, opPin)) }

// AppendUnpin appends a change that removes p. txn.Commit settles its records, and txn.Abort leaves them leased
// until their deadlines.
func (g *Group) AppendUnpin(dst []byte, p *Pin, decision txn.Decision) []byte {
	dst = p.ID.AppendTo(g.appendChange(dst, opUnpin))
	return p.appendRuns(record.AppendUvarints(dst, uint64(decision)))
}

func (p *Pin) appendTo(dst []byte) []byte { return p.appendRuns(p.Key.AppendTo(p.ID.AppendTo(dst))) }

func (p *Pin) appendRuns(dst []byte) []byte {
	for _, run := range p.runs {
		dst = record.AppendUvarints(dst, uint64(run.from), uint64(run.to-run.from), uint64(run.attempts),
			run.deliveryID)
	}
	return dst
}

// parsePin decodes the fields of opPin or opUnpin. The error wraps ErrUnknownFormat.
func parsePin(o op, fields []byte) (*Pin, txn.Decision, error) {
	d := record.NewDecoder(fields)
	p := &Pin{Transaction: txn.Transaction{ID: txn.DecodeID(&d)}}
	decision := uint64(txn.Undecided)
	if o == opPin {
		p.Key = txn.DecodeKey(&d)
	} else {
		decision = d.Uvarint()
	}
	r := reader{rest: d.Rest()}
	for len(r.rest) > 0 {
		run := pinnedRun{from: r.offset()}
		run.to = run.from + r.offset()
		run.attempts = uint16(r.uvarint())
		run.deliveryID = r.uvarint()
		p.runs = append(p.runs, run)
	}
	isDecided := decision == uint64(txn.Commit) || decision == uint64(txn.Abort)
	if d.Failed() || r.truncated || isDecided != (o == opUnpin) {
		return nil, 0, fmt.Errorf("%w: the transaction of operation %d", ErrUnknownFormat, o)
	}
	return p, txn.Decision(decision), nil
}

// TraceOf returns the transaction of a change that pins or unpins records. It returns false for other changes.
func TraceOf(change []byte) (trace txn.Trace, found bool) {
	if len(change) < 2 || len(change) < 2+int(change[1]) {
		return trace, false
	}
	o := op(change[0])
	if o != opPin && o != opUnpin {
		return trace, false
	}
	p, decision, err := parsePin(o, change[2+int(change[1]):])
	if err != nil {
		return trace, false
	}
	trace = txn.Trace{Transaction: p.Transaction, HasEnded: o == opUnpin, Decision: decision}
	trace.Participant.Kind = txn.Claims
	return trace, true
}

// entriesAfter yields the new entries of the records of p, as of the given state of their transaction. It sets the whole
// lease, because a former leader may have expired a lease that its successor has not (invariant 4).
func (g *Group) entriesAfter(p *Pin, decision txn.Decision) iter.Seq[entry] {
	return func(yield func(entry) bool) {
		l := &g.inFlight
		for _, run := range p.runs {
			for i, _ := l.find(run.from); i < len(l.entries) && l.entries[i].offset < run.to; i++ {
				e := l.entries[i]
				if e.state == stateRemoved {
					continue
				}
				e.state, e.mode = stateLeased, LeaseDefaultBackoff
				e.deliveryID, e.attempts = run.deliveryID, run.attempts
				e.isAdmitted = false
				e.isPinned = decision == txn.Undecided
				if decision == txn.Commit {
					e = entry{offset: e.offset}
				}
				if !yield(e) {
					return
				}
			}
		}
	}
}

// applyPin applies opPin or opUnpin.
func (s *State) applyPin(changeOffset record.Offset, g *Group, o op, r *reader) {
	p, decision, err := parsePin(o, r.rest)
	if err != nil {
		r.truncated = true
		return
	}
	for e := range g.entriesAfter(p, decision) {
		s.putEntry(changeOffset, g, undoInFlight, e)
	}
	if previous := g.Pin(p.ID); previous != nil {
		s.removePin(changeOffset, g, previous)
	}
	if o == opPin {
		s.undoLog = append(s.undoLog, undoRecord{changeOffset: changeOffset, group: g, kind: undoPin, value: p})
		g.addPin(p)
	}
}

// removeAllPins calls removePin for each pin of g.
func (s *State) removeAllPins(changeOffset record.Offset, g *Group) {
	for _, p := range g.Pins() {
		s.removePin(changeOffset, g, p)
	}
}

// removePin removes p without changing its entries, and records how to undo that.
func (s *State) removePin(changeOffset record.Offset, g *Group, p *Pin) {
	s.undoLog = append(s.undoLog, undoRecord{changeOffset: changeOffset, group: g, kind: undoUnpin, value: p})
	g.deletePin(p)
}

func (g *Group) addPin(p *Pin) {
	if g.pins == nil {
		g.pins = &pinSet{make(map[txn.ID]*Pin), pinSetBytes}
	}
	g.pins.byID[p.ID] = p
	g.pins.bytes += p.memoryBytes()
}

func (g *Group) deletePin(p *Pin) {
	delete(g.pins.byID, p.ID)
	g.pins.bytes -= p.memoryBytes()
	if len(g.pins.byID) == 0 {
		g.pins = nil
	}
}

// restorePin adds a pin from a checkpoint.
func (g *Group) restorePin(stored []byte) error {
	p, _, err := parsePin(opPin, stored)
	if err != nil {
		return err
	}
	for e := range g.entriesAfter(p, txn.Undecided) {
		g.inFlight.put(e)
	}
	g.addPin(p)
	return nil
}
