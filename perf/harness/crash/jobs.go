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
	jobWindow   = 32 // records that a consumer has at a time
	jobAttempts = 5  // as the broker has it
)

// A jobBook is what consumers have said of one record.
type jobBook struct {
	seen    [jobAttempts + 1]uint8 // how often it was handed out as which attempt
	acked   uint8                  // which attempt was answered
	poison  bool
	workers [2]uint16 // the last that had it to finish it
}

// A jobRun is a group of consumers, each a process, and the broker that they work with.
type jobRun struct {
	host    *host
	broker  *load.Process
	client  *client.Client
	group   *client.Group
	workers []*jobWorker // that are at work
	wg      sync.WaitGroup

	mu      sync.Mutex
	books   [jobShards][]jobBook // by offset; guarded by mu
	settled int                  // acked records; guarded by mu
	repeats int                  // attempts seen twice; guarded by mu
	failed  error                // of a worker; guarded by mu
	killed  map[uint16]bool      // workers; guarded by mu
	last    uint16               // worker
}

type jobWorker struct {
	id    uint16
	cmd   *exec.Cmd
	ready bool          // it can be told to pause
	stops chan struct{} // gets one when that is so, and one each time that it pauses; closed when it has ended
}

// hire starts a consumer.
func (r *jobRun) hire() error {
	r.last++
	w := &jobWorker{id: r.last, cmd: exec.Command(os.Args[0]), stops: make(chan struct{}, 2)}
	w.cmd.Env = append(os.Environ(), workerAddressEnv+"="+r.host.ready.Listen, workerCAFileEnv+"="+r.host.ready.CAFile)
	w.cmd.Stderr = os.Stderr
	w.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	said, err := w.cmd.StdoutPipe()
	if err == nil {
		err = w.cmd.Start()
	}
	if err != nil {
		return err
	}
	r.workers = append(r.workers, w)
	r.wg.Go(func() {
		r.listen(w, bufio.NewReaderSize(said, 64<<10))
		close(w.stops)
		_ = w.cmd.Wait()
		r.mu.Lock()
		defer r.mu.Unlock()
		if !r.killed[w.id] && r.failed == nil {
			r.failed = fmt.Errorf("consumer %d has ended: %v", w.id, w.cmd.ProcessState)
		}
	})
	return nil
}

// fire kills a consumer.
func (r *jobRun) fire(i int) error {
	w := r.workers[i]
	r.workers = slices.Delete(r.workers, i, i+1)
	r.mu.Lock()
	r.killed[w.id] = true
	r.mu.Unlock()
	return w.cmd.Process.Kill()
}

// pause has all consumers finish what they are at, and wait.
func (r *jobRun) pause() error {
	for _, w := range r.workers {
		if !w.ready {
			<-w.stops
			w.ready = true
		}
	}
	if err := r.signal(syscall.SIGUSR1); err != nil {
		return err
	}
	for _, w := range r.workers {
		<-w.stops
	}
	return nil
}

func (r *jobRun) signal(s os.Signal) (err error) {
	for _, w := range r.workers {
		err = errors.Join(err, w.cmd.Process.Signal(s))
	}
	return err
}

// What a consumer says, jobEventBytes each: kind, attempt, shard (2), offset (4).
const (
	jobWorked = 'w' // it has the record and will ack it
	jobFails  = 'f' // it has the record and will give it back
	jobPoison = 'p' // likewise, every time
	jobAcked  = 'a' // the ack was answered
	jobStops  = 's' // see jobWorker

	jobEventBytes = 8
)

// listen books what a consumer says until it ends.
func (r *jobRun) listen(w *jobWorker, said io.Reader) {
	var e [jobEventBytes]byte
	for {
		if _, err := io.ReadFull(said, e[:]); err != nil {
			return
		}
		if e[0] == jobStops {
			w.stops <- struct{}{}
			continue
		}
		attempt, shard, offset := e[1], binary.BigEndian.Uint16(e[2:]), int(binary.BigEndian.Uint32(e[4:]))
		r.mu.Lock()
		if short := offset + 1 - len(r.books[shard]); short > 0 {
			r.books[shard] = append(r.books[shard], make([]jobBook, short)...)
		}
		b := &r.books[shard][offset]
		switch e[0] {
		case jobAcked:
			if b.acked == 0 {
				r.settled++
			}
			b.acked = max(b.acked, attempt)
		case jobWorked:
			b.workers = [2]uint16{w.id, b.workers[0]}
			fallthrough
		default:
			b.poison = e[0] == jobPoison
			if b.seen[attempt]++; b.seen[attempt] > 1 {
				r.repeats++
			}
		}
		r.mu.Unlock()
	}
}

