package swarm

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"felix/broker/api"
	"felix/client"
)

// This file has the applications that delete all records under a running consumer.

// The payload of a record in a privateStream is one of these bytes, followed by a sequence number of one byte.
const (
	beforeDeletion byte = iota
	afterDeletion
)

// A privateStream is a durable stream with one shard. No other feature adds or deletes its records.
type privateStream struct {
	*app
	client           *client.Client
	streamName, path string
}

// withPrivateStreams returns an application that repeatedly calls use with a new stream.
func withPrivateStreams(use func(privateStream)) func(*app) {
	return func(a *app) {
		c := a.connect()
		round := 0
		a.repeat(200*time.Millisecond, func() {
			round++
			name := a.unusedName(fmt.Sprint(a.name, "-", round))
			s := privateStream{a, c, name, namespacePath + "/streams/" + name}
			s.create()
			use(s)
			s.delete()
		})
	}
}

// create creates the stream, and waits until every broker knows it.
func (s privateStream) create() {
	request := api.StreamRequest{Stream: s.streamName, Shards: new(uint32(1)), Durable: new(true)}
	s.createResource("streams", s.streamName, request)
}

// createWithKafka is like create, but uses CreateTopics. Only that request reuses the offsets of a deleted stream.
func (s privateStream) createWithKafka() {
	c := s.newKafkaClient()
	defer c.Close()
	s.retry("create a topic", func() error {
		request := kmsg.NewCreateTopicsRequest()
		request.Topics = []kmsg.CreateTopicsRequestTopic{{Topic: s.streamName, NumPartitions: 1, ReplicationFactor: -1}}
		response, err := request.RequestWith(s.ctx, c)
		if err != nil || response.Topics[0].ErrorCode == kerr.TopicAlreadyExists.Code {
			return err
		}
		return kerr.ErrorForCode(response.Topics[0].ErrorCode)
	})
	s.awaitResource(s.path)
}

// delete deletes the stream, and waits until no broker knows it.
func (s privateStream) delete() {
	s.deleteResource(s.path)
	for _, n := range s.brokers.Nodes {
		s.await(func() error {
			if _, err := n.REST.Do(s.ctx, http.MethodGet, s.path, nil, nil); !hasCode(err, api.CodeNotFound) {
				return fmt.Errorf("broker %s may still have the stream %s (error: %v)", n.Name, s.streamName, err)
			}
			return nil
		})
	}
}

// fill publishes count records in order. A retry can store a record twice.
func (s privateStream) fill(phase, count byte) {
	for sequence := range count {
		s.retry("publish", func() error {
			_, err := s.client.Publish(s.ctx, s.streamName, []byte{phase, sequence})
			return err
		})
		if count > 1 { // A caller that repeats a single record is waiting for other progress.
			s.madeProgress()
		}
	}
}

// recreateTopic replaces a topic under a Kafka consumer. The new topic is longer, so reused offsets would be in range.
// The consumer must receive all new records, either by itself or after an error that makes it start again.
func recreateTopic(s privateStream) {
	const oldRecords, newRecords = 5, 8
	versions := kversion.Stable()
	if s.chance(0.5) {
		// These versions have leader epochs, but no topic IDs.
		versions.SetMaxKeyVersion(kmsg.Fetch.Int16(), 12)
		versions.SetMaxKeyVersion(kmsg.Metadata.Int16(), 9)
	}
	s.fill(beforeDeletion, oldRecords)
	s.checkIdleOffset()
	c := s.newKafkaClient(kgo.ConsumeTopics(s.streamName), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.MaxVersions(versions), kgo.FetchMaxWait(100*time.Millisecond))
	defer c.Close()
	// The client keeps fetching during the change only if this poll has emptied its buffer.
	s.retry("fetch", func() error { return c.PollRecords(s.ctx, pick(s.random, 1, oldRecords)).Err() })
	s.delete()
	pick(s.random, s.create, s.createWithKafka, s.createWithKafka)()
	s.fill(afterDeletion, newRecords)
	for next := byte(0); next < newRecords && s.ctx.Err() == nil; {
		s.setState("the consumer of %s has %d of %d new records", s.streamName, next, newRecords)
		fetches := c.PollFetches(s.ctx)
		for r := range fetches.RecordsAll() {
			switch phase, sequence := r.Value[0], r.Value[1]; {
			case phase == beforeDeletion:
			case sequence > next:
				s.failf("the consumer of %s has skipped from new record %d to %d", s.streamName, next, sequence)
			case sequence == next:
				next++
			}
		}
		err := fetches.Err()
		if errors.Is(err, kerr.UnknownTopicID) {
			c.PurgeTopicsFromClient(s.streamName)
			c.AddConsumeTopics(s.streamName)
		} else if _, isReset := errors.AsType[*kgo.ErrDataLoss](err); !isReset {
			s.check(s.ctx, "fetch", err)
		}
	}
}

// clearUnderConsumer clears a stream while a Go consumer processes one record and has prefetched others. The consumer
// must cancel the running record, report the loss, start no deleted record after that report, and receive new records.
func clearUnderConsumer(s privateStream) {
	// A consumer that reconnects can miss the report, and a failover can undo a loss that was reported.
	isReportReliable := !s.has("cluster", "restarts")
	var hasStarted, hasReported, hasContinued atomic.Bool
	s.fill(beforeDeletion, 20)
	g, err := s.client.Group(s.streamName, "workers", client.Prefetch(pick(s.random, 1, 8, 64)),
		client.OnLoss(func(*client.LossError) { hasReported.Store(true) }))
	if !s.must("create a consumer", err) {
		return
	}
	var consumer sync.WaitGroup
	defer consumer.Wait()
	defer g.Close()
	ctx, stop := context.WithCancel(s.ctx)
	defer stop()
	consumer.Go(func() {
		for job, err := range g.Messages(ctx) {
			switch {
			case !s.check(ctx, "receive a job", err, client.ErrClosed):
			case job.Data[0] == afterDeletion:
				hasContinued.Store(true)
			case hasReported.Load() && isReportReliable:
				s.failf("record %d of %s was delivered after the report of its deletion", job.Offset, s.streamName)
			default:
				hasStarted.Store(true)
				<-job.Context().Done()
			}
		}
	})
	require := func(isDone bool, step string) error {
		if !isDone {
			return fmt.Errorf("the consumer of %s has not %s", s.streamName, step)
		}
		return nil
	}
	s.await(func() error { return require(hasStarted.Load(), "started") })
	s.mustRequest(http.MethodPost, s.path+"/trim", api.TrimRequest{All: true}, nil)
	s.await(func() error { return require(hasReported.Load() || !isReportReliable, "reported the loss") })
	s.await(func() error {
		s.fill(afterDeletion, 1) // A trim that has timed out can still delete an earlier record.
		return require(hasContinued.Load(), "received a new record")
	})
}
