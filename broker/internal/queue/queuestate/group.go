package queuestate

import (
	"cmp"
	"time"

	"felix/wal/record"
)

// defaultBackoff spreads the default five attempts over 15 s, so that a short outage of a dependency causes no dead
// letters.
var defaultBackoff = []time.Duration{
	time.Second, 2 * time.Second, 4 * time.Second, 8 * time.Second, 16 * time.Second, 32 * time.Second, time.Minute,
}

// RetryDelay returns how long a record waits for redelivery after the given attempt has failed.
// Attempts are numbered from 1. The delay is 0 after the last attempt, because the record then
// becomes a dead letter.
func (g *Group) RetryDelay(attempt uint16, mode LeaseMode) time.Duration {
	delays := g.Config.RetryDelays
	if len(delays) == 0 && mode&LeaseDefaultBackoff != 0 {
		delays = defaultBackoff
	}
	if len(delays) == 0 || attempt >= g.MaxAttempts() {
		return 0
	}
	return delays[min(max(int(attempt), 1), len(delays))-1]
}

// A Group is the state of one consumer group on one shard.
type Group struct {
	Name       string
	Partition  int           // the checkpoint partition that stores the group
	NextOffset record.Offset // the lowest offset that is not delivered, admitted or deferred
	// LostRecords counts records that were removed, for example by retention, before the group
	// settled them. LostBeforeNext counts the lost records that directly precede NextOffset.
	LostRecords, LostBeforeNext uint64
	ReportedLostRecords         uint64  // the part of LostRecords that has been reported to a consumer
	Config                      *Config // never nil; replaced instead of modified
	// Outcomes counts since the last sample of the group, which resets it.
	Outcomes Outcomes

	state            *State
	lastChangeOffset record.Offset // changelog offset of the last change
	redeliveredBelow record.Offset // the highest result of FirstNewOffset; not stored
	inFlight         entryList     // delivered or admitted records that are unsettled, all below NextOffset
	deadLetters      entryList     // dead letters
	totals           groupTotals   // the group's part of State.totals
	index            *index        // nil until Admit needs it
	pins             *pinSet       // nil unless records are pinned
}

// MaxAttempts returns the number of deliveries after which a record becomes a dead letter.
func (g *Group) MaxAttempts() uint16 { return cmp.Or(g.Config.MaxAttempts, g.state.MaxAttempts) }

// Counts holds the number of a group's unsettled records below NextOffset, by state.
type Counts struct {
	Leased             int
	Retrying           int // in flight, and in a retry delay
	AwaitingRedelivery int // ready for redelivery or for dead-lettering
	Admitted           int // ready for their first delivery
	Delayed            int // deferred until a time
	KeyBlocked         int // waiting only for an earlier record of their key
}

// Counts returns the group's current counts. It takes constant time.
func (g *Group) Counts() Counts {
	n := &g.inFlight.countsByState
	c := Counts{Leased: n[stateLeased], Retrying: n[stateRetryDelay], Admitted: g.inFlight.admittedCount}
	c.AwaitingRedelivery = g.inFlight.len() - c.Leased - c.Retrying - c.Admitted
	if d := g.deferred(); d != nil {
		c.Delayed = d.delayedCount
	}
	c.KeyBlocked = g.waitingCount() - c.Delayed
	return c
}

// InFlight returns the number of records that are delivered or admitted, and neither settled nor deferred.
func (g *Group) InFlight() int { return g.inFlight.len() }

// Delivered returns the number of records in flight that have been delivered at least once. Poll.MaxInFlight
// applies to this number.
func (g *Group) Delivered() int { return g.inFlight.len() - g.inFlight.admittedCount }

// DeadLetterTotals returns the number of the group's dead letters and the bytes that they count
// against its size limit.
func (g *Group) DeadLetterTotals() (letters int, bytes int64) {
	return g.deadLetters.countsByState[stateDeadLetter], g.deadLetters.deadLetterBytes
}

