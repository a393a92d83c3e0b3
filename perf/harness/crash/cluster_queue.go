package main

import (
	"context"
	"errors"
	"sync"
	"time"

	"felix/client"
)

const (
	queueStream          = "tasks"
	queueGroup           = "workers"
	queueShards          = 3
	queueBatchRecords    = 8 // records per publish, so that several acks are in flight together
	queuePublishInterval = 50 * time.Millisecond
	queueLeaseDuration   = 2 * time.Second
	pollInterval         = 50 * time.Millisecond
)

// A queuePosition identifies a record of the queue's stream.
type queuePosition struct {
	shard  uint32
	offset client.Offset
}

// A queueChecker runs a work queue on a cluster and checks two properties: the program receives
// every record, and a record is finished once Ack has returned nil for it.
type queueChecker struct {
	cluster *cluster
	groups  []*client.Group

	stopProducer  context.CancelFunc
	stopConsumers context.CancelFunc
	producer      sync.WaitGroup
	consumers     sync.WaitGroup

	mu       sync.Mutex
	received map[queuePosition]bool
	acked    map[queuePosition]bool
}

// startQueueLoad starts a producer and one consumer per broker.
func (k *cluster) startQueueLoad() *queueChecker {
	q := &queueChecker{
		cluster:  k,
		received: make(map[queuePosition]bool),
		acked:    make(map[queuePosition]bool),
	}
	producer := k.dial(0)
	k.must(producer.CreateStream(k.ctx, queueStream, client.StreamOptions{Shards: queueShards}))

	var produceCtx, consumeCtx context.Context
	produceCtx, q.stopProducer = context.WithCancel(k.ctx)
	consumeCtx, q.stopConsumers = context.WithCancel(k.ctx)
	k.scenarioRun.Cleanup(q.stop)
	q.producer.Go(func() { q.produce(produceCtx, producer) })
	for i := range k.Brokers {
		group, err := k.dial(i).Group(queueStream, queueGroup, client.Visibility(queueLeaseDuration))
		k.must(err)
		q.groups = append(q.groups, group)
		q.consumers.Go(func() { q.consume(consumeCtx, group) })
	}
	return q
}

// produce publishes until stopCtx is cancelled. It finishes the publish in flight, so that the tail
// of every shard is final when produce returns.
func (q *queueChecker) produce(stopCtx context.Context, c *client.Client) {
	ctx := q.cluster.ctx
	batch := make([][]byte, queueBatchRecords)
	for shard := uint32(0); stopCtx.Err() == nil; shard = (shard + 1) % queueShards {
		_, err := c.PublishBatch(ctx, queueStream, client.Records(batch...), client.ToShard(shard))
		if err != nil && ctx.Err() == nil {
			q.cluster.scenarioRun.Errorf("publish to shard %d of the queue: %v", shard, err)
			return
		}
		<-time.After(queuePublishInterval)
	}
}

func (q *queueChecker) consume(ctx context.Context, group *client.Group) {
	for claim, err := range group.Messages(ctx) {
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			q.cluster.scenarioRun.Errorf("consume the queue: %v", err)
			return
		}
		q.consumers.Go(func() { q.process(ctx, group, claim) })
	}
}

func (q *queueChecker) process(ctx context.Context, group *client.Group, claim client.Claim) {
	position := queuePosition{claim.Shard, claim.Offset}
	q.mu.Lock()
	q.received[position] = true
	alreadyAcked := q.acked[position]
	q.mu.Unlock()

	// A broker that was frozen may send an old delivery late, which is harmless. The record is
	// unfinished only if the cluster still honours the lease.
	if alreadyAcked && group.Extend(ctx, claim, queueLeaseDuration) == nil {
		q.cluster.scenarioRun.Errorf("record %+v is leased again after Ack returned nil", position)
	}
	err := group.Ack(ctx, claim)
	if err == nil {
		q.mu.Lock()
		q.acked[position] = true
		q.mu.Unlock()
		return
	}
	if !errors.Is(err, client.ErrStaleClaim) {
		// The client would otherwise keep extending the lease. If the Nack fails as well and the
		// record is never finished, check reports that.
		_ = group.Nack(ctx, claim, 0)
	}
}

func (q *queueChecker) stop() {
	q.stopProducer()
	q.producer.Wait()
	q.stopConsumers()
	q.consumers.Wait()
	for _, group := range q.groups {
		group.Close()
	}
}

// check stops the producer, waits until the group has finished every record, and verifies the
// result. It returns the number of records.
func (q *queueChecker) check() (records int) {
	k := q.cluster
	q.stopProducer()
	q.producer.Wait()
	shards := k.awaitDrained(q.groups[0])
	deadLetters, err := q.groups[0].DeadLetters(k.ctx)
	k.must(err)
	q.stop()

	for _, shard := range shards {
		records += int(shard.Tail)
		for offset := range shard.Tail {
			position := queuePosition{shard.Shard, offset}
			if !q.received[position] {
				k.scenarioRun.Errorf("record %+v is finished, but no consumer received it", position)
			}
		}
	}
	for _, letter := range deadLetters {
		position := queuePosition{letter.Shard, letter.Offset}
		if q.acked[position] {
			k.scenarioRun.Errorf("record %+v is a dead letter although Ack returned nil", position)
		}
	}
	return records
}

// awaitDrained returns the state of the group's shards once no record is unfinished.
func (k *cluster) awaitDrained(group *client.Group) []client.GroupInfo {
	var shards []client.GroupInfo
	for {
		current, err := group.Describe(k.ctx)
		if err != nil {
			k.scenarioRun.Fatalf("wait for the queue to drain from %+v: %v", shards, err)
		}
		shards = current
		drained := true
		for _, shard := range shards {
			drained = drained && shard.Committed == shard.Tail
		}
		if drained {
			return shards
		}
		<-time.After(pollInterval)
	}
}
