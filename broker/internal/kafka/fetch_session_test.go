package kafka_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/catalog"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

// A sessionClient sends the incremental requests of a fetch session.
type sessionClient struct {
	*rawConn
	last kmsg.FetchRequest
}

// openSession sends a full request that opens a session.
func (c *rawConn) openSession(request *kmsg.FetchRequest) *sessionClient {
	c.t.Helper()
	request.SessionEpoch = 0
	response := c.do(request).(*kmsg.FetchResponse)
	if response.SessionID == 0 || len(response.Topics[0].Partitions) != len(request.Topics[0].Partitions) {
		c.t.Fatalf("a request for a new session gets %+v", response)
	}
	s := &sessionClient{c, *request}
	s.last.SessionID = response.SessionID
	return s
}

// next returns the next request, which adds or changes the given topics.
func (s *sessionClient) next(topics ...kmsg.FetchRequestTopic) *kmsg.FetchRequest {
	s.last.SessionEpoch++
	s.last.Topics = topics
	return new(s.last)
}

// startPoll sends the next request, and returns when the broker waits for minBytes.
func (s *sessionClient) startPoll(minBytes int32, topics ...kmsg.FetchRequestTopic) *kmsg.FetchRequest {
	request := s.next(topics...)
	request.MinBytes, request.MaxWaitMillis = minBytes, 5000
	s.send(request)
	memnet.Advance(0)
	return request
}

func positionAt(topic string, partition int32, offset int64) kmsg.FetchRequestTopic {
	position := fetchFrom(topic, offset).Topics[0]
	position.Partitions[0].Partition = partition
	return position
}

func TestFetchSessionReportsOnlyChanges(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("orders", 4)
		s := b.dialRaw().openSession(fetchFrom("orders", 0, 0, 0))
		wantFetched(t, s.do(s.next()), "")
		b.storeValues("orders", 1, "a")
		wantFetched(t, s.do(s.next()), "[0=a]")
		wantFetched(t, s.do(s.next()), "[0=a]") // the client has not advanced
		wantFetched(t, s.do(s.next(positionAt("orders", 1, 1))), "")
		wantFetched(t, s.do(s.next(positionAt("orders", 3, 0))), "[]")

		start := time.Now()
		poll := s.startPoll(2500)
		for _, partition := range []int{2, 0, 2} {
			b.storeValues("orders", partition, strings.Repeat(fmt.Sprint(partition), 1000))
		}
		wantFetched(t, s.receive(poll), "[0=22222222 1=22222222] [0=00000000]")
		if time.Since(start) >= 5*time.Second {
			t.Error("the records did not end the wait")
		}

		forgetting := s.next(positionAt("orders", 2, 2))
		forgetting.ForgottenTopics = []kmsg.FetchRequestForgottenTopic{
			{Topic: "orders", Partitions: []int32{0, 3, 3, 9}}, {Topic: "missing", Partitions: []int32{0}},
		}
		wantFetched(t, s.do(forgetting), "")
		b.storeValues("orders", 3, "b")
		wantFetched(t, s.do(s.next()), "")

		b.dialRaw().do(&kmsg.DeleteRecordsRequest{TimeoutMillis: 5000, Topics: []kmsg.DeleteRecordsRequestTopic{{
			Topic: "orders", Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Partition: 2, Offset: 1}},
		}}})
		trimmed := s.do(s.next()).(*kmsg.FetchResponse)
		if len(trimmed.Topics) != 1 || trimmed.Topics[0].Partitions[0].LogStartOffset != 1 {
			t.Errorf("after a trim, the response is %+v", trimmed)
		}
		wantFetched(t, s.do(s.next(positionAt("orders", 3, 0))), "[0=b]")
	})
}

func TestFetchSessionErrors(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("orders", 1)
	c := b.dialRaw()
	wantCode := func(c *rawConn, request *kmsg.FetchRequest, want error) {
		t.Helper()
		if got := kerr.ErrorForCode(c.do(request).(*kmsg.FetchResponse).ErrorCode); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}
	replaced := c.openSession(fetchFrom("orders", 0))
	s := c.openSession(fetchFrom("orders", 0))
	wantCode(c, replaced.next(), kerr.FetchSessionIDNotFound)
	wantCode(c, fetchFrom("orders", 0), nil) // leaves the session open
	request := s.next()
	wantCode(b.dialRaw(), request, kerr.FetchSessionIDNotFound)
	request.Version = 13
	wantCode(c, request, kerr.FetchSessionTopicIDError)
	request.Version = 12
	wantCode(c, request, nil)
	wantCode(c, request, kerr.InvalidFetchSessionEpoch)
	request.SessionEpoch = -1
	wantCode(c, request, nil)
	wantCode(c, s.next(), kerr.FetchSessionIDNotFound)

	// A session cannot outgrow a full request. Its successor fits only if its waits have been released.
	for range 2 {
		s = c.openSession(fetchFrom("orders", make([]int64, 10_000)...))
		wantCode(c, s.next(fetchFrom("other", make([]int64, 10_000)...).Topics...), kerr.FetchSessionIDNotFound)
	}
}