// standing returns where the group is in all shards, once consumers that pause have what they may have, and what they have
// given up is a dead letter.
func (r *jobRun) standing(ctx context.Context) (now [jobShards]client.GroupInfo, err error) {
	same := 0
	for last := now; ; last = now {
		shards, err := r.group.Describe(ctx)
		if err != nil {
			return now, err
		}
		copy(now[:], shards)
		for i := range now { // a record to be handed out again is that, whether its delay is over or not
			now[i].InFlight, now[i].Owed = now[i].InFlight+now[i].Owed, 0
		}
		if same++; now != last {
			same = 0
		}
		if same == 5 {
			return now, nil
		}
		<-time.After(50 * time.Millisecond)
	}
}

// restart ends the broker and starts another one. When that is planned, the group stands where it stood. exact says that
// nobody was killed before.
func (r *jobRun) restart(ctx context.Context, planned, exact bool) (err error) {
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
	before, err := r.standing(ctx)
	if err == nil && exact {
		err = r.checkAttempts()
	}
	if err != nil {
		return err
	}
	if err := errors.Join(r.signal(syscall.SIGSTOP), r.broker.Stop()); err != nil { // they are not to ask for more
		return err
	}
	if r.broker, err = r.host.start(ctx); err != nil {
		return err
	}
	after, err := r.standing(ctx)
	if err == nil && after != before {
		err = fmt.Errorf("after a planned restart the group is %+v, was %+v", after, before)
	}
	return errors.Join(err, r.signal(syscall.SIGCONT), r.signal(syscall.SIGUSR2))
}

// finished reports that all records of n are acked or dead.
func (r *jobRun) finished(ctx context.Context, n int) (bool, error) {
	shards, err := r.group.Describe(ctx)
	for _, s := range shards {
		if s.Committed != s.Tail || s.InFlight+s.Owed > 0 {
			return false, err
		}
		n -= int(s.Tail)
	}
	if n < 0 {
		err = errors.Join(err, fmt.Errorf("the stream has %d records more than were published", -n))
	}
	return n == 0, err
}

// missed counts the attempts that the broker has counted and nobody has seen.
func (b *jobBook) missed() (n int) {
	for attempt := 1; attempt < len(b.seen); attempt++ {
		if b.seen[attempt] == 0 && slices.Max(b.seen[attempt:]) > 0 {
			n++
		}
	}
	return n
}

// checkAttempts fails when an attempt was counted twice, or forgotten. Consumers pause, and none was killed.
func (r *jobRun) checkAttempts() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for shard := range r.books {
		for offset := range r.books[shard] {
			if b := &r.books[shard][offset]; b.missed() > 0 || slices.Max(b.seen[:]) > 1 {
				return fmt.Errorf("nobody was killed, and record %d of shard %d has the attempts %v", offset, shard, b.seen)
			}
		}
	}
	return nil
}

// judge holds the books against what the broker says in the end.
func (r *jobRun) judge(ctx context.Context) (acked, dead, doubtful, healthy, missed int, err error) {
	letters, err := r.group.DeadLetters(ctx)
	isDead := make(map[client.DeadLetter]bool, len(letters))
	for _, d := range letters {
		isDead[client.DeadLetter{Shard: d.Shard, Offset: d.Offset}] = true
	}
	for shard := range r.books {
		for offset := range r.books[shard] {
			b, wrong := &r.books[shard][offset], ""
			letter := isDead[client.DeadLetter{Shard: uint32(shard), Offset: client.Offset(offset)}]
			for attempt, times := range b.seen {
				if b.acked > 0 && attempt > int(b.acked) && times > 0 {
					wrong = "was acked and came again"
				}
			}
			missed += b.missed()
			switch {
			case letter && b.acked > 0:
				wrong = "was acked and is a dead letter"
			case letter:
				dead++
				if !b.poison {
					healthy++
				}
			case b.acked > 0:
				acked++
			case r.killed[b.workers[0]] || r.killed[b.workers[1]]:
				doubtful++ // its consumer was killed before it could say that the ack was answered
			default:
				wrong = "is lost"
			}
			if wrong != "" && err == nil {
				err = fmt.Errorf("record %d of shard %d %s: %+v", offset, shard, wrong, *b)
			}
		}
	}
	return acked, dead, doubtful, healthy, missed, err
}

