package queue

import (
	"sync/atomic"
	"time"

	"felix/wal/record"
)

// Config holds the settings of one consumer group.
type Config struct {
	// MaxInFlight limits the group's unsettled records in each shard. Zero selects the broker's
	// limit, which it may not exceed. With 1, a shard's records are processed strictly in order, and
	// each delivery is committed before the consumer receives it.
	MaxInFlight uint32 `json:"max_in_flight"`
	// RetryDelays lists how long a record waits after its first, second and later failed attempts.
	// The last delay applies to all further attempts. An attempt fails when the consumer sends a nack
	// without a delay, when the lease expires, or when the consumer closes. If the list is empty,
	// leases with the mode Backoff use defaultBackoff, and other records do not wait.
	RetryDelays []time.Duration `json:"retry_delays_ns"`
}

// defaultBackoff spreads the default five attempts over 15 s, so that a short outage of a dependency causes no dead
// letters.
var defaultBackoff = []time.Duration{
	time.Second, 2 * time.Second, 4 * time.Second, 8 * time.Second, 16 * time.Second, 32 * time.Second, time.Minute,
}

// RetryDelay returns the delay after a failed attempt, counted from 1. It is 0 after the last attempt, because the
// record then becomes a dead letter.
func (g *Group) RetryDelay(attempt uint16, mode Mode) time.Duration {
	delays := g.Config.RetryDelays
	if len(delays) == 0 && mode&Backoff != 0 {
		delays = defaultBackoff
	}
	if len(delays) == 0 || attempt >= g.state.MaxAttempts {
		return 0
	}
	return delays[min(max(int(attempt), 1), len(delays))-1]
}

// A Group is the state of one consumer group on one shard.
type Group struct {
	Name      string
	Partition int           // the checkpoint partition that stores the group
	Next      record.Offset // the lowest offset that has never been delivered
	// Lost counts records that were removed, for example by retention, before the group settled
	// them. Skipped counts the lost records that directly precede Next.
	Lost, Skipped uint64
	Config        *Config // never nil; replaced instead of modified

	state      *State
	lastChange record.Offset // changelog offset of the last change
	inFlight   list          // delivered but unsettled records, all below Next
	dead       list          // dead letters
}

// MaxInFlight returns the number of delivered but unsettled records, and how many of these are waiting
// for redelivery or for dead-lettering.
func (g *Group) InFlight() (all, waiting int) {
	n := &g.inFlight.counts
	return g.inFlight.len(), n[ready] + n[isolated] + n[exhausted]
}

// DeadLetterTotals returns the number of dead letters and the bytes that they are charged.
func (g *Group) DeadLetterTotals() (letters int, bytes int64) { return g.dead.len(), g.dead.bytes }

// Position returns the lowest unsettled offset.
func (g *Group) Position() record.Offset {
	for _, e := range g.inFlight.entries {
		if e.state != removed {
			return e.offset
		}
	}
	return g.Next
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
	for _, u := range s.pending() {
		switch {
		case u.group != g:
		case u.kind == undoCreate:
			return 0, false
		case u.kind == undoCounters, u.kind == undoInFlight && u.entry.state != removed:
			o = min(o, u.entry.offset)
		}
	}
	return o, true
}

// A Claim describes a record that has been delivered and is not settled.
type Claim struct {
	Attempts   uint16
	Leased     bool          // a consumer holds a lease until Due
	Due        int64         // end of the lease or retry delay, in Unix microseconds
	CopyOffset record.Offset // changelog offset of the record's copy, or 0
	Member     uint32        // the lease holder, or 0 for an anonymous consumer
	Delivery   uint64        // ID of the latest delivery
	Mode       Mode          // mode of the lease, if Leased is set
}

// Claim returns the delivery state of the record at o. ok is false if the record is settled or has
// never been delivered.
func (g *Group) Claim(o record.Offset) (c Claim, ok bool) {
	e := g.inFlight.get(o)
	return Claim{e.attempts, e.state == leased, e.due, e.copyOffset, e.member, e.delivery, e.mode}, e.state != removed
}

// A DeadLetter locates a dead-lettered record.
type DeadLetter struct {
	Offset     record.Offset `json:"offset"`
	CopyOffset record.Offset `json:"copy_offset"` // changelog offset of the record's copy
	Bytes      uint32        `json:"bytes"`       // size that is charged against the limit
}

// DeadLetters returns the group's dead letters in offset order.
func (g *Group) DeadLetters() []DeadLetter {
	all := make([]DeadLetter, 0, g.dead.len())
	for _, e := range g.dead.entries {
		if e.state == dead {
			all = append(all, DeadLetter{e.offset, e.copyOffset, e.member})
		}
	}
	return all
}