func TestFetchSessionServesPartitionsInTurn(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	request := fetchFrom("a", 0, 0)
	request.Topics = append(request.Topics, fetchFrom("b", 0, 0).Topics...)
	request.MaxBytes = 1
	for _, topic := range []string{"a", "b"} {
		b.createTopic(topic, 2)
		b.storeValues(topic, 0, topic+"0")
		b.storeValues(topic, 1, topic+"1")
	}
	for _, isOnDisk := range []bool{false, true} {
		if isOnDisk {
			b.restart()
		}
		s, got := b.dialRaw().openSession(request), ""
		for range 5 {
			for _, topic := range s.do(s.next()).(*kmsg.FetchResponse).Topics {
				for _, p := range topic.Partitions {
					for _, r := range fetchedRecords(t, &p) {
						got += string(r.Value) + " "
					}
				}
			}
		}
		if want := "a1 b0 b1 a0 a1 "; got != want {
			t.Errorf("on disk %t: got %q, want %q", isOnDisk, got, want)
		}
	}
}

func TestFetchSessionThroughMoveAndRecreation(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b, ctx := startBroker(t), testContext(t)
		b.createTopic("orders", 1)
		s := b.dialRaw().openSession(fetchFrom("orders", 0))
		request := fetchFrom("orders", 0)
		request.Version, request.Topics[0].TopicID = 13, s.metadata(false, "orders").Topics[0].TopicID
		byID := b.dialRaw().openSession(request)

		poll, source := s.startPoll(1), b.shardOfTopic("orders", 0)
		_, err := unstable.Catalog(b).Moves.Start(ctx,
			catalog.MoveRequest{Stream: source.Stream(), ToLane: 1 - source.LaneID()})
		must(t, err)
		wantFetched(t, s.receive(poll), kerr.NotLeaderForPartition.Message)
		waitFor(t, "the move", func() bool { return source.Current() != source && source.Current().ServedLocally() })
		wantFetched(t, s.do(s.next()), "[]")
		wantFetched(t, byID.do(byID.next()), "")
		b.storeValues("orders", 0, "a")
		wantFetched(t, byID.do(byID.next()), "[0=a]")
		wantFetched(t, s.do(s.next(positionAt("orders", 0, 1))), "[]")

		must(t, unstable.Catalog(b).Streams.Delete(ctx, "default", "default", "orders"))
		b.createTopic("orders", 1)
		b.storeValues("orders", 0, "b")
		for range 2 {
			wantFetched(t, byID.do(byID.next()), "UNKNOWN_TOPIC_ID")
			wantFetched(t, s.do(s.next()), "OFFSET_OUT_OF_RANGE")
		}
		wantFetched(t, s.do(s.next(positionAt("orders", 0, 0))), "[4294967296=b]")
	})
}

func TestFetchSessionChecksPermissionsOfIdlePartitions(t *testing.T) {
	t.Parallel()
	checkRevocationDuringPoll(t, 1<<20, "TOPIC_AUTHORIZATION_FAILED") // The reader serves a poll for so many bytes.
}

func checkRevocationDuringPoll(t *testing.T, minBytes int32, want string) {
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("orders", 2)
		const object = "stream:default/default/orders"
		c := b.dialRawWithKey(b.createKey("shop", "stream.subscribe "+object, "stream.publish "+object))
		s := c.openSession(fetchFrom("orders", 0, 0))
		poll := s.startPoll(minBytes)
		rule := &rbac.Rule{Subject: "key:shop", Action: "stream.subscribe", Object: object}
		b.changeAccess(rbac.Change{Rule: rule, Remove: true})
		b.storeValues("orders", 0, "secret")
		wantFetched(t, s.receive(poll), want)
		wantFetched(t, s.do(s.next()), "TOPIC_AUTHORIZATION_FAILED TOPIC_AUTHORIZATION_FAILED")
		b.changeAccess(rbac.Change{Rule: rule})
		wantFetched(t, s.do(s.next()), "[0=secret] []")
	})
}

func TestFetchSessionKeepsTheChangesOfAThrottledRequest(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("orders", 1)
		b.storeValues("orders", 0, strings.Repeat("v", 1<<20), "last")
		s := b.dialRaw().openSession(fetchFrom("orders", 0))
		b.changeAccess(rbac.Change{Quota: &rbac.Quota{DeliverBytesPerSec: 500_000}})
		waitFor(t, "a throttled response", func() bool { return s.do(s.next()).(*kmsg.FetchResponse).ThrottleMillis > 500 })
		response := s.do(s.next(positionAt("orders", 0, 1))).(*kmsg.FetchResponse)
		if len(response.Topics) > 0 || response.SessionID != s.last.SessionID {
			t.Fatalf("a throttled request gets %d topics and session %d", len(response.Topics), response.SessionID)
		}
		memnet.Advance(time.Duration(response.ThrottleMillis) * time.Millisecond)
		wantFetched(t, s.do(s.next()), "[1=last]")
	})
}

// BenchmarkFetchIdlePartitions shows that the cost of an incremental request does not depend on its idle partitions.
func BenchmarkFetchIdlePartitions(b *testing.B) {
	for _, partitions := range []uint32{1, 1000} {
		b.Run(fmt.Sprint(partitions), func(b *testing.B) {
			broker := startBroker(b)
			broker.createTopic("orders", partitions)
			broker.storeValues("orders", 0, "a")
			s := broker.dialRaw().openSession(fetchFrom("orders", make([]int64, partitions)...))
			b.ReportAllocs()
			for b.Loop() {
				s.do(s.next())
			}
		})
	}
}
