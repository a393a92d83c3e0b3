package shard

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A mixture is one lane with everything at work that it can hold: records, a group, keyed state of commits, a cache and
// its counters, while checkpoints, compaction and retention never rest. Each worker has one request under way, so that
// after a cut at most the next one of each is in doubt.
type mixture struct {
	t     *testing.T
	name  string
	b     *broker
	jobs  *Shard
	cache *Shard
	over  atomic.Bool // the workers stop

	mu    sync.Mutex
	log   []mixed                // guarded by mu
	acked map[record.Offset]bool // guarded by mu
}

// mixed is the answer to a request of a worker.
type mixed struct {
	worker  int
	unknown bool // there was none

	key, value string // what is under a key, with its version; "" for nothing
	version    record.Offset
	write      *CacheRequest // numbered, with its answer

	published bool // record is at offset
	record    string
	offset    record.Offset

	polled   bool
	claims   []GroupClaim
	settled  GroupOp // of [offset, to): GroupAck, GroupNack, GroupDeadLetter, GroupRedrive or GroupDiscard
	to       record.Offset
	attempts uint16
	passed   bool // over some of them

	trimmed record.Offset // the log was cut up to here
}

// mixedGroup has records given up after a few attempts, so that some are.
var mixedGroup = GroupLimits{MaxAttempts: 4}

func (m *mixture) open(d durable) {
	m.b = openBroker(m.t, realTime(mixedGroup), d)
	check(m.t, m.name+": notices", fmt.Sprint(m.b.notices), "[]")
	m.jobs = m.b.stream(StreamConfig{Name: "jobs", Durable: true}).Shards[0]
	m.cache = m.b.stream(StreamConfig{Name: "cache", Kind: KindCache, Durable: true}).Shards[0]
	m.jobs.stream.SetSettings(Settings{Retention: Retention{SettledGroups: "g"}})
}

func (m *mixture) note(e mixed) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.log = append(m.log, e)
	for _, run := range e.claims {
		for o := run.From; o < run.To; o++ {
			if m.acked[o] {
				m.t.Errorf("%s: record %d was acked and is handed out as attempt %d", m.name, o, run.Attempts)
			}
		}
	}
	for o := e.offset; o < e.to && e.settled == GroupAck && !e.unknown && !e.passed; o++ {
		m.acked[o] = true
	}
}

// look returns what is under a key: s... of commits, n... of counters, others of the cache.
func (m *mixture) look(key string) string {
	r := &CacheRequest{Op: GetValue, Key: []byte(key)}
	s := m.cache
	switch key[0] {
	case 's':
		s = m.jobs
	case 'n':
		r.Op = GetCounter
	}
	if m.b.askKeyed(s, r); r.Outcome != Succeeded {
		return r.Outcome.String()
	}
	return under(r)
}

func under(r *CacheRequest) string {
	switch {
	case !r.Found && !r.Applied:
		return ""
	case r.Op == GetCounter || r.Op == AddCounter:
		return fmt.Sprintf("%d@%d", r.Counter, r.CurrentVersion)
	case r.Op == PutValue:
		return fmt.Sprintf("%s@%d", r.Value, r.CurrentVersion)
	}
	return fmt.Sprintf("%s@%d", r.Result, r.CurrentVersion)
}

// A worker makes one request and returns what came of it.
type worker func(rng *rand.Rand) mixed

// writeKeys works on keys of the cache that nobody else writes, and numbers its writes.
func (m *mixture) writeKeys(worker int) worker {
	n, id := 0, rand.Uint64()
	return func(rng *rand.Rand) mixed {
		n++
		r := &CacheRequest{Op: PutValue, Key: fmt.Appendf(nil, "k%d.%d", worker, rng.IntN(8)),
			Value:      fmt.Appendf(nil, "%d%s", n, strings.Repeat("x", rng.IntN(1500))),
			Idempotent: true, ProducerID: id, Sequence: uint64(n - 1)}
		switch rng.IntN(4) {
		case 0:
			r.Op = DeleteValue
		case 1:
			r.Op, r.Key, r.Delta = AddCounter, fmt.Appendf(nil, "n%d", worker), rng.Int64N(100)
		}
		e := mixed{key: string(r.Key), write: r}
		if m.b.askKeyed(m.cache, r); r.Outcome != Succeeded {
			e.unknown = true
		} else if r.Op != DeleteValue {
			e.value, e.version = under(r), r.CurrentVersion
		}
		return e
	}
}