// Position returns the lowest unsettled offset.
func (g *Group) Position() record.Offset {
	position := g.NextOffset
	if first, ok := g.deferred().first(); ok {
		position = min(position, first)
	}
	for _, e := range g.inFlight.entries {
		if e.state != stateRemoved {
			return min(position, e.offset)
		}
	}
	return position
}

// CommittedPosition returns an offset below which the named group has settled every record, even if
// all uncommitted changes are rolled back. ok is false if the group does not exist or its creation
// is uncommitted.
func (s *State) CommittedPosition(name string) (o record.Offset, ok bool) {
	g := s.groups[name]
	if g == nil {
		return 0, false
	}
	o = g.Position()
	for _, u := range s.uncommittedUndos() {
		switch {
		case u.set != nil && u.set.name == name:
			o = min(o, u.entry.offset)
		case u.group != g:
		case u.kind == undoCreate:
			return 0, false
		case u.kind == undoCounters, u.kind == undoInFlight && u.entry.state != stateRemoved:
			o = min(o, u.entry.offset)
		}
	}
	return o, true
}

// A Claim describes a record that has been delivered and is not settled.
type Claim struct {
	Attempts            uint16
	Leased              bool          // a consumer holds a lease until DeadlineMicros
	DeadlineMicros      int64         // end of the lease or retry delay, in Unix microseconds
	ChangelogCopyOffset record.Offset // changelog offset of the record's copy, or 0
	MemberID            uint32        // the lease holder, or 0 for an anonymous consumer
	DeliveryID          uint64        // ID of the latest delivery
	Mode                LeaseMode     // mode of the lease, if Leased is set
	LeaseMillis         uint32        // if not 0, the duration with which RestartLeases restarts the lease
	IsAdmitted          bool          // the record has never been delivered
	IsPinned            bool          // the lease lasts at least until a transaction has ended
}

// Claim returns the delivery state of the record at o. ok is false if the record is settled,
// deferred, or not below NextOffset.
func (g *Group) Claim(o record.Offset) (c Claim, ok bool) {
	e := g.inFlight.get(o)
	c = Claim{
		Attempts: e.attempts, Leased: e.state == stateLeased, DeadlineMicros: e.deadlineMicros,
		ChangelogCopyOffset: e.changelogCopyOffset, MemberID: e.member, DeliveryID: e.deliveryID, Mode: e.mode,
		LeaseMillis: e.leaseMillis, IsAdmitted: e.isAdmitted, IsPinned: e.isPinned,
	}
	return c, e.state != stateRemoved
}

// A DeadLetter locates a dead-lettered record.
type DeadLetter struct {
	Offset              record.Offset `json:"offset"`
	ChangelogCopyOffset record.Offset `json:"copy_offset"` // changelog offset of the record's copy
	Bytes               uint32        `json:"bytes"`       // size that counts against the group's dead-letter limit
}

// DeadLetters returns the group's dead letters in offset order.
func (g *Group) DeadLetters() []DeadLetter {
	all := make([]DeadLetter, 0, g.deadLetters.len())
	for _, e := range g.deadLetters.entries {
		if e.state == stateDeadLetter {
			all = append(all, DeadLetter{e.offset, e.changelogCopyOffset, e.member})
		}
	}
	return all
}

// DeadLetter returns the dead letter at offset o and reports whether it exists.
func (g *Group) DeadLetter(o record.Offset) (letter DeadLetter, ok bool) {
	e := g.deadLetters.get(o)
	return DeadLetter{e.offset, e.changelogCopyOffset, e.member}, e.state == stateDeadLetter
}