// DeadLetter returns the dead letter at offset o and reports whether it exists.
func (g *Group) DeadLetter(o record.Offset) (letter DeadLetter, ok bool) {
	e := g.dead.get(o)
	return DeadLetter{e.offset, e.copyOffset, e.member}, e.state == dead
}

// Expire ends the leases and retry delays that are due at now, in Unix microseconds. It returns the
// next deadline, or 0 if there is none. It scans all records in flight, but only if a deadline may
// have passed.
func (g *Group) Expire(now int64) int64 {
	l := &g.inFlight
	if l.nextDeadline == 0 || now < l.nextDeadline {
		return l.nextDeadline
	}
	l.nextDeadline = 0
	for i := range l.entries {
		e := &l.entries[i]
		if e.hasDeadline() && e.due <= now {
			l.count(*e, -1)
			g.expire(e, now)
			l.count(*e, 1)
			if e.state == ready || e.state == isolated {
				l.firstReady = min(l.firstReady, i)
			}
		}
		if e.hasDeadline() && (l.nextDeadline == 0 || e.due < l.nextDeadline) {
			l.nextDeadline = e.due
		}
	}
	return l.nextDeadline
}

// hasDeadline reports whether e changes its state at e.due.
func (e *entry) hasDeadline() bool { return e.state == leased || e.state == delayed }

// expire ends the lease or the retry delay of e, which is due. A retry delay starts at the lease's deadline, not at
// now, so that every replica computes the same time.
func (g *Group) expire(e *entry, now int64) {
	switch {
	case e.state != leased:
	case e.mode&Unstarted != 0:
		e.attempts--
		e.delivery = 0 // a late start or extension would otherwise revive the lease with too few attempts
	default:
		e.due += g.RetryDelay(e.attempts, e.mode).Microseconds()
	}
	e.mode = 0
	e.state = delayed
	if e.due <= now {
		e.state = g.state.availableState(e.attempts)
	}
}

// Available returns how many records polls could receive now. The arguments correspond to the
// fields End, MaxInFlight and Busy of Poll.
func (g *Group) Available(end record.Offset, maxInFlight int, busy bool) int {
	n := g.inFlight.counts[ready]
	if !busy {
		n += g.inFlight.counts[isolated]
	}
	if capacity := maxInFlight - g.inFlight.len(); capacity > 0 && g.Next < end {
		n += int(min(record.Offset(capacity), end-g.Next))
	}
	return n
}

// Exhausted appends to dst the offsets of up to max records that have used all attempts and must be
// dead-lettered.
func (g *Group) Exhausted(dst []record.Offset, max int) []record.Offset {
	if g.inFlight.counts[exhausted] == 0 {
		return dst
	}
	e, i := g.inFlight.next(exhausted, exhausted, 0)
	for ; e.state == exhausted && max > 0; max-- {
		dst = append(dst, e.offset)
		e, i = g.inFlight.next(exhausted, exhausted, i+1)
	}
	return dst
}

// A Run is a range of consecutive records with the same attempt count, which includes the current
// delivery.
type Run struct {
	From     record.Offset `json:"from"`
	To       record.Offset `json:"to"`
	Attempts uint16        `json:"attempts"`
	// CopyOffset is the changelog offset of a redriven record's copy, or 0. Such a run has one record.
	CopyOffset record.Offset `json:"copy_offset"`
	// Skipped is the number of lost records that directly precede From.
	Skipped uint64 `json:"skipped"`
	// Delivery is the ID of the delivery, for records that are already leased.
	Delivery uint64 `json:"delivery"`
}

// A Poll describes which records a consumer may receive.
type Poll struct {
	MaxRecords  int           // largest number of records to return
	End         record.Offset // offset after the shard's last readable record
	MaxInFlight int           // limit on the group's records in flight
	Reclaim     uint32        // a member whose existing leases are delivered first, or 0
	Busy        bool          // the consumer holds other records and cannot take an isolated record
}

// Isolated returns the number of available records that must be delivered in isolation.
func (g *Group) Isolated() int { return g.inFlight.counts[isolated] }