// Consumers of a group are killed, and so is their broker, while they work a stream off. In the end every record is acked
// or a dead letter, and none came again that was acked. Over planned restarts a group stands where it stood, and no
// attempt is counted twice or forgotten.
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
		client.WithTuning(client.Tuning{Deadline: settleTimeout}))
	sc.Must(err)
	defer r.client.Close()
	r.group, err = r.client.Group("jobs", "workers")
	sc.Must(err)
	defer r.wg.Wait()
	defer func() {
		for len(r.workers) > 0 {
			_ = r.fire(0)
		}
	}()
	defer end()
	for range consumers {
		sc.Must(r.hire())
	}
	r.wg.Go(func() { // ahead of the consumers, but not everything at once
		for from := 0; from < n; from += 100 {
			batch := make([][]byte, min(100, n-from))
			for i := range batch {
				batch[i] = binary.BigEndian.AppendUint64(make([]byte, 0, 100), uint64(from+i))[:100]
			}
			if _, err := r.client.PublishBatch(ctx, "jobs", batch); err != nil && ctx.Err() == nil {
				sc.Errorf("publish from %d on: %v", from, err)
				return
			}
		}
	})
	begun, kills, done := time.Now(), 0, 0
	every := time.NewTicker(time.Second)
	defer every.Stop()
	for over := false; !over; {
		r.mu.Lock()
		settled, failed := r.settled, r.failed
		r.mu.Unlock()
		sc.Must(failed)
		if done < restarts && settled >= n*(done+1)/(restarts+2) {
			sc.Must(r.restart(ctx, done < restarts/2, kills == 0))
			done++
			continue
		}
		select {
		case <-every.C:
			if done > 1 && settled < n*9/10 { // two restarts show that attempts are exact
				sc.Must(r.fire(rand.IntN(len(r.workers))))
				sc.Must(r.hire())
				kills++
			}
		case <-time.After(20 * time.Millisecond):
		}
		over, err = r.finished(ctx, n)
		sc.Must(err)
	}
	took := time.Since(begun)
	for len(r.workers) > 0 {
		sc.Must(r.fire(0))
	}
	r.wg.Wait()
	acked, dead, doubtful, healthy, missed, err := r.judge(ctx)
	sc.Logf("%d records in %v: %d acked, %d dead letters, of which %d could have been worked off, %d finished by consumers "+
		"that were killed before they heard of it; %d consumers and %d of %d brokers killed; %d attempts seen twice, %d by nobody",
		n, took.Round(time.Second), acked, dead, healthy, doubtful, kills, done-restarts/2, done, r.repeats, missed)
	sc.Must(err)
	if acked+dead+doubtful != n || dead < n/100 || done != restarts {
		sc.Errorf("the books do not balance")
	}
	// A consumer that was killed had some that it had not looked at, and a killed broker had some on their way to each.
	if most := (kills + consumers*(done-restarts/2)) * jobWindow; missed > most {
		sc.Errorf("%d attempts were counted that nobody saw, and no more than %d can have been lost", missed, most)
	}
}

// consumeJobs is a consumer, in a process of its own, until it is killed. Of 100 records it fails one always and five once.
func consumeJobs(address, ca string) error {
	ctx := context.Background()
	c, err := client.Dial(ctx, address, client.WithCAFile(ca))
	for try := 0; err != nil && try < 300; try++ { // the broker may be about to be killed, or not be there yet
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
	say := func(kind byte, m *client.Claim) error {
		e := [jobEventBytes]byte{kind, byte(m.Attempts)}
		binary.BigEndian.PutUint16(e[2:], uint16(m.Shard))
		binary.BigEndian.PutUint32(e[4:], uint32(m.Offset))
		_, err := os.Stdout.Write(e[:]) // one write, so it is whole
		return err
	}
	var pause sync.RWMutex
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, syscall.SIGUSR1, syscall.SIGUSR2)
	if err := say(jobStops, new(client.Claim)); err != nil {
		return err
	}
	go func() {
		for s := range signals {
			if s == syscall.SIGUSR1 {
				pause.Lock()
				_ = say(jobStops, new(client.Claim)) // nobody listens any more if it fails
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
		if err := say(kind, m); err != nil {
			return err
		}
		if kind != jobWorked {
			return g.Nack(ctx, *m, 0)
		}
		switch err := g.Ack(ctx, *m); {
		case errors.Is(err, client.ErrStaleClaim): // a broker was killed before it had noted who has the record
			return nil
		case err != nil:
			return err
		}
		return say(jobAcked, m)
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