// ExpireLeases ends the leases and retry delays that are due at now, in Unix microseconds. It returns the
// next deadline, or 0 if there is none. It scans all records in flight, but only if a deadline may
// have passed.
func (g *Group) ExpireLeases(now int64) int64 {
	l := &g.inFlight
	if l.nextDeadline == 0 || now < l.nextDeadline {
		return l.nextDeadline
	}
	l.nextDeadline = 0
	for i := range l.entries {
		e := &l.entries[i]
		if e.hasDeadline() && e.deadlineMicros <= now {
			l.adjustCounts(*e, -1)
			g.expireEntry(e, now)
			l.adjustCounts(*e, 1)
			if e.state == stateReady || e.state == stateReadySolo {
				l.firstReadyIndex = min(l.firstReadyIndex, i)
			}
		}
		if e.hasDeadline() && (l.nextDeadline == 0 || e.deadlineMicros < l.nextDeadline) {
			l.nextDeadline = e.deadlineMicros
		}
	}
	g.state.updateTotals(g)
	return l.nextDeadline
}

// hasDeadline reports whether e has a lease or retry delay that ends at e.deadlineMicros.
func (e *entry) hasDeadline() bool { return e.hasUnpinnedLease() || e.state == stateRetryDelay }

func (e *entry) hasUnpinnedLease() bool { return e.state == stateLeased && !e.isPinned }

// expireEntry ends the lease or the retry delay of e, which is due. A retry delay starts at the lease's deadline, not at
// now, so that every replica computes the same time.
func (g *Group) expireEntry(e *entry, now int64) {
	switch {
	case e.state != stateLeased:
	case e.mode&LeaseUnstarted != 0:
		e.attempts--
		e.deliveryID = 0 // a late start or extension would otherwise revive the lease with too few attempts
	default:
		g.Outcomes.Failed++
		e.deadlineMicros += g.RetryDelay(e.attempts, e.mode).Microseconds()
	}
	e.mode, e.leaseMillis = 0, 0
	e.state = stateRetryDelay
	if e.deadlineMicros <= now {
		e.state = g.stateAfterLease(e.attempts)
	}
}

// AvailableCount returns how many records polls could receive now. end is the offset after the
// shard's last readable record, and maxInFlight is the group's in-flight limit. If busy is true,
// records that must be delivered alone are not counted.
func (g *Group) AvailableCount(end record.Offset, maxInFlight int, busy bool) int {
	n := g.inFlight.countsByState[stateReady] - g.inFlight.admittedCount
	if !busy {
		n += g.inFlight.countsByState[stateReadySolo]
	}
	if capacity := maxInFlight - g.Delivered(); capacity > 0 {
		undelivered := record.Offset(g.inFlight.admittedCount) + max(end, g.NextOffset) - g.NextOffset
		n += int(min(record.Offset(capacity), undelivered))
	}
	return n
}

// HasExhaustedRecords reports whether any record has used all attempts and must be dead-lettered.
func (g *Group) HasExhaustedRecords() bool {
	return g.inFlight.countsByState[stateAttemptsExhausted] > 0
}

// AppendExhaustedOffsets appends to dst the offsets of up to max records that have used all attempts and must be
// dead-lettered.
func (g *Group) AppendExhaustedOffsets(dst []record.Offset, max int) []record.Offset {
	if !g.HasExhaustedRecords() {
		return dst
	}
	e, i := g.inFlight.nextInState(stateAttemptsExhausted, stateAttemptsExhausted, 0)
	for ; e.state == stateAttemptsExhausted && max > 0; max-- {
		dst = append(dst, e.offset)
		e, i = g.inFlight.nextInState(stateAttemptsExhausted, stateAttemptsExhausted, i+1)
	}
	return dst
}

// A RecordRange is a range of consecutive records with the same attempt count, which includes the current
// delivery.
type RecordRange struct {
	From     record.Offset `json:"from"`
	To       record.Offset `json:"to"`
	Attempts uint16        `json:"attempts"`
	// ChangelogCopyOffset is 0 unless the range is a single redriven dead letter. It is then the
	// changelog offset at which the record's copy is stored.
	ChangelogCopyOffset record.Offset `json:"copy_offset"`
	// LostBefore is the number of lost records that directly precede From.
	LostBefore uint64 `json:"skipped"`
	// DeliveryID is the ID of the delivery, for records that are already leased.
	DeliveryID uint64 `json:"delivery"`
}

