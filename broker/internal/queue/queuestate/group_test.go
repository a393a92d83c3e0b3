package queuestate

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/wal/record"
)

const maxAttempts = 3

// A modelGroup is a simple reference implementation of Group that uses maps.
type modelGroup struct {
	next          record.Offset
	lost, skipped uint64
	open          map[record.Offset]modelClaim
	dead          map[record.Offset]record.Offset // changelog offset of each copy
	inFlight      uint32
}

type modelClaim struct {
	attempts uint16
	due      int64
	held     bool
	member   uint32
	copy     record.Offset
	delivery uint64
}

func (g *modelGroup) clone() *modelGroup {
	c := *g
	c.open, c.dead = maps.Clone(g.open), maps.Clone(g.dead)
	return &c
}

// A scenario applies the same random changes to a State and to the model.
type scenario struct {
	t      *testing.T
	rng    *rand.Rand
	state  *State
	groups map[string]*modelGroup
	now    int64
	log    [][]byte
	before []map[string]*modelGroup // the groups before each change
}

func newScenario(t *testing.T, seed uint64) *scenario {
	return &scenario{t: t, rng: rand.New(rand.NewPCG(seed, 3)), state: New(maxAttempts), groups: map[string]*modelGroup{}}
}

// show formats the groups at the given time for comparison.
func show(groups map[string]*modelGroup, now int64) string {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		g := groups[name]
		fmt.Fprintf(&b, "%s next %d lost %d skipped %d most %d:", name, g.next, g.lost, g.skipped, g.inFlight)
		for _, o := range slices.Sorted(maps.Keys(g.open)) {
			c := g.open[o]
			fmt.Fprintf(&b, " %d/%d of %d", o, c.attempts, c.delivery)
			if c.due > now {
				fmt.Fprintf(&b, " due %d by %d %v", c.due, c.member, c.held)
			}
			if c.copy != 0 {
				fmt.Fprintf(&b, " copy %d", c.copy)
			}
		}
		for _, o := range slices.Sorted(maps.Keys(g.dead)) {
			fmt.Fprintf(&b, " dead %d at %d", o, g.dead[o])
		}
		b.WriteByte('\n')
	}
	return b.String()
}

// view converts the groups of a State to the model's representation.
func view(f *State, now int64) map[string]*modelGroup {
	groups := map[string]*modelGroup{}
	for name, g := range f.Groups() {
		g.ExpireLeases(now)
		s := &modelGroup{g.NextOffset, g.LostRecords, g.LostBeforeNext, map[record.Offset]modelClaim{}, map[record.Offset]record.Offset{}, g.Config.MaxInFlight}
		for _, e := range g.inFlight.entries {
			if e.state == stateRemoved {
				continue
			}
			c := modelClaim{attempts: e.attempts, copy: e.changelogCopyOffset, delivery: e.deliveryID}
			if e.state == stateLeased || e.state == stateRetryDelay {
				c.due, c.member, c.held = e.deadlineMicros, e.member, e.state == stateLeased
			}
			s.open[e.offset] = c
		}
		for _, letter := range g.DeadLetters() {
			s.dead[letter.Offset] = letter.ChangelogCopyOffset
		}
		groups[name] = s
	}
	return groups
}

func (s *scenario) check(when string) {
	s.t.Helper()
	if got, want := show(view(s.state, s.now), s.now), show(s.groups, s.now); got != want {
		s.t.Fatalf("%s, at %d: the groups are\n%s, want\n%s", when, s.now, got, want)
	}
}

func pick[K comparable, V any](rng *rand.Rand, m map[K]V, order func(a, b K) int) (k K, ok bool) {
	if len(m) == 0 {
		return k, false
	}
	return slices.SortedFunc(maps.Keys(m), order)[rng.IntN(len(m))], true
}

func byOffset(a, b record.Offset) int { return int(a) - int(b) }

