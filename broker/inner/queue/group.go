package queue

import (
	"sync/atomic"
	"time"

	"felix/wal/record"
)

// Config is what a group can have of its own.
type Config struct {
	// MaxInFlight bounds the unsettled records of the group in each shard. Zero means the broker's limit, which it may
	// not exceed. With 1 a shard's records are worked off strictly in order, and a hand-out is committed before anybody
	// sees it.
	MaxInFlight uint32 `json:"max_in_flight"`
	// RetryDelays say how long a record waits after its first, second, ... failed attempt. The last delay applies to
	// all further attempts. An attempt fails by a nack that names no delay, by the expiry of its lease, or when its
	// consumer closes. Without delays, leases with the mode Backoff use defaultBackoff and others do not wait.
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

// A Group is one consumer group of a shard.
type Group struct {
	Name string
	Part int           // PartOf(Name)
	Next record.Offset // the first record that was never handed out
	// Lost counts records that were gone before they were finished, Skipped those of them just below Next.
	Lost, Skipped uint64
	Config        *Config // never nil, never changed

	fold    *Fold
	changed record.Offset // the last change
	open    list          // what was handed out and is not finished. Invariant: all below Next
	dead    list          // dead letters
}

// InFlight returns how many records were handed out and are not finished, and how many of them are owed to the next
// poll or wait to become dead letters.
func (g *Group) InFlight() (all, owing int) {
	n := &g.open.n
	return g.open.len(), n[owed] + n[alone] + n[spent]
}

// Dead returns how many dead letters there are, and what they count.
func (g *Group) Dead() (letters int, bytes int64) { return g.dead.len(), g.dead.bytes }

// Position returns the offset below which every record is finished.
func (g *Group) Position() record.Offset {
	for _, e := range g.open.entries {
		if e.state != gone {
			return e.offset
		}
	}
	return g.Next
}

// Finished returns an offset below which a group has finished every record, also if its pending changes are undone.
// Without ok there is no such group.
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

// A Claim is a record that was handed out and is not finished.
type Claim struct {
	Attempts uint16
	Held     bool          // by a consumer, until Due
	Due      int64         // when it is owed
	Copy     record.Offset // the change that has a copy of it; 0 for none
	Member   uint32        // who holds it; 0 for nobody with a name
	Delivery uint64        // names its last hand-out, as AppendClaim was told
	Mode     Mode          // of the lease, while Held
}

// Claim returns what is known of a record. Without ok it is finished, or was never handed out.
func (g *Group) Claim(o record.Offset) (c Claim, ok bool) {
	e := g.open.get(o)
	return Claim{e.attempts, e.state == held, e.due, e.copy, e.member, e.delivery, e.mode}, e.state != gone
}

// A Letter is a dead letter.
type Letter struct {
	Offset record.Offset `json:"offset"`
	Copy   record.Offset `json:"copy_offset"` // the change that has it
	Bytes  uint32        `json:"bytes"`       // that it counts
}

// Letters returns the dead letters, lowest offset first.
func (g *Group) Letters() []Letter {
	all := make([]Letter, 0, g.dead.len())
	for _, e := range g.dead.entries {
		if e.state == dead {
			all = append(all, Letter{e.offset, e.copy, e.member})
		}
	}
	return all
}

// Letter returns the dead letter at an offset.
func (g *Group) Letter(o record.Offset) (letter Letter, ok bool) {
	e := g.dead.get(o)
	return Letter{e.offset, e.copy, e.member}, e.state == dead
}

// Lapse expires the leases and retry delays that are due at now (see expire). It returns when it is to be called again, 0 for
// not before the next change. When something may be due it walks all that is in flight.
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

// waits reports whether e changes its state at e.due.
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

// Available returns how many records polls could get now; busy is that of Poll.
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

// Spent appends to dst up to max records that are to become dead letters.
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

// A Run is records side by side that a poll gets, with the same number of attempts, this one included.
type Run struct {
	From     record.Offset `json:"from"`
	To       record.Offset `json:"to"`
	Attempts uint16        `json:"attempts"`
	Copy     record.Offset `json:"copy_offset"` // of the one record: the change that has a copy of it; 0 for none
	Skipped  uint64        `json:"skipped"`     // offsets just below From that were gone before they were finished
	Delivery uint64        `json:"delivery"`    // of what was handed out: names that
}

// A Poll says what somebody may get.
type Poll struct {
	Max      int           // records
	End      record.Offset // one past the last record there is
	InFlight int           // records that may be in flight
	Reclaim  uint32        // the member whose claims come first; 0 for none
	Busy     bool          // who asks holds other records, and gets none that is handed out alone
}

// Alone returns how many records are owed that are handed out alone.
func (g *Group) Alone() int { return g.open.n[alone] }

// Held appends to dst runs of up to max records that a member holds, either the unstarted or the started ones.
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
			dst = append(dst, Run{From: e.offset, To: e.offset + 1, Attempts: e.attempts, Copy: e.copy, Delivery: e.delivery})
		}
		max--
	}
	return dst
}