// A Poll describes which records a consumer may receive.
type Poll struct {
	MaxRecords        int           // largest number of records to return
	StartOffset       record.Offset // the shard's oldest offset; leases of trimmed records are not reclaimed
	EndOffset         record.Offset // offset after the shard's last readable record
	MaxInFlight       int           // limit on Group.Delivered
	ReclaimMemberID   uint32        // a member whose existing leases are delivered first, or 0
	HoldsOtherRecords bool          // the consumer cannot take a record that must be delivered alone
	// ReadableOffset excludes the records below it, unless the changelog has their copies. They stay available.
	ReadableOffset record.Offset
}

// SoloDeliveryCount returns the number of available records that are on their last attempt. Such a
// record is delivered alone, because it may crash its consumer.
func (g *Group) SoloDeliveryCount() int { return g.inFlight.countsByState[stateReadySolo] }

// LeasedBy appends to dst the record ranges that a member has leased, up to max records. If
// unstarted is true, it selects only prefetched records that the application has not received;
// otherwise it selects only the other records. It omits pinned records.
func (g *Group) LeasedBy(dst []RecordRange, member uint32, unstarted bool, max int) []RecordRange {
	if g.inFlight.countsByState[stateLeased] == 0 {
		return dst
	}
	for _, e := range g.inFlight.entries {
		switch n := len(dst) - 1; {
		case !e.hasUnpinnedLease() || e.member != member || (e.mode&LeaseUnstarted != 0) != unstarted:
			continue
		case max == 0:
			return dst
		case n >= 0 && dst[n].To == e.offset && dst[n].Attempts == e.attempts && dst[n].DeliveryID == e.deliveryID &&
			dst[n].ChangelogCopyOffset == 0 && e.changelogCopyOffset == 0:
			dst[n].To++
		default:
			dst = append(dst, RecordRange{
				From: e.offset, To: e.offset + 1, Attempts: e.attempts,
				ChangelogCopyOffset: e.changelogCopyOffset, DeliveryID: e.deliveryID,
			})
		}
		max--
	}
	return dst
}

// NextLeaseOfOtherDelivery returns the offset of the first leased record in [from, to) that does not belong to the
// given delivery, or to if there is none.
func (g *Group) NextLeaseOfOtherDelivery(from, to record.Offset, deliveryID uint64) record.Offset {
	i, _ := g.inFlight.find(from)
	for ; i < len(g.inFlight.entries) && g.inFlight.entries[i].offset < to; i++ {
		if e := &g.inFlight.entries[i]; e.state == stateLeased && e.deliveryID != deliveryID {
			return e.offset
		}
	}
	return to
}

