package load

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"sync"
	"time"
)

// Bounds of the waits around a run.
const (
	countersTimeout = 2 * time.Second  // for the broker's counters
	closeTimeout    = 10 * time.Second // for taking down what a run made
	// drainIdleTimeout is how long answers and records are waited for at the end while none come; interruptedIdleTimeout is that of
	// a run that was cut short.
	drainIdleTimeout       = 10 * time.Second
	interruptedIdleTimeout = 2 * time.Second
	pollInterval           = 5 * time.Millisecond
)

// ErrInvalid is what the error of Run is when the Config cannot be run; Validate says the same.
var ErrInvalid = errors.New("the load cannot be run")

// Run makes the runs that c asks for and reports. It returns an error when c is not valid (ErrInvalid), when its stream
// is not there (ErrNoStream) or cannot be made, and when no publisher or subscriber can be opened. Whatever happens
// once records are under way is in the report. When ctx ends, the run stops sending, waits for what is under way, and
// the report holds what there is.
func Run(ctx context.Context, target Target, c Config) (*Report, error) {
	if err := c.Validate(target); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrInvalid, err)
	}
	report := &Report{Broker: target.Info().Broker, Config: c, Machine: ThisMachine()}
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
	report.Metrics = Median(counted)
	return report, nil
}

// RunIsolated makes one run on a broker of its own, which it starts and ends; way is the way to it. A run that fails, is void
// or was cut short is logged and made again until it was tried so often, each time for twice as long.
func RunIsolated(ctx context.Context, tries int, p ProcessConfig, newTarget func(*Process) Target, c Config) (f Metrics, err error) {
	for range tries {
		if f, err = runIsolatedOnce(ctx, p, newTarget, c); err == nil || ctx.Err() != nil {
			break
		}
		log.Print(err)
		c.Duration *= 2
	}
	return f, err
}

func runIsolatedOnce(ctx context.Context, p ProcessConfig, newTarget func(*Process) Target, c Config) (f Metrics, err error) {
	broker, err := StartProcess(ctx, p)
	if err != nil {
		return f, err
	}
	defer func() { err = errors.Join(err, broker.Stop()) }()
	report, err := Run(ctx, newTarget(broker), c)
	if err != nil {
		return f, err
	}
	if run := report.Runs[0]; run.Void || run.Interrupted {
		return f, fmt.Errorf("the run does not count: %q", append(run.VoidReasons, run.Notes...))
	}
	return report.Metrics, nil
}

// A run is one run of Run. Fields without a comment are fixed once the load begins.
type run struct {
	config   Config
	target   Target
	number   int
	schedule schedule
	stamps   stamper

	publishers []*publisher
	readers    []*reader

	epoch time.Time // zero of the run's clock
	begin int64     // of the measured time, on the run's clock
	end   int64

	acks, deliveries, finishes *recorder
	jobs                       jobWindow

	// Owned by the goroutine of do.
	samples      []sample // the last one of the warm-up, then those of the measured time
	lastCounters Counters // that the broker told
	countersErr  error    // of the last question to the broker
	peakRSSBytes float64
}

// now is the run's clock: nanoseconds since the epoch, which a step of the wall clock does not move.
func (r *run) now() int64 { return int64(time.Since(r.epoch)) }

// inMeasuredPeriod reports whether what was due then belongs to the measured time.
func (r *run) inMeasuredPeriod(due int64) bool { return due >= r.begin && due < r.end }