// LeasedBy appends to dst the runs that a member has leased, up to max records. unstarted selects
// either the unstarted or the started leases.
func (g *Group) LeasedBy(dst []Run, member uint32, unstarted bool, max int) []Run {
	if g.inFlight.counts[leased] == 0 {
		return dst
	}
	for _, e := range g.inFlight.entries {
		switch n := len(dst) - 1; {
		case e.state != leased || e.member != member || (e.mode&Unstarted != 0) != unstarted:
			continue
		case max == 0:
			return dst
		case n >= 0 && dst[n].To == e.offset && dst[n].Attempts == e.attempts && dst[n].Delivery == e.delivery &&
			dst[n].CopyOffset == 0 && e.copyOffset == 0:
			dst[n].To++
		default:
			dst = append(dst, Run{
				From: e.offset, To: e.offset + 1, Attempts: e.attempts, CopyOffset: e.copyOffset, Delivery: e.delivery,
			})
		}
		max--
	}
	return dst
}

// Plan appends to dst the records that a poll should receive, without changing their state. It
// selects the leases of p.Reclaim first, then records that await redelivery, and then new records,
// each in offset order. The last attempt of a record that has failed before is delivered in
// isolation, because the record may crash its consumer.
func (g *Group) Plan(dst []Run, p Poll) []Run {
	firstRun := len(dst)
	add := func(e entry) (more bool) {
		attempts := e.attempts + 1
		last := attempts > 1 && attempts >= g.state.MaxAttempts
		if last && len(dst) > firstRun {
			return false
		}
		n := len(dst) - 1
		contiguous := n >= firstRun && dst[n].To == e.offset && dst[n].Attempts == attempts
		if contiguous && dst[n].CopyOffset == 0 && e.copyOffset == 0 {
			dst[n].To++
		} else {
			dst = append(dst, Run{From: e.offset, To: e.offset + 1, Attempts: attempts, CopyOffset: e.copyOffset})
		}
		p.MaxRecords--
		return !last && p.MaxRecords > 0
	}
	if p.MaxRecords <= 0 {
		return dst
	}
	if p.Reclaim != 0 {
		for _, e := range g.inFlight.entries {
			if e.state == leased && e.member == p.Reclaim && e.attempts < g.state.MaxAttempts && !add(e) {
				return dst
			}
		}
	}
	if l := &g.inFlight; l.counts[ready]+l.counts[isolated] > 0 {
		e, i := l.next(ready, isolated, l.firstReady)
		l.firstReady = i
		for ; e.state != removed; e, i = l.next(ready, isolated, i+1) {
			if !(p.Busy && e.state == isolated) && !add(e) {
				return dst
			}
		}
	}
	if n := min(p.MaxRecords, p.MaxInFlight-g.inFlight.len()); n > 0 && g.Next < p.End {
		to := min(p.End, g.Next+record.Offset(n))
		dst = append(dst, Run{From: g.Next, To: to, Attempts: 1, Skipped: g.Skipped})
	}
	return dst
}

// A State is the state machine for all consumer groups of a shard. It is derived entirely from the
// changelog.
type State struct {
	// MaxAttempts is the number of deliveries after which a record becomes a dead letter. It must
	// be set before the first change is applied.
	MaxAttempts uint16

	groups         map[string]*Group
	total          *atomic.Int64 // see CountIn; may be nil
	recent         *Group        // caches the last lookup; may be nil
	undos          []undo        // undos[committedUndos:] belong to uncommitted changes, in order
	committedUndos int
	oldestCopy     record.Offset // caches the result of OldestCopy; 0 if it must be recomputed
}

// An undo records one value that a change replaced, so that the change can be rolled back.
type undo struct {
	changeOffset record.Offset // changelog offset of the change
	group        *Group
	kind         undoKind
	entry        entry // the previous entry, or the previous counters
	config       *Config
}

// An undoKind identifies which part of a group an undo restores.
type undoKind uint8

const (
	undoInFlight undoKind = iota
	undoDeadLetter
	undoCounters
	undoConfig
	undoCreate // the change created the group
	// the change deleted the group
	undoDelete
)

// New returns a State without groups.
func New(maxAttempts uint16) *State {
	return &State{MaxAttempts: maxAttempts, groups: make(map[string]*Group)}
}

// CountIn moves the number of groups from the previous counter to total, and keeps total up to date
// afterwards. Several states may share a counter. With nil, the groups are no longer counted.
func (s *State) CountIn(total *atomic.Int64) {
	s.count(-len(s.groups))
	s.total = total
	s.count(len(s.groups))
}

func (s *State) count(delta int) {
	if s.total != nil {
		s.total.Add(int64(delta))
	}
}

// add adds or replaces a group.
func (s *State) add(g *Group) {
	before := len(s.groups)
	s.groups[g.Name] = g
	s.count(len(s.groups) - before)
}

// remove deletes a group if it exists.
func (s *State) remove(name string) {
	before := len(s.groups)
	delete(s.groups, name)
	s.count(len(s.groups) - before)
}