// SelectRecords appends to dst the records that a poll should receive, without changing their
// state. It selects the existing leases of p.ReclaimMemberID first, then records that are
// ready, and then new records, each in offset order. The last attempt of a record that has
// failed before is delivered alone, because the record may crash its consumer.
func (g *Group) SelectRecords(dst []RecordRange, p Poll) []RecordRange {
	firstRun := len(dst)
	add := func(e entry) (more bool) {
		if e.offset < p.ReadableOffset && e.changelogCopyOffset == 0 {
			return true
		}
		attempts := e.attempts + 1
		last := attempts > 1 && attempts >= g.MaxAttempts()
		if last && len(dst) > firstRun {
			return false
		}
		n := len(dst) - 1
		contiguous := n >= firstRun && dst[n].To == e.offset && dst[n].Attempts == attempts
		if contiguous && dst[n].ChangelogCopyOffset == 0 && e.changelogCopyOffset == 0 {
			dst[n].To++
		} else {
			dst = append(dst, RecordRange{
				From: e.offset, To: e.offset + 1, Attempts: attempts,
				ChangelogCopyOffset: e.changelogCopyOffset,
			})
		}
		p.MaxRecords--
		return !last && p.MaxRecords > 0
	}
	if p.MaxRecords <= 0 {
		return dst
	}
	if p.ReclaimMemberID != 0 {
		for _, e := range g.inFlight.entries {
			if e.offset < p.StartOffset && e.changelogCopyOffset == 0 {
				continue
			}
			if e.hasUnpinnedLease() && e.member == p.ReclaimMemberID && e.attempts < g.MaxAttempts() && !add(e) {
				return dst
			}
		}
	}
	capacity := p.MaxInFlight - g.Delivered() // for first deliveries
	if l := &g.inFlight; l.countsByState[stateReady]+l.countsByState[stateReadySolo] > 0 {
		e, i := l.nextInState(stateReady, stateReadySolo, l.firstReadyIndex)
		l.firstReadyIndex = i
		for ; e.state != stateRemoved; e, i = l.nextInState(stateReady, stateReadySolo, i+1) {
			if p.HoldsOtherRecords && e.state == stateReadySolo || e.isAdmitted && capacity <= 0 {
				continue
			}
			if e.isAdmitted {
				capacity--
			}
			if !add(e) {
				return dst
			}
		}
	}
	if n := min(p.MaxRecords, capacity); n > 0 && p.ReadableOffset <= g.NextOffset && g.NextOffset < p.EndOffset {
		to := min(p.EndOffset, g.NextOffset+record.Offset(n))
		dst = append(dst, RecordRange{From: g.NextOffset, To: to, Attempts: 1, LostBefore: g.LostBeforeNext})
	}
	return dst
}

// A State is the state machine for all consumer groups of a shard. It is derived entirely from the
// changelog.
type State struct {
	// MaxAttempts is the number of deliveries after which a record becomes a dead letter, unless
	// its group has another setting. It must be set before the first change is applied.
	MaxAttempts uint16
	// OnGroupCountChanged, if not nil, is called with delta 1 after a group was added and with delta -1
	// after a group was removed, also by Rollback and RestorePartition.
	OnGroupCountChanged func(name string, delta int)
	// CountRecords, if not nil, returns how many records a group loses with the offsets [from, to), which may have
	// gaps. It is used only to encode changes.
	CountRecords func(from, to record.Offset) uint64

	groups               map[string]*Group
	deferredSets         map[string]*deferredSet // by group; Shrink removes empty sets
	deferredBytes        int64                   // the memory of deferredSets
	uncommittedDeferrals int                     // the undo records of kind undoDefer
	peakGroups           int                     // the largest size of groups since the map was allocated
	totals               groupTotals
	lastUsedGroup        *Group       // caches the last lookup; may be nil
	undoLog              []undoRecord // undoLog[firstUncommitted:] covers the uncommitted changes, in order
	firstUncommitted     int
	oldestNeededOffset   record.Offset // caches the result of OldestNeededOffset; 0 if it must be recomputed
	releasedCopies       uint64        // counts the entries that have lost their reference to a dead letter's copy
}

// An undoRecord records one value that a change replaced, so that the change can be rolled back.
type undoRecord struct {
	changeOffset record.Offset // changelog offset of the change
	group        *Group        // nil if set is not nil
	set          *deferredSet
	kind         undoKind
	entry        entry // the previous entry, or the previous counters
	value        any   // the *Config, *deferredBlock or *Pin of the kinds that need one
}

// An undoKind identifies which part of a group an undo restores.
type undoKind uint8