// publish publishes records, with commits among them if any.
func (m *mixture) publish(commits bool) worker {
	n := 0
	return func(rng *rand.Rand) mixed {
		n++
		e := mixed{record: fmt.Sprint(commits, n, strings.Repeat("x", rng.IntN(900)))}
		a := payloads(e.record)
		if commits {
			e.key, e.value = fmt.Sprint("s", rng.IntN(6)), fmt.Sprint(n)
			change := StateChange{Key: []byte(e.key), Value: []byte(e.value), Delete: n%5 == 0}
			a.Commit = &Commit{Changes: []StateChange{change}}
		}
		m.b.publish(m.jobs, a)
		e.published, e.unknown, e.offset = a.Outcome == Appended, a.Outcome != Appended, a.Base
		if e.value += fmt.Sprint("@", a.Base); !commits || n%5 == 0 {
			e.value = ""
		}
		return e
	}
}

// consume takes records of the group and settles them, or leaves them to others.
func (m *mixture) consume() worker {
	var held []record.Offset
	attempts, buried := map[record.Offset]uint16{}, []record.Offset{}
	return func(rng *rand.Rand) mixed {
		if len(held) == 0 || rng.IntN(5) == 0 {
			r := m.b.askGroup(m.jobs, GroupRequest{MaxRecords: 1 + rng.IntN(10)})
			r.Release()
			for _, run := range r.Claims {
				for o := run.From; o < run.To; o++ {
					held, attempts[o] = append(held, o), run.Attempts
				}
			}
			return mixed{polled: true, claims: r.Claims, unknown: r.Outcome != Succeeded}
		}
		i := rng.IntN(len(held))
		r := GroupRequest{Op: GroupAck, Offset: held[i], Attempts: uint32(attempts[held[i]])}
		switch k := rng.IntN(20); {
		case k < 6:
			r.Op, r.Delay = GroupNack, time.Duration(k/3)*time.Second
		case k < 8:
			r.Op = GroupDeadLetter
		case k < 10 && len(buried) > 0:
			r.Op, r.Offset, r.Attempts = []GroupOp{GroupRedrive, GroupDiscard}[k-8], buried[0], 0
			buried = buried[1:]
		}
		if r.Attempts > 0 {
			held = slices.Delete(held, i, i+1)
		}
		e := mixed{settled: r.Op, offset: r.Offset, to: r.Offset + 1, attempts: uint16(r.Attempts)}
		switch m.b.askGroup(m.jobs, r).Outcome {
		case Succeeded:
			if r.Op == GroupDeadLetter {
				buried = append(buried, r.Offset)
			}
			return e
		case StaleClaim: // somebody else has it meanwhile
			return mixed{}
		}
		e.unknown = true
		return e
	}
}

// consumeRuns is a consumer that settles runs of the records that it got together, and leaves with some at times.
func (m *mixture) consumeRuns(member uint32) worker {
	var held []GroupClaim
	delivery := uint64(0)
	return func(rng *rand.Rand) mixed {
		if len(held) == 0 {
			r := m.b.askGroup(m.jobs, GroupRequest{MaxRecords: 1 + rng.IntN(20), Member: member})
			r.Release()
			held, delivery = slices.Clone(r.Claims), r.Delivery
			return mixed{polled: true, claims: r.Claims, unknown: r.Outcome != Succeeded}
		}
		if rng.IntN(20) == 0 {
			held = nil
			return mixed{unknown: m.b.askGroup(m.jobs, GroupRequest{Op: GroupLeave, Member: member}).Outcome != Succeeded}
		}
		run := &held[0]
		s := []GroupSettlement{{Op: GroupAck, Member: member, Delivery: delivery, From: run.From,
			To: run.From + 1 + record.Offset(rng.IntN(int(run.To-run.From)))}}
		if rng.IntN(4) == 0 {
			s[0].Op = GroupNack
		}
		e := mixed{settled: s[0].Op, offset: s[0].From, to: s[0].To, attempts: run.Attempts}
		if run.From = s[0].To; run.From == run.To {
			held = held[1:]
		}
		e.unknown = m.b.askGroup(m.jobs, GroupRequest{Op: GroupSettle, Settlements: s}).Outcome != Succeeded
		e.passed = s[0].Rejected != nil
		return e
	}
}

