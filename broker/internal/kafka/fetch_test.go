package kafka_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal/record"
)

// shardOfTopic returns the current shard of a partition, once the broker knows the topic.
func (b *testBroker) shardOfTopic(topic string, partition int) *shard.Shard {
	b.t.Helper()
	var stream *shard.Stream
	waitFor(b.t, "topic "+topic, func() bool {
		stream = unstable.Catalog(b).Streams.Resolve([]byte("default"), []byte("default"), []byte(topic))
		return stream != nil
	})
	return stream.Shards()[partition]
}

// storeBatch appends a batch to a partition without a client.
func (b *testBroker) storeBatch(topic string, partition int, a *shard.Append) {
	b.t.Helper()
	a.Shard = b.shardOfTopic(topic, partition)
	done, err := a.Shard.AppendOffCore(a)
	must(b.t, err)
	if outcome := <-done; outcome != model.Appended {
		b.t.Fatalf("append to %s: %s", topic, outcome)
	}
}

// storeValues appends one batch of records without attributes.
func (b *testBroker) storeValues(topic string, partition int, values ...string) {
	b.t.Helper()
	a := &shard.Append{RecordCount: uint32(len(values))}
	for _, value := range values {
		a.Records = record.Append(a.Records, []byte(value))
	}
	b.storeBatch(topic, partition, a)
}

// fetchFrom returns a request that does not wait, for the partitions 0, 1 and so on at the given offsets.
func fetchFrom(topic string, offsets ...int64) *kmsg.FetchRequest {
	request := kmsg.NewPtrFetchRequest()
	request.Version, request.MaxBytes = 12, 50<<20
	request.Topics = []kmsg.FetchRequestTopic{{Topic: topic}}
	for i, offset := range offsets {
		p := kmsg.NewFetchRequestTopicPartition()
		p.Partition, p.FetchOffset, p.PartitionMaxBytes = int32(i), offset, 1<<20
		request.Topics[0].Partitions = append(request.Topics[0].Partitions, p)
	}
	return request
}

// startLongPoll sends a request that waits for partition 0. The broker has begun to wait when it returns.
// The test must run in a bubble.
func (c *rawConn) startLongPoll(topic string, offset int64) *kmsg.FetchRequest {
	c.t.Helper()
	request, earlier := fetchFrom(topic, offset), fetchFrom(topic, offset)
	request.MinBytes, request.MaxWaitMillis = 1, 30_000
	c.send(earlier)
	c.send(request)
	c.receive(earlier)
	memnet.Advance(0)
	return request
}

// fetchedRecords decodes the records of a partition with franz-go, which verifies the checksum.
func fetchedRecords(t testing.TB, p *kmsg.FetchResponseTopicPartition) []*kgo.Record {
	t.Helper()
	decoded, _ := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{}, p, kgo.DefaultDecompressor(), nil)
	must(t, decoded.Err)
	return decoded.Records
}

// wantFetched compares a response with a text that has the error or the records of each partition. Values are cut
// to 8 bytes.
func wantFetched(t testing.TB, response kmsg.Response, want string) {
	t.Helper()
	var partitions []string
	for _, topic := range response.(*kmsg.FetchResponse).Topics {
		for _, p := range topic.Partitions {
			if p.ErrorCode != 0 {
				partitions = append(partitions, kerr.TypedErrorForCode(p.ErrorCode).Message)
				continue
			}
			var records []string
			for _, r := range fetchedRecords(t, &p) {
				records = append(records, fmt.Sprintf("%d=%.8s", r.Offset, r.Value))
			}
			partitions = append(partitions, fmt.Sprint(records))
		}
	}
	if got := strings.Join(partitions, " "); got != want {
		t.Errorf("fetched %s, want %s", got, want)
	}
}

