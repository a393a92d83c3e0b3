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
	if len(delays) == 0 || attempt >= g.fold.MaxAttempts {
		return 0
	}
	return delays[min(max(int(attempt), 1), len(delays))-1]
}

// A Group is the state of one consumer group on one shard.
type Group struct {
	Name string
	Part int           // the checkpoint partition that stores the group
	Next record.Offset // the lowest offset that has never been delivered
	// Lost counts records that were removed, for example by retention, before the group settled
	// them. Skipped counts the lost records that directly precede Next.
	Lost, Skipped uint64
	Config        *Config // never nil; replaced instead of modified

	fold    *Fold
	changed record.Offset // changelog offset of the last change
	open    list          // delivered but unsettled records, all below Next
	dead    list          // dead letters
}

// InFlight returns the number of delivered but unsettled records, and how many of these are waiting
// for redelivery or for dead-lettering.
func (g *Group) InFlight() (all, owing int) {
	n := &g.open.n
	return g.open.len(), n[owed] + n[alone] + n[spent]
}

// DeadLetterTotals returns the number of dead letters and the bytes that they are charged.
func (g *Group) Dead() (letters int, bytes int64) { return g.dead.len(), g.dead.bytes }

// Position returns the lowest unsettled offset.
func (g *Group) Position() record.Offset {
	for _, e := range g.open.entries {
		if e.state != gone {
			return e.offset
		}
	}
	return g.Next
}

// CommittedPosition returns an offset below which the named group has settled every record, even if
// all uncommitted changes are rolled back. ok is false if the group does not exist or its creation
// is uncommitted.
func (f *Fold) Finished(name string) (o record.Offset, ok bool) {
	g := f.groups[name]
	if g == nil {
		return 0, false
	}
	o = g.Position()
	for _, u := range f.pending() {
		switch {
		case u.group != g:
		case u.what == created:
			return 0, false
		case u.what == inMarks, u.what == inOpen && u.entry.state != gone:
			o = min(o, u.entry.offset)
		}
	}
	return o, true
}

// A Claim describes a record that has been delivered and is not settled.
type Claim struct {
	Attempts uint16
	Held     bool          // a consumer holds a lease until Due
	Due      int64         // end of the lease or retry delay, in Unix microseconds
	Copy     record.Offset // changelog offset of the record's copy, or 0
	Member   uint32        // the lease holder, or 0 for an anonymous consumer
	Delivery uint64        // ID of the latest delivery
	Mode     Mode          // mode of the lease, if Leased is set
}

// Claim returns the delivery state of the record at o. ok is false if the record is settled or has
// never been delivered.
func (g *Group) Claim(o record.Offset) (c Claim, ok bool) {
	e := g.open.get(o)
	return Claim{e.attempts, e.state == held, e.due, e.copy, e.member, e.delivery, e.mode}, e.state != gone
}

// A DeadLetter locates a dead-lettered record.
type Letter struct {
	Offset record.Offset `json:"offset"`
	Copy   record.Offset `json:"copy_offset"` // changelog offset of the record's copy
	Bytes  uint32        `json:"bytes"`       // size that is charged against the limit
}

// DeadLetters returns the group's dead letters in offset order.
func (g *Group) Letters() []Letter {
	all := make([]Letter, 0, g.dead.len())
	for _, e := range g.dead.entries {
		if e.state == dead {
			all = append(all, Letter{e.offset, e.copy, e.member})
		}
	}
	return all
}

// DeadLetter returns the dead letter at offset o and reports whether it exists.
func (g *Group) Letter(o record.Offset) (letter Letter, ok bool) {
	e := g.dead.get(o)
	return Letter{e.offset, e.copy, e.member}, e.state == dead
}