// plan returns the records that a poll must receive according to the model.
func (s *scenario) plan(g *modelGroup, p Poll) (want []string) {
	add := func(o record.Offset, c modelClaim) (more bool) {
		last := c.attempts > 0 && c.attempts+1 >= maxAttempts
		if last && p.HoldsOtherRecords && c.due <= s.now {
			return true
		}
		if last && len(want) > 0 {
			return false
		}
		want = append(want, fmt.Sprint(o, c.attempts+1, c.copy))
		return !last && len(want) < p.MaxRecords
	}
	var mine, owed []record.Offset
	for _, o := range slices.Sorted(maps.Keys(g.open)) {
		switch c := g.open[o]; {
		case c.attempts >= maxAttempts:
		case c.due <= s.now:
			owed = append(owed, o)
		case c.held && p.ReclaimMemberID != 0 && c.member == p.ReclaimMemberID:
			mine = append(mine, o)
		}
	}
	for _, o := range append(mine, owed...) {
		if !add(o, g.open[o]) {
			return want
		}
	}
	for o, room := g.next, p.MaxInFlight-len(g.open); o < p.EndOffset && room > 0; o, room = o+1, room-1 {
		if !add(o, modelClaim{}) {
			return want
		}
	}
	return want
}

// step applies one random change, if it is possible in the current state.
func (s *scenario) step() {
	rng := s.rng
	s.now += rng.Int64N(20)
	name := string('a' + rune(rng.IntN(3)))
	before := map[string]*modelGroup{}
	for name, g := range s.groups {
		before[name] = g.clone()
	}
	g, m := s.state.Group(name), s.groups[name]
	if g == nil {
		g = s.state.NewGroup(name, 0)
		m = &modelGroup{open: map[record.Offset]modelClaim{}, dead: map[record.Offset]record.Offset{}}
	}
	g.ExpireLeases(s.now)
	at := record.Offset(len(s.log))
	o, claimed := pick(rng, m.open, byOffset)
	letter, hasDeadLetter := pick(rng, m.dead, byOffset)
	c := m.open[o]
	var change []byte
	switch rng.IntN(16) {
	case 0, 1, 2, 3, 4:
		p := Poll{MaxRecords: 1 + rng.IntN(8), EndOffset: m.next + record.Offset(rng.IntN(10)), MaxInFlight: 5 + rng.IntN(20), ReclaimMemberID: uint32(rng.IntN(4)), HoldsOtherRecords: rng.IntN(3) == 0}
		runs := g.SelectRecords(nil, p)
		var got []string
		for _, r := range runs {
			for o := r.From; o < r.To; o++ {
				got = append(got, fmt.Sprint(o, r.Attempts, r.ChangelogCopyOffset))
			}
		}
		if want := s.plan(m, p); !slices.Equal(got, want) {
			s.t.Fatalf("a poll %+v at %d of\n%sgets %q, want %q", p, s.now, show(s.groups, s.now), got, want)
		}
		if len(runs) == 0 {
			return
		}
		member, deadlineMicros := uint32(rng.IntN(4)), s.now+1+rng.Int64N(100)
		change = g.appendClaim(nil, runs, member, deadlineMicros, uint64(at+1))
		for _, r := range runs {
			for o := r.From; o < r.To; o++ {
				m.open[o] = modelClaim{r.Attempts, deadlineMicros, true, member, r.ChangelogCopyOffset, uint64(at + 1)}
			}
			if r.To > m.next {
				m.next, m.skipped = r.To, 0
			}
		}
	case 5, 6, 7:
		if !claimed {
			return
		}
		to := o + 1
		for ; rng.IntN(2) == 0 && to < m.next; to++ {
			delete(m.open, to)
		}
		change = g.AppendSettle(nil, o, to)
		delete(m.open, o)
	case 8:
		if !claimed {
			return
		}
		deadlineMicros := int64(0)
		if rng.IntN(2) == 0 {
			deadlineMicros = s.now + rng.Int64N(100)
		}
		runs := g.LeasedBy(nil, c.member, false, 1+rng.IntN(5))
		if !c.held || c.due <= s.now {
			runs = []RecordRange{{From: o, To: o + 1, Attempts: c.attempts, ChangelogCopyOffset: c.copy, DeliveryID: c.delivery}}
		}
		r := runs[rng.IntN(len(runs))]
		change = g.AppendRelease(nil, r, deadlineMicros)
		for o := r.From; o < r.To; o++ {
			if was := m.open[o]; was.member != c.member || was.held != c.held {
				s.t.Fatalf("%d of %v is %+v", o, runs, was)
			}
			m.open[o] = modelClaim{attempts: r.Attempts, due: deadlineMicros, copy: r.ChangelogCopyOffset, delivery: r.DeliveryID}
		}
	case 9:
		if !claimed || !c.held {
			return
		}
		c.due = s.now + rng.Int64N(200)
		change = g.appendClaim(nil, []RecordRange{{From: o, To: o + 1, Attempts: c.attempts,
			ChangelogCopyOffset: c.copy}}, c.member, c.due, c.delivery)
		m.open[o] = c
	case 10:
		if !claimed {
			return
		}
		change = g.AppendDeadLetter(nil, &DeadRecord{Offset: o, Attempts: c.attempts, Payload: make([]byte, rng.IntN(9000))})
		delete(m.open, o)
		m.dead[o] = at
	case 11:
		if !hasDeadLetter {
			return
		}
		includeCopied := m.dead[letter]
		delete(m.dead, letter)
		if rng.IntN(2) == 0 {
			change = g.AppendDiscardDeadLetter(nil, letter)
			break
		}
		change = g.AppendRedrive(nil, letter)
		if letter < m.next {
			m.open[letter] = modelClaim{copy: includeCopied}
		}
	case 12:
		switch {
		case claimed && c.copy != 0:
			change, c.copy = g.AppendRelocateDeadLetter(nil, &DeadRecord{Offset: o}), at
			m.open[o] = c
			if _, both := m.dead[o]; both {
				m.dead[o] = at
			}
		case hasDeadLetter:
			change = g.AppendRelocateDeadLetter(nil, &DeadRecord{Offset: letter})
			m.dead[letter] = at
			if c := m.open[letter]; c.copy != 0 {
				c.copy = at
				m.open[letter] = c
			}
		default:
			return
		}
	case 13:
		if rng.IntN(4) > 0 {
			return
		}
		to := record.Offset(rng.IntN(int(m.next) + 5))
		change = g.AppendSeek(nil, to)
		clear(m.open)
		m.next, m.skipped = to, 0
	case 14:
		from, to := record.Offset(rng.IntN(int(m.next)+1)), m.next+record.Offset(rng.IntN(5))
		if rng.IntN(3) == 0 {
			to = from + record.Offset(rng.IntN(5))
		}
		includeCopied := rng.IntN(2) == 0
		change = g.AppendMarkLost(nil, from, to, includeCopied)
		for o, c := range m.open {
			if from <= o && o < to && (includeCopied || c.copy == 0) {
				delete(m.open, o)
				m.lost++
			}
		}
		if to > m.next {
			m.lost += uint64(to - m.next)
			m.skipped += uint64(to - m.next)
			m.next = to
		}
	case 15:
		if rng.IntN(3) == 0 {
			change = g.AppendDelete(nil)
			if s.groups[name] == nil {
				return
			}
			delete(s.groups, name)
			m = nil
			break
		}
		m.inFlight = rng.Uint32N(100)
		// The model redelivers an expired lease at once, so the delays are zero.
		change = g.AppendConfig(nil, &Config{MaxInFlight: m.inFlight, RetryDelays: []time.Duration{0, 0}})
	}
	if m != nil {
		s.groups[name] = m
	}
	s.before = append(s.before, before)
	s.log = append(s.log, change)
	if err := CheckChange(change); err != nil {
		panic(err)
	}
	s.state.Apply(at, change)
}