const (
	undoInFlight undoKind = iota
	undoDeadLetter
	undoCounters
	undoConfig
	undoCreate    // the change created the group
	undoDelete    // the change deleted the group
	undoDefer     // the change added a deferred record
	undoUndefer   // the change removed a deferred record
	undoDropBlock // the change removed a block of deferred records
	undoPin       // the change added a pin
	undoUnpin     // the change removed a pin
)

// New returns a State without groups.
func New(maxAttempts uint16) *State {
	return &State{MaxAttempts: maxAttempts, groups: make(map[string]*Group)}
}

// add adds or replaces a group.
func (s *State) add(g *Group) {
	s.remove(g.Name)
	s.groups[g.Name] = g
	s.peakGroups = max(s.peakGroups, len(s.groups))
	s.updateTotals(g)
	if s.OnGroupCountChanged != nil {
		s.OnGroupCountChanged(g.Name, 1)
	}
}

// remove deletes a group if it exists.
func (s *State) remove(name string) {
	g := s.groups[name]
	if g == nil {
		return
	}
	delete(s.groups, name)
	s.setTotals(g, groupTotals{})
	if s.OnGroupCountChanged != nil {
		s.OnGroupCountChanged(name, -1)
	}
}

// NewGroup returns an empty group that is not part of the state yet. The caller uses it to encode
// the group's first change.
func (s *State) NewGroup(name string, next record.Offset) *Group {
	return &Group{Name: name, Partition: PartitionOf(name), NextOffset: next, Config: &Config{}, state: s}
}

// Group returns the named group, or nil if it does not exist.
func (s *State) Group(name string) *Group {
	if s.lastUsedGroup == nil || s.lastUsedGroup.Name != name {
		s.lastUsedGroup = s.groups[name]
	}
	return s.lastUsedGroup
}

// Groups returns all groups by name. The caller must not modify the map.
func (s *State) Groups() map[string]*Group { return s.groups }

// stateAfterLease returns the state of a record with the given attempt count after its lease and
// retry delay have ended.
func (g *Group) stateAfterLease(attempts uint16) entryState {
	switch {
	case attempts >= g.MaxAttempts():
		return stateAttemptsExhausted
	case attempts > 0 && attempts+1 == g.MaxAttempts():
		return stateReadySolo
	}
	return stateReady
}

// setConfig replaces the configuration, and applies a new limit of attempts to the records in flight.
func (g *Group) setConfig(c *Config) {
	g.Config = c
	g.index = nil
	for _, e := range g.inFlight.entries {
		if e.state != stateRemoved && !e.hasDeadline() && !e.isPinned {
			e.state = g.stateAfterLease(e.attempts)
			g.inFlight.put(e)
		}
	}
}

// packCounters stores NextOffset and the counts of lost records in an entry, so that an undoRecord
// needs no additional fields for them.
func (g *Group) packCounters() entry {
	return entry{
		offset: g.NextOffset, deadlineMicros: int64(g.LostRecords), changelogCopyOffset: record.Offset(g.LostBeforeNext),
		deliveryID: g.ReportedLostRecords,
	}
}

func (g *Group) restoreCounters(e entry) {
	g.NextOffset, g.LostRecords, g.LostBeforeNext = e.offset, uint64(e.deadlineMicros), uint64(e.changelogCopyOffset)
	g.ReportedLostRecords = e.deliveryID
}

// revert restores in g the value that the change replaced. g is u.group or a clone of it.
func (u *undoRecord) revert(g *Group) {
	switch u.kind {
	case undoInFlight:
		g.inFlight.put(u.entry)
	case undoDeadLetter:
		g.deadLetters.put(u.entry)
	case undoCounters:
		g.restoreCounters(u.entry)
		for i, _ := g.inFlight.find(g.NextOffset); i < len(g.inFlight.entries); i++ {
			g.inFlight.put(entry{offset: g.inFlight.entries[i].offset})
		}
	case undoConfig:
		g.setConfig(u.value.(*Config))
	case undoPin:
		g.deletePin(u.value.(*Pin))
	case undoUnpin:
		g.addPin(u.value.(*Pin))
	}
}