// Expire ends the leases and retry delays that are due at now, in Unix microseconds. It returns the
// next deadline, or 0 if there is none. It scans all records in flight, but only if a deadline may
// have passed.
func (g *Group) Lapse(now int64) int64 {
	l := &g.open
	if l.soonest == 0 || now < l.soonest {
		return l.soonest
	}
	l.soonest = 0
	for i := range l.entries {
		e := &l.entries[i]
		if e.waits() && e.due <= now {
			l.count(*e, -1)
			g.expire(e, now)
			l.count(*e, 1)
			if e.state == owed || e.state == alone {
				l.low = min(l.low, i)
			}
		}
		if e.waits() && (l.soonest == 0 || e.due < l.soonest) {
			l.soonest = e.due
		}
	}
	return l.soonest
}

// hasDeadline reports whether e changes its state at e.due.
func (e *entry) waits() bool { return e.state == held || e.state == later }

// expire ends the lease or the retry delay of e, which is due. A retry delay starts at the lease's deadline, not at
// now, so that every replica computes the same time.
func (g *Group) expire(e *entry, now int64) {
	switch {
	case e.state != held:
	case e.mode&Unstarted != 0:
		e.attempts--
		e.delivery = 0 // a late start or extension would otherwise revive the lease with too few attempts
	default:
		e.due += g.RetryDelay(e.attempts, e.mode).Microseconds()
	}
	e.mode = 0
	e.state = later
	if e.due <= now {
		e.state = g.fold.owing(e.attempts)
	}
}

// Available returns how many records polls could receive now. The arguments correspond to the
// fields End, MaxInFlight and Busy of Poll.
func (g *Group) Available(end record.Offset, inFlight int, busy bool) int {
	n := g.open.n[owed]
	if !busy {
		n += g.open.n[alone]
	}
	if room := inFlight - g.open.len(); room > 0 && g.Next < end {
		n += int(min(record.Offset(room), end-g.Next))
	}
	return n
}

