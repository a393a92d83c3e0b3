package main

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"sync"
	"syscall"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// These environment variables make the program run as a consumer process of the jobs scenario.
const (
	workerAddressEnv = "FELIX_CRASH_WORKER"
	workerCAFileEnv  = "FELIX_CRASH_CA"
)

// runWorker runs this process as a consumer. It does not return.
func runWorker(address string) {
	fmt.Fprintln(os.Stderr, consumeJobs(address, os.Getenv(workerCAFileEnv)))
	os.Exit(1)
}

const (
	jobShards   = 4
	jobWindow   = 32 // records that a consumer prefetches
	jobAttempts = 5  // the broker's default delivery limit
)

// A jobHistory collects the events that consumers have reported for one record.
type jobHistory struct {
	deliveries   [jobAttempts + 1]uint8 // number of deliveries, by attempt number
	ackedAttempt uint8                  // highest attempt whose ack succeeded, or 0
	poison       bool
	workers      [2]uint16 // IDs of the last two consumers that intended to ack the record
}

// A jobRun is the state of the jobs scenario: a broker and a group of consumer processes.
type jobRun struct {
	host    *host
	broker  *load.Process
	client  *client.Client
	group   *client.Group
	workers []*jobWorker // running consumers
	wg      sync.WaitGroup

	mu           sync.Mutex
	histories    [jobShards][]jobHistory // by offset; guarded by mu
	settled      int                     // acked records; guarded by mu
	repeats      int                     // deliveries that repeated an attempt number; guarded by mu
	failed       error                   // first unexpected exit of a consumer; guarded by mu
	killed       map[uint16]bool         // by consumer ID; guarded by mu
	lastWorkerID uint16                  // ID of the newest consumer
}

// A jobWorker is a consumer process.
type jobWorker struct {
	id    uint16
	cmd   *exec.Cmd
	ready bool          // the process has installed its signal handlers
	idle  chan struct{} // receives once at startup and once per pause; closed on exit
}

// startWorker starts a consumer process.
func (r *jobRun) startWorker() error {
	r.lastWorkerID++
	w := &jobWorker{id: r.lastWorkerID, cmd: exec.Command(os.Args[0]), idle: make(chan struct{}, 2)}
	w.cmd.Env = append(os.Environ(), workerAddressEnv+"="+r.host.ready.Listen, workerCAFileEnv+"="+r.host.ready.CAFile)
	w.cmd.Stderr = os.Stderr
	w.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	events, err := w.cmd.StdoutPipe()
	if err == nil {
		err = w.cmd.Start()
	}
	if err != nil {
		return err
	}
	r.workers = append(r.workers, w)
	r.wg.Go(func() {
		r.readEvents(w, bufio.NewReaderSize(events, 64<<10))
		close(w.idle)
		_ = w.cmd.Wait()
		r.mu.Lock()
		defer r.mu.Unlock()
		if !r.killed[w.id] && r.failed == nil {
			r.failed = fmt.Errorf("consumer %d exited unexpectedly: %v", w.id, w.cmd.ProcessState)
		}
	})
	return nil
}

// killWorker kills the consumer at index i of r.workers.
func (r *jobRun) killWorker(i int) error {
	w := r.workers[i]
	r.workers = slices.Delete(r.workers, i, i+1)
	r.mu.Lock()
	r.killed[w.id] = true
	r.mu.Unlock()
	return w.cmd.Process.Kill()
}

// pause makes all consumers finish their current records, and returns when they are idle. SIGUSR2
// resumes them.
func (r *jobRun) pause() error {
	for _, w := range r.workers {
		if !w.ready {
			<-w.idle
			w.ready = true
		}
	}
	if err := r.signal(syscall.SIGUSR1); err != nil {
		return err
	}
	for _, w := range r.workers {
		<-w.idle
	}
	return nil
}

func (r *jobRun) signal(s os.Signal) (err error) {
	for _, w := range r.workers {
		err = errors.Join(err, w.cmd.Process.Signal(s))
	}
	return err
}

// A consumer reports events on its standard output. Each event has jobEventBytes bytes: kind (1),
// attempt (1), shard (2) and offset (4), in big-endian order. These are the kinds.
const (
	jobWorked = 'w' // received the record and will ack it
	jobFails  = 'f' // received the record and will nack it once
	jobPoison = 'p' // received the record and will nack every delivery
	jobAcked  = 'a' // the ack succeeded
	jobIdle   = 's' // started or paused; see jobWorker.idle

	jobEventBytes = 8
)