// uncommittedUndos returns the undos of the uncommitted changes.
func (s *State) uncommittedUndos() []undoRecord { return s.undoLog[s.firstUncommitted:] }

// Commit marks the changes below the changelog offset upTo as durable and discards their undos.
func (s *State) Commit(upTo record.Offset) {
	for _, u := range s.uncommittedUndos() {
		if u.changeOffset >= upTo {
			break
		}
		if u.kind == undoDelete || u.kind <= undoDeadLetter && u.entry.changelogCopyOffset == s.oldestNeededOffset {
			s.oldestNeededOffset = 0
		}
		if u.kind == undoDefer {
			s.uncommittedDeferrals--
		}
		s.firstUncommitted++
	}
	if s.firstUncommitted > len(s.undoLog)/2 {
		left := copy(s.undoLog, s.uncommittedUndos())
		clear(s.undoLog[left:])
		s.undoLog = s.undoLog[:left]
		s.firstUncommitted = 0
	}
}

// Rollback undoes the uncommitted changes at or after the given changelog offset.
func (s *State) Rollback(from record.Offset) {
	s.lastUsedGroup = nil
	for _, g := range s.groups {
		g.index = nil
		s.updateTotals(g)
	}
	for n := len(s.undoLog) - 1; n >= s.firstUncommitted && s.undoLog[n].changeOffset >= from; n-- {
		switch u := &s.undoLog[n]; u.kind {
		case undoCreate:
			s.remove(u.group.Name)
		case undoDelete:
			u.group.index = nil
			s.add(u.group)
		case undoDefer, undoUndefer, undoDropBlock:
			u.revertDeferred(u.set)
			s.updateDeferredBytes(u.set)
			if u.kind == undoDefer {
				s.uncommittedDeferrals--
			}
		default:
			u.revert(u.group)
			s.updateTotals(u.group)
		}
		s.undoLog[n] = undoRecord{}
		s.undoLog = s.undoLog[:n]
	}
}

// committedView returns g without its uncommitted changes, cloning it if necessary. It returns nil if
// the group's creation is uncommitted.
func (s *State) committedView(g *Group) *Group {
	pending := s.uncommittedUndos()
	if len(pending) == 0 || g.lastChangeOffset < pending[0].changeOffset {
		return g
	}
	clone := *g
	clone.inFlight, clone.deadLetters = g.inFlight.clone(), g.deadLetters.clone()
	clone.pins = g.pins.clone()
	for i := len(pending) - 1; i >= 0; i-- {
		if u := &pending[i]; u.group == g {
			if u.kind == undoCreate {
				return nil
			}
			u.revert(&clone)
		}
	}
	return &clone
}

// OldestNeededOffset returns the changelog offset of the oldest dead-letter copy that a group may
// still read. The changelog must not be trimmed beyond it. The result is the largest possible
// offset if there is no such copy.
func (s *State) OldestNeededOffset() record.Offset {
	if s.oldestNeededOffset != 0 {
		return s.oldestNeededOffset
	}
	s.oldestNeededOffset = ^record.Offset(0)
	visitEntry := func(e entry) {
		if e.changelogCopyOffset != 0 && e.state != stateRemoved {
			s.oldestNeededOffset = min(s.oldestNeededOffset, e.changelogCopyOffset)
		}
	}
	visitGroup := func(g *Group) {
		for _, l := range []*entryList{&g.inFlight, &g.deadLetters} {
			for _, e := range l.entries {
				visitEntry(e)
			}
		}
	}
	for _, g := range s.groups {
		visitGroup(g)
	}
	for _, u := range s.uncommittedUndos() {
		switch u.kind {
		case undoInFlight, undoDeadLetter:
			visitEntry(u.entry)
		case undoDelete:
			visitGroup(u.group)
		}
	}
	return s.oldestNeededOffset
}