// tidy has time pass and logs get shorter, at the pace of the disk.
func (m *mixture) tidy() worker {
	return func(rng *rand.Rand) mixed {
		if m.b.askKeyed(m.cache, &CacheRequest{Op: PutValue, Key: []byte("pace")}).Outcome != Succeeded {
			return mixed{unknown: true}
		}
		switch rng.IntN(12) {
		case 0:
			m.b.advance(time.Second) // retention by what the group has finished
		case 1:
			m.b.advance(31 * time.Second)
		case 2:
			var to record.Offset
			m.b.on(m.jobs, func(l *core.Loop) {
				to = min(m.jobs.log.start+record.Offset(rng.IntN(3)), m.jobs.delivered)
				_ = m.jobs.setStart(l, to, wal.Periodic) // a busy lane is asked another time
			})
			return mixed{trimmed: to}
		default:
			for _, s := range []*Shard{m.jobs, m.cache} {
				m.b.on(s, func(*core.Loop) {
					g := s.ensureChangelog()
					g.checkpoint.dueLaneBytes, s.store.compactSlackBytes = 0, 0
					s.store.compact()
				})
			}
		}
		return mixed{}
	}
}

// A powerCut is a disk as a machine could find it, and how much had been answered before.
type powerCut struct {
	disk *faultfs.Disk
	log  int
}

// run has all workers at work until the power was cut as often as wanted, or the disk fails.
func (m *mixture) run(disk *faultfs.Disk, seed uint64, cuts int) (all []powerCut) {
	rng := rand.New(rand.NewPCG(seed, 1))
	m.over.Store(false)
	disk.OnOp(func(faultfs.Op) { // on goroutines of the lane
		m.mu.Lock()
		defer m.mu.Unlock()
		if len(all) == cuts {
			m.over.Store(true)
			return
		}
		all = append(all, powerCut{disk.Crash(faultfs.CrashMode(rng.IntN(5)), rng), len(m.log)})
	})
	var wg sync.WaitGroup
	for i, work := range []worker{m.writeKeys(0), m.writeKeys(1), m.publish(false), m.publish(false), m.publish(true),
		m.consume(), m.consume(), m.consumeRuns(1), m.consumeRuns(2), m.tidy()} {
		rng := rand.New(rand.NewPCG(seed, uint64(i)))
		wg.Go(func() {
			for !m.over.Load() && !m.t.Failed() {
				e := work(rng)
				e.worker = i
				m.note(e)
				if e.unknown {
					return
				}
			}
		})
	}
	wg.Wait()
	disk.OnOp(nil)
	return all
}

// checkValues holds what is under all keys against the log, up to n entries. What was under way then may be there. It
// returns the least version that the next put may have.
func (m *mixture) checkValues(n int) (version record.Offset) {
	m.t.Helper()
	var tail record.Offset
	m.b.on(m.jobs, func(*core.Loop) { tail = m.jobs.committed })
	want := map[string]string{}
	for _, e := range m.log[:n] {
		switch {
		case e.key != "" && e.unknown:
			want[e.key] = m.look(e.key)
		case e.key != "":
			want[e.key] = e.value
		}
		if e.version > 0 {
			version = max(version, e.version+1)
		}
		if e.published && e.offset >= tail {
			m.t.Errorf("%s: the record at %d is lost, the log ends at %d", m.name, e.offset, tail)
		}
	}
	doubt := maps.Clone(want)
	for _, e := range m.next(n) {
		switch {
		case e.key == "":
		case e.unknown:
			doubt[e.key] = m.look(e.key)
		case !e.published:
			doubt[e.key] = e.value
		case e.offset < tail: // its record is there
			want[e.key], doubt[e.key] = e.value, e.value
		}
	}
	for key := range doubt {
		if got := m.look(key); got != want[key] && got != doubt[key] {
			m.t.Errorf("%s: under %s is %.40q, want %.40q or %.40q", m.name, key, got, want[key], doubt[key])
		}
	}
	return version
}

// next returns the first answer that each worker had after the first n of all.
func (m *mixture) next(n int) map[int]mixed {
	first := map[int]mixed{}
	for _, e := range m.log[n:] {
		if _, ok := first[e.worker]; !ok {
			first[e.worker] = e
		}
	}
	return first
}

