package queuestate

import (
	"cmp"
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
//	full config  options, then the fields of config
//	timed lease  duration in milliseconds, then the fields of lease
//	admit        next, record list (see appendRecordList)
//	defer        record list
//	undefer      offset delta*
//	drop         partition, from, to
//	wait for key offset
//	report loss  reported lost records
//	pin, unpin   see pin.go
//
//	options      ordering, flags(block on dead letter, has owner), max attempts, lease time in microseconds,
//	             subscriber, [owner]
//	record       attempts, reason, dead-letter time, append time, key length + 1 (0 for no key), key,
//	             publisher length, publisher, attributed (1 byte), payload up to the end
type op uint8

// The values are stored on disk and must not change.
const (
	opClaim              op = 1  // leases records to a consumer
	opRelease            op = 2  // ends leases; the records are available from the due time on
	opSettle             op = 3  // acknowledges records
	opDeadLetter         op = 4  // makes a record a dead letter
	opRelocateDeadLetter op = 5  // rewrites a dead letter's copy, so that the changelog can be trimmed
	opRedrive            op = 6  // makes a dead letter available for delivery again
	opDiscardDeadLetter  op = 7  // deletes a dead letter
	opSeek               op = 8  // drops all records in flight and sets the next offset
	opMarkLost           op = 9  // settles records that the shard no longer has, as lost
	opDelete             op = 10 // deletes the group
	opConfig             op = 11 // replaces the group's configuration
	opClaimWithMode      op = 12 // like opClaim, with a LeaseMode
	opFullConfig         op = 13 // like opConfig, with the options
	opTimedLease         op = 14 // like opClaimWithMode, with the duration of the lease
	opAdmit              op = 15 // makes records ready for delivery
	opDefer              op = 16 // adds deferred records to one block
	opUndefer            op = 17 // removes deferred records from one block
	opDropDeferred       op = 18 // removes a range of deferred records from the blocks of one partition
	opRedriveInOrder     op = 19 // makes a dead letter wait until its key is free
	opReportLoss         op = 20 // sets Group.ReportedLostRecords
	opPin                op = 21 // pins leased records to a transaction
	opUnpin              op = 22 // settles or releases the records of a pin
)

// appendChange appends a change's op, the group's name and the given numeric fields to dst.
func (g *Group) appendChange(dst []byte, o op, numbers ...uint64) []byte {
	dst = append(dst, byte(o), byte(len(g.Name)))
	return record.AppendUvarints(append(dst, g.Name...), numbers...)
}

// AppendLease appends to dst a change that leases the given record ranges to the member of c, until the deadline of c.
// The same change also extends an existing lease. runs must not be empty.
func (g *Group) AppendLease(dst []byte, runs []RecordRange, c Claim) []byte {
	switch {
	case c.LeaseMillis != 0:
		dst = g.appendChange(dst, opTimedLease, uint64(c.LeaseMillis), uint64(c.Mode))
	case c.Mode != 0:
		dst = g.appendChange(dst, opClaimWithMode, uint64(c.Mode))
	default:
		dst = g.appendChange(dst, opClaim)
	}
	next := max(g.NextOffset, runs[len(runs)-1].To)
	dst = record.AppendUvarints(dst, uint64(next), uint64(c.MemberID), uint64(c.DeadlineMicros), c.DeliveryID)
	for _, r := range runs {
		dst = record.AppendUvarints(dst, uint64(r.From), uint64(r.To-r.From), uint64(r.Attempts),
			uint64(r.ChangelogCopyOffset))
	}
	return dst
}

// AppendRelease appends a change that ends the lease on the records of r and sets their attempt
// count to r.Attempts. The records become available at deadlineMicros, or immediately if it is 0.
func (g *Group) AppendRelease(dst []byte, r RecordRange, deadlineMicros int64) []byte {
	return g.appendChange(dst, opRelease, uint64(r.From), uint64(r.To-r.From),
		uint64(r.Attempts), uint64(r.ChangelogCopyOffset), r.DeliveryID, uint64(deadlineMicros))
}

// AppendReleaseWithoutAttempt is like AppendRelease for a single record, but its last delivery does not count as
// an attempt.
func (g *Group) AppendReleaseWithoutAttempt(dst []byte, o record.Offset, deadlineMicros int64) []byte {
	e := g.inFlight.get(o)
	return g.AppendRelease(dst, RecordRange{
		From: o, To: o + 1, Attempts: max(e.attempts, 1) - 1,
		ChangelogCopyOffset: e.changelogCopyOffset,
	}, deadlineMicros)
}

// AppendSettle appends a change that acknowledges the records in [from, to).
func (g *Group) AppendSettle(dst []byte, from, to record.Offset) []byte {
	return g.appendChange(dst, opSettle, uint64(from), uint64(to-from))
}

// AppendRedrive appends a change that makes a dead letter available again with an attempt count of
// 0. In a key-ordered group, the record first waits until Admit finds its key free.
func (g *Group) AppendRedrive(dst []byte, o record.Offset) []byte {
	if g.Config.Ordering == OrderingKey && g.deadLetters.get(o).keyHash != 0 && o < g.NextOffset {
		return g.appendChange(dst, opRedriveInOrder, uint64(o))
	}
	return g.appendImmediateRedrive(dst, o)
}

// appendImmediateRedrive is like AppendRedrive, but ignores the record's key.
func (g *Group) appendImmediateRedrive(dst []byte, o record.Offset) []byte {
	copyOffset := g.deadLetters.get(o).changelogCopyOffset
	// A record at or above NextOffset will be delivered from the stream anyway, so it needs no entry.
	if o >= g.NextOffset {
		copyOffset = 0
	}
	return g.appendChange(dst, opRedrive, uint64(o), uint64(copyOffset))
}

// AppendDiscardDeadLetter appends a change that deletes a dead letter.
func (g *Group) AppendDiscardDeadLetter(dst []byte, o record.Offset) []byte {
	return g.appendChange(dst, opDiscardDeadLetter, uint64(o))
}

// AppendSeek appends a change that drops all records in flight and makes the group continue at
// next.
func (g *Group) AppendSeek(dst []byte, next record.Offset) []byte {
	return g.appendChange(dst, opSeek, uint64(next))
}

// CountLost returns how many unsettled records the group would lose if the shard deleted the
// offsets [from, to). A redriven dead letter has its own copy in the changelog, so it counts only
// if includeCopied is set.
func (g *Group) CountLost(from, to record.Offset, includeCopied bool) (lost uint64) {
	if from <= g.NextOffset {
		lost = g.countUnreached(to)
	}
	lost += uint64(g.deferred().countIn(from, to))
	i, _ := g.inFlight.find(from)
	for ; i < len(g.inFlight.entries) && g.inFlight.entries[i].offset < to; i++ {
		if e := g.inFlight.entries[i]; e.state != stateRemoved && (includeCopied || e.changelogCopyOffset == 0) {
			lost++
		}
	}
	return lost
}

// AppendMarkLost appends a change that makes the group skip its unsettled records in [from, to) and
// count them as lost. The range must not have a pinned record. See CountLost for includeCopied.
func (g *Group) AppendMarkLost(dst []byte, from, to record.Offset, includeCopied bool) []byte {
	next, copies := g.NextOffset, uint64(0)
	if includeCopied {
		copies = 1
	}
	if from <= next {
		next = max(next, to)
	}
	lost := g.LostRecords + g.CountLost(from, to, includeCopied)
	skipped := g.lostBefore(next)
	return g.appendChange(dst, opMarkLost, uint64(from), uint64(to), copies, uint64(next), lost, skipped)
}

// AppendReportLoss appends a change that sets ReportedLostRecords.
func (g *Group) AppendReportLoss(dst []byte, lostRecords uint64) []byte {
	return g.appendChange(dst, opReportLoss, lostRecords)
}

// offsetGapAfterDataLoss is the distance by which a shard's offsets skip ahead after it has lost the end of its
// log.
const offsetGapAfterDataLoss = 1 << 40

// AppendDelete appends a change that deletes the group and its dead letters.
func (g *Group) AppendDelete(dst []byte) []byte { return g.appendChange(dst, opDelete) }

// AppendConfig appends a change that replaces the group's configuration.
func (g *Group) AppendConfig(dst []byte, c *Config) []byte {
	if c.hasOptions() {
		return appendConfig(appendOptions(g.appendChange(dst, opFullConfig), c), c)
	}
	return appendConfig(g.appendChange(dst, opConfig), c)
}

func appendOptions(dst []byte, c *Config) []byte {
	hasOwner := c.OwnerID != 0
	dst = record.AppendUvarints(dst, uint64(c.Ordering), record.PackFlags(c.BlockOnDeadLetter, hasOwner),
		uint64(c.MaxAttempts), uint64(c.Lease.Microseconds()), uint64(c.SubscriberID))
	if hasOwner {
		dst = record.AppendUvarints(dst, c.OwnerID)
	}
	return dst
}

func appendConfig(dst []byte, c *Config) []byte {
	dst = record.AppendUvarints(dst, uint64(c.MaxInFlight))
	for _, d := range c.RetryDelays {
		dst = record.AppendUvarints(dst, uint64(d.Microseconds()))
	}
	return dst
}

// A DeadRecord is the copy of a dead-lettered record that is stored in the changelog.
type DeadRecord struct {
	Offset             record.Offset `json:"offset"`
	Attempts           uint16        `json:"attempts"`
	Reason             Reason        `json:"reason"`
	DeadLetteredMicros int64         `json:"dead_letter_micros"` // Unix microseconds
	AppendedMicros     int64         `json:"append_micros"`      // Unix microseconds
	Key                []byte        `json:"key"`                // nil if the record has no key
	Publisher          string        `json:"publisher"`          // empty if the publisher is unknown
	HasAttributes      bool          `json:"attributed"`         // the payload starts with attributes; see record.SplitAttributes
	Payload            []byte        `json:"payload"`
}

// keyHash returns KeyHashOf for the key in the record's attributes.
func (d *DeadRecord) keyHash() uint64 {
	if !d.HasAttributes {
		return 0
	}
	key, _, _ := record.SplitAttributes(d.Payload)
	return KeyHashOf(key)
}

// A Reason is the reason why a record became a dead letter.
type Reason uint8

// The values are stored on disk and must not change.
const (
	ReasonNone        Reason = 0
	ReasonMaxAttempts Reason = 1 // the record reached the maximum number of attempts
	ReasonRejected    Reason = 2 // the consumer dead-lettered the record explicitly
	ReasonTooLarge    Reason = 3 // the record exceeds the consumer's size limit
)

// minDeadLetterBytes is the minimum size with which a dead letter counts against its group's size
// limit. It covers the bookkeeping of small dead letters.
const minDeadLetterBytes = 4 << 10

// DeadLetterQuotaBytes returns the size with which a dead letter counts against its group's size
// limit, given the size of its payload.
func DeadLetterQuotaBytes(payload int) uint32 { return uint32(max(payload, minDeadLetterBytes)) }

// AppendDeadLetter appends a change that makes d a dead letter.
func (g *Group) AppendDeadLetter(dst []byte, d *DeadRecord) []byte {
	return g.appendDeadRecord(dst, opDeadLetter, d)
}

// AppendRelocateDeadLetter appends a change that stores a new copy of an existing dead letter, so that the
// old copy can be trimmed from the changelog.
func (g *Group) AppendRelocateDeadLetter(dst []byte, d *DeadRecord) []byte {
	return g.appendDeadRecord(dst, opRelocateDeadLetter, d)
}

func (g *Group) appendDeadRecord(dst []byte, o op, d *DeadRecord) []byte {
	key := 0
	if d.Key != nil {
		key = len(d.Key) + 1
	}
	dst = g.appendChange(dst, o, uint64(d.Offset), uint64(d.Attempts), uint64(d.Reason),
		uint64(d.DeadLetteredMicros), uint64(d.AppendedMicros), uint64(key))
	dst = record.AppendUvarints(append(dst, d.Key...), uint64(len(d.Publisher)))
	dst = append(append(dst, d.Publisher...), 0)
	if d.HasAttributes {
		dst[len(dst)-1] = 1
	}
	return append(dst, d.Payload...)
}

// errMalformed reports a change or checkpoint that cannot be decoded.
var errMalformed = errors.New("malformed consumer group data")

// ParseDeadRecord decodes a change that AppendDeadLetter or AppendRelocateDeadLetter encoded. The
// key and the payload of the result point into the input slice.
func ParseDeadRecord(change []byte) (group string, d *DeadRecord, err error) {
	r := reader{rest: change}
	o := op(r.byte())
	group = string(r.bytes(uint64(r.byte())))
	d = r.deadRecord()
	if r.truncated || o != opDeadLetter && o != opRelocateDeadLetter {
		return "", nil, errMalformed
	}
	return group, d, nil
}

// A reader decodes fields from the front of a byte slice. After the input is exhausted, it sets
// truncated and returns zero values.
type reader struct {
	rest           []byte
	truncated      bool
	seenLeaseModes uint64 // the union of the lease modes that readEntries has read
	optionsErr     error  // set if options has read an unknown ordering or flag
}

func (r *reader) bytes(n uint64) []byte {
	if n > uint64(len(r.rest)) {
		r.rest, r.truncated = nil, true
		return nil
	}
	b := r.rest[:n:n]
	r.rest = r.rest[n:]
	return b
}

func (r *reader) byte() byte {
	if b := r.bytes(1); b != nil {
		return b[0]
	}
	return 0
}

func (r *reader) uvarint() uint64 {
	if len(r.rest) > 0 && r.rest[0] < 0x80 { // fast path for single-byte varints
		v := r.rest[0]
		r.rest = r.rest[1:]
		return uint64(v)
	}
	v, n := binary.Uvarint(r.rest)
	if n <= 0 {
		r.bytes(uint64(len(r.rest)) + 1)
		return 0
	}
	r.rest = r.rest[n:]
	return v
}

// varint decodes the output of binary.AppendVarint.
func (r *reader) varint() int64 {
	v := r.uvarint()
	return int64(v>>1) ^ -int64(v&1)
}

func (r *reader) uint64() uint64 {
	if b := r.bytes(8); b != nil {
		return binary.BigEndian.Uint64(b)
	}
	return 0
}

func (r *reader) offset() record.Offset { return record.Offset(r.uvarint()) }

func (r *reader) deadRecord() *DeadRecord {
	d := &DeadRecord{
		Offset:             r.offset(),
		Attempts:           uint16(r.uvarint()),
		Reason:             Reason(r.uvarint()),
		DeadLetteredMicros: int64(r.uvarint()),
		AppendedMicros:     int64(r.uvarint()),
	}
	if n := r.uvarint(); n > 0 {
		d.Key = r.bytes(n - 1)
	}
	d.Publisher = string(r.bytes(r.uvarint()))
	d.HasAttributes = r.byte() != 0
	d.Payload, r.rest = r.rest, nil
	return d
}

// options decodes the output of appendOptions.
func (r *reader) options() *Config {
	const blockFlag, ownerFlag = 1, 2
	ordering := Ordering(r.uvarint())
	flags := r.uvarint()
	if ordering > OrderingKey || flags&^(blockFlag|ownerFlag) != 0 {
		r.optionsErr = fmt.Errorf("%w: ordering %d with flags %#x", ErrUnknownFormat, ordering, flags)
	}
	c := &Config{
		Ordering: ordering, BlockOnDeadLetter: flags&blockFlag != 0, MaxAttempts: uint16(r.uvarint()),
		Lease: time.Duration(r.uvarint()) * time.Microsecond, SubscriberID: uint32(r.uvarint()),
	}
	if flags&ownerFlag != 0 {
		c.OwnerID = r.uvarint()
	}
	return c
}

// config decodes the fields of opConfig or opFullConfig.
func (r *reader) config(o op) *Config {
	c := new(Config)
	if o == opFullConfig {
		c = r.options()
	}
	c.MaxInFlight = uint32(r.uvarint())
	for len(r.rest) > 0 {
		c.RetryDelays = append(c.RetryDelays, time.Duration(r.uvarint())*time.Microsecond)
	}
	return c
}

// ErrUnknownFormat reports stored data that this version of felix does not write.
var ErrUnknownFormat = fmt.Errorf("%w of consumer group data", record.ErrUnknownFormat)

// CheckChange returns an error that wraps ErrUnknownFormat if a stored change has an unknown
// operation, option or lease mode, or lacks a field. Apply accepts every change that passes this check.
func CheckChange(change []byte) error {
	r := reader{rest: change}
	o := op(r.byte())
	r.bytes(uint64(r.byte()))
	switch o {
	case opClaim, opClaimWithMode, opTimedLease:
		if o == opTimedLease {
			r.skipUvarints(1)
		}
		if o != opClaim {
			err := checkLeaseMode(r.uvarint())
			if err != nil {
				return err
			}
		}
		r.skipUvarints(4)
		for len(r.rest) > 0 {
			r.skipUvarints(4)
		}
	case opRelease, opMarkLost:
		r.skipUvarints(6)
	case opSettle, opRedrive:
		r.skipUvarints(2)
	case opDropDeferred:
		r.skipUvarints(3)
	case opAdmit, opDefer:
		if o == opAdmit {
			r.skipUvarints(1)
		}
		r.recordList(func(deferredRecord) {})
	case opUndefer:
		for len(r.rest) > 0 {
			r.skipUvarints(1)
		}
	case opDiscardDeadLetter, opSeek, opRedriveInOrder, opReportLoss:
		r.skipUvarints(1)
	case opDeadLetter, opRelocateDeadLetter:
		r.deadRecord()
	case opConfig, opFullConfig:
		r.config(o)
		if r.optionsErr != nil {
			return r.optionsErr
		}
	case opPin, opUnpin:
		_, _, err := parsePin(o, r.rest)
		return err
	case opDelete:
	default:
		return fmt.Errorf("%w: operation %d", ErrUnknownFormat, o)
	}
	if r.truncated {
		return fmt.Errorf("%w: operation %d lacks a field", ErrUnknownFormat, o)
	}
	return nil
}

// checkLeaseMode rejects a stored LeaseMode that has unknown bits.
func checkLeaseMode(mode uint64) error {
	if mode&^uint64(LeaseUnstarted|LeaseDefaultBackoff) != 0 {
		return fmt.Errorf("%w: lease mode %#x", ErrUnknownFormat, mode)
	}
	return nil
}

func (r *reader) skipUvarints(n int) {
	for range n {
		r.uvarint()
	}
}

// Apply applies the change at the given changelog offset and records how to undo it. It creates the group
// if necessary, unless the change affects only deferred records. Replaying changes that the state already
// reflects is safe, provided that all later changes are replayed too. A change that was read from disk must
// pass CheckChange first; Apply panics on a malformed change. deletesData reports that the change deletes a
// group, or a group's reference to the copy of a dead letter.
func (s *State) Apply(changeOffset record.Offset, change []byte) (deletesData bool) {
	releasedBefore := s.releasedCopies
	r := reader{rest: change}
	o := op(r.byte())
	name := r.bytes(uint64(r.byte()))
	if o == opDefer || o == opUndefer || o == opDropDeferred {
		s.applyDeferredChange(changeOffset, o, name, &r)
		r.mustBeComplete(changeOffset, change)
		return false
	}
	g := s.lastUsedGroup
	if g == nil || g.Name != string(name) {
		g = s.groups[string(name)]
	}
	if g == nil {
		g = s.NewGroup(string(name), 0)
		s.add(g)
		s.undoLog = append(s.undoLog, undoRecord{changeOffset: changeOffset, group: g, kind: undoCreate})
	}
	s.lastUsedGroup, g.lastChangeOffset = g, changeOffset
	switch o {
	case opAdmit:
		// The counters come first, so that a rollback restores them last.
		if next := r.offset(); next != g.NextOffset {
			s.setCounters(changeOffset, g, next, g.LostRecords, 0)
		}
		r.recordList(func(d deferredRecord) {
			s.putEntry(changeOffset, g, undoInFlight, entry{
				offset: d.offset, keyHash: d.keyHash, attempts: d.attempts,
				state: g.stateAfterLease(d.attempts), isAdmitted: d.attempts == 0,
			})
		})
	case opClaim, opClaimWithMode, opTimedLease:
		e := entry{state: stateLeased}
		if o == opTimedLease {
			e.leaseMillis = uint32(r.uvarint())
		}
		if o != opClaim {
			e.mode = LeaseMode(r.uvarint())
		}
		next := r.offset()
		e.member = uint32(r.uvarint())
		e.deadlineMicros = int64(r.uvarint())
		e.deliveryID = r.uvarint()
		for len(r.rest) > 0 {
			from, n := r.offset(), r.offset()
			e.attempts, e.changelogCopyOffset = uint16(r.uvarint()), r.offset()
			for e.offset = from; e.offset < from+n; e.offset++ {
				e.isPinned = g.HasPins() && g.inFlight.get(e.offset).isPinned // an extension keeps the pin
				if e.offset >= g.NextOffset {
					g.inFlight.put(e) // undoing the update of NextOffset also removes this entry
				} else {
					s.putEntry(changeOffset, g, undoInFlight, e)
				}
			}
		}
		if next != g.NextOffset {
			s.setCounters(changeOffset, g, next, g.LostRecords, 0)
		}
	case opRelease:
		e := entry{offset: r.offset(), state: stateRetryDelay}
		to := e.offset + r.offset()
		e.attempts = uint16(r.uvarint())
		e.changelogCopyOffset = r.offset()
		e.deliveryID = r.uvarint()
		e.deadlineMicros = int64(r.uvarint())
		if e.deadlineMicros == 0 {
			e.state = g.stateAfterLease(e.attempts)
		}
		for ; e.offset < to; e.offset++ {
			s.putEntry(changeOffset, g, undoInFlight, e)
		}
	case opSettle:
		e := entry{offset: r.offset()}
		for to := e.offset + r.offset(); e.offset < to; e.offset++ {
			s.putEntry(changeOffset, g, undoInFlight, e)
		}
	case opDeadLetter:
		d := r.deadRecord()
		// An unordered group stores the key too, because it may be key-ordered by the time of the redrive.
		keyHash := cmp.Or(g.inFlight.get(d.Offset).keyHash, d.keyHash())
		s.putEntry(changeOffset, g, undoDeadLetter, entry{
			offset: d.Offset, changelogCopyOffset: changeOffset, keyHash: keyHash,
			member: DeadLetterQuotaBytes(len(d.Payload)), attempts: d.Attempts, state: stateDeadLetter,
		})
		s.putEntry(changeOffset, g, undoInFlight, entry{offset: d.Offset})
		if s.oldestNeededOffset != 0 {
			s.oldestNeededOffset = min(s.oldestNeededOffset, changeOffset)
		}
	case opRelocateDeadLetter:
		d := r.deadRecord()
		if e := g.deadLetters.get(d.Offset); e.state != stateRemoved {
			e.changelogCopyOffset = changeOffset
			s.putEntry(changeOffset, g, undoDeadLetter, e)
		}
		if e := g.inFlight.get(d.Offset); e.changelogCopyOffset != 0 && e.state != stateRemoved {
			e.changelogCopyOffset = changeOffset
			s.putEntry(changeOffset, g, undoInFlight, e)
		}
	case opRedrive:
		e := entry{offset: r.offset(), changelogCopyOffset: r.offset(), state: g.stateAfterLease(0)}
		if e.changelogCopyOffset != 0 {
			e.keyHash = g.deadLetters.get(e.offset).keyHash
			s.putEntry(changeOffset, g, undoInFlight, e)
		}
		s.putEntry(changeOffset, g, undoDeadLetter, entry{offset: e.offset})
	case opRedriveInOrder:
		if e := g.deadLetters.get(r.offset()); e.state == stateDeadLetter {
			e.state = stateRedriveWaiting
			s.putEntry(changeOffset, g, undoDeadLetter, e)
		}
	case opDiscardDeadLetter:
		s.putEntry(changeOffset, g, undoDeadLetter, entry{offset: r.offset()})
	case opSeek:
		g.index = nil
		for _, e := range g.deadLetters.entries {
			if e.state == stateRedriveWaiting {
				s.putEntry(changeOffset, g, undoDeadLetter, entry{offset: e.offset})
			}
		}
		s.removeInFlightRange(changeOffset, g, 0, ^record.Offset(0), true)
		s.removeAllPins(changeOffset, g)
		s.setCounters(changeOffset, g, r.offset(), g.LostRecords, 0)
	case opPin, opUnpin:
		s.applyPin(changeOffset, g, o, &r)
	case opReportLoss:
		s.setCounters(changeOffset, g, g.NextOffset, g.LostRecords, g.LostBeforeNext) // records the undo
		g.ReportedLostRecords = r.uvarint()
	case opMarkLost:
		s.removeInFlightRange(changeOffset, g, r.offset(), r.offset(), r.uvarint() != 0)
		s.setCounters(changeOffset, g, r.offset(), r.uvarint(), r.uvarint())
	case opDelete:
		s.lastUsedGroup = nil
		s.undoLog = append(s.undoLog, undoRecord{changeOffset: changeOffset, group: g, kind: undoDelete})
		s.remove(g.Name)
	case opConfig, opFullConfig:
		s.undoLog = append(s.undoLog, undoRecord{changeOffset: changeOffset, group: g, kind: undoConfig, value: g.Config})
		g.setConfig(r.config(o))
	default:
		r.truncated = true
	}
	r.mustBeComplete(changeOffset, change)
	if o != opDelete {
		s.updateTotals(g)
	}
	return o == opDelete || s.releasedCopies != releasedBefore
}

// mustBeComplete panics if the change lacked a field.
func (r *reader) mustBeComplete(changeOffset record.Offset, change []byte) {
	if r.truncated {
		panic(fmt.Sprintf("BUG: group: change %d cannot be read: %.100x", changeOffset, change))
	}
}

// putEntry stores e in g's in-flight list or dead-letter list, and records the previous entry for undo.
func (s *State) putEntry(changeOffset record.Offset, g *Group, kind undoKind, e entry) {
	l := &g.inFlight
	if kind == undoDeadLetter {
		l = &g.deadLetters
	}
	previous := l.put(e)
	if g.index != nil {
		e.keyHash = cmp.Or(e.keyHash, previous.keyHash)
		g.index.replaceEntry(previous, e)
	}
	if previous.changelogCopyOffset != 0 && e.changelogCopyOffset == 0 {
		s.releasedCopies++
	}
	s.undoLog = append(s.undoLog, undoRecord{changeOffset: changeOffset, group: g, kind: kind, entry: previous})
}

// setCounters sets a group's NextOffset, LostRecords and LostBeforeNext, and records the previous
// values for undo.
func (s *State) setCounters(changeOffset record.Offset, g *Group, next record.Offset, lost, skipped uint64) {
	s.undoLog = append(s.undoLog, undoRecord{changeOffset: changeOffset, group: g, kind: undoCounters, entry: g.packCounters()})
	g.NextOffset, g.LostRecords, g.LostBeforeNext = next, lost, skipped
}

// removeInFlightRange removes the records in flight in [from, to). It keeps records that have a copy in the
// changelog unless includeCopied is set.
func (s *State) removeInFlightRange(changeOffset record.Offset, g *Group, from, to record.Offset, includeCopied bool) {
	i, _ := g.inFlight.find(from)
	for ; i < len(g.inFlight.entries) && g.inFlight.entries[i].offset < to; i++ {
		if e := g.inFlight.entries[i]; e.state != stateRemoved && (includeCopied || e.changelogCopyOffset == 0) {
			s.putEntry(changeOffset, g, undoInFlight, entry{offset: e.offset})
		}
	}
}