func TestFetchEncodesEveryVersionAsKmsgDoes(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("orders", 4)
	b.storeValues("orders", 0, "a", "b", strings.Repeat("c", 20_000))
	b.storeValues("orders", 1, strings.Repeat("d", 20_000), "e") // the batch is much smaller than its frame
	c := b.dialRaw()
	for version := int16(4); version <= 13; version++ {
		request := fetchFrom("orders", 1, 1, 0, 1, 0)
		request.Topics[0].TopicID = c.metadata(false, "orders").Topics[0].TopicID
		request.Version, request.IsolationLevel = version, int8(version%2)
		c.send(request)
		frame, err := c.readFrame()
		must(t, err)
		body := frame[4:]
		if request.IsFlexible() {
			body = body[1:]
		}
		response := &kmsg.FetchResponse{Version: version}
		must(t, response.ReadFrom(body))
		if !bytes.Equal(response.AppendTo(nil), body) {
			t.Errorf("version %d: kmsg encodes the response differently", version)
		}
		wantFetched(t, response, "[1=b 2=cccccccc] [1=e] [] OFFSET_OUT_OF_RANGE UNKNOWN_TOPIC_OR_PARTITION")
		p := response.Topics[0].Partitions[0]
		if p.HighWatermark != 3 || p.LastStableOffset != 3 || response.SessionID != 0 {
			t.Errorf("version %d: high watermark %d, last stable offset %d, session %d",
				version, p.HighWatermark, p.LastStableOffset, response.SessionID)
		}
	}
	incremental := fetchFrom("orders", 0)
	incremental.SessionID, incremental.SessionEpoch = 7, 1
	if code := c.do(incremental).(*kmsg.FetchResponse).ErrorCode; code != kerr.FetchSessionIDNotFound.Code {
		t.Errorf("an incremental fetch gets code %d", code)
	}
}

func TestFetchLimitsInMemoryAndOnDisk(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("orders", 2)
	value := func(text string, bytes int) string { return text + strings.Repeat(".", bytes-len(text)) }
	b.storeValues("orders", 0, value("a", 1000), value("b", 1000), value("c", 1000), value("large", 100_000))
	b.storeValues("orders", 1, value("d", 1000), value("e", 1000))
	for _, isOnDisk := range []bool{false, true} {
		if isOnDisk {
			b.restart()
		}
		c := b.dialRaw()
		for _, test := range []struct {
			from                     int64
			maxBytes, partitionBytes int32
			want                     string
		}{
			{0, 1 << 20, 2500, "[0=a....... 1=b.......] [0=d....... 1=e.......]"},
			{1, 1 << 20, 1500, "[1=b.......] [0=d.......]"},
			{0, 2500, 1 << 20, "[0=a....... 1=b.......] []"},
			{0, 1, 1, "[0=a.......] []"},
			{4, 0, 0, "[] [0=d.......]"},
			{3, 2500, 2500, "[3=large...] []"},
		} {
			request := fetchFrom("orders", test.from, 0)
			request.MaxBytes = test.maxBytes
			for i := range request.Topics[0].Partitions {
				request.Topics[0].Partitions[i].PartitionMaxBytes = test.partitionBytes
			}
			wantFetched(t, c.do(request), test.want)
		}
		repeated := fetchFrom("orders", 0)
		repeated.Topics = append(repeated.Topics, fetchFrom("orders", 3).Topics...)
		wantFetched(t, c.do(repeated), "[3=large...]")
	}
}

func TestFetchServesAllPartitionsWithinTheDeliveryQuota(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testFetchServesAllPartitionsWithinTheDeliveryQuota)
}

func testFetchServesAllPartitionsWithinTheDeliveryQuota(t *testing.T) {
	b := startBroker(t)
	b.createTopic("orders", 3)
	for partition := range 3 {
		b.storeValues("orders", partition, strings.Repeat("v", 5<<20))
	}
	c := b.dialRaw()
	request := fetchFrom("orders", 0, 0, 0)
	for i := range request.Topics[0].Partitions {
		request.Topics[0].Partitions[i].PartitionMaxBytes = 16 << 20
	}
	// Only one partition fits into a response, and this client neither rotates its partitions nor advances.
	served := map[int32]bool{}
	waitFor(t, "records of every partition", func() bool {
		for _, p := range c.do(request).(*kmsg.FetchResponse).Topics[0].Partitions {
			if len(p.RecordBatches) > 0 {
				served[p.Partition] = true
			}
		}
		return len(served) == 3
	})

	b.changeAccess(rbac.Change{Quota: &rbac.Quota{DeliverBytesPerSec: 1000}})
	var response *kmsg.FetchResponse
	waitFor(t, "a throttled response", func() bool {
		response = c.do(request).(*kmsg.FetchResponse)
		return response.ThrottleMillis > 0
	})
	response = b.dialRaw().do(request).(*kmsg.FetchResponse)
	if response.ThrottleMillis == 0 || len(response.Topics) > 0 {
		t.Errorf("over the quota, a new connection gets %d topics and a throttle time of %d ms",
			len(response.Topics), response.ThrottleMillis)
	}
}

