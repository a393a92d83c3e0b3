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

// maxBatchesInFlightWithoutAcks limits the batches per publisher that a target may hold without
// reporting an outcome, in a run without acks.
const maxBatchesInFlightWithoutAcks = 64

// maxBatchesInFlight returns the maximum number of in-flight batches per publisher.
func (c Config) maxBatchesInFlight() int {
	if c.NoAcks {
		return maxBatchesInFlightWithoutAcks
	}
	return c.InFlightBatches
}

// A sendSchedule assigns each batch a fixed send time in an open-loop run. Batches are evenly spaced
// and assigned to the publishers round-robin, so that publishers do not send in bursts.
type sendSchedule struct {
	// intervalNanos is the time between consecutive batches of all publishers together. It is 0 in
	// a closed loop.
	intervalNanos float64
	publishers    int
}

func (c Config) schedule() sendSchedule {
	if c.RecordsPerSec == 0 {
		return sendSchedule{}
	}
	return sendSchedule{float64(c.BatchRecords) * float64(time.Second) / c.RecordsPerSec, c.Publishers}
}

func (s sendSchedule) isOpenLoop() bool { return s.intervalNanos > 0 }

// sendTimeNanos returns the scheduled time of batch k of publisher i, on the run's clock. It is
// computed directly from k, so rounding errors do not accumulate.
func (s sendSchedule) sendTimeNanos(i, k int) int64 {
	return int64(s.intervalNanos * (float64(k)*float64(s.publishers) + float64(i)))
}

// A publisher generates batches, sends them to the target's Publisher, and counts their outcomes.
// It follows the send schedule and limits the number of batches in flight.
type publisher struct {
	run             *run
	index           int
	targetPublisher Publisher
	payloads        [][]byte
	flushErr        error // valid after publishLoop has returned

	// inFlightBatches is indexed by batch ID. An element belongs to the publishing goroutine until
	// that goroutine calls Publish, and to recordOutcome afterwards.
	inFlightBatches []inFlightBatch
	freeBatchIDs    []int // owned by the publishing goroutine

	offeredRecords atomic.Int64 // records passed to Publish; written only by the publishing goroutine

	mu               sync.Mutex
	releasedBatchIDs []int // IDs of completed batches; guarded by mu, like the fields below
	awaitingWake     bool  // the publishing goroutine is waiting on wake
	wake             chan struct{}
	counts           publishCounts
}

// An inFlightBatch holds the timestamps of a batch whose outcome has not been reported yet.
type inFlightBatch struct {
	scheduledAtNanos, sentAtNanos int64       // scheduled and actual send time, on the run's clock
	inFlight                      atomic.Bool // true between the calls of Publish and recordOutcome
}

// publishCounts counts published records by outcome.
type publishCounts struct {
	offered, sentWithoutAck, acked, rejected, unknownOutcome int64
	duplicateOutcomes                                        int   // outcomes reported for batches that were not in flight
	firstErr                                                 error // the first publish error
}

func (t *publishCounts) settledRecords() int64 {
	return t.sentWithoutAck + t.acked + t.rejected + t.unknownOutcome
}

func (t *publishCounts) add(o publishCounts) {
	t.offered += o.offered
	t.sentWithoutAck += o.sentWithoutAck
	t.acked += o.acked
	t.rejected += o.rejected
	t.unknownOutcome += o.unknownOutcome
	t.duplicateOutcomes += o.duplicateOutcomes
	if t.firstErr == nil {
		t.firstErr = o.firstErr
	}
}

// newPublisher creates the publisher with the given index. Its payloads and keys are pseudo-random,
// but identical in every run.
func newPublisher(ctx context.Context, r *run, stream Stream, index int) (*publisher, error) {
	p := &publisher{run: r, index: index, wake: make(chan struct{}, 1),
		inFlightBatches: make([]inFlightBatch, r.config.maxBatchesInFlight())}
	for batchID := range p.inFlightBatches {
		p.freeBatchIDs = append(p.freeBatchIDs, batchID)
	}
	random := rand.New(rand.NewPCG(0, uint64(index)))
	for range r.config.BatchRecords {
		payload := make([]byte, r.config.PayloadBytes)
		for i := range payload {
			payload[i] = byte(random.Uint32())
		}
		p.payloads = append(p.payloads, payload)
	}
	var keys []string
	for i := range r.config.KeysPerPublisher {
		keys = append(keys, fmt.Sprintf("key-%d-%d-%04x", index, i, random.Uint32()&0xffff))
	}
	var err error
	p.targetPublisher, err = stream.NewPublisher(ctx, index, keys, p.recordOutcome)
	return p, err
}

