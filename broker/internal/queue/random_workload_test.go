package queue

import (
	"context"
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

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A workload runs every feature on one lane: records, a consumer group, commits, a cache and
// counters, with continuous checkpoints, rewrites and retention. Each worker has one request in
// flight, so after a power cut at most one request per worker has an unknown outcome.
type workload struct {
	t     *testing.T
	name  string
	b     *broker
	jobs  *shard.Shard
	cache *shard.Shard
	stop  atomic.Bool // tells the workers to stop

	mu    sync.Mutex
	log   []workResult          // guarded by mu
	acked map[record.Offset]int // the index in log of each record's first ack; guarded by mu
	late  []lateDelivery        // of the current run; guarded by mu
}

// A workResult is the response to one request of a worker.
type workResult struct {
	worker  int
	unknown bool // there was no response

	key, value string // the key's value with its version; "" if it is absent
	version    record.Offset
	write      *cache.Request // an idempotent write, with its response

	published bool // record is at offset
	record    string
	offset    record.Offset

	polled   bool
	claims   []queuestate.RecordRange
	settled  any // of [offset, to): Ack, Nack, DeadLetter, Redrive or DiscardDeadLetter
	to       record.Offset
	attempts uint16
	skipped  bool // some of the records were skipped

	trimmed record.Offset // the log was trimmed up to here
}

// workloadLimits allows few attempts, so that some records become dead letters.
var workloadLimits = Limits{MaxAttempts: 4}

func (m *workload) open(d shardtest.Durable) {
	m.b = openBroker(m.t, realTime(workloadLimits), d)
	shardtest.Check(m.t, m.name+": notices", fmt.Sprint(m.b.Warnings), "[]")
	m.jobs = m.b.Stream(model.StreamConfig{Name: "jobs", Durable: true}).Shards()[0]
	m.cache = m.b.Stream(model.StreamConfig{Name: "cache", Kind: model.KindCache, Durable: true}).Shards()[0]
	m.jobs.Stream().SetSettings(model.Settings{Retention: model.Retention{SettledGroups: "g"}})
}

// A lateDelivery is the delivery of a record whose ack was recorded before the result of the poll.
type lateDelivery struct {
	offset   record.Offset
	attempts uint16
	// The poll began after pollStart results, and has the index pollEnd in workload.log.
	pollStart, pollEnd int
}

// mayPrecedeAck reports whether the broker can have made d before the ack, because the worker has stalled before it
// recorded its poll. Meanwhile, another worker may have acked a later attempt, or made the record a dead letter, which
// resets the attempts. After a trim of the record, the ack of any attempt succeeds. All workers must have stopped.
func (m *workload) mayPrecedeAck(d lateDelivery) bool {
	if m.acked[d.offset] < d.pollStart {
		return false
	}
	concurrent := slices.AppendSeq(slices.Clone(m.log[d.pollStart:d.pollEnd]), maps.Values(m.next(d.pollEnd)))
	return slices.ContainsFunc(concurrent, func(e workResult) bool {
		endsAttempt := e.settled == DeadLetter || e.settled == Ack && e.attempts > d.attempts
		return e.trimmed > d.offset || endsAttempt && e.offset <= d.offset && d.offset < e.to
	})
}

func (m *workload) resultCount() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.log)
}

// recordResult stores the result of a request that began after the first n results.
func (m *workload) recordResult(e workResult, n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.log = append(m.log, e)
	for _, run := range e.claims {
		for o := run.From; o < run.To; o++ {
			if _, isAcked := m.acked[o]; isAcked {
				m.late = append(m.late, lateDelivery{o, run.Attempts, n, len(m.log) - 1})
			}
		}
	}
	for o := e.offset; o < e.to && e.settled == Ack && !e.unknown && !e.skipped; o++ {
		if _, isAcked := m.acked[o]; !isAcked {
			m.acked[o] = len(m.log) - 1
		}
	}
}

// lookup returns the value of a key. Keys that start with s belong to commits, keys with n are
// counters, and the rest are cache values.
func (m *workload) lookup(key string) string {
	r := &cache.Request{Op: cache.GetValue, Key: []byte(key)}
	s := m.cache
	switch key[0] {
	case 's':
		s = m.jobs
	case 'n':
		r.Op = cache.GetCounter
	}
	if m.b.doCache(s, r); r.Outcome != model.Succeeded {
		return r.Outcome.String()
	}
	return storedValue(r)
}

