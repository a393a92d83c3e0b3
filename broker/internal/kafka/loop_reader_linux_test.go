package kafka_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/txn"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

func (b *testBroker) wantLoopRequests(want int) {
	b.t.Helper()
	memnet.Advance(0)
	var metrics strings.Builder
	b.WriteMetrics(&metrics)
	_, rest, _ := strings.Cut(metrics.String(), "\nfelix_kafka_loop_requests_total ")
	if got, _, _ := strings.Cut(rest, "\n"); got != fmt.Sprint(want) {
		b.t.Errorf("the loops have served %s requests, want %d", got, want)
	}
}

func TestLoopAndReaderTakeTurnsWithBatches(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("t", 1)
		c := b.dialRaw()
		var values []string
		var requests []*kmsg.ProduceRequest
		// The reader serves the first request, the request of 300,000 bytes, and the compressed request.
		for i, size := range []int{1, 2, 5000, 250_000, 300_000, 3, 1000, 4, 70_000} {
			spec := batchSpec{producer: 7, sequence: int32(i)}
			if size == 1000 {
				spec.attributes = zstdAttribute
			}
			values = append(values, strings.Repeat(fmt.Sprint(i), size))
			requests = append(requests, produceRequestFor("t", spec.encode(values[i])))
			c.send(requests[i])
			memnet.Advance(0)
		}
		for i, request := range requests {
			if got := describeProduced(c.receive(request)); got != fmt.Sprint(i) {
				t.Errorf("request %d has the result %s", i, got)
			}
		}
		b.wantLoopRequests(len(requests) - 3)
		b.expectStored(values...)
	})
}

func TestLoopServesFetchesAtTheTail(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("orders", 2) // one partition on each core
		s := b.dialRaw().openSession(fetchFrom("orders", 0, 0))
		poll := s.startPoll(1)
		b.storeValues("orders", 0, "a")
		wantFetched(t, s.receive(poll), "[0=a]")
		poll = s.startPoll(1, positionAt("orders", 0, 1))
		b.storeValues("orders", 1, "b")
		wantFetched(t, s.receive(poll), "[0=b]")
		start := time.Now()
		wantFetched(t, s.receive(s.startPoll(1, positionAt("orders", 1, 1))), "")
		memnet.CheckElapsed(t, "an empty poll", start, 5*time.Second)
		b.wantLoopRequests(3)

		// The reader takes over a poll whose response is too large. The loop serves the request behind it.
		poll = s.startPoll(1)
		next := s.next(positionAt("orders", 0, 2))
		s.send(next)
		b.storeValues("orders", 0, strings.Repeat("c", 300_000))
		records := fetchedRecords(t, &s.receive(poll).(*kmsg.FetchResponse).Topics[0].Partitions[0])
		if len(records) != 1 || len(records[0].Value) != 300_000 {
			t.Errorf("the poll has returned %d records instead of the large record", len(records))
		}
		wantFetched(t, s.receive(next), "")
		b.wantLoopRequests(4)

		wantFetched(t, s.do(s.next()), "")
		s.startPoll(1)
		start = time.Now()
		must(t, b.Close())
		if elapsed := time.Since(start); elapsed >= 5*time.Second {
			t.Errorf("a waiting poll has delayed the shutdown by %v of simulated time", elapsed)
		}
	})
}

func TestRevocationEndsAPollOnTheLoop(t *testing.T) {
	t.Parallel()
	checkRevocationDuringPoll(t, 1, "TOPIC_AUTHORIZATION_FAILED TOPIC_AUTHORIZATION_FAILED")
}

func TestPollThatLeavesTheLoopDoesNotWaitTwice(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("orders", 1)
		const permission = "stream.subscribe stream:default/default/orders"
		s := b.dialRawWithKey(b.createKey("shop", permission)).openSession(fetchFrom("orders", 0))
		start := time.Now()
		poll := s.startPoll(1)
		b.createKey("other", permission) // The loop cannot check the changed permissions.
		wantFetched(t, s.receive(poll), "")
		memnet.CheckElapsed(t, "the poll", start, 5*time.Second)
		b.wantLoopRequests(0)
	})
}

func TestLoopServesFetchesWithoutASession(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("orders", 2)
		const object = "stream:default/default/orders"
		c := b.dialRawWithKey(b.createKey("shop", "stream.subscribe "+object, "stream.publish "+object))
		startPoll := func(minBytes int32, offsets ...int64) *kmsg.FetchRequest {
			request := fetchFrom("orders", offsets...)
			request.MinBytes, request.MaxWaitMillis, request.Rack = minBytes, 5000, "west"
			c.send(request)
			memnet.Advance(0)
			return request
		}
		wantFetched(t, c.receive(startPoll(0, 0, 0)), "[] []")
		poll := startPoll(1, 0, 0)
		b.storeValues("orders", 1, "a")
		wantFetched(t, c.receive(poll), "[] [0=a]")

		poll = startPoll(500, 0, 1)
		b.storeValues("orders", 1, "b")
		b.wantLoopRequests(1)
		long := strings.Repeat("c", 600)
		b.storeValues("orders", 0, long)
		b.wantLoopRequests(2)
		c.receive(poll)

		rule := &rbac.Rule{Subject: "key:shop", Action: "stream.subscribe", Object: object}
		b.changeAccess(rbac.Change{Rule: rule, Remove: true})
		for range 3 { // The loop serves the later requests, so it has the new permissions in its cache.
			c.do(produceRequestFor("orders", batchSpec{producer: -1}.encode("secret")))
		}
		b.wantLoopRequests(4)
		wantFetched(t, c.receive(startPoll(1, 1)), "TOPIC_AUTHORIZATION_FAILED")
	})
}

func TestLoopServesBatchesOfAJoinedTransaction(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t)
		b.createTopic("t", 3)
		const object, topic = "transaction:default/default/app", " stream:default/default/t"
		key := b.createKey("shop", "transaction.write "+object, "stream.publish"+topic, "stream.subscribe"+topic)
		p := newTransactor(b.dialRawWithKey(key), kip890Dialect, "app")
		p.begin(0)
		p.expectProduced("0", p.produce(0, "a"))
		p.expectProduced("1", p.produce(1, "b"))
		b.wantLoopRequests(1)

		rule := &rbac.Rule{Subject: "key:shop", Action: "transaction.write", Object: object}
		b.changeAccess(rbac.Change{Rule: rule, Remove: true})
		for range 5 { // The later requests find the new permissions in the cache.
			p.expectProduced("TRANSACTIONAL_ID_AUTHORIZATION_FAILED", p.produce(2, "forbidden"))
		}
		b.changeAccess(rbac.Change{Rule: rule})
		p.finish(txn.Commit)
		p.wantSettled("[[a b] [] []]")
	})
}