func TestKafkaConsumerReadsNativeRecords(t *testing.T) {
	t.Parallel()
	b, ctx := startBroker(t), testContext(t)
	b.createTopic("durable", 1)
	must(t, b.CreateStream(ctx, felixbroker.StreamConfig{Name: "memory", InMemory: true}))
	consumer := b.newClient(kgo.ConsumeTopics("durable", "memory"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	native := b.dialNative()
	for _, topic := range []string{"durable", "memory"} {
		_, err := native.Publish(ctx, topic, []byte("native"), client.Key("k1"), client.Header("h", "v"))
		must(t, err)
		// The published clients send one key for a whole batch.
		records := record.Append(nil, []byte("published"))
		b.storeBatch(topic, 0, &shard.Append{Records: records, RecordCount: 1, Key: []byte("k2")})
	}
	_, err := native.PublishEvent(ctx, "durable", client.Event{Entity: "k3", Data: []byte("commit")})
	must(t, err)
	var got []string
	for len(got) < 5 {
		fetches := consumer.PollFetches(ctx)
		must(t, fetches.Err())
		for _, r := range fetches.Records() {
			got = append(got, fmt.Sprintf("%s %d %s %s %s", r.Topic, r.Offset, r.Key, r.Value, r.Headers))
		}
	}
	slices.Sort(got)
	want := []string{
		"durable 0 k1 native [{h v}]", "durable 1 k2 published []", "durable 2 k3 commit []",
		"memory 0 k1 native [{h v}]", "memory 1 k2 published []",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestLongPollThroughMoveDeletionAndRecreation(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLongPollThroughMoveDeletionAndRecreation)
}

func testLongPollThroughMoveDeletionAndRecreation(t *testing.T) {
	b, ctx := startBroker(t), testContext(t)
	b.createTopic("orders", 1)
	c := b.dialRaw()
	short := fetchFrom("orders", 0)
	short.MinBytes, short.MaxWaitMillis = 1, 700
	start := time.Now()
	wantFetched(t, c.do(short), "[]")
	memnet.CheckElapsed(t, "the poll ended", start, 700*time.Millisecond)
	poll := c.startLongPoll("orders", 0)
	b.storeValues("orders", 0, "a")
	wantFetched(t, c.receive(poll), "[0=a]")

	poll = c.startLongPoll("orders", 1)
	source := b.shardOfTopic("orders", 0)
	_, err := unstable.Catalog(b).Moves.Start(ctx,
		catalog.MoveRequest{Stream: source.Stream(), ToLane: 1 - source.LaneID()})
	must(t, err)
	wantFetched(t, c.receive(poll), kerr.NotLeaderForPartition.Message)
	waitFor(t, "the move", func() bool { return source.Current() != source && source.Current().ServedLocally() })
	wantFetched(t, c.do(fetchFrom("orders", 0)), "[0=a]")

	poll = c.startLongPoll("orders", 1)
	must(t, unstable.Catalog(b).Streams.Delete(ctx, "default", "default", "orders"))
	wantFetched(t, c.receive(poll), "UNKNOWN_TOPIC_OR_PARTITION")

	b.createTopic("orders", 1)
	b.storeValues("orders", 0, "b")
	wantFetched(t, c.do(fetchFrom("orders", 1)), "OFFSET_OUT_OF_RANGE")
	first := c.offsetAt("orders", -2).Offset
	response := c.do(fetchFrom("orders", first)).(*kmsg.FetchResponse)
	wantFetched(t, response, "[4294967296=b]")
	if start := response.Topics[0].Partitions[0].LogStartOffset; start != first {
		t.Errorf("the log starts at %d, want %d", start, first)
	}
}

func TestFetchChecksPermissionBeforeExistenceAndAfterItsWait(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testFetchChecksPermissionBeforeExistenceAndAfterItsWait)
}

func testFetchChecksPermissionBeforeExistenceAndAfterItsWait(t *testing.T) {
	b := startBroker(t)
	b.createTopic("orders", 1)
	const object = "stream:default/default/orders"
	c := b.dialRawWithKey(b.createKey("shop", "stream.subscribe "+object, "stream.publish "+object))
	wantFetched(t, c.do(fetchFrom("missing", 0)), "TOPIC_AUTHORIZATION_FAILED")
	poll := c.startLongPoll("orders", 0)
	rule := &rbac.Rule{Subject: "key:shop", Action: "stream.subscribe", Object: object}
	b.changeAccess(rbac.Change{Rule: rule, Remove: true})
	b.storeValues("orders", 0, "secret")
	wantFetched(t, c.receive(poll), "TOPIC_AUTHORIZATION_FAILED")
	if code := c.offsetAt("orders", -1).ErrorCode; code != kerr.TopicAuthorizationFailed.Code {
		t.Errorf("ListOffsets gets code %d", code)
	}
}

func TestFetchNeverSkipsCorruptRecords(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("orders", 1)
	for _, value := range []string{"before", "the corrupt record", "after"} {
		b.storeValues("orders", 0, value)
	}
	must(t, b.Close())
	segments, err := filepath.Glob(filepath.Join(b.config.DataDir, "lanes", "*", "*.seg"))
	must(t, err)
	for _, path := range segments {
		content, err := os.ReadFile(path)
		must(t, err)
		content = bytes.ReplaceAll(content, []byte("corrupt record"), []byte("CORRUPT RECORD"))
		must(t, os.WriteFile(path, content, 0o600))
	}
	b.start()
	c := b.dialRaw()
	wantFetched(t, c.do(fetchFrom("orders", 0)), "[0=before]")
	wantFetched(t, c.do(fetchFrom("orders", 1)), "KAFKA_STORAGE_ERROR")
	wantFetched(t, c.do(fetchFrom("orders", 2)), "[2=after]")
	if p := c.offsetAt("orders", -3); p.ErrorCode != kerr.KafkaStorageError.Code {
		t.Errorf("the search for the largest timestamp gets %+v", p)
	}
}

// The responses together exceed the response budget, so some requests wait for memory and collect again.
func TestFetchWaitsForResponseMemory(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testFetchWaitsForResponseMemory)
}

func testFetchWaitsForResponseMemory(t *testing.T) {
	b := startBroker(t, func(c *felixbroker.Config) { c.MemoryBudget = 128 << 20 })
	b.createTopic("orders", 1)
	b.storeValues("orders", 0, strings.Repeat("v", 7<<20))
	request := fetchFrom("orders", 0)
	conns := make([]*rawConn, 8)
	for i := range conns {
		conns[i] = b.dialRaw()
		conns[i].send(request)
	}
	var clients sync.WaitGroup
	for _, c := range conns {
		clients.Go(func() { wantFetched(t, c.receive(request), "[0=vvvvvvvv]") })
	}
	clients.Wait()
}

func TestFetchThroughFailover(t *testing.T) { memnet.Test(t, testFetchThroughFailover) }

func testFetchThroughFailover(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") != "1" {
		t.Skip("set FELIX_TEST_LONG=1")
	}
	brokers, ctx := startCluster(t), testContext(t)
	brokers[0].createTopic("orders", 1)
	// removeLeader returns the broker that serves the topic, and removes it from brokers.
	removeLeader := func() *testBroker {
		var i int
		waitFor(t, "a leader", func() bool {
			i = slices.IndexFunc(brokers, func(b *testBroker) bool {
				return b.shardOfTopic("orders", 0).ServedLocally()
			})
			return i >= 0
		})
		leader := brokers[i]
		brokers = slices.Delete(brokers, i, i+1)
		return leader
	}
	first := removeLeader()
	first.storeValues("orders", 0, "a")
	consumer := brokers[0].newClient(kgo.ConsumeTopics("orders"), kgo.FetchMaxWait(testTimeout))
	wantConsumed := func(want string) {
		t.Helper()
		fetches := consumer.PollFetches(ctx)
		must(t, fetches.Err())
		if records := fetches.Records(); len(records) != 1 || string(records[0].Value) != want {
			t.Fatalf("consumed %v, want only %s", records, want)
		}
	}
	wantConsumed("a")
	must(t, first.Close())
	second := removeLeader()
	second.storeValues("orders", 0, "b")
	wantConsumed("b")

	// Without a quorum, the leader cannot know that an offset is out of range. Its step-down ends the long poll.
	polling, outOfRange, listing := second.dialRaw(), second.dialRaw(), second.dialRaw()
	poll := polling.startLongPoll("orders", 2)
	must(t, brokers[0].Close())
	future, latest := fetchFrom("orders", 3), offsetRequestAt("orders", -1)
	outOfRange.send(future)
	listing.send(latest)
	wantFetched(t, outOfRange.receive(future), kerr.NotLeaderForPartition.Message)
	wantFetched(t, polling.receive(poll), kerr.NotLeaderForPartition.Message)
	listed := listing.receive(latest).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0]
	if listed.ErrorCode != kerr.NotLeaderForPartition.Code {
		t.Errorf("ListOffsets without a quorum gets %+v", listed)
	}
}