func storedValue(r *cache.Request) string {
	switch {
	case !r.Found && !r.Applied:
		return ""
	case r.Op == cache.GetCounter || r.Op == cache.AddCounter:
		return fmt.Sprintf("%d@%d", r.Counter, r.CurrentVersion)
	case r.Op == cache.PutValue:
		return fmt.Sprintf("%s@%d", r.Value, r.CurrentVersion)
	}
	return fmt.Sprintf("%s@%d", r.Result, r.CurrentVersion)
}

// A worker makes one request and returns its result.
type worker func(rng *rand.Rand) workResult

// writeKeys returns a worker that makes idempotent writes to its own cache keys.
func (m *workload) writeKeys(worker int) worker {
	n, id := 0, rand.Uint64()
	return func(rng *rand.Rand) workResult {
		n++
		r := &cache.Request{Op: cache.PutValue, Key: fmt.Appendf(nil, "k%d.%d", worker, rng.IntN(8)),
			Value:      fmt.Appendf(nil, "%d%s", n, strings.Repeat("x", rng.IntN(1500))),
			Idempotent: true, ProducerID: id, Sequence: uint64(n - 1)}
		switch rng.IntN(4) {
		case 0:
			r.Op = cache.DeleteValue
		case 1:
			r.Op, r.Key, r.Delta = cache.AddCounter, fmt.Appendf(nil, "n%d", worker), rng.Int64N(100)
		}
		e := workResult{key: string(r.Key), write: r}
		if m.b.doCache(m.cache, r); r.Outcome != model.Succeeded {
			e.unknown = true
		} else if r.Op != cache.DeleteValue {
			e.value, e.version = storedValue(r), r.CurrentVersion
		}
		return e
	}
}

// publish returns a worker that publishes records, optionally mixed with commits.
func (m *workload) publish(commits bool) worker {
	n := 0
	return func(rng *rand.Rand) workResult {
		n++
		e := workResult{record: fmt.Sprint(commits, n, strings.Repeat("x", rng.IntN(900)))}
		a := shardtest.Payloads(e.record)
		if commits {
			e.key, e.value = fmt.Sprint("s", rng.IntN(6)), fmt.Sprint(n)
			change := shard.StateChange{Key: []byte(e.key), Value: []byte(e.value), Delete: n%5 == 0}
			a.Commit = &shard.Commit{Changes: []shard.StateChange{change}}
		}
		m.b.Publish(m.jobs, a)
		e.published, e.unknown, e.offset = a.Outcome == model.Appended, a.Outcome != model.Appended, a.BaseOffset
		if e.value += fmt.Sprint("@", a.BaseOffset); !commits || n%5 == 0 {
			e.value = ""
		}
		return e
	}
}

// consume returns a worker that polls the group and settles or abandons the records.
func (m *workload) consume() worker {
	var held []record.Offset
	attempts, deadLetters := map[record.Offset]uint16{}, []record.Offset{}
	return func(rng *rand.Rand) workResult {
		if len(held) == 0 || rng.IntN(5) == 0 {
			r := doGroup(m.b.T, m.jobs, &Poll{MaxRecords: 1 + rng.IntN(10)})
			r.Release()
			for _, run := range r.Claims {
				for o := run.From; o < run.To; o++ {
					held, attempts[o] = append(held, o), run.Attempts
				}
			}
			return workResult{polled: true, claims: r.Claims, unknown: r.Outcome != model.Succeeded}
		}
		i := rng.IntN(len(held))
		r := Settle{Op: Ack, Offset: held[i], Attempts: uint32(attempts[held[i]])}
		request := Request(&r)
		switch k := rng.IntN(20); {
		case k < 6:
			r.Op, r.Delay = Nack, time.Duration(k/3)*time.Second
		case k < 8:
			r.Op = DeadLetter
		case k < 10 && len(deadLetters) > 0:
			r.Offset, r.Attempts = deadLetters[0], 0
			request = &Admin{Op: []AdminOp{Redrive, DiscardDeadLetter}[k-8], Offset: r.Offset}
			deadLetters = deadLetters[1:]
		}
		if r.Attempts > 0 {
			held = slices.Delete(held, i, i+1)
		}
		e := workResult{settled: r.Op, offset: r.Offset, to: r.Offset + 1, attempts: uint16(r.Attempts)}
		if admin, ok := request.(*Admin); ok {
			e.settled = admin.Op
		}
		switch doGroup(m.b.T, m.jobs, request).Head().Outcome {
		case model.Succeeded:
			if r.Op == DeadLetter {
				deadLetters = append(deadLetters, r.Offset)
			}
			return e
		case model.StaleClaim: // the record has been redelivered to another consumer
			return workResult{}
		}
		e.unknown = true
		return e
	}
}