// execute makes the run, on a stream with connections of its own.
func (r *run) execute(ctx context.Context) (result RunReport, err error) {
	c := &r.config
	r.schedule, r.stamps = c.schedule(), stamper(rand.Uint64())
	r.acks, r.deliveries, r.finishes = newRecorder(r.schedule.isOpenLoop()), newRecorder(r.schedule.isOpenLoop()), newRecorder(false)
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
			result.Notes = append(result.Notes, closing.Error())
		}
	}()
	if err := r.open(ctx, stream); err != nil {
		return result, err
	}
	// drainCtx ends every wait of what is under way; it is not the caller's context, so that an interrupted run can take
	// its answers.
	drainCtx, cancelDrain := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelDrain()
	f := runTotals{unacked: c.Unacked, before: r.fetchCounters(ctx), minUnackedBytes: minUnackedBytes(r.target)}

	stop, settled := make(chan struct{}), make(chan struct{})
	var publishing, receiving sync.WaitGroup
	publish := func(stop <-chan struct{}) {
		for _, p := range r.publishers {
			publishing.Go(func() { p.publishLoop(drainCtx, stop) })
		}
		go func() {
			publishing.Wait()
			close(settled)
		}()
	}
	r.epoch = time.Now()
	if c.Backlog > 0 {
		r.begin, r.end = math.MaxInt64, math.MaxInt64 // nothing counts yet
		publish(ctx.Done())
		if !r.await(ctx, func() bool { return isClosed(settled) }) {
			cancelDrain()
			<-settled
			return result, fmt.Errorf("the backlog of %d jobs could not be published: answers are missing", c.Backlog)
		}
		r.jobs.backlog, r.jobs.backlogDone = int64(c.Backlog), make(chan struct{})
	}
	r.begin = r.now() + int64(c.Warmup)
	r.end = r.begin + int64(c.Duration)
	reading, stopReading := context.WithCancel(context.WithoutCancel(ctx)) // records come even if answers do not
	defer stopReading()
	for _, s := range r.readers {
		receiving.Go(func() { s.receiveLoop(reading) })
	}
	if c.Backlog == 0 {
		publish(stop)
	}
	f.completed = r.measure(ctx)
	stopped := r.now()
	close(stop)

	if !r.await(ctx, func() bool { return isClosed(settled) }) {
		cancelDrain()
		<-settled
	}
	for _, p := range r.publishers {
		f.tally.add(p.snapshot())
		f.missed += p.recordMissed(min(r.end, stopped))
		if f.tally.err == nil {
			f.tally.err = p.flushErr
		}
	}
	f.sentBytes = c.wireBytes(float64(f.tally.offered))
	// Records without ack may still be on their way into the broker's logs.
	r.await(ctx, func() bool {
		f.after = r.fetchCounters(context.WithoutCancel(ctx))
		appended, ok := f.after.since(f.before, AppendedRecords)
		return !ok || int64(appended) >= f.tally.sent
	})
	f.countersErr = r.countersErr
	r.await(ctx, func() bool { return r.receivedAll(f.tally.acked + f.tally.sent + f.tally.unknown) })
	stopReading()
	receiving.Wait()
	for _, s := range r.readers {
		f.readers = append(f.readers, readerTotals{s.delivered.Load(), s.duplicates.Load(), s.gaps.Load(), s.err})
	}
	if c.Scenario == Queue {
		f.mergeConsumers()
	}
	if checker, ok := stream.(Checker); ok {
		f.checkBrokerState(ctx, checker)
	}
	r.acks.collect()
	r.deliveries.collect()
	r.finishes.collect()
	return r.report(f), nil
}

// open opens subscribers, then publishers.
func (r *run) open(ctx context.Context, stream Stream) error {
	for i := range r.config.receiverCount() {
		slow := i >= r.config.receiverCount()-r.config.Slow
		receive, err := stream.Subscribe(ctx, i, slow)
		if err != nil {
			return fmt.Errorf("number %d of %d %s: %w", i+1, r.config.receiverCount(), r.config.Scenario.ReceiverNoun(), err)
		}
		if !slow {
			r.readers = append(r.readers, &reader{run: r, index: i, receive: receive})
		}
	}
	for i := range r.config.Publishers {
		p, err := newPublisher(ctx, r, stream, i)
		if err != nil {
			return fmt.Errorf("number %d of %d %s: %w", i+1, r.config.Publishers, r.config.Scenario.SenderNoun(), err)
		}
		r.publishers = append(r.publishers, p)
	}
	return nil
}

// measure waits for the end of the measured time, or of a backlog, and samples meanwhile. It reports false when ctx
// ended before.
func (r *run) measure(ctx context.Context) (ended bool) {
	interval := int64(r.config.Duration) / max(10, int64(r.config.Duration/time.Second))
	for at := r.begin - int64(r.config.Warmup)/interval*interval; at <= r.end; at += interval {
		// pause does not look at ctx when sampling has fallen behind its schedule.
		if ctx.Err() != nil || !sleep(ctx, r.jobs.backlogDone, time.Duration(at-r.now())) {
			r.sample(ctx) // the last part counts as well
			return ctx.Err() == nil
		}
		r.sample(ctx)
	}
	return true
}

// await waits until done. It gives up, and reports false, when nothing has come for as long as patience says; the end
// of ctx shortens that.
func (r *run) await(ctx context.Context, done func() bool) bool {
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

// activityCount grows with every answer, every record, and what the broker has counted.
func (r *run) activityCount() int64 {
	n := int64(r.lastCounters[AppendedRecords])
	for _, p := range r.publishers {
		p.mu.Lock()
		n += p.tally.settled()
		p.mu.Unlock()
	}
	for _, s := range r.readers {
		n += s.delivered.Load()
	}
	return n
}

// receivedAll reports whether every reader has met as many records, or the place where they were; the workers of a queue
// all together.
func (r *run) receivedAll(records int64) bool {
	finished := int64(0)
	for _, s := range r.readers {
		covered := s.delivered.Load() + s.gaps.Load()
		if finished += covered; covered < records && r.config.Scenario != Queue {
			return false
		}
	}
	return r.config.Scenario != Queue || finished >= records
}