// publishLoop publishes until the measured period ends, its share of the backlog is published, or
// stop is closed. It then waits for the outcomes of all in-flight batches. Canceling drainCtx
// aborts every wait.
func (p *publisher) publishLoop(drainCtx context.Context, stop <-chan struct{}) {
	r := p.run
	for k := 0; !isClosed(stop) && (r.config.BacklogJobs == 0 ||
		k*r.config.BatchRecords*r.config.Publishers < r.config.BacklogJobs); k++ {
		scheduledAt := int64(0)
		if r.schedule.isOpenLoop() {
			scheduledAt = r.schedule.sendTimeNanos(p.index, k)
			if scheduledAt >= r.measureEndNanos || !sleep(drainCtx, stop, time.Duration(scheduledAt-r.elapsedNanos())) {
				break
			}
		}
		batchID, ok := p.acquireBatchID(drainCtx, stop)
		now := r.elapsedNanos()
		if !ok || now >= r.measureEndNanos {
			break
		}
		if !r.schedule.isOpenLoop() {
			scheduledAt = now
		}
		p.send(drainCtx, batchID, k, scheduledAt, now)
	}
	p.flushErr = p.targetPublisher.Flush(drainCtx)
	for { // Do not rely on the target's Flush to have reported every outcome.
		p.mu.Lock()
		p.awaitingWake = p.counts.settledRecords() < p.offeredRecords.Load()
		waiting := p.awaitingWake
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

// acquireBatchID blocks until another batch may be in flight, and returns an unused ID for that
// batch. ok is false if the run ends first.
func (p *publisher) acquireBatchID(drainCtx context.Context, stop <-chan struct{}) (batchID int, ok bool) {
	for len(p.freeBatchIDs) == 0 {
		p.mu.Lock()
		p.freeBatchIDs, p.releasedBatchIDs = p.releasedBatchIDs, p.freeBatchIDs
		p.awaitingWake = len(p.freeBatchIDs) == 0
		waiting := p.awaitingWake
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
	batchID = p.freeBatchIDs[len(p.freeBatchIDs)-1]
	p.freeBatchIDs = p.freeBatchIDs[:len(p.freeBatchIDs)-1]
	return batchID, true
}

// send timestamps the payloads and publishes them as this publisher's k-th batch.
func (p *publisher) send(drainCtx context.Context, batchID, k int, scheduledAt, now int64) {
	c := &p.run.config
	s := &p.inFlightBatches[batchID]
	s.scheduledAtNanos, s.sentAtNanos = scheduledAt, now
	s.inFlight.Store(true)
	if c.PayloadBytes >= TimestampHeaderBytes {
		for _, payload := range p.payloads {
			p.run.timestamps.encode(payload, scheduledAt, now)
		}
	}
	key := -1
	if c.KeysPerPublisher > 0 {
		key = k % c.KeysPerPublisher
	}
	p.offeredRecords.Add(int64(c.BatchRecords))
	p.targetPublisher.Publish(drainCtx, batchID, key, p.payloads)
}

// recordOutcome is the publisher's OutcomeFunc. It counts the outcome of a batch and releases the
// batch's ID for reuse. In ScenarioQueue, the ID of an acknowledged batch is released later, by
// jobBackpressure.
func (p *publisher) recordOutcome(batchID int, outcome PublishOutcome, at time.Time) {
	r := p.run
	if !p.inFlightBatches[batchID].inFlight.Swap(false) {
		p.mu.Lock()
		p.counts.duplicateOutcomes++
		p.mu.Unlock()
		return
	}
	s := &p.inFlightBatches[batchID]
	if outcome.Status == Acked && r.inMeasuredPeriod(s.scheduledAtNanos) {
		ackNanos := int64(at.Sub(r.clockOrigin))
		r.ackLatencies.add(p.index, ackNanos-s.scheduledAtNanos, ackNanos-s.sentAtNanos, 1)
	}
	records := int64(r.config.BatchRecords)
	p.mu.Lock()
	switch outcome.Status {
	case SentWithoutAck:
		p.counts.sentWithoutAck += records
	case Acked:
		p.counts.acked += records
	case Rejected:
		p.counts.rejected += records
	default:
		p.counts.unknownOutcome += records
	}
	if p.counts.firstErr == nil {
		p.counts.firstErr = outcome.Err
	}
	unfinished := r.config.Scenario == ScenarioQueue && r.config.BacklogJobs == 0 && outcome.Status == Acked
	if !unfinished {
		p.releasedBatchIDs = append(p.releasedBatchIDs, batchID)
	}
	p.unlockAndWake()
	if unfinished {
		r.jobBackpressure.releaseFinishedBatches(records, 0, unfinishedBatch{p, batchID})
	}
}

func (p *publisher) unlockAndWake() {
	wake := p.awaitingWake
	p.awaitingWake = false
	p.mu.Unlock()
	if wake {
		select {
		case p.wake <- struct{}{}:
		default: // A wake-up is already pending.
		}
	}
}

// A jobBackpressure keeps publishers from running ahead of queue consumers. An acknowledged batch
// still counts as in flight until consumers have finished as many jobs as the batch contains.
type jobBackpressure struct {
	mu                sync.Mutex
	finishedJobs      int64             // finished jobs that have not yet released a batch
	unfinishedBatches []unfinishedBatch // oldest first

	backlogJobs int64         // Config.BacklogJobs; 0 if jobs are published during the run
	backlogDone chan struct{} // closed when the backlog is finished; nil without a backlog
}

// An unfinishedBatch identifies an acknowledged batch of jobs that still counts against its
// publisher's in-flight limit.
type unfinishedBatch struct {
	publisher *publisher
	batchID   int
}

// releaseFinishedBatches registers newly finished jobs and newly acknowledged batches. Each time
// the finished jobs add up to a whole batch, it returns the ID of the oldest unfinished batch to
// that batch's publisher.
func (j *jobBackpressure) releaseFinishedBatches(batchRecords, finishedJobs int64, published ...unfinishedBatch) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.finishedJobs += finishedJobs
	if j.backlogJobs > 0 {
		if j.finishedJobs >= j.backlogJobs && !isClosed(j.backlogDone) {
			close(j.backlogDone)
		}
		return
	}
	j.unfinishedBatches = append(j.unfinishedBatches, published...)
	for ; j.finishedJobs >= batchRecords && len(j.unfinishedBatches) > 0; j.finishedJobs -= batchRecords {
		p := j.unfinishedBatches[0].publisher
		p.mu.Lock()
		p.releasedBatchIDs = append(p.releasedBatchIDs, j.unfinishedBatches[0].batchID)
		p.unlockAndWake()
		j.unfinishedBatches = j.unfinishedBatches[1:]
	}
}

// maxUnsentLatencySamples limits the number of histogram updates in recordUnsentBatches. If there
// are more unsent batches than this, each update represents several batches.
const maxUnsentLatencySamples = 100_000

// recordUnsentBatches accounts for the batches that were scheduled before the given end time but
// never sent, and returns the number of records in them. As the latency of such a batch, it records
// a lower bound: the interval from the scheduled time to the end time, plus fastestAckNanos, because
// the batch would still have needed its ack. It records no latency if fastestAckNanos is negative.
func (p *publisher) recordUnsentBatches(end, fastestAckNanos int64) (records int64) {
	r := p.run
	if !r.schedule.isOpenLoop() {
		return 0
	}
	first := int(p.offeredRecords.Load()) / r.config.BatchRecords
	interval := r.schedule.intervalNanos * float64(r.schedule.publishers)
	last := first + int(math.Ceil(float64(end-r.schedule.sendTimeNanos(p.index, first))/interval))
	for last > first && r.schedule.sendTimeNanos(p.index, last-1) >= end {
		last-- // Compensate for rounding to whole nanoseconds.
	}
	step := max((last-first)/maxUnsentLatencySamples, 1)
	for k := first; k < last; k += step {
		n := int64(min(step, last-k))
		scheduledAt := r.schedule.sendTimeNanos(p.index, k)
		if r.inMeasuredPeriod(scheduledAt) && fastestAckNanos >= 0 {
			r.ackLatencies.addCorrected(p.index, end-scheduledAt+fastestAckNanos, n)
		}
		records += n * int64(r.config.BatchRecords)
	}
	return records
}

// snapshotCounts returns the publisher's current counts. Records that are still in flight are
// counted as having an unknown outcome.
func (p *publisher) snapshotCounts() publishCounts {
	p.mu.Lock()
	defer p.mu.Unlock()
	t := p.counts
	t.offered = p.offeredRecords.Load()
	t.unknownOutcome += t.offered - t.settledRecords()
	return t
}

// TimestampHeaderBytes is the size of the two timestamps, scheduled and sent, at the start of a
// payload.
const TimestampHeaderBytes = 16

// A timestampCodec writes and reads the two timestamps at the start of a payload. Its value is a
// random per-run mask that is XORed with the timestamps, so that records from other sources are not
// mistaken for records of this run.
type timestampCodec uint64

func (s timestampCodec) encode(payload []byte, scheduledAt, sent int64) {
	binary.LittleEndian.PutUint64(payload, uint64(scheduledAt)^uint64(s))
	binary.LittleEndian.PutUint64(payload[8:], uint64(sent)^uint64(s))
}

// decode returns the timestamps of a payload that arrived at time now. ok is false if the payload is
// too short or was not stamped by this run.
func (s timestampCodec) decode(payload []byte, now int64) (scheduledAt, sent int64, ok bool) {
	if len(payload) < TimestampHeaderBytes {
		return 0, 0, false
	}
	scheduledAt = int64(binary.LittleEndian.Uint64(payload) ^ uint64(s))
	sent = int64(binary.LittleEndian.Uint64(payload[8:]) ^ uint64(s))
	return scheduledAt, sent, scheduledAt >= 0 && scheduledAt <= sent && sent <= now
}