// readEvents records a consumer's events until the process exits.
func (r *jobRun) readEvents(w *jobWorker, events io.Reader) {
	var e [jobEventBytes]byte
	for {
		if _, err := io.ReadFull(events, e[:]); err != nil {
			return
		}
		if e[0] == jobIdle {
			w.idle <- struct{}{}
			continue
		}
		attempt, shard, offset := e[1], binary.BigEndian.Uint16(e[2:]), int(binary.BigEndian.Uint32(e[4:]))
		r.mu.Lock()
		if short := offset + 1 - len(r.histories[shard]); short > 0 {
			r.histories[shard] = append(r.histories[shard], make([]jobHistory, short)...)
		}
		b := &r.histories[shard][offset]
		switch e[0] {
		case jobAcked:
			if b.ackedAttempt == 0 {
				r.settled++
			}
			b.ackedAttempt = max(b.ackedAttempt, attempt)
		case jobWorked:
			b.workers = [2]uint16{w.id, b.workers[0]}
			fallthrough
		default:
			b.poison = e[0] == jobPoison
			b.deliveries[attempt]++
			if b.deliveries[attempt] > 1 {
				r.repeats++
			}
		}
		r.mu.Unlock()
	}
}

// stableGroupState polls the group until its state stops changing, and returns that state. By then
// the paused consumers have filled their prefetch windows, and exhausted records have been
// dead-lettered.
func (r *jobRun) stableGroupState(ctx context.Context) (now [jobShards]client.GroupInfo, err error) {
	same := 0
	for last := now; ; last = now {
		shards, err := r.group.Describe(ctx)
		if err != nil {
			return now, err
		}
		copy(now[:], shards)
		for i := range now { // ignore whether a redelivery delay has expired
			now[i].InFlight, now[i].AwaitingRedelivery = now[i].InFlight+now[i].AwaitingRedelivery, 0
		}
		same++
		if now != last {
			same = 0
		}
		if same == 5 {
			return now, nil
		}
		<-time.After(50 * time.Millisecond)
	}
}

// restart stops the broker and starts it again. An unplanned restart uses SIGKILL. A planned
// restart drains the broker and checks that the group's state is unchanged afterwards. If
// checkAttempts is set, it also verifies the attempt counts, which is valid only before any process
// has been killed.
func (r *jobRun) restart(ctx context.Context, planned, checkAttempts bool) (err error) {
	if !planned {
		if err := kill(r.broker); err != nil {
			return err
		}
		r.broker, err = r.host.start(ctx)
		return err
	}
	if err := r.pause(); err != nil {
		return err
	}
	before, err := r.stableGroupState(ctx)
	if err == nil && checkAttempts {
		err = r.checkAttempts()
	}
	if err != nil {
		return err
	}
	// frozen consumers cannot poll
	if err := errors.Join(r.signal(syscall.SIGSTOP), r.broker.Stop()); err != nil {
		return err
	}
	r.broker, err = r.host.start(ctx)
	if err != nil {
		return err
	}
	after, err := r.stableGroupState(ctx)
	if err == nil && after != before {
		err = fmt.Errorf("planned restart changed the group state to %+v from %+v", after, before)
	}
	return errors.Join(err, r.signal(syscall.SIGCONT), r.signal(syscall.SIGUSR2))
}

// isFinished reports whether all n records are acked or dead-lettered.
func (r *jobRun) isFinished(ctx context.Context, n int) (bool, error) {
	shards, err := r.group.Describe(ctx)
	for _, s := range shards {
		if s.Committed != s.Tail || s.InFlight+s.AwaitingRedelivery > 0 {
			return false, err
		}
		n -= int(s.Tail)
	}
	if n < 0 {
		err = errors.Join(err, fmt.Errorf("stream has %d more records than were published", -n))
	}
	return n == 0, err
}

// unseenAttempts returns the number of attempts that the broker counted but no consumer reported.
func (b *jobHistory) unseenAttempts() (n int) {
	for attempt := 1; attempt < len(b.deliveries); attempt++ {
		if b.deliveries[attempt] == 0 && slices.Max(b.deliveries[attempt:]) > 0 {
			n++
		}
	}
	return n
}