// consumeRuns returns a worker that settles ranges of records, and sometimes leaves the group while
// it holds records.
func (m *workload) consumeRuns(member uint32) worker {
	var held []queuestate.RecordRange
	delivery := uint64(0)
	return func(rng *rand.Rand) workResult {
		if len(held) == 0 {
			r := doGroup(m.b.T, m.jobs, &Poll{MaxRecords: 1 + rng.IntN(20), MemberID: member})
			r.Release()
			held, delivery = slices.Clone(r.Claims), r.DeliveryID
			return workResult{polled: true, claims: r.Claims, unknown: r.Outcome != model.Succeeded}
		}
		if rng.IntN(20) == 0 {
			held = nil
			return workResult{unknown: doGroup(m.b.T, m.jobs, &Member{Op: Leave, MemberID: member}).Outcome != model.Succeeded}
		}
		run := &held[0]
		s := []Settlement{{Op: Ack, MemberID: member, DeliveryID: delivery, From: run.From,
			To: run.From + 1 + record.Offset(rng.IntN(int(run.To-run.From)))}}
		if rng.IntN(4) == 0 {
			s[0].Op = Nack
		}
		e := workResult{settled: s[0].Op, offset: s[0].From, to: s[0].To, attempts: run.Attempts}
		if run.From = s[0].To; run.From == run.To {
			held = held[1:]
		}
		e.unknown = doGroup(m.b.T, m.jobs, &SettleBatch{Settlements: s}).Outcome != model.Succeeded
		e.skipped = s[0].Rejected != nil
		return e
	}
}

// maintain returns a worker that advances the clock and trims the logs, paced by the disk.
func (m *workload) maintain() worker {
	return func(rng *rand.Rand) workResult {
		if m.b.doCache(m.cache, &cache.Request{Op: cache.PutValue, Key: []byte("pace")}).Outcome != model.Succeeded {
			return workResult{unknown: true}
		}
		switch rng.IntN(12) {
		case 0:
			m.b.Advance(time.Second) // triggers retention by settled groups
		case 1:
			m.b.Advance(31 * time.Second)
		case 2:
			var to record.Offset
			m.b.On(m.jobs, func(l *core.Loop) {
				oldest, _ := m.jobs.Bounds()
				to = min(oldest+record.Offset(rng.IntN(3)), m.jobs.Stats().Delivered)
				// if the lane is busy, a later round retries
				shard.TrimForTest(l, m.jobs, to)
			})
			return workResult{trimmed: to}
		default:
			for _, s := range []*shard.Shard{m.jobs, m.cache} {
				m.b.On(s, func(*core.Loop) {
					g := s.Changelog()
					g.SetNextCheckpoint(0)
					g.QueueRewrite()
				})
			}
		}
		return workResult{}
	}
}

// A powerCut is the state of the disk after a power cut, and the number of responses before it.
type powerCut struct {
	disk *faultfs.Disk
	log  int
}

// run runs all workers until the given number of power cuts is reached or the disk fails.
func (m *workload) run(disk *faultfs.Disk, seed uint64, cuts int) (all []powerCut) {
	rng := rand.New(rand.NewPCG(seed, 1))
	m.stop.Store(false)
	disk.OnOp(func(faultfs.Op) { // runs on the lane's goroutines
		m.mu.Lock()
		defer m.mu.Unlock()
		if len(all) == cuts {
			m.stop.Store(true)
			return
		}
		all = append(all, powerCut{disk.Crash(faultfs.CrashMode(rng.IntN(5)), rng), len(m.log)})
	})
	var wg sync.WaitGroup
	for i, work := range []worker{m.writeKeys(0), m.writeKeys(1), m.publish(false), m.publish(false), m.publish(true),
		m.consume(), m.consume(), m.consumeRuns(1), m.consumeRuns(2), m.maintain()} {
		rng := rand.New(rand.NewPCG(seed, uint64(i)))
		wg.Go(func() {
			for !m.stop.Load() && !m.t.Failed() {
				n := m.resultCount()
				e := work(rng)
				e.worker = i
				m.recordResult(e, n)
				if e.unknown {
					return
				}
			}
		})
	}
	wg.Wait()
	disk.OnOp(nil)
	for _, d := range slices.DeleteFunc(m.late, m.mayPrecedeAck) {
		m.t.Errorf("%s: record %d was acked and is delivered as attempt %d", m.name, d.offset, d.attempts)
	}
	m.late = nil
	return all
}