// Exhausted appends to dst the offsets of up to max records that have used all attempts and must be
// dead-lettered.
func (g *Group) Spent(dst []record.Offset, max int) []record.Offset {
	if g.open.n[spent] == 0 {
		return dst
	}
	for e, i := g.open.next(spent, spent, 0); e.state == spent && max > 0; e, i = g.open.next(spent, spent, i+1) {
		dst = append(dst, e.offset)
		max--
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
	Copy record.Offset `json:"copy_offset"`
	// Skipped is the number of lost records that directly precede From.
	Skipped uint64 `json:"skipped"`
	// Delivery is the ID of the delivery, for records that are already leased.
	Delivery uint64 `json:"delivery"`
}

// A Poll describes which records a consumer may receive.
type Poll struct {
	Max      int           // largest number of records to return
	End      record.Offset // offset after the shard's last readable record
	InFlight int           // limit on the group's records in flight
	Reclaim  uint32        // a member whose existing leases are delivered first, or 0
	Busy     bool          // the consumer holds other records and cannot take an isolated record
}

// Isolated returns the number of available records that must be delivered in isolation.
func (g *Group) Alone() int { return g.open.n[alone] }

// LeasedBy appends to dst the runs that a member has leased, up to max records. unstarted selects
// either the unstarted or the started leases.
func (g *Group) Held(dst []Run, member uint32, unstarted bool, max int) []Run {
	if g.open.n[held] == 0 {
		return dst
	}
	for _, e := range g.open.entries {
		switch n := len(dst) - 1; {
		case e.state != held || e.member != member || (e.mode&Unstarted != 0) != unstarted:
			continue
		case max == 0:
			return dst
		case n >= 0 && dst[n].To == e.offset && dst[n].Attempts == e.attempts && dst[n].Delivery == e.delivery &&
			dst[n].Copy == 0 && e.copy == 0:
			dst[n].To++
		default:
			dst = append(dst, Run{
				From: e.offset, To: e.offset + 1, Attempts: e.attempts, Copy: e.copy, Delivery: e.delivery,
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
	begun := len(dst)
	take := func(e entry) (more bool) {
		attempts := e.attempts + 1
		last := attempts > 1 && attempts >= g.fold.MaxAttempts
		if last && len(dst) > begun {
			return false
		}
		n := len(dst) - 1
		contiguous := n >= begun && dst[n].To == e.offset && dst[n].Attempts == attempts
		if contiguous && dst[n].Copy == 0 && e.copy == 0 {
			dst[n].To++
		} else {
			dst = append(dst, Run{From: e.offset, To: e.offset + 1, Attempts: attempts, Copy: e.copy})
		}
		p.Max--
		return !last && p.Max > 0
	}
	if p.Max <= 0 {
		return dst
	}
	if p.Reclaim != 0 {
		for _, e := range g.open.entries {
			if e.state == held && e.member == p.Reclaim && e.attempts < g.fold.MaxAttempts && !take(e) {
				return dst
			}
		}
	}
	if l := &g.open; l.n[owed]+l.n[alone] > 0 {
		e, i := l.next(owed, alone, l.low)
		l.low = i
		for ; e.state != gone; e, i = l.next(owed, alone, i+1) {
			if !(p.Busy && e.state == alone) && !take(e) {
				return dst
			}
		}
	}
	if n := min(p.Max, p.InFlight-g.open.len()); n > 0 && g.Next < p.End {
		to := min(p.End, g.Next+record.Offset(n))
		dst = append(dst, Run{From: g.Next, To: to, Attempts: 1, Skipped: g.Skipped})
	}
	return dst
}

// A State is the state machine for all consumer groups of a shard. It is derived entirely from the
// changelog.
type Fold struct {
	// MaxAttempts is the number of deliveries after which a record becomes a dead letter. It must
	// be set before the first change is applied.
	MaxAttempts uint16

	groups map[string]*Group
	total  *atomic.Int64 // see CountIn; may be nil
	recent *Group        // caches the last lookup; may be nil
	undos  []undo        // undos[committedUndos:] belong to uncommitted changes, in order
	stands int
	oldest record.Offset // caches the result of OldestCopy; 0 if it must be recomputed
}

// An undo records one value that a change replaced, so that the change can be rolled back.
type undo struct {
	at     record.Offset // changelog offset of the change
	group  *Group
	what   replaced
	entry  entry // the previous entry, or the previous counters
	config *Config
}

// An undoKind identifies which part of a group an undo restores.
type replaced uint8

const (
	inOpen replaced = iota
	inDead
	inMarks
	inConfig
	created // the change created the group
	// the change deleted the group
	deleted
)

// New returns a State without groups.
func New(maxAttempts uint16) *Fold {
	return &Fold{MaxAttempts: maxAttempts, groups: make(map[string]*Group)}
}

// CountIn moves the number of groups from the previous counter to total, and keeps total up to date
// afterwards. Several states may share a counter. With nil, the groups are no longer counted.
func (f *Fold) CountIn(total *atomic.Int64) {
	f.count(-len(f.groups))
	f.total = total
	f.count(len(f.groups))
}

func (f *Fold) count(delta int) {
	if f.total != nil {
		f.total.Add(int64(delta))
	}
}

// add adds or replaces a group.
func (f *Fold) add(g *Group) {
	before := len(f.groups)
	f.groups[g.Name] = g
	f.count(len(f.groups) - before)
}

// remove deletes a group if it exists.
func (f *Fold) remove(name string) {
	before := len(f.groups)
	delete(f.groups, name)
	f.count(len(f.groups) - before)
}

// NewGroup returns an empty group that is not part of the state yet. The caller uses it to encode
// the group's first change.
func (f *Fold) Blank(name string, next record.Offset) *Group {
	return &Group{Name: name, Part: PartOf(name), Next: next, Config: &Config{}, fold: f}
}

// Group returns the named group, or nil if it does not exist.
func (f *Fold) Group(name string) *Group {
	if f.recent == nil || f.recent.Name != name {
		f.recent = f.groups[name]
	}
	return f.recent
}

// Groups returns all groups by name. The caller must not modify the map.
func (f *Fold) Groups() map[string]*Group { return f.groups }

// availableState returns the state of a record with the given attempt count after its lease and
// retry delay have ended.
func (f *Fold) owing(attempts uint16) state {
	switch {
	case attempts >= f.MaxAttempts:
		return spent
	case attempts > 0 && attempts+1 == f.MaxAttempts:
		return alone
	}
	return owed
}

// counters packs Next, Lost and Skipped into an entry, so that an undo needs no additional fields.
func (g *Group) marks() entry {
	return entry{offset: g.Next, due: int64(g.Lost), copy: record.Offset(g.Skipped)}
}

func (g *Group) setMarks(e entry) {
	g.Next, g.Lost, g.Skipped = e.offset, uint64(e.due), uint64(e.copy)
}

// revert restores the replaced value in g, which is u.group or a clone of it.
func (u *undo) revert(g *Group) {
	switch u.what {
	case inOpen:
		g.open.put(u.entry)
	case inDead:
		g.dead.put(u.entry)
	case inMarks:
		g.setMarks(u.entry)
		for i, _ := g.open.find(g.Next); i < len(g.open.entries); i++ {
			g.open.put(entry{offset: g.open.entries[i].offset})
		}
	case inConfig:
		g.Config = u.config
	}
}

// pending returns the undos of the uncommitted changes.
func (f *Fold) pending() []undo { return f.undos[f.stands:] }

// Commit marks the changes below the changelog offset upTo as durable and discards their undos.
func (f *Fold) Commit(upTo record.Offset) {
	for _, u := range f.pending() {
		if u.at >= upTo {
			break
		}
		if u.what == deleted || u.what <= inDead && u.entry.copy == f.oldest {
			f.oldest = 0
		}
		f.stands++
	}
	if f.stands > len(f.undos)/2 {
		left := copy(f.undos, f.pending())
		clear(f.undos[left:])
		f.undos = f.undos[:left]
		f.stands = 0
	}
}

// Rollback undoes the uncommitted changes at and above the changelog offset from.
func (f *Fold) Rollback(from record.Offset) {
	f.recent = nil
	for n := len(f.undos) - 1; n >= f.stands && f.undos[n].at >= from; n-- {
		switch u := &f.undos[n]; u.what {
		case created:
			f.remove(u.group.Name)
		case deleted:
			f.add(u.group)
		default:
			u.revert(u.group)
		}
		f.undos[n] = undo{}
		f.undos = f.undos[:n]
	}
}

// committed returns g without its uncommitted changes, cloning it if necessary. It returns nil if
// the group's creation is uncommitted.
func (f *Fold) committed(g *Group) *Group {
	pending := f.pending()
	if len(pending) == 0 || g.changed < pending[0].at {
		return g
	}
	was := *g
	was.open, was.dead = g.open.clone(), g.dead.clone()
	for i := len(pending) - 1; i >= 0; i-- {
		if u := &pending[i]; u.group == g {
			if u.what == created {
				return nil
			}
			u.revert(&was)
		}
	}
	return &was
}

// OldestCopy returns the lowest changelog offset that holds a record copy which may still be
// needed. The changelog must not be trimmed beyond it. It returns the largest possible offset if
// there is no such copy.
func (f *Fold) Oldest() record.Offset {
	if f.oldest != 0 {
		return f.oldest
	}
	f.oldest = ^record.Offset(0)
	look := func(e entry) {
		if e.copy != 0 && e.state != gone {
			f.oldest = min(f.oldest, e.copy)
		}
	}
	each := func(g *Group) {
		for _, l := range []*list{&g.open, &g.dead} {
			for _, e := range l.entries {
				look(e)
			}
		}
	}
	for _, g := range f.groups {
		each(g)
	}
	for _, u := range f.pending() {
		switch u.what {
		case inOpen, inDead:
			look(u.entry)
		case deleted:
			each(u.group)
		}
	}
	return f.oldest
}
