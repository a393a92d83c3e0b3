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

	"felix/broker/brokertest"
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
	jobShards        = 4
	jobPrefetchCount = 32 // records that a consumer prefetches
	maxJobAttempts   = 5  // the broker's default delivery limit
)

// A jobHistory collects the events that consumers have reported for one record.
type jobHistory struct {
	deliveries   [maxJobAttempts + 1]uint8 // number of deliveries, by attempt number
	ackedAttempt uint8                     // highest attempt whose ack succeeded, or 0
	poison       bool
	workers      [2]uint16 // IDs of the last two consumers that intended to ack the record
}

// A jobsScenario is the state of the jobs scenario: a broker and a group of consumer processes.
type jobsScenario struct {
	*scenario.Run
	broker  *load.Node
	client  *client.Client
	group   *client.Group
	workers []*jobWorker // running consumers
	wg      sync.WaitGroup

	mu               sync.Mutex
	histories        [jobShards][]jobHistory // by offset; guarded by mu
	ackedJobs        int                     // acked records; guarded by mu
	repeatedAttempts int                     // deliveries that repeated an attempt number; guarded by mu
	workerErr        error                   // first unexpected exit of a consumer; guarded by mu
	killedWorkerIDs  map[uint16]bool         // by consumer ID; guarded by mu
	lastWorkerID     uint16                  // ID of the newest consumer
}

// A jobWorker is a consumer process.
type jobWorker struct {
	id         uint16
	cmd        *exec.Cmd
	ready      bool          // the process has installed its signal handlers
	becameIdle chan struct{} // receives once at startup and once per pause; closed on exit
}

// startWorker starts a consumer process.
func (r *jobsScenario) startWorker() {
	r.lastWorkerID++
	w := &jobWorker{id: r.lastWorkerID, cmd: exec.Command(os.Args[0]), becameIdle: make(chan struct{}, 2)}
	w.cmd.Env = append(os.Environ(), workerAddressEnv+"="+r.broker.Listen, workerCAFileEnv+"="+r.broker.CAFile)
	w.cmd.Stderr = os.Stderr
	w.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	events, err := w.cmd.StdoutPipe()
	r.Must(err)
	r.Must(w.cmd.Start())
	r.workers = append(r.workers, w)
	r.wg.Go(func() {
		r.readEvents(w, bufio.NewReaderSize(events, 64<<10))
		close(w.becameIdle)
		_ = w.cmd.Wait()
		r.mu.Lock()
		defer r.mu.Unlock()
		if !r.killedWorkerIDs[w.id] && r.workerErr == nil {
			r.workerErr = fmt.Errorf("consumer %d exited unexpectedly: %v", w.id, w.cmd.ProcessState)
		}
	})
}

// killWorker kills the consumer at index i of r.workers.
func (r *jobsScenario) killWorker(i int) error {
	w := r.workers[i]
	r.workers = slices.Delete(r.workers, i, i+1)
	r.mu.Lock()
	r.killedWorkerIDs[w.id] = true
	r.mu.Unlock()
	return w.cmd.Process.Kill()
}

// pauseWorkers makes all consumer processes finish their current records, and returns when they are
// idle. Sending them SIGUSR2 resumes them.
func (r *jobsScenario) pauseWorkers() {
	for _, w := range r.workers {
		if !w.ready {
			<-w.becameIdle
			w.ready = true
		}
	}
	r.signalWorkers(syscall.SIGUSR1)
	for _, w := range r.workers {
		<-w.becameIdle
	}
}

func (r *jobsScenario) signalWorkers(s os.Signal) {
	for _, w := range r.workers {
		r.Must(w.cmd.Process.Signal(s))
	}
}

// A consumer reports events on its standard output. Each event has jobEventBytes bytes: kind (1),
// attempt (1), shard (2) and offset (4), in big-endian order. These are the kinds.
const (
	eventWillAck        = 'w' // received the record and will ack it
	eventWillNackOnce   = 'f' // received the record and will nack it once
	eventWillAlwaysNack = 'p' // received the record and will nack every delivery
	eventAcked          = 'a' // the ack succeeded
	eventWorkerIdle     = 's' // started or paused; see jobWorker.becameIdle

	jobEventBytes = 8
)

