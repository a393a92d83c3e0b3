package swarm

import (
	"context"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client"
)

// shareFeature is the name of the application in this file, and of its group.
const shareFeature = "share-consumer"

// runShareConsumers processes a stream with Kafka's share consumers. Some sessions of the same group are Go consumers.
func runShareConsumers(a *app) {
	q := a.newWorkQueue(a.durableStream())
	q.hasShareConsumers = true
	q.run(func(ctx context.Context, c *client.Client, g *client.Group) {
		if a.chance(0.25) {
			q.consumeMessages(ctx, c, g)
		} else {
			q.consumeShared(ctx)
		}
	})
}

var ackStatuses = [...]kgo.AckStatus{succeed: kgo.AckAccept, retryLater: kgo.AckRelease, giveUp: kgo.AckReject}

// consumeShared runs one share consumer until ctx ends. It does not check the order of keys, because the client cannot
// tell whether a record that it has fetched ahead still has its lease.
func (q *workQueue) consumeShared(ctx context.Context) {
	c := q.newKafkaClient(
		kgo.ShareGroup(q.group), kgo.ConsumeTopics(q.stream.name), kgo.ShareMaxRecords(pick[int32](q.random, 8, 500, 5000)),
		kgo.FetchMaxWait(pick(q.random, 20*time.Millisecond, 300*time.Millisecond)),
		kgo.FetchMaxBytes(pick[int32](q.random, 20_000, 50<<20)))
	defer c.Close()
	for ctx.Err() == nil {
		for r := range q.poll(ctx, c, q.receive).RecordsAll() {
			at := position{uint32(r.Partition), uint64(r.Offset)}
			q.checkSharedDelay(at, r)
			if q.chance(0.02) {
				r.Ack(kgo.AckRenew)
			}
			r.Ack(ackStatuses[q.decide(at, int(r.DeliveryCount()))])
		}
	}
}

// checkSharedDelay fails the trial if a delayed record has reached a share consumer before its time.
func (q *workQueue) checkSharedDelay(at position, r *kgo.Record) {
	for _, h := range r.Headers {
		if h.Key == deliverAtHeader {
			q.checkDelay(at, string(h.Value))
		}
	}
}

const deliverAtHeader = "felix-deliver-at"

// checkDelay fails the trial if due, which is a value of deliverAtHeader, is in the future.
func (q *workQueue) checkDelay(at position, due string) {
	dueMillis, err := strconv.ParseInt(due, 10, 64)
	if early := time.Until(time.UnixMilli(dueMillis)); q.must("parse a delivery time", err) && early > 0 {
		q.failf("%v was delivered %v before its time", at, early)
	}
}