// Under random changes, commits, rollbacks and restarts, the state matches the model and every poll
// receives the expected records.
func TestStateMatchesModel(t *testing.T) {
	rounds := iterations(100, 150, 600)
	for seed := range rounds {
		s := newScenario(t, seed)
		parts, saved := make([][]byte, Partitions), make([]record.Offset, Partitions)
		committed := record.Offset(0)
		for range 100 {
			s.step()
			end := record.Offset(len(s.log))
			switch s.rng.IntN(20) {
			case 0, 1, 2, 3:
				committed += record.Offset(s.rng.IntN(int(end-committed) + 1))
				s.state.Commit(committed)
			case 4, 5, 6, 7:
				for _, name := range []string{"a", "b", "c"} {
					if p := PartitionOf(name); s.rng.IntN(2) == 0 {
						parts[p], saved[p] = s.state.AppendPartition(nil, p), committed
					}
				}
			case 8:
				if from := committed + record.Offset(s.rng.IntN(int(end-committed)+1)); from < end {
					s.state.Rollback(from)
					s.groups, s.log, s.before = s.before[from], s.log[:from], s.before[:from]
				}
			case 9: // restart with the committed changes and possibly some uncommitted changes
				f := New(maxAttempts)
				for p, b := range parts {
					if err := f.RestorePartition(p, b); err != nil {
						t.Fatal(err)
					}
				}
				for at, change := range s.log {
					if name := string(change[2 : 2+change[1]]); record.Offset(at) >= saved[PartitionOf(name)] {
						f.Apply(record.Offset(at), change)
					}
				}
				committed = end
				f.Commit(end)
				s.state = f
			}
			s.check(fmt.Sprintf("seed %d, %d changes", seed, len(s.log)))
			s.checkBounds(committed)
		}
	}
}

