package swarm

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/perf/load"
)

// This file has the applications that use transactions. They write to the streams of all other applications.

var transactionFeatures = []string{"go-transactions", "kafka-transactions", "transactional-acks"}

// kafkaTransactionTimeout is short, because readers wait for abandoned transactions.
const kafkaTransactionTimeout = 3 * time.Second

// newTransaction returns up to count random messages between two small records with unique keys. It reports all of
// them as being sent.
func (a *app) newTransaction(count int, can abilities) *transaction {
	x := &transaction{writes: []*write{a.newUniqueWrite()}}
	spareBytes := a.frameBytes / 3
	for range count {
		s, can := a.durableStream(), can
		can.maxBytes = a.frameBytes / 4
		if s.budget.usedShare() >= 1 || a.chance(0.8) { // The other publishers need a part of the budget.
			can.maxBytes = 200
			can.batches = false
		}
		if m := a.newMessage(s, can); m.bytes <= spareBytes && len(m.payloads) > 0 {
			spareBytes -= m.bytes
			x.writes = append(x.writes, &write{message: m, stream: s})
		}
	}
	x.writes = append(x.writes, a.newUniqueWrite())
	for _, w := range x.writes {
		w.stream.history.sending(w.contents, false)
	}
	return x
}

func (a *app) newUniqueWrite() *write {
	payload := newPayload(a.random, a.between(uniquePayloadBytes, 200))
	key := fmt.Append(nil, "unique-", lastPayloadID.Add(1))
	return &write{stream: a.durableStream(), hasUniqueKey: true, message: &message{
		payloads: [][]byte{payload}, key: key, createdAt: time.Now(),
		contents: []content{contentOf(payload, false, key, noHeaders)},
	}}
}

// runProducers calls run for up to three concurrent producers, whose transactions interleave. run passes the function
// for one transaction to repeat, which calls it during the backlog and the activity.
func (a *app) runProducers(run func(producer int, repeat func(transact func()))) {
	var backlog, producers sync.WaitGroup
	repeat := func(transact func()) {
		step := func() {
			if a.ctx.Err() == nil {
				transact()
			}
			a.madeProgress()
		}
		for i := 0; i < 10 && a.has("backlog"); i++ {
			step()
		}
		backlog.Done()
		<-a.started
		step()
		a.repeat(pick(a.random, 30*time.Millisecond, 200*time.Millisecond), step)
	}
	for producer := range a.between(1, 3) {
		backlog.Add(1)
		producers.Go(func() { run(producer, repeat) })
	}
	backlog.Wait()
	a.endBacklog()
	producers.Wait()
}

// transactWithGo commits transactions with the Go client. It stops waiting for a few of them.
func transactWithGo(a *app) {
	c := a.connect()
	can := goAbilities
	can.messageIDs = false
	a.runProducers(func(_ int, repeat func(func())) {
		repeat(func() {
			ctx, cancel := context.WithCancel(a.ctx)
			defer cancel()
			if a.has("abandoned-transactions") && a.chance(0.2) {
				time.AfterFunc(a.upTo(5*time.Millisecond), cancel)
			}
			a.check(ctx, "commit a transaction", a.commit(ctx, c, a.newTransaction(a.IntN(5), can)))
		})
	})
}

// commit commits x together with the acks of jobs, and reports its outcome.
func (a *app) commit(ctx context.Context, c *client.Client, x *transaction, jobs ...client.Claim) error {
	err := c.Transact(ctx, func(tx *client.Tx) error {
		for _, w := range x.writes {
			for _, payload := range w.payloads {
				options := asOptions[client.TxPublishOption](w.recordOptions())
				if err := tx.Publish(w.stream.name, payload, options...); err != nil {
					return err
				}
			}
		}
		return tx.Ack(jobs...)
	})
	switch {
	case err == nil:
		a.endTransaction(x, committed)
	case errors.Is(err, client.ErrOutcomeUnknown):
		a.endTransaction(x, unknown)
	default:
		a.endTransaction(x, aborted)
	}
	return err
}

// wantsTransaction decides whether a job is acknowledged in a transaction. The first jobs always are, because a late
// consumer may receive few jobs during the activity.
func (q *workQueue) wantsTransaction() bool {
	const firstJobs = 10
	if !q.has("transactional-acks") {
		return false
	}
	return q.finishedJobs.Add(1) <= firstJobs || q.activity.Err() == nil && q.chance(0.1)
}

