package load

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"felix/affinity/platform"
)

// Timeouts and intervals of a run.
const (
	fetchCountersTimeout = 2 * time.Second  // for one request for the broker's counters
	closeTimeout         = 10 * time.Second // for the final check, and again for cleanup
	// drainIdleTimeout is how long the end of a run waits for outstanding acks and records while
	// none arrive. interruptedIdleTimeout replaces it if the run was interrupted.
	drainIdleTimeout       = 10 * time.Second
	interruptedIdleTimeout = 2 * time.Second
	pollInterval           = 5 * time.Millisecond
)

// ErrInvalidConfig is wrapped by the error of Run if Config.Validate fails.
var ErrInvalidConfig = errors.New("invalid benchmark configuration")

// Run executes the benchmark that c describes against target and blocks until all runs are
// complete.
//
// It returns an error if c is invalid (ErrInvalidConfig), if the stream does not exist
// (ErrNoStream) or cannot be created, or if a publisher, a subscriber or the backlog cannot be set
// up. Later failures are recorded in the report instead. If ctx is canceled, Run stops sending,
// waits for in-flight records and returns a partial report.
func Run(ctx context.Context, target Target, c Config) (*Report, error) {
	if err := c.Validate(target); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalidConfig, err)
	}
	report := &Report{BrokerName: target.Info().BrokerName, Config: c, Machine: ThisMachine()}
	first := 1
	if c.Runs > 1 {
		first = 0
	}
	for number := first; number <= c.Runs && (ctx.Err() == nil || number == first); number++ {
		r := &run{config: c, target: target, number: number}
		result, err := r.execute(ctx)
		if err != nil {
			return nil, err
		}
		result.Discarded = number == 0
		report.Runs = append(report.Runs, result)
	}
	var counted []Metrics
	for _, r := range report.Runs {
		if !r.Discarded || len(report.Runs) == 1 {
			counted = append(counted, r.Metrics)
		}
	}
	report.Metrics = AggregateMetrics(counted)
	return report, nil
}

// A run is the state of a single benchmark run. Its configuration, publishers, readers and clock do
// not change once publishing has started. The exception is the measured period, which is set only
// after the backlog, if any, has been published.
type run struct {
	config     Config
	target     Target
	number     int
	schedule   sendSchedule
	timestamps timestampCodec

	publishers []*publisher
	readers    readerGroup

	clockOrigin       time.Time // time zero of the run's clock
	measureStartNanos int64     // start of the measured period, on the run's clock
	measureEndNanos   int64

	ackLatencies, deliveryLatencies, jobAckLatencies *latencyRecorder
	jobBackpressure                                  jobBackpressure

	// These fields are owned by the goroutine that calls execute.
	samples      []counterSample // the last warm-up sample, then all samples of the measured period
	lastCounters Counters        // from the last successful fetchCounters
	countersErr  error           // error of the last fetchCounters
	peakRSSBytes float64
}

// elapsedNanos returns the time on the run's clock, in monotonic nanoseconds since r.epoch.
func (r *run) elapsedNanos() int64 { return int64(time.Since(r.clockOrigin)) }

// inMeasuredPeriod reports whether a time on the run's clock lies in the measured period.
func (r *run) inMeasuredPeriod(scheduledAt int64) bool {
	return scheduledAt >= r.measureStartNanos && scheduledAt < r.measureEndNanos
}