// checkValues compares all keys with the first n results. Requests that were in flight may also
// have been applied. It returns the lowest version that the next put may have.
func (m *workload) checkValues(n int) (version record.Offset) {
	m.t.Helper()
	var tail record.Offset
	m.b.On(m.jobs, func(*core.Loop) { tail = m.jobs.VisibleEnd() })
	want := map[string]string{}
	for _, e := range m.log[:n] {
		switch {
		case e.key != "" && e.unknown:
			want[e.key] = m.lookup(e.key)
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
			doubt[e.key] = m.lookup(e.key)
		case !e.published:
			doubt[e.key] = e.value
		case e.offset < tail: // its record has survived
			want[e.key], doubt[e.key] = e.value, e.value
		}
	}
	for key := range doubt {
		if got := m.lookup(key); got != want[key] && got != doubt[key] {
			m.t.Errorf("%s: under %s is %.40q, want %.40q or %.40q", m.name, key, got, want[key], doubt[key])
		}
	}
	return version
}

// next returns each worker's first result after the first n results.
func (m *workload) next(n int) map[int]workResult {
	first := map[int]workResult{}
	for _, e := range m.log[n:] {
		if _, ok := first[e.worker]; !ok {
			first[e.worker] = e
		}
	}
	return first
}

// checkWrites resends the newest idempotent writes and checks that they are not reapplied and get
// the same responses.
func (m *workload) checkWrites(n int) {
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
		if m.b.doCache(m.cache, &r); r.Outcome != model.Succeeded || !e.unknown && (r.Counter != was.Counter || r.Applied != was.Applied) {
			m.t.Errorf("%s: write %d to %s says %.90s, and said %.90s", m.name, r.Sequence, r.Key, formatResponse(&r), formatResponse(was))
		}
		if got := m.lookup(e.key); r.Op == cache.AddCounter && !strings.HasPrefix(got, fmt.Sprint(r.Counter, "@")) {
			m.t.Errorf("%s: under %s is %s after write %d, which says %s", m.name, r.Key, got, r.Sequence, formatResponse(&r))
		}
	}
}