// checkAttempts returns an error if an attempt number was delivered twice or skipped. The consumers
// must be paused, and none may have been killed.
func (r *jobRun) checkAttempts() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for shard := range r.histories {
		for offset := range r.histories[shard] {
			if b := &r.histories[shard][offset]; b.unseenAttempts() > 0 || slices.Max(b.deliveries[:]) > 1 {
				return fmt.Errorf("record %d of shard %d: attempt skipped or repeated without a kill: %v", offset, shard, b.deliveries)
			}
		}
	}
	return nil
}

// checkOutcomes compares each record's history with the group's dead letters. It returns the number
// of records that were acked, dead-lettered, or finished by a consumer that was killed before it
// could report the ack; the number of dead letters that were not poison records; and the number of
// attempts that no consumer reported.
func (r *jobRun) checkOutcomes(ctx context.Context) (acked, dead, unconfirmed, healthy, missed int, err error) {
	letters, err := r.group.DeadLetters(ctx)
	isDead := make(map[client.DeadLetter]bool, len(letters))
	for _, d := range letters {
		isDead[client.DeadLetter{Shard: d.Shard, Offset: d.Offset}] = true
	}
	for shard := range r.histories {
		for offset := range r.histories[shard] {
			b := &r.histories[shard][offset]
			violation := ""
			letter := isDead[client.DeadLetter{Shard: uint32(shard), Offset: client.Offset(offset)}]
			for attempt, times := range b.deliveries {
				if b.ackedAttempt > 0 && attempt > int(b.ackedAttempt) && times > 0 {
					violation = "was redelivered after its ack"
				}
			}
			missed += b.unseenAttempts()
			switch {
			case letter && b.ackedAttempt > 0:
				violation = "was both acked and dead-lettered"
			case letter:
				dead++
				if !b.poison {
					healthy++
				}
			case b.ackedAttempt > 0:
				acked++
			case r.killed[b.workers[0]] || r.killed[b.workers[1]]:
				unconfirmed++ // the consumer was killed before it could report the ack
			default:
				violation = "is lost"
			}
			if violation != "" && err == nil {
				err = fmt.Errorf("record %d of shard %d %s: %+v", offset, shard, violation, *b)
			}
		}
	}
	return acked, dead, unconfirmed, healthy, missed, err
}

// killConsumers runs the jobs scenario. It kills consumers and their broker while they process a
// stream. In the end every record must be acked or dead-lettered, and no acked record may have been
// redelivered. A planned restart must preserve the group's state and every attempt count.
func killConsumers(sc *scenario.Run) {
	n, consumers, restarts := *jobs, 32, 10
	if n == 0 {
		n, consumers, restarts = 10_000, 6, 4
	}
	dir := sc.TempDir()
	felixd := sc.Executable("felixd")
	ctx, end := context.WithCancel(sc.Context())
	r := &jobRun{host: &host{felixd: felixd, dir: dir}, killed: make(map[uint16]bool)}
	var err error
	r.broker, err = r.host.start(ctx)
	sc.Must(err)
	defer func() { r.broker.Stop() }()
	sc.Must(r.broker.Felix().CreateStream(ctx, "jobs", load.Config{Shards: jobShards, Durability: load.OnCommit}))
	r.client, err = client.Dial(ctx, r.host.ready.Listen, client.WithCAFile(r.host.ready.CAFile),
		client.WithTuning(client.Tuning{RetryTimeout: settleTimeout}))
	sc.Must(err)
	defer r.client.Close()
	r.group, err = r.client.Group("jobs", "workers")
	sc.Must(err)
	defer r.wg.Wait()
	defer func() {
		for len(r.workers) > 0 {
			_ = r.killWorker(0)
		}
	}()
	defer end()
	for range consumers {
		sc.Must(r.startWorker())
	}
	r.wg.Go(func() { // publish in batches while the consumers run
		for from := 0; from < n; from += 100 {
			batch := make([][]byte, min(100, n-from))
			for i := range batch {
				batch[i] = binary.BigEndian.AppendUint64(make([]byte, 0, 100), uint64(from+i))[:100]
			}
			if _, err := r.client.PublishBatch(ctx, "jobs", batch); err != nil && ctx.Err() == nil {
				sc.Errorf("publish the batch at record %d: %v", from, err)
				return
			}
		}
	})
	begun := time.Now()
	kills, restartsDone := 0, 0
	every := time.NewTicker(time.Second)
	defer every.Stop()
	for over := false; !over; {
		r.mu.Lock()
		settled, failed := r.settled, r.failed
		r.mu.Unlock()
		sc.Must(failed)
		if restartsDone < restarts && settled >= n*(restartsDone+1)/(restarts+2) {
			sc.Must(r.restart(ctx, restartsDone < restarts/2, kills == 0))
			restartsDone++
			continue
		}
		select {
		case <-every.C:
			// the first two restarts check exact attempt counts
			if restartsDone > 1 && settled < n*9/10 {
				sc.Must(r.killWorker(rand.IntN(len(r.workers))))
				sc.Must(r.startWorker())
				kills++
			}
		case <-time.After(20 * time.Millisecond):
		}
		over, err = r.isFinished(ctx, n)
		sc.Must(err)
	}
	took := time.Since(begun)
	for len(r.workers) > 0 {
		sc.Must(r.killWorker(0))
	}
	r.wg.Wait()
	acked, dead, unconfirmed, healthy, missed, err := r.checkOutcomes(ctx)
	sc.Logf("%d records in %v: %d acked, %d dead letters, of which %d were not poison, %d finished by consumers "+
		"that were killed before reporting it; %d consumers and %d of %d brokers killed; %d attempts seen twice, %d never seen",
		n, took.Round(time.Second), acked, dead, healthy, unconfirmed,
		kills, restartsDone-restarts/2, restartsDone, r.repeats, missed)
	sc.Must(err)
	if acked+dead+unconfirmed != n || dead < n/100 || restartsDone != restarts {
		sc.Errorf("totals do not match: want %d finished records, at least %d dead letters and %d restarts", n, n/100, restarts)
	}
	// An attempt can go unreported only if it was prefetched by a killed consumer, or in flight
	// from a killed broker.
	if limit := (kills + consumers*(restartsDone-restarts/2)) * jobWindow; missed > limit {
		sc.Errorf("%d attempts were never seen by a consumer; the kills explain at most %d", missed, limit)
	}
}