// checkWrites sends the newest numbered writes again: they count once, and say what they said.
func (m *mixture) checkWrites(n int) {
	m.t.Helper()
	newest := m.next(n)
	for i := n - 1; i >= 0 && len(newest) < 10; i-- {
		if _, later := newest[m.log[i].worker]; !later {
			newest[m.log[i].worker] = m.log[i]
		}
	}
	for _, e := range newest {
		if e.write == nil {
			continue
		}
		r, was := *e.write, e.write
		if m.b.askKeyed(m.cache, &r); r.Outcome != Succeeded || !e.unknown && (r.Counter != was.Counter || r.Applied != was.Applied) {
			m.t.Errorf("%s: write %d to %s says %.90s, and said %.90s", m.name, r.Sequence, r.Key, said(&r), said(was))
		}
		if got := m.look(e.key); r.Op == AddCounter && !strings.HasPrefix(got, fmt.Sprint(r.Counter, "@")) {
			m.t.Errorf("%s: under %s is %s after write %d, which says %s", m.name, r.Key, got, r.Sequence, said(&r))
		}
	}
}

// checkRecords reads the log from its start on.
func (m *mixture) checkRecords(n int) (start, tail record.Offset) {
	m.t.Helper()
	m.b.on(m.jobs, func(*core.Loop) { start, tail = m.jobs.log.start, m.jobs.committed })
	found := map[record.Offset]string{}
	for at := start; at < tail; {
		page, next, err := m.jobs.ReadOffCore(at, tail, 0, 0)
		if err != nil {
			m.t.Fatalf("%s: %v", m.name, err)
		}
		for _, r := range page {
			found[r.Offset] = string(r.Payload)
		}
		at = next
	}
	if len(found) != int(tail-start) {
		m.t.Errorf("%s: %d records from %d to %d", m.name, len(found), start, tail)
	}
	for _, e := range m.log[:n] {
		if e.published && e.offset >= start && found[e.offset] != e.record {
			m.t.Errorf("%s: the record at %d is %.40q, want %.40q", m.name, e.offset, found[e.offset], e.record)
		}
	}
	return start, tail
}

// checkGroup works everything off that the group has, and holds it against the log.
func (m *mixture) checkGroup(n int, start, tail record.Offset) {
	m.t.Helper()
	type fate struct {
		done, dead, doubt, redriven bool
		least, limit                uint16 // attempts
	}
	fates := make([]fate, tail)
	trimmed := record.Offset(0)
	apply := func(e mixed, sure bool) {
		for o := e.offset; o < min(e.to, tail); o++ {
			f := &fates[o]
			f.doubt = f.doubt || !sure || e.passed
			f.redriven = f.redriven || e.settled == GroupRedrive
			switch {
			case f.doubt:
			case e.settled == GroupAck:
				f.done = true
			case e.settled == GroupNack:
				f.least = max(f.least, e.attempts)
			default:
				f.dead = e.settled == GroupDeadLetter
			}
			f.done = f.done || e.settled == GroupDiscard && !f.doubt
		}
		for _, run := range e.claims {
			for o := run.From; o < min(run.To, tail); o++ {
				fates[o].limit = max(fates[o].limit, run.Attempts)
			}
		}
		trimmed = max(trimmed, e.trimmed)
	}
	for _, e := range m.log[:n] {
		apply(e, !e.unknown)
	}
	for _, e := range m.next(n) {
		apply(e, false)
	}
	seen := map[record.Offset]bool{}
	for i := m.b.info(m.jobs); i.Position < tail && !m.t.Failed(); i = m.b.info(m.jobs) {
		r := m.b.askGroup(m.jobs, GroupRequest{MaxRecords: 1000})
		r.Release()
		done, all := make(groupDone, tail), 0
		m.b.on(m.jobs, func(l *core.Loop) {
			for _, run := range r.Claims {
				for o := run.From; o < run.To; o++ {
					f := &fates[o]
					if f.done || f.dead && !f.doubt || seen[o] {
						m.t.Errorf("%s: record %d comes again as attempt %d: %+v", m.name, o, run.Attempts, *f)
					}
					if !f.redriven && (run.Attempts <= f.least || run.Attempts > f.limit+2) {
						m.t.Errorf("%s: record %d comes as attempt %d: %+v", m.name, o, run.Attempts, *f)
					}
					seen[o] = true
					all++
					m.jobs.SubmitGroup(l, &GroupRequest{Op: GroupAck, Group: "g", Offset: o, Attempts: uint32(run.Attempts), Done: done})
				}
			}
		})
		for range all {
			check(m.t, m.name+": outcome of an ack", m.b.answer(done).Outcome, Succeeded)
		}
		if all == 0 {
			m.b.later(m.jobs, time.Minute)
		}
	}
	for _, letter := range m.b.must(m.jobs, GroupRequest{Op: GroupListDeadLetters}).DeadLetters {
		if f := fates[letter.Offset]; f.done || seen[letter.Offset] {
			m.t.Errorf("%s: record %d is a dead letter: %+v", m.name, letter.Offset, f)
		}
		seen[letter.Offset] = true
	}
	for o, f := range fates {
		if o := record.Offset(o); !seen[o] && !f.done && !f.doubt && o >= trimmed {
			m.t.Errorf("%s: nobody gets record %d of [%d, %d): %+v", m.name, o, start, tail, f)
		}
	}
}

