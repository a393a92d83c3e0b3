package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/netio/wire"
	"felix/wal/record"
)

const (
	// manyPartitions is the size of the topic of the attacks that need many partitions.
	manyPartitions = 512
	// manyEntries is just below the limit of the entries in one request.
	manyEntries = 32_000
)

// kafkaAttacks use the Kafka listener. They are not part of the combined cases.
var kafkaAttacks = overKafka([]*attack{
	{
		name:        "kafka/silent",
		summary:     "600 connections stall before TLS, after TLS or inside their SASL credentials",
		goal:        counts{"connections": silentClients},
		start:       startSilentKafkaClients,
		isAnonymous: true,
	},
	{
		name:    "kafka/stalled-produce",
		summary: "64 Produce requests stall inside a batch of 15 MiB or 1 MiB",
		goal:    counts{"requests": 64},
		prepare: func(a *attacker) { a.createStream(1) },
		start:   startStalledProduce,
	},
	{
		name:    "kafka/bombs",
		summary: "16 connections send batches that expand a thousandfold, to 15 MiB",
		goal:    counts{"requests": 8},
		prepare: func(a *attacker) { a.broker.createStream(a.tenant, a.streamName(0), 1, false) },
		start: func(a *attacker) {
			bomb, oversized := newBatch(-1, 15, miB, true), newBatch(-1, 32, miB, true)
			request := a.newProduce(1, bomb, oversized)
			a.repeatKafka(16, "requests", func(c kafkaConn, _ int) error { return c.produce(request) })
		},
	},
	{
		name:    "kafka/stored-bombs",
		summary: "searches, fetches, reads and subscriptions make the broker expand stored batches to 15 MiB",
		goal:    counts{"searches": 4, "fetches": 4, "reads": 4, "subscriptions": 4},
		prepare: func(a *attacker) { a.storeBatches(4, 16, newBatch(-1, 15, miB, true)) },
		start:   startStoredBombReads,
	},
	{
		name:    "kafka/unread-produce",
		summary: "100 connections do not read the errors for 16,000 partitions",
		goal:    counts{"requests": 100},
		start: func(a *attacker) {
			a.startUnreadKafka(100, 16, a.newProduce(1, make([][]byte, 16_000)...))
		},
	},
	{
		name:    "kafka/unread-fetches",
		summary: "64 connections do not read their Fetch responses of 8 MiB",
		goal:    counts{"requests": 64},
		prepare: func(a *attacker) { a.storeBatches(1, 16, newBatch(-1, 1000, 1000, false)) },
		start:   func(a *attacker) { a.startUnreadKafka(64, 8, a.newFetch(1)) },
	},
	{
		name:    "kafka/unread-metadata",
		summary: "200 connections do not read the metadata of 512 partitions",
		goal:    counts{"requests": 200},
		prepare: (*attacker).createWideTopic,
		start:   func(a *attacker) { a.startUnreadKafka(200, 500, &kmsg.MetadataRequest{Version: 12}) },
	},
	{
		name:    "kafka/unread-groups",
		summary: "200 connections do not read the description of 8 MiB of groups",
		goal:    counts{"requests": 200},
		prepare: func(a *attacker) {
			for _, group := range numberedNames("large-", 8) {
				a.prepareKafka(func(c kafkaConn) error { return c.joinAndSync(group, make([]byte, 512*kiB)) })
			}
		},
		start: func(a *attacker) {
			a.startUnreadKafka(200, 2, &kmsg.DescribeGroupsRequest{Version: 5, Groups: numberedNames("large-", 8)})
		},
	},
	{
		name:    "kafka/tiny-entries",
		summary: "64 connections send requests with 32,000 tiny entries",
		goal:    counts{"requests": 64},
		start:   startTinyEntries,
	},
	{
		name:    "kafka/long-polls",
		summary: "200 connections wait for records in 512 partitions each",
		goal:    counts{"requests": 200},
		prepare: (*attacker).createWideTopic,
		start: func(a *attacker) {
			frame := encodeKafka(a.newFetch(manyPartitions))
			a.repeatKafka(200, "requests", func(c kafkaConn, _ int) error { return c.exchange(frame, io.Discard) })
		},
	},
	{
		name:    "kafka/time-scans",
		summary: "32 connections search 4 partitions by time, and each search loads a batch of 4 MB",
		goal:    counts{"searches": 16},
		prepare: func(a *attacker) { a.storeBatches(4, 4, newBatch(-1, 4000, 1000, false)) },
		start:   func(a *attacker) { a.startTimeScans(32) },
	},
	{
		name:    "kafka/commits",
		summary: "32 connections commit offsets with 4 KiB of metadata for new and existing groups",
		goal:    counts{"commits": 64},
		prepare: (*attacker).createWideTopic,
		start: func(a *attacker) {
			metadata, next := strings.Repeat("m", 4*kiB), newSequence("group-")
			a.repeatKafka(32, "commits", func(c kafkaConn, worker int) error {
				group := "existing"
				if worker%2 == 0 {
					group = next()
				}
				return c.commit(newCommit(group, a.streamName(0), 200, metadata))
			})
		},
	},
	{
		name:    "kafka/groups",
		summary: "32 connections add groups, and members to one group",
		goal:    counts{"members": 2000},
		prepare: func(a *attacker) { a.createStream(1) },
		start: func(a *attacker) {
			next := newSequence("name-")
			a.repeatKafka(32, "members", func(c kafkaConn, worker int) error {
				group := "crowded"
				if worker%2 == 0 {
					group = next()
				}
				return c.joinConsumerGroup(group, next(), []string{a.streamName(0)}, nil)
			})
		},
	},
	{
		name:    "kafka/large-joins",
		summary: "32 connections join groups with 60,000 topics and large assignments, and then shrink them",
		goal:    counts{"joins": 32},
		start: func(a *attacker) {
			large := (&kmsg.ConsumerMemberMetadata{Topics: numberedNames("", 60_000)}).AppendTo(nil)
			next := newSequence("group-")
			a.repeatKafka(32, "groups", func(c kafkaConn, _ int) error {
				group := next()
				largeErr := c.joinAndSync(group, large)
				a.count("joins", 1)
				return cmp.Or(c.joinAndSync(group, nil), largeErr)
			})
		},
	},
	{
		name:    "kafka/regexes",
		summary: "64 connections subscribe with regular expressions that are slow to compile",
		goal:    counts{"subscriptions": 4},
		start: func(a *attacker) {
			expensive, next := strings.Repeat(`\pL[^.]`, 500)+strings.Repeat(`(?i:[B-\x{1E942}])`, 20), newSequence("")
			a.repeatKafka(64, "subscriptions", func(c kafkaConn, worker int) error {
				return c.joinConsumerGroup("group", fmt.Sprint(worker), nil, new(expensive+next()))
			})
		},
	},
	{
		name:    "kafka/assignments",
		summary: "100 members of one group keep changing their subscriptions to 1,000 topics and 512 partitions",
		goal:    counts{"subscriptions": 200},
		prepare: (*attacker).createWideTopic,
		start: func(a *attacker) {
			names, next := append(numberedNames("", 1000), a.streamName(0)), newSequence("other-")
			a.repeatKafka(100, "subscriptions", func(c kafkaConn, worker int) error {
				return c.joinConsumerGroup("group", fmt.Sprint(worker), append(slices.Clip(names), next()), nil)
			})
		},
	},
	{
		name:    "kafka/producer-ids",
		summary: "8 connections send every batch under a new producer ID",
		goal:    counts{"requests": 200},
		prepare: (*attacker).createWideTopic,
		start: func(a *attacker) {
			var lastID atomic.Int64
			a.repeatKafka(8, "requests", func(c kafkaConn, _ int) error {
				batch := newBatch(lastID.Add(1), 1, 1, false)
				return c.produce(a.newProduce(manyPartitions, slices.Repeat([][]byte{batch}, manyPartitions)...))
			})
		},
	},
	{
		name:    "kafka/topics",
		summary: "16 connections create topics of 16 partitions",
		goal:    counts{"requests": 100},
		start:   startTopicCreations,
	},
})

