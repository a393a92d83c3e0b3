package swarm

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/wal/record"
)

// handoverWindow replaces the broker's 7 s. Go publishers may use the old shard count for longer, but the order of
// keys is checked only within each shard.
const handoverWindow = 500 * time.Millisecond

// shortestLease is the lowest result of workQueue.lease.
const shortestLease = 2 * time.Second

var errJobFailed = errors.New("the job has failed on purpose")

// A verdict is what a worker does with a job.
type verdict int

const (
	succeed verdict = iota
	retryLater
	giveUp
)

// A workQueue checks the deliveries of one consumer group. Its methods are safe for concurrent use.
type workQueue struct {
	*app
	*coverage
	group     string
	isOrdered bool
	leases    *leaseChecker // nil unless the trial has a Driver
	// hasShareConsumers means that records use attempts while they wait in a client's buffer.
	hasShareConsumers bool
	// isRedriving makes all jobs succeed, and ends the checks of their order.
	isRedriving  atomic.Bool
	transacted   sync.Map     // has the positions of the jobs that transactions have acknowledged
	finishedJobs atomic.Int64 // counted only while transactions are possible

	mu           sync.Mutex
	acknowledged map[position]bool   // the broker has confirmed an ack
	newestOfKey  map[shardKey]uint64 // offset of the newest delivered record
}

// A consumeFunc runs one session of a consumer, which belongs to the given client.
type consumeFunc func(context.Context, *client.Client, *client.Group)

type shardKey struct {
	shard uint32
	key   string
}

// newWorkQueue returns a queue whose group is named after the application.
func (a *app) newWorkQueue(s *stream) *workQueue {
	return &workQueue{
		app: a, coverage: a.newCoverage(s), group: a.name, isOrdered: a.has("key-order"),
		acknowledged: make(map[position]bool), newestOfKey: make(map[shardKey]uint64),
	}
}

func (q *workQueue) path() string { return q.stream.path() + "/groups/" + q.group }

// decide returns the result of an attempt. A fifth of the jobs fail at first, and a few never succeed.
func (q *workQueue) decide(at position, attempt int) verdict {
	if !q.has("failing-jobs") || q.isRedriving.Load() {
		return succeed
	}
	switch lot := (at.offset*2654435761 + uint64(at.shard)) % 100; {
	case lot == 0:
		return giveUp
	case lot == 1, lot < 22 && attempt == 1:
		return retryLater
	}
	return succeed
}

// process checks a delivery to a Go consumer, and returns its result.
func (q *workQueue) process(ctx context.Context, g *client.Group, job *client.Claim) verdict {
	at := position{job.Shard, uint64(job.Offset)}
	q.receive(at, messageContent(&job.Msg))
	due, err := record.DeliveryMicros(job.Headers)
	if early := time.Until(time.UnixMicro(due)); q.must("parse a delivery time", err) && early > 0 {
		q.failf("%v was delivered %v before its time", at, early)
	}
	if q.leases != nil {
		return q.processUnderFaults(ctx, g, job)
	}
	q.checkExclusiveDelivery(job.Context(), at, job.Key)
	q.lag()
	return q.decide(at, job.Attempts)
}

// checkExclusiveDelivery checks the guarantees that hold while the consumer has the lease on a job.
func (q *workQueue) checkExclusiveDelivery(leaseCtx context.Context, at position, jobKey []byte) {
	q.mu.Lock()
	defer q.mu.Unlock()
	// An unordered group may lose its newest leases in a failover, and deliver their records twice.
	mayRepeat := q.has("seeks") || q.isRedriving.Load() || !q.isOrdered && q.has("cluster", "restarts")
	if mayRepeat || leaseCtx.Err() != nil {
		return
	}
	if q.acknowledged[at] {
		q.failf("%v was delivered after its ack had been confirmed", at)
	}
	if key := (shardKey{at.shard, string(jobKey)}); q.isOrdered && jobKey != nil {
		if newest := q.newestOfKey[key]; newest > at.offset {
			q.failf("%v of key %.20q was delivered after offset %d", at, jobKey, newest)
		}
		q.newestOfKey[key] = at.offset
	}
}

func (q *workQueue) confirmAck(at position) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.acknowledged[at] = true
}

func (q *workQueue) isAcknowledged(at position) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.acknowledged[at]
}

// runWorkerPools processes a stream with Group.Run.
func runWorkerPools(a *app) { a.newWorkQueue(a.durableStream()).runWorkerPools() }