// Plan appends to dst what a poll gets: claims that its member holds, then what is owed, then new records, each with
// the lowest offsets first. A last attempt that is not the first is handed out alone: it may take its consumer down,
// and whatever else that holds. Nothing changes.
func (g *Group) Plan(dst []Run, p Poll) []Run {
	begun := len(dst)
	take := func(e entry) (more bool) {
		attempts := e.attempts + 1
		last := attempts > 1 && attempts >= g.fold.MaxAttempts
		if last && len(dst) > begun {
			return false
		}
		if n := len(dst) - 1; n >= begun && dst[n].To == e.offset && dst[n].Attempts == attempts && dst[n].Copy == 0 && e.copy == 0 {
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

// A Fold is the groups of a shard. It follows from the changes of a log alone.
type Fold struct {
	// MaxAttempts is how often a record is handed out before it is spent. It is set before the first change.
	MaxAttempts uint16

	groups map[string]*Group
	total  *atomic.Int64 // see CountIn; may be nil
	recent *Group        // that was looked for last; nil when there is none
	undos  []undo        // undos[stands:] is what the changes have replaced that are not committed, in their order
	stands int
	oldest record.Offset // no change before it has a copy that is needed; 0 when it has to be looked for
}

// An undo is one thing that a change has replaced.
type undo struct {
	at     record.Offset // the change
	group  *Group
	what   replaced
	entry  entry // of open and dead; of marks their numbers
	config *Config
}

type replaced uint8

const (
	inOpen replaced = iota
	inDead
	inMarks
	inConfig
	created // the group
	deleted
)

// New returns a shard without groups.
func New(maxAttempts uint16) *Fold {
	return &Fold{MaxAttempts: maxAttempts, groups: make(map[string]*Group)}
}

// CountIn moves the groups of f from their previous counter to total, and keeps total up to date
// from then on. Several folds may share a counter. With nil, the groups are no longer counted.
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

// Blank returns a group that is not there yet, to plan its first change.
func (f *Fold) Blank(name string, next record.Offset) *Group {
	return &Group{Name: name, Part: PartOf(name), Next: next, Config: &Config{}, fold: f}
}

// Group returns a group, nil when there is none.
func (f *Fold) Group(name string) *Group {
	if f.recent == nil || f.recent.Name != name {
		f.recent = f.groups[name]
	}
	return f.recent
}

// Groups returns all groups by name, for reading.
func (f *Fold) Groups() map[string]*Group { return f.groups }

// owing is the state of a record that nobody holds any more.
func (f *Fold) owing(attempts uint16) state {
	switch {
	case attempts >= f.MaxAttempts:
		return spent
	case attempts > 0 && attempts+1 == f.MaxAttempts:
		return alone
	}
	return owed
}

// marks are the numbers of the group itself, in the shape of an entry.
func (g *Group) marks() entry {
	return entry{offset: g.Next, due: int64(g.Lost), copy: record.Offset(g.Skipped)}
}

func (g *Group) setMarks(e entry) {
	g.Next, g.Lost, g.Skipped = e.offset, uint64(e.due), uint64(e.copy)
}

// revert takes back what u has replaced in g, which is its group or a copy of that.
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

// pending are the undos of what is not committed.
func (f *Fold) pending() []undo { return f.undos[f.stands:] }

// Commit says that the changes below upTo stand.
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
		f.undos, f.stands = f.undos[:left], 0
	}
}

// Rollback undoes the changes from an offset on.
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

// committed returns g without the changes that are pending: a copy where there are some, nil when it was not there.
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

// Oldest returns the oldest change that has a copy of a record somebody may still ask for; the largest offset when none
// has.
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
