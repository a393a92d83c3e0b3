package load

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

// unackedWindow is how many batches without ack a target may hold between Publish and their outcome.
const unackedWindow = 64

// window is how many batches of a publisher may be without an outcome.
func (c Config) window() int {
	if c.Unacked {
		return unackedWindow
	}
	return c.InFlight
}

// A schedule is when batches are due, fixed before the run: all publishers together send one every interval, in turn,
// so that they do not send at the same moment.
type schedule struct {
	intervalNanos float64 // nanoseconds between two batches of all publishers; 0 means a closed loop
	publishers    int
}

func (c Config) schedule() schedule {
	if c.Rate == 0 {
		return schedule{}
	}
	return schedule{float64(c.Batch) * float64(time.Second) / c.Rate, c.Publishers}
}

func (s schedule) isOpenLoop() bool { return s.intervalNanos > 0 }

// due is when batch k of publisher i is due, on the run's clock. It is computed from k, so that errors do not add up.
func (s schedule) due(i, k int) int64 {
	return int64(s.intervalNanos * (float64(k)*float64(s.publishers) + float64(i)))
}

// A publisher is one of the publishers of a run: it keeps the schedule and the window, and takes the outcomes.
type publisher struct {
	run      *run
	index    int
	out      Publisher
	payloads [][]byte
	flushErr error // set when the goroutine has ended

	// slots are the batches under way, by token. The token's holder writes to one: the publisher until Publish is
	// called, settle after.
	slots       []slot
	localTokens []int // free tokens that the publisher took

	offered atomic.Int64 // records; written by the publisher

	mu          sync.Mutex
	freedTokens []int // tokens that were settled; guarded by mu, like all below
	waiting     bool  // for a token
	wake        chan struct{}
	tally       publishCounts
}

// A slot is a batch under way.
type slot struct {
	due, sent int64       // on the run's clock
	inFlight  atomic.Bool // Publish was called and settle was not
}

// A publishCounts is what publishers know of their records.
type publishCounts struct {
	offered, sent, acked, rejected, unknown int64
	duplicateSettles                        int   // settled tokens that were not under way
	err                                     error // the first
}

func (t *publishCounts) settled() int64 { return t.sent + t.acked + t.rejected + t.unknown }

func (t *publishCounts) add(o publishCounts) {
	t.offered += o.offered
	t.sent += o.sent
	t.acked += o.acked
	t.rejected += o.rejected
	t.unknown += o.unknown
	t.duplicateSettles += o.duplicateSettles
	if t.err == nil {
		t.err = o.err
	}
}

// newPublisher makes a publisher with its payloads and keys, which are the same in every run.
func newPublisher(ctx context.Context, r *run, stream Stream, index int) (*publisher, error) {
	p := &publisher{run: r, index: index, wake: make(chan struct{}, 1), slots: make([]slot, r.config.window())}
	for token := range p.slots {
		p.localTokens = append(p.localTokens, token)
	}
	random := rand.New(rand.NewPCG(0, uint64(index)))
	for range r.config.Batch {
		payload := make([]byte, r.config.Size)
		for i := range payload {
			payload[i] = byte(random.Uint32())
		}
		p.payloads = append(p.payloads, payload)
	}
	var keys []string
	for i := range r.config.Keys {
		keys = append(keys, fmt.Sprintf("key-%d-%d-%04x", index, i, random.Uint32()&0xffff))
	}
	var err error
	p.out, err = stream.Publisher(ctx, index, keys, p.settle)
	return p, err
}