func (q *workQueue) runWorkerPools() {
	a := q.app
	q.missesNothing = !a.has("retention-by-size", "retention-by-age", "trims")
	q.run(func(ctx context.Context, c *client.Client, g *client.Group) {
		handler := func(leaseCtx context.Context, job client.Claim) error {
			switch q.process(ctx, g, &job) {
			case retryLater:
				return pick(a.random, errJobFailed, client.RedeliverAfter(time.Millisecond, errJobFailed))
			case giveUp:
				return client.Permanent(errJobFailed)
			}
			if q.wantsTransaction() {
				return q.ackInTransaction(leaseCtx, c, job)
			}
			return nil
		}
		onError := func(err error) {
			a.check(ctx, "settle a job", err, errJobFailed, client.ErrStaleClaim, client.ErrClosed)
		}
		err := g.Run(ctx, handler, client.Workers(pick(a.random, 1, 4, 16, 64)), client.OnError(onError))
		q.requireUnderFaults(ctx, "run workers", err)
		q.checkConsumerError(ctx, "run workers", err)
	})
}

// runConsumers processes a stream with Group.Messages, and settles the jobs itself.
func runConsumers(a *app) {
	q := a.newWorkQueue(a.durableStream())
	q.run(q.consumeMessages)
}

// consumeMessages is the consumeFunc of runConsumers.
func (q *workQueue) consumeMessages(ctx context.Context, c *client.Client, g *client.Group) {
	var workers sync.WaitGroup
	for range pick(q.random, 1, 4, 16) {
		workers.Go(func() {
			for job, err := range g.Messages(ctx) {
				q.requireUnderFaults(ctx, "receive a job", err)
				if q.checkConsumerError(ctx, "receive a job", err) {
					q.checkConsumerError(ctx, "settle a job", q.settle(ctx, c, g, job))
				}
			}
		})
	}
	workers.Wait()
}

// settle processes a job, and reports its result to the broker.
func (q *workQueue) settle(ctx context.Context, c *client.Client, g *client.Group, job client.Claim) error {
	result := q.process(ctx, g, &job)
	if q.chance(0.02) {
		if err := g.Extend(ctx, job, time.Second); err != nil {
			return errors.Join(err, g.Nack(ctx, job, 0))
		}
	}
	switch result {
	case retryLater:
		return g.Nack(ctx, job, pick(q.random, 0, time.Millisecond))
	case giveUp:
		return g.DeadLetter(ctx, job)
	}
	if q.wantsTransaction() {
		err := q.ackInTransaction(ctx, c, job)
		if q.checkConsumerError(ctx, "commit a job", err) {
			return nil
		}
		return g.Nack(ctx, job, 0)
	}
	err := g.Ack(ctx, job)
	if err == nil {
		q.confirmAck(position{job.Shard, uint64(job.Offset)})
	} else if q.leases != nil && !errors.Is(err, client.ErrStaleClaim) {
		_ = g.Nack(ctx, job, 0) // The client would otherwise keep extending the lease.
	}
	return err
}

// checkConsumerError is like check, and allows the errors that a lost lease or an interruption causes.
func (q *workQueue) checkConsumerError(ctx context.Context, operation string, err error) bool {
	if ctx.Err() != nil {
		return q.check(ctx, operation, err, client.ErrStaleClaim, client.ErrClosed)
	}
	return q.check(ctx, operation, err, client.ErrStaleClaim)
}

// run configures the group, and calls consume for each session of each of its consumers until all jobs are done.
func (q *workQueue) run(consume consumeFunc) {
	admin, err := q.connect().Group(q.stream.name, q.group)
	if !q.must("create a consumer", err) {
		return
	}
	defer admin.Close()
	settings := client.GroupSettings{
		MaxAttempts: q.between(2, 4), RetryDelays: []time.Duration{q.upTo(20 * time.Millisecond)},
		Lease: q.lease(), MaxInFlight: pick(q.random, 0, 0, 0, 8),
	}
	if q.isOrdered {
		settings.Ordering = client.OrderByKey
	}
	count := q.between(1, 3)
	if q.leases != nil { // No job fails for good, and some ordered jobs get deferred.
		count = 3
		settings.MaxAttempts = 1000
		settings.RetryDelays = []time.Duration{0, 100 * time.Millisecond}
		if q.isOrdered {
			settings.MaxInFlight = 4
		}
	}
	q.retry("configure the group", func() error { return admin.Configure(q.ctx, settings) })

	ctx, stop := context.WithCancel(q.ctx)
	var consumers sync.WaitGroup
	defer consumers.Wait()
	defer stop()
	for range count {
		consumers.Go(func() {
			q.runSessions(ctx, func() bool { return false }, func(ctx context.Context) { q.runConsumer(ctx, consume) })
		})
	}
	for seeks := 0; seeks < 2 && q.has("seeks") && pace.Sleep(q.activity, q.upTo(q.env.Activity)); seeks++ {
		q.check(q.ctx, "seek", admin.Seek(q.ctx, client.FromEarliest()))
	}
	q.awaitSettled(admin)
	q.handleDeadLetters(admin)
}

// lease returns a short lease time, so that leases expire during a trial. Large records need a longer lease, because
// it must outlast their transfer, which takes seconds under the race detector; see docs/guides/queues/retries.md.
func (q *workQueue) lease() time.Duration {
	if q.stream.sizes.hasLargeRecords {
		return 20 * time.Second
	}
	return pick(q.random, shortestLease, 2*shortestLease)
}