// checkRecords reads and verifies the whole log.
func (m *workload) checkRecords(n int) (start, tail record.Offset) {
	m.t.Helper()
	oldest, _ := m.jobs.Bounds()
	m.b.On(m.jobs, func(*core.Loop) { start, tail = oldest, m.jobs.VisibleEnd() })
	found := map[record.Offset]string{}
	for at := start; at < tail; {
		page, next, err := inspect.Read(context.Background(), m.jobs, at, tail, 0, 0)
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

// checkGroup consumes all remaining records of the group and compares them with the results.
func (m *workload) checkGroup(n int, start, tail record.Offset) {
	m.t.Helper()
	type fate struct {
		done, dead, doubt, redriven bool
		least, limit                uint16 // attempts
	}
	fates := make([]fate, tail)
	trimmed := record.Offset(0)
	apply := func(e workResult, sure bool) {
		for o := e.offset; o < min(e.to, tail); o++ {
			f := &fates[o]
			f.doubt = f.doubt || !sure || e.skipped
			f.redriven = f.redriven || e.settled == Redrive
			switch {
			case f.doubt:
			case e.settled == Ack:
				f.done = true
			case e.settled == Nack:
				f.least = max(f.least, e.attempts)
			default:
				f.dead = e.settled == DeadLetter
			}
			f.done = f.done || e.settled == DiscardDeadLetter && !f.doubt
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
		r := doGroup(m.b.T, m.jobs, &Poll{MaxRecords: 1000})
		r.Release()
		done, all := make(groupDone[*Settle], tail), 0
		m.b.On(m.jobs, func(l *core.Loop) {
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
					Submit(l, m.jobs, &Settle{Header: Header{Group: "g", Done: done}, Op: Ack, Offset: o, Attempts: uint32(run.Attempts)})
				}
			}
		})
		for range all {
			shardtest.Check(m.t, m.name+": outcome of an ack", waitGroup(m.b.T, done).Outcome, model.Succeeded)
		}
		if all == 0 {
			m.b.advanceGroups(m.jobs, time.Minute)
		}
	}
	for _, letter := range must(m.b.T, m.jobs, &Admin{Op: ListDeadLetters}).DeadLetters {
		if f := fates[letter.Offset]; f.done || seen[letter.Offset] {
			m.t.Errorf("%s: record %d is a dead letter: %+v", m.name, letter.Offset, f)
		}
		seen[letter.Offset] = true
	}
	for o, f := range fates {
		if o := record.Offset(o); !seen[o] && !f.done && !f.doubt && o >= trimmed {
			m.t.Errorf("%s: record %d of [%d, %d) is never delivered: %+v", m.name, o, start, tail, f)
		}
	}
}

// verifyRecovery starts a broker on the disk state of a power cut and checks everything. If the
// power fails again during startup, it starts once more.
func (m *workload) verifyRecovery(d shardtest.Durable, cut powerCut, rng *rand.Rand) {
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
	d.WAL.FS = cut.disk
	j := &workload{t: m.t, name: m.name, log: m.log, acked: map[record.Offset]int{}}
	j.open(d)
	cut.disk.OnOp(nil)
	mu.Lock()
	cutTwice := again
	mu.Unlock()
	if cutTwice != nil {
		j.b.Close()
		d.WAL.FS = cutTwice
		j.open(d)
	}
	least := j.checkValues(cut.log)
	j.checkWrites(cut.log)
	if at := j.b.put(j.cache, "new", "", 0); at < least {
		m.t.Errorf("%s: a put has version %d, %d was there before", m.name, at, least-1)
	}
	start, tail := j.checkRecords(cut.log)
	j.checkGroup(cut.log, start, tail)
	j.b.Close()
}

func hasDefragmentedSegment(disk *faultfs.Disk) bool {
	return slices.ContainsFunc(disk.FileNames(), func(name string) bool { return strings.HasSuffix(name, ".compacted") })
}

// The power is cut at every disk operation of a mixed workload, while the lane defragments and purges.
// No acknowledged operation is lost, redelivered, applied twice or reverted, and no version is
// reused. The same holds after a disk failure, which rolls back the requests in flight.
func TestPowerCutsUnderMixedWorkload(t *testing.T) {
	seeds, cuts := uint64(3), 60
	if testing.Short() {
		seeds, cuts = 1, 20
	}
	var deadLetters, lost, cutOff, rewritten, cutsAfterDefrag uint64
	// The situations that a seed reaches also depend on timing.
	missed := func() bool {
		return !testing.Short() && (deadLetters == 0 || lost == 0 || cutOff == 0 || rewritten == 0 ||
			cutsAfterDefrag == 0)
	}
	for seed := uint64(0); seed < seeds || missed() && seed < 5*seeds; seed++ {
		disk := faultfs.New(256 << 20)
		d := shardtest.Durable{Dir: "d", Streams: &shardtest.Catalog{}, WAL: wal.Options{
			FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10,
			DefragDelay: time.Microsecond, PurgeAfter: 20 * time.Millisecond,
		}}
		m := &workload{t: t, acked: map[record.Offset]int{}}
		rng := rand.New(rand.NewPCG(seed, 2))
		for run := range uint64(6) {
			m.name = fmt.Sprintf("seed %d, life %d", seed, run)
			m.open(d)
			all := m.run(disk, seed<<8|run, cuts)
			m.checkValues(len(m.log))
			info := m.b.info(m.jobs)
			deadLetters, lost = deadLetters+info.DeadLetters, lost+info.LostRecords
			m.b.On(m.cache, func(*core.Loop) { cutOff += uint64(m.cache.Changelog().StartOffset()) })
			rewritten += m.cache.Host().Changelogs.Counters.ValuesRewritten.Load()
			fails := run%3 == 1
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
				m.name = fmt.Sprintf("seed %d, life %d, cut %d", seed, run, i)
				if hasDefragmentedSegment(cut.disk) {
					cutsAfterDefrag++
				}
				if m.verifyRecovery(d, cut, rng); t.Failed() {
					return
				}
			}
			if err := m.b.Close(); err != nil && !fails {
				t.Fatal(err)
			}
			disk = disk.CrashProcess()
			d.WAL.FS = disk
		}
	}
	if missed() {
		t.Errorf("%d dead letters, %d records lost to retention, %d offsets cut off, %d values copied, "+
			"%d power cuts with a defragmented segment", deadLetters, lost, cutOff, rewritten, cutsAfterDefrag)
	}
}

// formatResponse returns the response fields of r as text.
func formatResponse(r *cache.Request) string {
	return fmt.Sprintf("%v applied=%v found=%v version=%d value=%q sum=%d", r.Outcome, r.Applied, r.Found, r.CurrentVersion,
		r.Result, r.Counter)
}