// publishLoop publishes until the run's time is over, its part of a backlog is there, or stop is closed, and then waits for
// what is under way. give ends every wait.
func (p *publisher) publishLoop(drainCtx context.Context, stop <-chan struct{}) {
	r := p.run
	for k := 0; !isClosed(stop) && (r.config.Backlog == 0 || k*r.config.Batch*r.config.Publishers < r.config.Backlog); k++ {
		due := int64(0)
		if r.schedule.isOpenLoop() {
			due = r.schedule.due(p.index, k)
			if due >= r.end || !sleep(drainCtx, stop, time.Duration(due-r.now())) {
				break
			}
		}
		token, ok := p.acquireToken(drainCtx, stop)
		now := r.now()
		if !ok || now >= r.end {
			break
		}
		if !r.schedule.isOpenLoop() {
			due = now
		}
		p.send(drainCtx, token, k, due, now)
	}
	p.flushErr = p.out.Flush(drainCtx)
	for { // a target's Flush may be wrong about what is under way
		p.mu.Lock()
		p.waiting = p.tally.settled() < p.offered.Load()
		waiting := p.waiting
		p.mu.Unlock()
		if !waiting {
			return
		}
		select {
		case <-p.wake:
		case <-drainCtx.Done():
			return
		}
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// sleep waits for d. It reports false when something ended it early.
func sleep(ctx context.Context, stop <-chan struct{}, d time.Duration) bool {
	if d <= 0 {
		return true
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-stop:
	case <-ctx.Done():
	}
	return false
}

// acquireToken returns a free token, waiting for one. It is false when the run ended first.
func (p *publisher) acquireToken(drainCtx context.Context, stop <-chan struct{}) (token int, ok bool) {
	for len(p.localTokens) == 0 {
		p.mu.Lock()
		p.localTokens, p.freedTokens = p.freedTokens, p.localTokens
		p.waiting = len(p.localTokens) == 0
		waiting := p.waiting
		p.mu.Unlock()
		if !waiting {
			break
		}
		select {
		case <-p.wake:
		case <-stop:
			return 0, false
		case <-drainCtx.Done():
			return 0, false
		}
	}
	token = p.localTokens[len(p.localTokens)-1]
	p.localTokens = p.localTokens[:len(p.localTokens)-1]
	return token, true
}

// send publishes batch k.
func (p *publisher) send(drainCtx context.Context, token, k int, due, now int64) {
	c := &p.run.config
	s := &p.slots[token]
	s.due, s.sent = due, now
	s.inFlight.Store(true)
	if c.Size >= StampBytes {
		for _, payload := range p.payloads {
			p.run.stamps.put(payload, due, now)
		}
	}
	key := -1
	if c.Keys > 0 {
		key = k % c.Keys
	}
	p.offered.Add(int64(c.Batch))
	p.out.Publish(drainCtx, token, key, p.payloads)
}

// settle takes the outcome of a batch.
func (p *publisher) settle(token int, outcome Outcome, at time.Time) {
	r := p.run
	if !p.slots[token].inFlight.Swap(false) {
		p.mu.Lock()
		p.tally.duplicateSettles++
		p.mu.Unlock()
		return
	}
	s := &p.slots[token]
	if outcome.Status == Acked && r.inMeasuredPeriod(s.due) {
		answered := int64(at.Sub(r.epoch))
		r.acks.add(p.index, answered-s.due, answered-s.sent, 1)
	}
	records := int64(r.config.Batch)
	p.mu.Lock()
	switch outcome.Status {
	case Sent:
		p.tally.sent += records
	case Acked:
		p.tally.acked += records
	case Rejected:
		p.tally.rejected += records
	default:
		p.tally.unknown += records
	}
	if p.tally.err == nil {
		p.tally.err = outcome.Err
	}
	unfinished := r.config.Scenario == Queue && r.config.Backlog == 0 && outcome.Status == Acked
	if !unfinished {
		p.freedTokens = append(p.freedTokens, token)
	}
	p.unlockAndWake()
	if unfinished {
		r.jobs.update(records, 0, heldSlot{p, token})
	}
}

func (p *publisher) unlockAndWake() {
	wake := p.waiting
	p.waiting = false
	p.mu.Unlock()
	if wake {
		select {
		case p.wake <- struct{}{}:
		default: // a token is there: whoever takes it looks again
		}
	}
}

// Jobs hold publishers back: a batch keeps its place in the window until as many jobs are finished as it has.
type jobWindow struct {
	mu       sync.Mutex
	finished int64      // jobs that no place was given back for
	held     []heldSlot // of published batches, the oldest first

	backlog     int64         // jobs that there are at least; 0 while they are published
	backlogDone chan struct{} // closed once as many are finished; nil without a backlog
}

// A heldSlot is that of a batch in a window.
type heldSlot struct {
	publisher *publisher
	token     int
}

func (j *jobWindow) update(batch, finished int64, published ...heldSlot) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.finished += finished
	if j.backlog > 0 {
		if j.finished >= j.backlog && !isClosed(j.backlogDone) {
			close(j.backlogDone)
		}
		return
	}
	j.held = append(j.held, published...)
	for ; j.finished >= batch && len(j.held) > 0; j.finished -= batch {
		p := j.held[0].publisher
		p.mu.Lock()
		p.freedTokens = append(p.freedTokens, j.held[0].token)
		p.unlockAndWake()
		j.held = j.held[1:]
	}
}

// maxMissedValues bounds the values that missed enters. When more batches were missed, one stands for several.
const maxMissedValues = 100_000

// recordMissed counts the records that were due before end and never sent, and enters how late they are at least.
func (p *publisher) recordMissed(end int64) (records int64) {
	r := p.run
	if !r.schedule.isOpenLoop() {
		return 0
	}
	first := int(p.offered.Load()) / r.config.Batch
	interval := r.schedule.intervalNanos * float64(r.schedule.publishers)
	last := first + int(math.Ceil(float64(end-r.schedule.due(p.index, first))/interval))
	for last > first && r.schedule.due(p.index, last-1) >= end {
		last-- // times are whole nanoseconds
	}
	step := max((last-first)/maxMissedValues, 1)
	for k := first; k < last; k += step {
		n := int64(min(step, last-k))
		if due := r.schedule.due(p.index, k); r.inMeasuredPeriod(due) {
			r.acks.addCorrected(p.index, end-due, n)
		}
		records += n * int64(r.config.Batch)
	}
	return records
}

// snapshot returns what the publisher knows now. What is still under way is unknown.
func (p *publisher) snapshot() publishCounts {
	p.mu.Lock()
	defer p.mu.Unlock()
	t := p.tally
	t.offered = p.offered.Load()
	t.unknown += t.offered - t.settled()
	return t
}

// StampBytes is the size of the two times at the front of a payload.
const StampBytes = 16

// A stamper writes and reads the two times at the front of a payload. They are masked with a number of the run's own,
// so that records of somebody else do not look like ours.
type stamper uint64

func (s stamper) put(payload []byte, due, sent int64) {
	binary.LittleEndian.PutUint64(payload, uint64(due)^uint64(s))
	binary.LittleEndian.PutUint64(payload[8:], uint64(sent)^uint64(s))
}

// get returns the times of a payload that arrived at now. It is false for one that is not ours.
func (s stamper) get(payload []byte, now int64) (due, sent int64, ok bool) {
	if len(payload) < StampBytes {
		return 0, 0, false
	}
	due = int64(binary.LittleEndian.Uint64(payload) ^ uint64(s))
	sent = int64(binary.LittleEndian.Uint64(payload[8:]) ^ uint64(s))
	return due, sent, due >= 0 && due <= sent && sent <= now
}