// runConsumer runs one session. Some interrupted sessions that have their own client close it without
// closing the consumer, as a killed program would, so that their leases must expire.
func (q *workQueue) runConsumer(ctx context.Context, consume consumeFunc) {
	c := q.dial()
	defer q.release(c)
	if q.chance(0.15) {
		defer context.AfterFunc(ctx, func() { q.release(c) })()
	}
	options := []client.GroupOption{client.OnLoss(q.checkLoss)}
	if q.chance(0.5) {
		options = append(options, client.Prefetch(pick(q.random, 1, 8, 1000, 10_000)))
	}
	if q.chance(0.3) {
		options = append(options, client.PrefetchBytes(pick[int64](q.random, 1, 100_000, 1<<20)))
	}
	g, err := c.Group(q.stream.name, q.group, options...)
	if q.must("create a consumer", err) {
		consume(ctx, c, g)
		g.Close()
	}
}

// checkLoss fails the trial if the group loses records although no feature deletes any.
func (q *workQueue) checkLoss(loss *client.LossError) {
	if !q.deletesRecords() {
		q.failf("%v", loss)
	}
}

// awaitSettled waits until the group has settled every record before the end markers, and has no redriven jobs left.
func (q *workQueue) awaitSettled(g *client.Group) {
	for !q.stream.isMarked.Load() && pace.Sleep(q.ctx, retryPause) {
	}
	q.await(func() error {
		var group api.Group
		if err := q.request(http.MethodGet, q.path(), nil, &group); err != nil {
			q.check(q.ctx, "describe the group", err)
			return err
		}
		if len(group.Shards) != q.stream.shardCount() {
			return fmt.Errorf("the group has %d of %d shards", len(group.Shards), q.stream.shardCount())
		}
		for _, shard := range group.Shards {
			if marker := q.stream.firstMarkers[shard.Shard]; shard.Position <= marker {
				return fmt.Errorf("stream %s has its end marker at offset %d of %+v", q.stream.name, marker, shard)
			}
		}
		return q.checkCommittedPositions(g)
	})
}

// checkCommittedPositions returns an error unless the group has durably passed the end markers. The REST API also
// shows progress that a failover can undo.
func (q *workQueue) checkCommittedPositions(g *client.Group) error {
	shards, err := g.Describe(q.ctx)
	if !q.check(q.ctx, "describe the group", err) {
		return err
	}
	for _, shard := range shards {
		if marker := q.stream.firstMarkers[shard.Shard]; uint64(shard.Committed) <= marker {
			return fmt.Errorf("stream %s has its end marker at offset %d of %+v", q.stream.name, marker, shard)
		}
	}
	return nil
}

// handleDeadLetters checks the dead letters, discards some, and waits until the others have been delivered again.
func (q *workQueue) handleDeadLetters(g *client.Group) {
	q.isRedriving.Store(true)
	for _, letter := range q.readDeadLetters(g) {
		at := position{letter.Shard, uint64(letter.Offset)}
		before := q.deliveries(at)
		if q.chance(0.7) {
			q.check(q.ctx, "discard a dead letter", g.Discard(q.ctx, letter.DeadLetter))
		} else if q.check(q.ctx, "redrive a dead letter", g.Redrive(q.ctx, letter.DeadLetter)) {
			q.await(func() error {
				if q.deliveries(at) == before {
					return fmt.Errorf("%v was redriven, but has not been delivered", at)
				}
				return nil
			})
		}
		q.madeProgress()
	}
}

// readDeadLetters returns the group's dead letters, after checking their records and their reasons.
func (q *workQueue) readDeadLetters(g *client.Group) (letters []client.DeadRecord) {
	q.retry("read the dead letters", func() error {
		letters = nil
		for letter, err := range g.ReadDeadLetters(q.ctx) {
			if err != nil {
				return err
			}
			letters = append(letters, letter)
		}
		return nil
	})
	for _, letter := range letters {
		at := position{letter.Shard, uint64(letter.Offset)}
		q.observe(q.stream, at, contentOf(letter.Data, letter.IsNull, letter.Key, letter.Headers.AllBytes()))
		size := len(letter.Data) + len(letter.Key) + len(letter.Headers)
		switch {
		case q.leases != nil:
			q.failf("%v is a dead letter for the reason %q, although it had attempts left", at, letter.Reason)
		case letter.Reason == "attempts" && (q.hasShareConsumers || q.has("interruptions", "restarts", "cluster")):
			q.excuse(at) // A consumer that goes away can use an attempt without processing the job.
		case q.deliveries(at) == 0, letter.Reason == "too_large":
			q.failf("%v with %d bytes is a dead letter for the reason %q, after %d deliveries",
				at, size, letter.Reason, q.deliveries(at))
		}
	}
	return letters
}
