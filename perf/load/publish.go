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

// unackedWindow limits the batches per publisher that a target may hold without reporting an
// outcome, in a run without acks.
const unackedWindow = 64

// window returns the maximum number of in-flight batches per publisher.
func (c Config) window() int {
	if c.Unacked {
		return unackedWindow
	}
	return c.InFlight
}

// A schedule assigns each batch a fixed send time in an open-loop run. Batches are evenly spaced
// and assigned to the publishers round-robin, so that publishers do not send in bursts.
type schedule struct {
	// time between consecutive batches over all publishers; 0 in a closed loop
	intervalNanos float64
	publishers    int
}

func (c Config) schedule() schedule {
	if c.Rate == 0 {
		return schedule{}
	}
	return schedule{float64(c.Batch) * float64(time.Second) / c.Rate, c.Publishers}
}

func (s schedule) isOpenLoop() bool { return s.intervalNanos > 0 }

// due returns the scheduled time of batch k of publisher i, on the run's clock. It is computed
// directly from k, so rounding errors do not accumulate.
func (s schedule) due(i, k int) int64 {
	return int64(s.intervalNanos * (float64(k)*float64(s.publishers) + float64(i)))
}

// A publisher sends batches to a Publisher according to the schedule and the in-flight window, and
// counts their outcomes.
type publisher struct {
	run      *run
	index    int
	out      Publisher
	payloads [][]byte
	flushErr error // valid after publishLoop has returned

	// slots holds the in-flight batches, indexed by token. A slot belongs to the publishing
	// goroutine until it calls Publish, and to settle afterwards.
	slots       []slot
	localTokens []int // free tokens owned by the publishing goroutine

	offered atomic.Int64 // records passed to Publish; written only by the publishing goroutine

	mu          sync.Mutex
	freedTokens []int // tokens released by settle; guarded by mu, like the fields below
	waiting     bool  // the publishing goroutine is waiting on wake
	wake        chan struct{}
	tally       publishCounts
}

// A slot holds the timestamps of an in-flight batch.
type slot struct {
	due, sent int64       // scheduled and actual send time, on the run's clock
	inFlight  atomic.Bool // true between the calls of Publish and settle
}

// publishCounts counts published records by outcome.
type publishCounts struct {
	offered, sent, acked, rejected, unknown int64
	duplicateSettles                        int   // outcomes reported for batches that were not in flight
	err                                     error // the first publish error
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

// newPublisher creates the publisher with the given index. Its payloads and keys are pseudo-random,
// but identical in every run.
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

// publishLoop publishes until the measured period ends, its share of the backlog is published, or
// stop is closed. It then waits for the outcomes of all in-flight batches. Canceling drainCtx
// aborts every wait.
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
	for { // Do not rely on the target's Flush to have settled every batch.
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

// sleep waits for d. It returns false if ctx is done or stop is closed first.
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

// acquireToken blocks until a slot in the window is free and returns its token. ok is false if the
// run ends first.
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

// settle records the outcome of a batch and frees its slot, unless the Queue scenario must hold the
// slot until the jobs are finished. It implements Settle.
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
		ackNanos := int64(at.Sub(r.epoch))
		r.acks.add(p.index, ackNanos-s.due, ackNanos-s.sent, 1)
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
		default: // A wake-up is already pending.
		}
	}
}

// A jobWindow applies backpressure from queue consumers to publishers. An acknowledged batch keeps
// its slot in the publisher's window until consumers have finished as many jobs as the batch
// contains.
type jobWindow struct {
	mu       sync.Mutex
	finished int64      // finished jobs that have not yet released a slot
	held     []heldSlot // slots of acknowledged batches, oldest first

	backlog     int64         // Config.Backlog; 0 if jobs are published during the run
	backlogDone chan struct{} // closed when the backlog is finished; nil without a backlog
}

// A heldSlot identifies an occupied slot in a publisher's window.
type heldSlot struct {
	publisher *publisher
	token     int
}

// update adds newly finished jobs and newly acknowledged batches. It releases one held slot for
// every batch finished jobs, where batch is the batch size.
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

// maxMissedValues limits the number of histogram updates in recordMissed. If more batches were
// missed, each update represents several of them.
const maxMissedValues = 100_000

// recordMissed returns the number of records that were scheduled before end but never sent. For
// each missed batch, it records the time from its scheduled time to end as a lower bound of its
// latency.
func (p *publisher) recordMissed(end int64) (records int64) {
	r := p.run
	if !r.schedule.isOpenLoop() {
		return 0
	}
	first := int(p.offered.Load()) / r.config.Batch
	interval := r.schedule.intervalNanos * float64(r.schedule.publishers)
	last := first + int(math.Ceil(float64(end-r.schedule.due(p.index, first))/interval))
	for last > first && r.schedule.due(p.index, last-1) >= end {
		last-- // Compensate for rounding to whole nanoseconds.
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

// snapshot returns the publisher's current counts. Records that are still in flight count as
// unknown.
func (p *publisher) snapshot() publishCounts {
	p.mu.Lock()
	defer p.mu.Unlock()
	t := p.tally
	t.offered = p.offered.Load()
	t.unknown += t.offered - t.settled()
	return t
}

// StampBytes is the size of the two timestamps, scheduled and sent, at the start of a payload.
const StampBytes = 16

// A stamper writes and reads the two timestamps at the start of a payload. Its value is a random
// per-run mask that is XORed with the timestamps, so that records from other sources are not
// mistaken for records of this run.
type stamper uint64

func (s stamper) put(payload []byte, due, sent int64) {
	binary.LittleEndian.PutUint64(payload, uint64(due)^uint64(s))
	binary.LittleEndian.PutUint64(payload[8:], uint64(sent)^uint64(s))
}

// get returns the timestamps of a payload that arrived at time now. ok is false if the payload is
// too short or was not stamped by this run.
func (s stamper) get(payload []byte, now int64) (due, sent int64, ok bool) {
	if len(payload) < StampBytes {
		return 0, 0, false
	}
	due = int64(binary.LittleEndian.Uint64(payload) ^ uint64(s))
	sent = int64(binary.LittleEndian.Uint64(payload[8:]) ^ uint64(s))
	return due, sent, due >= 0 && due <= sent && sent <= now
}