// judge starts a broker on what a cut has left, once more if the power goes while it starts, and checks everything.
func (m *mixture) judge(d durable, cut powerCut, rng *rand.Rand) {
	m.t.Helper()
	again, left := (*faultfs.Disk)(nil), 1+rng.IntN(20)
	var mu sync.Mutex
	cut.disk.OnOp(func(faultfs.Op) {
		mu.Lock()
		defer mu.Unlock()
		if left--; left == 0 {
			again = cut.disk.Crash(faultfs.CrashMode(rng.IntN(5)), rng)
		}
	})
	d.wal.FS = cut.disk
	j := &mixture{t: m.t, name: m.name, log: m.log, acked: map[record.Offset]bool{}}
	j.open(d)
	cut.disk.OnOp(nil)
	mu.Lock()
	cutTwice := again
	mu.Unlock()
	if cutTwice != nil {
		j.b.close()
		d.wal.FS = cutTwice
		j.open(d)
	}
	least := j.checkValues(cut.log)
	j.checkWrites(cut.log)
	if at := j.b.put(j.cache, "new", "", 0); at < least {
		m.t.Errorf("%s: a put has version %d, %d was there before", m.name, at, least-1)
	}
	start, tail := j.checkRecords(cut.log)
	j.checkGroup(cut.log, start, tail)
	j.b.close()
}

// The power goes at every operation of the disk while everything is at work that a lane can hold: nothing that was
// answered is lost, handed out again, counted twice or back, and no version is given twice. So it is after the disk has
// failed, which takes back what was under way.
func TestPowerCutsOfAMix(t *testing.T) {
	seeds, cuts := uint64(3), 60
	if testing.Short() {
		seeds, cuts = 1, 20
	}
	var letters, lost, cutOff, compacted uint64
	// What a seed comes across depends on timing, too.
	missed := func() bool { return !testing.Short() && (letters == 0 || lost == 0 || cutOff == 0 || compacted == 0) }
	for seed := uint64(0); seed < seeds || missed() && seed < 5*seeds; seed++ {
		disk := faultfs.New(256 << 20)
		d := durable{dir: "d", streams: &shelf{},
			wal: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		m := &mixture{t: t, acked: map[record.Offset]bool{}}
		rng := rand.New(rand.NewPCG(seed, 2))
		for life := range uint64(6) {
			m.name = fmt.Sprintf("seed %d, life %d", seed, life)
			m.open(d)
			all := m.run(disk, seed<<8|life, cuts)
			m.checkValues(len(m.log))
			info := m.b.info(m.jobs)
			letters, lost = letters+info.DeadLetters, lost+info.Lost
			m.b.on(m.cache, func(*core.Loop) { cutOff += uint64(m.cache.ensureChangelog().start) })
			compacted += m.cache.host.CacheCounters().Compacted.Load()
			fails := life%3 == 1
			if fails {
				disk.InjectFaults(func(op faultfs.Op) error {
					if op.Kind == faultfs.OpSync {
						return syscall.EIO
					}
					return nil
				})
				m.run(disk, seed, 1000)
				m.checkValues(len(m.log))
			}
			for i, cut := range all {
				m.name = fmt.Sprintf("seed %d, life %d, cut %d", seed, life, i)
				if m.judge(d, cut, rng); t.Failed() {
					return
				}
			}
			if err := m.b.close(); err != nil && !fails {
				t.Fatal(err)
			}
			disk = disk.Kill()
			d.wal.FS = disk
		}
	}
	if missed() {
		t.Errorf("%d dead letters, %d records lost to retention, %d offsets cut off, %d values copied",
			letters, lost, cutOff, compacted)
	}
}