// NewGroup returns an empty group that is not part of the state yet. The caller uses it to encode
// the group's first change.
func (s *State) NewGroup(name string, next record.Offset) *Group {
	return &Group{Name: name, Partition: PartitionOf(name), Next: next, Config: &Config{}, state: s}
}

// Group returns the named group, or nil if it does not exist.
func (s *State) Group(name string) *Group {
	if s.recent == nil || s.recent.Name != name {
		s.recent = s.groups[name]
	}
	return s.recent
}

// Groups returns all groups by name. The caller must not modify the map.
func (s *State) Groups() map[string]*Group { return s.groups }

// availableState returns the state of a record with the given attempt count after its lease and
// retry delay have ended.
func (s *State) availableState(attempts uint16) entryState {
	switch {
	case attempts >= s.MaxAttempts:
		return exhausted
	case attempts > 0 && attempts+1 == s.MaxAttempts:
		return isolated
	}
	return ready
}

// counters packs Next, Lost and Skipped into an entry, so that an undo needs no additional fields.
func (g *Group) counters() entry {
	return entry{offset: g.Next, due: int64(g.Lost), copyOffset: record.Offset(g.Skipped)}
}

func (g *Group) restoreCounters(e entry) {
	g.Next, g.Lost, g.Skipped = e.offset, uint64(e.due), uint64(e.copyOffset)
}

// revert restores the replaced value in g, which is u.group or a clone of it.
func (u *undo) revert(g *Group) {
	switch u.kind {
	case undoInFlight:
		g.inFlight.put(u.entry)
	case undoDeadLetter:
		g.dead.put(u.entry)
	case undoCounters:
		g.restoreCounters(u.entry)
		for i, _ := g.inFlight.find(g.Next); i < len(g.inFlight.entries); i++ {
			g.inFlight.put(entry{offset: g.inFlight.entries[i].offset})
		}
	case undoConfig:
		g.Config = u.config
	}
}

// pending returns the undos of the uncommitted changes.
func (s *State) pending() []undo { return s.undos[s.committedUndos:] }

// Commit marks the changes below the changelog offset upTo as durable and discards their undos.
func (s *State) Commit(upTo record.Offset) {
	for _, u := range s.pending() {
		if u.changeOffset >= upTo {
			break
		}
		if u.kind == undoDelete || u.kind <= undoDeadLetter && u.entry.copyOffset == s.oldestCopy {
			s.oldestCopy = 0
		}
		s.committedUndos++
	}
	if s.committedUndos > len(s.undos)/2 {
		left := copy(s.undos, s.pending())
		clear(s.undos[left:])
		s.undos = s.undos[:left]
		s.committedUndos = 0
	}
}

// Rollback undoes the uncommitted changes at and above the changelog offset from.
func (s *State) Rollback(from record.Offset) {
	s.recent = nil
	for n := len(s.undos) - 1; n >= s.committedUndos && s.undos[n].changeOffset >= from; n-- {
		switch u := &s.undos[n]; u.kind {
		case undoCreate:
			s.remove(u.group.Name)
		case undoDelete:
			s.add(u.group)
		default:
			u.revert(u.group)
		}
		s.undos[n] = undo{}
		s.undos = s.undos[:n]
	}
}

// committed returns g without its uncommitted changes, cloning it if necessary. It returns nil if
// the group's creation is uncommitted.
func (s *State) committed(g *Group) *Group {
	pending := s.pending()
	if len(pending) == 0 || g.lastChange < pending[0].changeOffset {
		return g
	}
	clone := *g
	clone.inFlight, clone.dead = g.inFlight.clone(), g.dead.clone()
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

// OldestCopy returns the lowest changelog offset that holds a record copy which may still be
// needed. The changelog must not be trimmed beyond it. It returns the largest possible offset if
// there is no such copy.
func (s *State) OldestCopy() record.Offset {
	if s.oldestCopy != 0 {
		return s.oldestCopy
	}
	s.oldestCopy = ^record.Offset(0)
	visitEntry := func(e entry) {
		if e.copyOffset != 0 && e.state != removed {
			s.oldestCopy = min(s.oldestCopy, e.copyOffset)
		}
	}
	visitGroup := func(g *Group) {
		for _, l := range []*list{&g.inFlight, &g.dead} {
			for _, e := range l.entries {
				visitEntry(e)
			}
		}
	}
	for _, g := range s.groups {
		visitGroup(g)
	}
	for _, u := range s.pending() {
		switch u.kind {
		case undoInFlight, undoDeadLetter:
			visitEntry(u.entry)
		case undoDelete:
			visitGroup(u.group)
		}
	}
	return s.oldestCopy
}