// readEvents records a consumer's events until the process exits.
func (r *jobsScenario) readEvents(w *jobWorker, events io.Reader) {
	var e [jobEventBytes]byte
	for {
		if _, err := io.ReadFull(events, e[:]); err != nil {
			return
		}
		if e[0] == eventWorkerIdle {
			w.becameIdle <- struct{}{}
			continue
		}
		attempt, shard, offset := e[1], binary.BigEndian.Uint16(e[2:]), int(binary.BigEndian.Uint32(e[4:]))
		r.mu.Lock()
		if short := offset + 1 - len(r.histories[shard]); short > 0 {
			r.histories[shard] = append(r.histories[shard], make([]jobHistory, short)...)
		}
		b := &r.histories[shard][offset]
		switch e[0] {
		case eventAcked:
			if b.ackedAttempt == 0 {
				r.ackedJobs++
			}
			b.ackedAttempt = max(b.ackedAttempt, attempt)
		case eventWillAck:
			b.workers = [2]uint16{w.id, b.workers[0]}
			fallthrough
		default:
			b.poison = e[0] == eventWillAlwaysNack
			b.deliveries[attempt]++
			if b.deliveries[attempt] > 1 {
				r.repeatedAttempts++
			}
		}
		r.mu.Unlock()
	}
}

// stableGroupState polls the group until its state stops changing, and returns that state. By then
// the paused consumers have filled their prefetch windows, and exhausted records have been
// dead-lettered.
func (r *jobsScenario) stableGroupState() (now [jobShards]client.GroupInfo) {
	same := 0
	for last := now; ; last = now {
		shards, err := r.group.Describe(r.Context())
		r.Must(err)
		copy(now[:], shards)
		for i := range now { // ignore whether a redelivery delay has expired
			now[i].InFlight += now[i].Delayed + now[i].AwaitingRedelivery
			now[i].Delayed, now[i].AwaitingRedelivery = 0, 0
		}
		same++
		if now != last {
			same = 0
		}
		if same == 5 {
			return now
		}
		<-time.After(50 * time.Millisecond)
	}
}

// restartBroker stops the broker and starts it again. An unplanned restart uses SIGKILL. A planned
// restart drains the broker and checks that the group's state is unchanged afterwards. If
// checkAttempts is set, it also verifies the attempt counts, which is valid only before any process
// has been killed.
func (r *jobsScenario) restartBroker(planned, checkAttempts bool) {
	if !planned {
		r.Must(r.broker.Stop(syscall.SIGKILL))
		r.Must(r.broker.Start(r.Context()))
		return
	}
	r.pauseWorkers()
	before := r.stableGroupState()
	if checkAttempts {
		r.Must(r.checkAttempts())
	}
	r.signalWorkers(syscall.SIGSTOP) // frozen consumers cannot poll
	r.Must(r.broker.Stop(syscall.SIGTERM))
	r.Must(r.broker.Start(r.Context()))
	if after := r.stableGroupState(); after != before {
		r.Fatalf("planned restart changed the group state to %+v from %+v", after, before)
	}
	r.signalWorkers(syscall.SIGCONT)
	r.signalWorkers(syscall.SIGUSR2)
}

// isFinished reports whether all n records are acked or dead-lettered.
func (r *jobsScenario) isFinished(ctx context.Context, n int) (bool, error) {
	shards, err := r.group.Describe(ctx)
	for _, s := range shards {
		if s.Committed != s.Tail || s.InFlight+s.Delayed+s.AwaitingRedelivery > 0 {
			return false, err
		}
		n -= int(s.Tail)
	}
	if n < 0 {
		err = errors.Join(err, fmt.Errorf("stream has %d more records than were published", -n))
	}
	return n == 0, err
}

// unreportedAttempts returns the number of attempts that the broker counted but no consumer reported.
func (b *jobHistory) unreportedAttempts() (n int) {
	for attempt := 1; attempt < len(b.deliveries); attempt++ {
		if b.deliveries[attempt] == 0 && slices.Max(b.deliveries[attempt:]) > 0 {
			n++
		}
	}
	return n
}

// checkAttempts returns an error if an attempt number was delivered twice or skipped. The consumers
// must be paused, and none may have been killed.
func (r *jobsScenario) checkAttempts() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for shard := range r.histories {
		for offset := range r.histories[shard] {
			if b := &r.histories[shard][offset]; b.unreportedAttempts() > 0 || slices.Max(b.deliveries[:]) > 1 {
				return fmt.Errorf("record %d of shard %d: attempt skipped or repeated without a kill: %v",
					offset, shard, b.deliveries)
			}
		}
	}
	return nil
}