// consumeJobs is the main loop of a consumer process, and runs until the process is killed. Of
// every 100 records it fails one on every delivery and five on their first delivery.
func consumeJobs(address, ca string) error {
	ctx := context.Background()
	c, err := client.Dial(ctx, address, client.WithCAFile(ca))
	for try := 0; err != nil && try < 300; try++ { // the broker may be restarting
		<-time.After(100 * time.Millisecond)
		c, err = client.Dial(ctx, address, client.WithCAFile(ca))
	}
	if err != nil {
		return err
	}
	g, err := c.Group("jobs", "workers", client.Prefetch(jobWindow), client.Visibility(8*time.Second))
	if err != nil {
		return err
	}
	report := func(kind byte, m *client.Claim) error {
		e := [jobEventBytes]byte{kind, byte(m.Attempts)}
		binary.BigEndian.PutUint16(e[2:], uint16(m.Shard))
		binary.BigEndian.PutUint32(e[4:], uint32(m.Offset))
		_, err := os.Stdout.Write(e[:]) // a single write to a pipe is atomic
		return err
	}
	var pause sync.RWMutex
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, syscall.SIGUSR1, syscall.SIGUSR2)
	if err := report(jobIdle, new(client.Claim)); err != nil {
		return err
	}
	go func() {
		for s := range signals {
			if s == syscall.SIGUSR1 {
				pause.Lock()
				_ = report(jobIdle, new(client.Claim)) // fails only if the parent has exited
			} else {
				pause.Unlock()
			}
		}
	}()
	work := func(m *client.Claim) error {
		pause.RLock()
		defer pause.RUnlock()
		kind := byte(jobWorked)
		switch number := binary.BigEndian.Uint64(m.Data) % 100; {
		case number == 13:
			kind = jobPoison
		case number%20 == 7 && m.Attempts == 1:
			kind = jobFails
		}
		if err := report(kind, m); err != nil {
			return err
		}
		if kind != jobWorked {
			return g.Nack(ctx, *m, 0)
		}
		switch err := g.Ack(ctx, *m); {
		// the broker was killed before it persisted the lease
		case errors.Is(err, client.ErrStaleClaim):
			return nil
		case err != nil:
			return err
		}
		return report(jobAcked, m)
	}
	ended := make(chan error, 1)
	for range jobWindow / 2 {
		go func() {
			for m, err := range g.Messages(ctx) {
				if err == nil {
					err = work(&m)
				}
				if err != nil {
					ended <- err
					return
				}
			}
		}()
	}
	return <-ended
}