// overKafka sets the fields that all Kafka attacks share. The broker may absorb any of them.
func overKafka(attacks []*attack) []*attack {
	for _, a := range attacks {
		a.channel, a.runsAlone, a.mayBeHarmless = overTCP, true, true
	}
	return attacks
}

func numberedNames(prefix string, count int) (names []string) {
	for i := range count {
		names = append(names, fmt.Sprint(prefix, i))
	}
	return names
}

// newSequence returns a function that returns another name for each call. It is safe for concurrent use.
func newSequence(prefix string) func() string {
	var last atomic.Int64
	return func() string { return fmt.Sprint(prefix, last.Add(1)) }
}

func (a *attacker) createWideTopic() { a.createStream(manyPartitions) }

// storeBatches creates the attack's first stream, and spreads count copies of batch over its partitions.
func (a *attacker) storeBatches(partitions, count int, batch []byte) {
	a.createStream(uint32(partitions))
	request := a.newProduce(partitions, slices.Repeat([][]byte{batch}, count)...)
	a.prepareKafka(func(c kafkaConn) error { return c.produce(request) })
}

// newFetch returns a request for the first partitions of the attack's stream, which waits for up to a second.
func (a *attacker) newFetch(partitions int) *kmsg.FetchRequest {
	topic := kmsg.FetchRequestTopic{Topic: a.streamName(0)}
	for i := range int32(partitions) {
		topic.Partitions = append(topic.Partitions,
			kmsg.FetchRequestTopicPartition{Partition: i, PartitionMaxBytes: 50 * miB})
	}
	return &kmsg.FetchRequest{
		Version: 11, MinBytes: 1, MaxBytes: 50 * miB, MaxWaitMillis: 1000, Topics: []kmsg.FetchRequestTopic{topic},
	}
}