// ackInTransaction acknowledges a job. During the activity, it also publishes further jobs. Only one transaction may
// succeed for a job.
func (q *workQueue) ackInTransaction(ctx context.Context, c *client.Client, job client.Claim) error {
	x := new(transaction)
	if q.activity.Err() == nil {
		x = q.newTransaction(0, abilities{})
	}
	if err := q.commit(ctx, c, x, job); err != nil {
		return err
	}
	at := position{job.Shard, uint64(job.Offset)}
	if _, isRepeated := q.transacted.LoadOrStore(at, true); isRepeated && !q.has("seeks") {
		q.failf("two transactions have acknowledged %v", at)
	}
	q.confirmAck(position{job.Shard, uint64(job.Offset)})
	return nil
}

// timeoutErrors lists the errors of a Kafka producer whose transaction has timed out.
var timeoutErrors = []error{kerr.ProducerFenced, kerr.InvalidProducerEpoch, kerr.InvalidTxnState, kerr.TransactionAbortable}

// transactWithKafka commits, aborts and abandons transactions with franz-go. The successor of a producer either fences
// it, or takes another transactional ID and leaves the open transaction to its timeout.
func transactWithKafka(a *app) {
	a.runProducers(func(producer int, repeat func(func())) {
		var c *kgo.Client
		generation := 0
		repeat(func() {
			if c == nil {
				c = a.newKafkaClient(kgo.TransactionalID(fmt.Sprint("swarm-", producer, "-", generation)),
					kgo.TransactionTimeout(kafkaTransactionTimeout), kgo.WithCompressor(a.newRotatingCompressor()),
					kgo.ProducerBatchMaxBytes(int32(a.frameBytes/2)))
			}
			if a.runKafkaTransaction(c) {
				return
			}
			c.Close()
			c = nil
			if a.chance(0.3) {
				generation++
			}
		})
		if c != nil {
			c.Close()
		}
	})
}

// runKafkaTransaction runs one transaction, and reports whether the producer can run another.
func (a *app) runKafkaTransaction(c *kgo.Client) bool {
	start := time.Now()
	check := func(operation string, err error) bool {
		if time.Since(start) >= kafkaTransactionTimeout {
			return a.check(a.ctx, operation, err, timeoutErrors...)
		}
		return a.check(a.ctx, operation, err)
	}
	if !check("begin a transaction", c.BeginTransaction()) {
		return false
	}
	x := a.newTransaction(a.IntN(8), abilities{keys: true, headers: true, largeAttributes: true})
	result := aborted
	defer func() { a.endTransaction(x, result) }()
	for writes := range slices.Chunk(x.writes, pick(a.random, 1, 3, len(x.writes))) {
		if !check("produce in a transaction", a.produceWrites(c, writes)) {
			return false
		}
		pace.Sleep(a.activity, a.upTo(pick(a.random, 0, 0, 30*time.Millisecond)))
	}
	if a.has("abandoned-transactions") && a.chance(0.1) {
		return false
	}
	if a.chance(0.3) {
		return check("abort a transaction", c.EndTransaction(a.ctx, kgo.TryAbort))
	}
	result = unknown
	if check("commit a transaction", c.EndTransaction(a.ctx, kgo.TryCommit)) {
		result = committed
	}
	return result == committed
}

// produceWrites sends messages of one record each, and saves their positions.
func (a *app) produceWrites(c *kgo.Client, writes []*write) error {
	records := make([]*kgo.Record, len(writes))
	for i, w := range writes {
		records[i] = w.kafkaRecord(w.stream)
	}
	defer context.AfterFunc(a.ctx, c.Close)() // franz-go ignores the context of records that it has already sent.
	if err := c.ProduceSync(a.ctx, records...).FirstErr(); err != nil {
		return err
	}
	for i, r := range records {
		writes[i].at = &position{uint32(r.Partition), uint64(r.Offset)}
	}
	return nil
}

// awaitTransactions waits until the cluster of n has no unfinished transaction.
func (a *app) awaitTransactions(n *load.Node) {
	if !a.has(transactionFeatures...) {
		return
	}
	a.await(func() error {
		var list api.List[api.Transaction]
		_, err := n.REST.Do(a.ctx, http.MethodGet, namespacePath+"/transactions", nil, &list)
		if err == nil && len(list.Items) > 0 {
			return fmt.Errorf("a transaction has not ended: %+v", list.Items[0])
		}
		return err
	})
}