// checkBounds checks OldestNeededOffset and CommittedPosition against the current model and against every
// state to which a rollback could return.
func (s *scenario) checkBounds(committed record.Offset) {
	s.t.Helper()
	oldest := record.Offset(math.MaxUint64)
	states := []map[string]*modelGroup{s.groups}
	if int(committed) < len(s.before) {
		states = append(states, s.before[committed:]...)
	}
	for name := range s.groups {
		finished, ok := s.state.CommittedPosition(name)
		for _, groups := range states {
			g := groups[name]
			if g == nil && ok {
				s.t.Fatalf("group %s has finished up to %d, and may be gone", name, finished)
			} else if g == nil {
				continue
			}
			for o := range g.open {
				if o < finished {
					s.t.Fatalf("group %s has finished up to %d, but for %d", name, finished, o)
				}
			}
			if g.next < finished {
				s.t.Fatalf("group %s has finished up to %d of %d", name, finished, g.next)
			}
		}
	}
	for _, groups := range states {
		for _, g := range groups {
			for _, c := range g.open {
				if c.copy != 0 {
					oldest = min(oldest, c.copy)
				}
			}
			for _, includeCopied := range g.dead {
				oldest = min(oldest, includeCopied)
			}
		}
	}
	if got := s.state.OldestNeededOffset(); got > oldest {
		s.t.Fatalf("the oldest copy is %d, the state reports %d", oldest, got)
	}
	if len(s.state.uncommittedUndos()) == 0 {
		s.state.oldestNeededOffset = 0
		if got := s.state.OldestNeededOffset(); got != oldest {
			s.t.Fatalf("the oldest copy is %d, recomputing finds %d", oldest, got)
		}
	}
}

// Replaying a suffix of the changelog onto a later state produces the same final state.
func TestReplayOntoLaterState(t *testing.T) {
	rounds := iterations(500, 1500, 5000)
	for seed := range rounds {
		s := newScenario(t, seed)
		for range 40 {
			s.step()
		}
		if len(s.log) == 0 {
			continue
		}
		later := s.rng.IntN(len(s.log))
		from := s.rng.IntN(later + 1)
		f := New(maxAttempts)
		for at, change := range s.log[:later] {
			f.Apply(record.Offset(at), change)
		}
		f.Commit(math.MaxUint64)
		for at, change := range s.log[from:] {
			f.Apply(record.Offset(from+at), change)
		}
		if got, want := show(view(f, s.now), s.now), show(s.groups, s.now); got != want {
			t.Fatalf("seed %d: the state before change %d, replayed from %d, is\n%s, want\n%s", seed, later, from, got, want)
		}
	}
}

func TestDeadRecordRoundTrip(t *testing.T) {
	g := New(maxAttempts).NewGroup("g", 0)
	for _, d := range []DeadRecord{
		{Offset: 1 << 50, Attempts: 5, Reason: ReasonRejected, DeadLetteredMicros: 7, AppendedMicros: 6, Key: []byte("k"), Publisher: "p", Payload: []byte("x")},
		{Key: []byte{}, Payload: []byte{}},
		{Payload: []byte{}},
	} {
		change := g.AppendDeadLetter(nil, &d)
		name, got, err := ParseDeadRecord(change)
		if err != nil || name != "g" || fmt.Sprintf("%#v", *got) != fmt.Sprintf("%#v", d) {
			t.Errorf("%#v reads back as %s %#v, %v", d, name, got, err)
		}
		for n := range len(change) - len(d.Payload) {
			if _, _, err := ParseDeadRecord(change[:n]); err == nil {
				t.Errorf("%d bytes of %d are a letter", n, len(change))
			}
		}
	}
}