func startSilentKafkaClients(a *attacker) {
	credentials := encodeKafka(&kmsg.SASLAuthenticateRequest{Version: 1, SASLAuthBytes: make([]byte, 15*kiB)})
	a.repeat(silentClients, func(ctx context.Context, worker int) error {
		if worker%3 == 0 {
			return a.holdSilentSocket(ctx, a.broker.process.Kafka)
		}
		c, err := a.dialKafka(ctx)
		if err == nil && worker%3 == 1 {
			_, err = c.Write(credentials[:len(credentials)-1])
		}
		if err != nil {
			return err
		}
		a.count("connections", 1)
		return awaitClose(c)
	})
}

func startStalledProduce(a *attacker) {
	frames := [][]byte{
		encodeKafka(a.newProduce(1, make([]byte, 15*miB))), encodeKafka(a.newProduce(1, make([]byte, 1000*kiB))),
	}
	a.repeat(64, func(ctx context.Context, worker int) error {
		c, err := a.connectKafka(ctx)
		if err != nil {
			return err
		}
		if _, err := c.Write(frames[worker%len(frames)][:8*kiB]); err != nil {
			return err
		}
		a.count("requests", 1)
		return awaitClose(c)
	})
}

// startUnreadKafka makes each of n connections send a request repeatedly without reading a response.
func (a *attacker) startUnreadKafka(n, repetitions int, request kmsg.Request) {
	frames := slices.Repeat(encodeKafka(request), repetitions)
	a.repeat(n, func(ctx context.Context, _ int) error {
		c, err := a.connectKafka(ctx)
		if err != nil {
			return err
		}
		a.count("requests", 1)
		if _, err := c.Write(frames); err != nil {
			return err
		}
		return c.stall(ctx)
	})
}

func startTinyEntries(a *attacker) {
	names := numberedNames("!", manyEntries)
	tagged := make([]kmsg.MetadataRequestTopic, manyEntries/2)
	for i := range tagged {
		tagged[i].UnknownTags.Set(1, nil)
	}
	frames := [][]byte{
		encodeKafka(&kmsg.MetadataRequest{Version: 9, Topics: tagged}),
		encodeKafka(&kmsg.FindCoordinatorRequest{Version: 4, CoordinatorType: 1, CoordinatorKeys: names}),
		encodeKafka(&kmsg.DeleteTopicsRequest{Version: 5, TopicNames: names}),
		encodeKafka(&kmsg.FetchRequest{Version: 12, ForgottenTopics: make([]kmsg.FetchRequestForgottenTopic, manyEntries)}),
	}
	a.repeatKafka(64, "requests", func(c kafkaConn, worker int) error {
		return c.exchange(frames[worker%len(frames)], io.Discard)
	})
}

func (a *attacker) startTimeScans(connections int) {
	const largestTimestamp = -3
	topic := kmsg.ListOffsetsRequestTopic{Topic: a.streamName(0)}
	for i := range int32(4) {
		topic.Partitions = append(topic.Partitions,
			kmsg.ListOffsetsRequestTopicPartition{Partition: i, CurrentLeaderEpoch: -1, Timestamp: largestTimestamp})
	}
	request := &kmsg.ListOffsetsRequest{Version: 7, Topics: []kmsg.ListOffsetsRequestTopic{topic}}
	a.repeatKafka(connections, "searches", func(c kafkaConn, _ int) error {
		return send(c, request, func(r *kmsg.ListOffsetsResponse) int16 { return r.Topics[0].Partitions[0].ErrorCode })
	})
}

// startStoredBombReads requests single records of compressed batches, which together exceed any cache.
func startStoredBombReads(a *attacker) {
	const recordsPerPartition = 60
	a.startTimeScans(2) // the reads wait in the same queue, and would time out after many searches
	a.repeatKafka(8, "fetches", func(c kafkaConn, _ int) error {
		request := a.newFetch(4)
		for i := range request.Topics[0].Partitions {
			p := &request.Topics[0].Partitions[i]
			p.CurrentLeaderEpoch = -1
			p.FetchOffset = rand.Int64N(recordsPerPartition)
		}
		return send(c, request, func(r *kmsg.FetchResponse) int16 { return r.Topics[0].Partitions[0].ErrorCode })
	})
	a.repeatRequests(2, a.transport, func(s *clientStream) error {
		from := rand.N[record.Offset](recordsPerPartition)
		request := &wire.StreamRead{Scope: a.streamScope(0), From: from, MaxRecords: 1}
		return a.countSuccess(s.request(encode(request)), "reads", 1, 0)
	})
	a.repeat(4, func(ctx context.Context, _ int) error {
		return a.subscribeWithoutReading(ctx, 0, record.StartEarliest, 0)
	})
}

func startTopicCreations(a *attacker) {
	next := newSequence(a.object + "-")
	a.repeatKafka(16, "requests", func(c kafkaConn, _ int) error {
		request := &kmsg.CreateTopicsRequest{Version: 7, TimeoutMillis: int32(requestTimeout / time.Millisecond)}
		for range 4 {
			request.Topics = append(request.Topics,
				kmsg.CreateTopicsRequestTopic{Topic: next(), NumPartitions: 16, ReplicationFactor: -1})
		}
		return send(c, request, func(r *kmsg.CreateTopicsResponse) int16 { return r.Topics[0].ErrorCode })
	})
}