// execute opens a stream with new connections, generates the load, waits for outstanding records
// and returns the validated report.
func (r *run) execute(ctx context.Context) (result RunReport, err error) {
	c := &r.config
	r.schedule = c.schedule()
	r.timestamps = timestampCodec(rand.Uint64())
	r.ackLatencies = newLatencyRecorder(r.schedule.isOpenLoop())
	r.deliveryLatencies = newLatencyRecorder(r.schedule.isOpenLoop())
	r.jobAckLatencies = newLatencyRecorder(false)
	stream, err := r.target.Open(ctx, *c)
	if err != nil {
		return result, err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
		defer cancel()
		switch closing := stream.Close(ctx); {
		case err != nil:
			err = errors.Join(err, closing)
		case closing != nil:
			result.Warnings = append(result.Warnings, closing.Error())
		}
	}()
	// The subscribers are opened first, so that they miss no record.
	if r.readers, err = r.openReaders(ctx, stream); err != nil {
		return result, err
	}
	defer r.readers.close()
	if err := r.openPublishers(ctx, stream); err != nil {
		return result, err
	}
	// drainCtx governs the waits for in-flight batches. It is detached from ctx, so that an
	// interrupted run can still collect its acks.
	drainCtx, cancelDrain := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelDrain()
	f := runTotals{noAcks: c.NoAcks, countersBefore: r.fetchCounters(ctx), minSentBytes: c.minBytesForNoAckRun(r.target)}

	stop, settled := make(chan struct{}), make(chan struct{})
	var publishing sync.WaitGroup
	publish := func(stop <-chan struct{}) {
		for _, p := range r.publishers {
			publishing.Go(func() { p.publishLoop(drainCtx, stop) })
		}
		go func() {
			publishing.Wait()
			close(settled)
		}()
	}
	start := counterSample{brokerCounters: f.countersBefore, clientCPU: r.readers.status().ChildCPU + platform.ProcessCPUTime()}
	r.clockOrigin = time.Now()
	if c.BacklogJobs > 0 {
		// Nothing is measured while the backlog is published.
		r.measureStartNanos, r.measureEndNanos = math.MaxInt64, math.MaxInt64
		publish(ctx.Done())
		if !r.awaitUnlessIdle(ctx, func() bool { return isClosed(settled) }) {
			cancelDrain()
			<-settled
			return result, fmt.Errorf("publish backlog of %d jobs: timed out waiting for acks", c.BacklogJobs)
		}
		r.jobBackpressure.backlogJobs, r.jobBackpressure.backlogDone = int64(c.BacklogJobs), make(chan struct{})
	}
	r.measureStartNanos = r.elapsedNanos() + int64(c.Warmup)
	r.measureEndNanos = r.measureStartNanos + int64(c.Duration)
	r.readers.start(ctx)
	if c.BacklogJobs == 0 {
		publish(stop)
	}
	if c.MeasureTotals {
		if c.Warmup > 0 {
			sleep(ctx, nil, c.Warmup)
			start = r.readSample(ctx)
		}
		sleep(ctx, r.jobBackpressure.backlogDone, c.Duration)
		f.completed = ctx.Err() == nil
	} else {
		f.completed = r.sampleUntilEnd(ctx)
	}
	stopped := r.elapsedNanos()
	close(stop)

	if !r.awaitUnlessIdle(ctx, func() bool { return isClosed(settled) }) {
		cancelDrain()
		<-settled
	}
	fastestAckNanos := r.ackLatencies.minUncorrected()
	for _, p := range r.publishers {
		f.published.add(p.snapshotCounts())
		f.unsentRecords += p.recordUnsentBatches(min(r.measureEndNanos, stopped), fastestAckNanos)
		if f.published.firstErr == nil {
			f.published.firstErr = p.flushErr
		}
	}
	f.sentBytes = c.wireBytes(float64(f.published.offered))
	// Records sent without acks may not have been appended by the broker yet.
	r.awaitUnlessIdle(ctx, func() bool {
		f.countersAfter = r.fetchCounters(context.WithoutCancel(ctx))
		appended, ok := f.countersAfter.increaseSince(f.countersBefore, AppendedRecords)
		return !ok || int64(appended) >= f.published.sentWithoutAck
	})
	f.countersErr = r.countersErr
	r.awaitUnlessIdle(ctx, func() bool {
		return r.receivedAll(f.published.acked + f.published.sentWithoutAck + f.published.unknownOutcome)
	})
	if c.MeasureTotals {
		r.samples = []counterSample{start, r.readSample(ctx)}
	}
	f.readers = r.readers.finish()
	if c.Scenario == ScenarioQueue {
		f.mergeConsumers()
	}
	if checker, ok := stream.(FinalStateChecker); ok {
		f.checkBrokerState(ctx, checker)
	}
	r.ackLatencies.mergeStripes()
	r.jobAckLatencies.mergeStripes()
	return r.buildReport(f), nil
}

// openReaders opens the subscribers, in a child process if the configuration asks for it.
func (r *run) openReaders(ctx context.Context, stream Stream) (readerGroup, error) {
	if len(r.config.SubscriberCommand) > 0 && r.config.Subscribers > 0 {
		return startSubscriberProcess(ctx, r, stream)
	}
	return openLocalReaders(ctx, r, stream)
}

func (r *run) openPublishers(ctx context.Context, stream Stream) error {
	for i := range r.config.Publishers {
		p, err := newPublisher(ctx, r, stream, i)
		if err != nil {
			return fmt.Errorf("open %s (%d of %d): %w", r.config.Scenario.SenderNoun(), i+1, r.config.Publishers, err)
		}
		r.publishers = append(r.publishers, p)
	}
	return nil
}

// sampleUntilEnd takes periodic samples until the measured period ends or the backlog is finished. It
// returns false if ctx is canceled first.
func (r *run) sampleUntilEnd(ctx context.Context) (ended bool) {
	interval := int64(r.config.Duration) / max(10, int64(r.config.Duration/time.Second))
	for at := r.measureStartNanos - int64(r.config.Warmup)/interval*interval; at <= r.measureEndNanos; at += interval {
		// sleep does not check ctx when the next sample is already overdue.
		if ctx.Err() != nil || !sleep(ctx, r.jobBackpressure.backlogDone, time.Duration(at-r.elapsedNanos())) {
			r.takeSample(ctx) // Include the final partial interval.
			return ctx.Err() == nil
		}
		r.takeSample(ctx)
	}
	return true
}

// awaitUnlessIdle polls until done returns true. It returns false if there is no activity for
// drainIdleTimeout, or for interruptedIdleTimeout once ctx is canceled.
func (r *run) awaitUnlessIdle(ctx context.Context, done func() bool) bool {
	seen, since := r.activityCount(), time.Now()
	for !done() {
		if now := r.activityCount(); now != seen {
			seen, since = now, time.Now()
		}
		limit := drainIdleTimeout
		if ctx.Err() != nil {
			limit = interruptedIdleTimeout
		}
		if time.Since(since) > limit {
			return false
		}
		time.Sleep(pollInterval)
	}
	return true
}

// activityCount returns a number that increases whenever the outcome of a batch is reported, a
// record is received or the broker reports more appended records.
func (r *run) activityCount() int64 {
	n := int64(r.lastCounters[AppendedRecords])
	for _, p := range r.publishers {
		p.mu.Lock()
		n += p.counts.settledRecords()
		p.mu.Unlock()
	}
	return n + r.readers.status().DeliveredRecords
}

// receivedAll reports whether every reader has received or skipped at least the given number of
// records, or can receive no more because its process has ended. In ScenarioQueue, it compares the
// sum over all workers instead.
func (r *run) receivedAll(records int64) bool {
	status := r.readers.status()
	if r.config.Scenario == ScenarioQueue {
		return status.CoveredRecords >= records
	}
	return status.MinCoveredRecords >= records || status.failed
}