// checkOutcomes compares each record's history with the group's dead letters, and returns these
// counts:
//   - acked: records that were acked.
//   - dead: records that were dead-lettered.
//   - unconfirmed: records whose consumer was killed before it could report the ack.
//   - healthy: dead letters that were not poison records.
//   - missed: delivery attempts that no consumer reported.
func (r *jobsScenario) checkOutcomes(ctx context.Context) (acked, dead, unconfirmed, healthy, missed int, err error) {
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
			missed += b.unreportedAttempts()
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
			case r.killedWorkerIDs[b.workers[0]] || r.killedWorkerIDs[b.workers[1]]:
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
	n, consumers, restarts := *jobCount, 32, 10
	if n == 0 {
		n, consumers, restarts = 10_000, 6, 4
	}
	node := sc.NewNode(load.ProcessConfig{Env: brokertest.DaemonEnv()})
	node.UseOwnHost()
	node.Start()
	ctx, end := context.WithCancel(sc.Context())
	r := &jobsScenario{Run: sc, broker: node.Node, killedWorkerIDs: make(map[uint16]bool)}
	stream := load.Config{Shards: jobShards, Durability: load.SyncOnCommit}
	sc.Must(node.Process().FelixTarget().CreateStream(ctx, "jobs", stream))
	r.client = node.Dial(client.Tuning{RetryTimeout: 2 * time.Minute})
	var err error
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
		r.startWorker()
	}
	r.wg.Go(func() { // publish in batches while the consumers run
		for from := 0; from < n; from += 100 {
			batch := make([][]byte, min(100, n-from))
			for i := range batch {
				batch[i] = scenario.NumberedRecord(from+i, 100)
			}
			if _, err := r.client.PublishBatch(ctx, "jobs", client.Records(batch...)); err != nil && ctx.Err() == nil {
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
		settled, failed := r.ackedJobs, r.workerErr
		r.mu.Unlock()
		sc.Must(failed)
		if restartsDone < restarts && settled >= n*(restartsDone+1)/(restarts+2) {
			r.restartBroker(restartsDone < restarts/2, kills == 0)
			restartsDone++
			continue
		}
		select {
		case <-every.C:
			// the first two restarts check exact attempt counts
			if restartsDone > 1 && settled < n*9/10 {
				sc.Must(r.killWorker(rand.IntN(len(r.workers))))
				r.startWorker()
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
		kills, restartsDone-restarts/2, restartsDone, r.repeatedAttempts, missed)
	sc.Must(err)
	if acked+dead+unconfirmed != n || dead < n/100 || restartsDone != restarts {
		sc.Errorf("totals do not match: want %d finished records, at least %d dead letters and %d restarts", n, n/100, restarts)
	}
	// An attempt can go unreported only if it was prefetched by a killed consumer, or in flight
	// from a killed broker.
	if limit := (kills + consumers*(restartsDone-restarts/2)) * jobPrefetchCount; missed > limit {
		sc.Errorf("%d attempts were never seen by a consumer; the kills explain at most %d", missed, limit)
	}
}

// consumeJobs is the main loop of a consumer process, and runs until the process is killed. It
// nacks 1% of the records on every delivery, and another 5% on their first delivery only.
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
	g, err := c.Group("jobs", "workers", client.Prefetch(jobPrefetchCount), client.Visibility(8*time.Second))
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
	if err := report(eventWorkerIdle, new(client.Claim)); err != nil {
		return err
	}
	go func() {
		for s := range signals {
			if s == syscall.SIGUSR1 {
				pause.Lock()
				_ = report(eventWorkerIdle, new(client.Claim)) // fails only if the parent has exited
			} else {
				pause.Unlock()
			}
		}
	}()
	work := func(m *client.Claim) error {
		pause.RLock()
		defer pause.RUnlock()
		kind := byte(eventWillAck)
		switch number := binary.BigEndian.Uint64(m.Data) % 100; {
		case number == 13:
			kind = eventWillAlwaysNack
		case number%20 == 7 && m.Attempts == 1:
			kind = eventWillNackOnce
		}
		if err := report(kind, m); err != nil {
			return err
		}
		if kind != eventWillAck {
			return g.Nack(ctx, *m, 0)
		}
		switch err := g.Ack(ctx, *m); {
		// the broker was killed before it persisted the lease
		case errors.Is(err, client.ErrStaleClaim):
			return nil
		case err != nil:
			return err
		}
		return report(eventAcked, m)
	}
	ended := make(chan error, 1)
	for range jobPrefetchCount / 2 {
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