// FuzzRestorePartition checks that arbitrary input is either rejected or survives a round trip.
func FuzzRestorePartition(f *testing.F) {
	s := newScenario(nil, 1)
	for range 60 {
		s.step()
	}
	s.state.Commit(math.MaxUint64)
	for _, name := range []string{"a", "b", "c"} {
		f.Add(s.state.AppendPartition(nil, PartitionOf(name)))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, name := range []string{"a", "b", "c"} {
			restored := New(maxAttempts)
			if restored.RestorePartition(PartitionOf(name), b) != nil {
				if len(restored.Groups()) > 0 {
					t.Fatal("there are groups after an error")
				}
				continue
			}
			again := New(maxAttempts)
			if err := again.RestorePartition(PartitionOf(name), restored.AppendPartition(nil, PartitionOf(name))); err != nil {
				t.Fatal(err)
			}
			if got, want := show(view(again, 0), 0), show(view(restored, 0), 0); got != want {
				t.Fatalf("written back as\n%s, want\n%s", got, want)
			}
		}
	})
}

func BenchmarkRecord(b *testing.B) {
	for _, inFlight := range []int{1, 64, 10000} {
		for _, most := range []int{1, 64, 512} {
			if most > inFlight {
				continue
			}
			b.Run(fmt.Sprintf("inflight=%d/poll=%d", inFlight, most), func(b *testing.B) {
				f := New(5)
				g := f.NewGroup("workers", 0)
				var runs []RecordRange
				var change []byte
				at, settled := record.Offset(0), record.Offset(0)
				apply := func() {
					f.Apply(at, change)
					if at++; at%512 == 0 {
						f.Commit(at)
					}
				}
				b.ReportAllocs()
				for n := 0; n < b.N; n += most {
					g.ExpireLeases(1)
					runs = g.SelectRecords(runs[:0], Poll{MaxRecords: most, EndOffset: math.MaxUint64, MaxInFlight: inFlight})
					change = g.appendClaim(change[:0], runs, 0, 1<<40, 1<<20)
					apply()
					g = f.Group("workers")
					for settled+record.Offset(inFlight-most) < g.NextOffset {
						change = g.AppendSettle(change[:0], settled, settled+1)
						settled++
						apply()
					}
				}
			})
		}
	}
}

// 100,000 records in flight, each from a separate delivery, use at most 8 MiB.
func TestMemoryInFlight(t *testing.T) {
	const inFlight = 100_000
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	before, f := heap(), New(5)
	g := f.NewGroup("workers", 0)
	for at := range record.Offset(inFlight) {
		f.Apply(at, g.appendClaim(nil, g.SelectRecords(nil,
			Poll{MaxRecords: 1, EndOffset: math.MaxUint64, MaxInFlight: inFlight}), 0, 1<<40, 1<<20))
		f.Commit(at + 1)
		g = f.Group("workers")
	}
	used := heap() - before
	if t.Logf("%d bytes", used); used > 8<<20 || f.Group("workers").NextOffset != inFlight {
		t.Errorf("%d records take %d bytes", g.NextOffset, used)
	}
}

// iterations returns the number of iterations for a randomized test: short with the -short flag,
// long with FELIX_TEST_LONG=1, and normal otherwise.
func iterations(short, normal, long uint64) uint64 {
	switch {
	case testing.Short():
		return short
	case os.Getenv("FELIX_TEST_LONG") == "1":
		return long
	}
	return normal
}

// appendClaim is AppendLease for a claim with the default mode and duration.
func (g *Group) appendClaim(dst []byte, runs []RecordRange, member uint32, deadlineMicros int64, id uint64) []byte {
	return g.AppendLease(dst, runs, Claim{MemberID: member, DeadlineMicros: deadlineMicros, DeliveryID: id})
}
