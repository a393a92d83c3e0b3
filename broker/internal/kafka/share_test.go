package kafka_test

import (
	"context"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/internal/kafka/sharequeue"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
)

// A shareMember is a share consumer of the group "workers" and the topic "jobs" that sends raw requests.
type shareMember struct {
	*rawConn
	id           string
	memberEpoch  int32
	sessionEpoch int32
	topicID      [16]byte
	partitions   []int32
	maxRecords   int32
}

func newShareMember(c *rawConn, id string) *shareMember {
	return &shareMember{rawConn: c, id: id, maxRecords: 500}
}

// joinShareGroup returns a member that has joined on a new connection to a standalone broker.
func (b *testBroker) joinShareGroup(id string) *shareMember {
	b.t.Helper()
	m := newShareMember(b.dialRaw(), id)
	expectKafkaError(b.t, m.heartbeat(0), nil)
	return m
}

// heartbeat sends a heartbeat with the given epoch, and adopts its assignment.
func (m *shareMember) heartbeat(epoch int32) int16 {
	m.t.Helper()
	response := m.do(&kmsg.ShareGroupHeartbeatRequest{
		Version: 1, GroupID: "workers", MemberID: m.id, MemberEpoch: epoch, SubscribedTopicNames: []string{"jobs"},
	}).(*kmsg.ShareGroupHeartbeatResponse)
	m.memberEpoch = response.MemberEpoch
	if response.Assignment != nil && len(response.Assignment.TopicPartitions) > 0 {
		assigned := response.Assignment.TopicPartitions[0]
		m.topicID, m.partitions = assigned.TopicID, assigned.Partitions
	}
	return response.ErrorCode
}

type shareAck = kmsg.ShareFetchRequestTopicPartitionAcknowledgementBatch

func acks(first, last int64, types ...int8) shareAck {
	return shareAck{FirstOffset: first, LastOffset: last, AcknowledgeTypes: types}
}

// fetchRequest returns the session's next request, with acknowledgements for partition 0.
func (m *shareMember) fetchRequest(maxWait time.Duration, batches ...shareAck) *kmsg.ShareFetchRequest {
	topic := kmsg.ShareFetchRequestTopic{TopicID: m.topicID}
	for _, index := range m.partitions {
		if m.sessionEpoch == 0 || index == 0 && len(batches) > 0 {
			topic.Partitions = append(topic.Partitions, kmsg.ShareFetchRequestTopicPartition{Partition: index})
		}
	}
	if len(batches) > 0 {
		topic.Partitions[0].AcknowledgementBatches = batches
	}
	m.sessionEpoch++
	return &kmsg.ShareFetchRequest{
		Version: 2, GroupID: new("workers"), MemberID: &m.id, ShareSessionEpoch: m.sessionEpoch - 1,
		MaxWaitMillis: int32(maxWait.Milliseconds()), MaxBytes: 50 << 20, MaxRecords: m.maxRecords,
		Topics: []kmsg.ShareFetchRequestTopic{topic},
	}
}

// describeShareFetch lists the errors of a response, and its records as "value" or, for a redelivery, "value#count".
// A long value appears as its length.
func describeShareFetch(t testing.TB, message kmsg.Response) string {
	t.Helper()
	response := message.(*kmsg.ShareFetchResponse)
	var words []string
	addError := func(prefix string, code int16) {
		if code != 0 {
			words = append(words, prefix+kerr.TypedErrorForCode(code).Message)
		}
	}
	addError("", response.ErrorCode)
	for _, topic := range response.Topics {
		for _, p := range topic.Partitions {
			addError("ack:", p.AcknowledgeErrorCode)
			addError("fetch:", p.ErrorCode)
			records := fetchedRecords(t, &kmsg.FetchResponseTopicPartition{RecordBatches: p.Records})
			for _, acquired := range p.AcquiredRecords {
				for offset := acquired.FirstOffset; offset <= acquired.LastOffset; offset++ {
					if len(records) == 0 || records[0].Offset != offset {
						t.Fatalf("offset %d was acquired, but is not the next record", offset)
					}
					word := string(records[0].Value)
					if len(word) > 100 {
						word = fmt.Sprint(len(word), "B")
					}
					if acquired.DeliveryCount > 1 {
						word += fmt.Sprint("#", acquired.DeliveryCount)
					}
					words = append(words, word)
					records = records[1:]
				}
			}
		}
	}
	return strings.Join(words, " ")
}

func (m *shareMember) wantResponse(want string, response kmsg.Response) {
	m.t.Helper()
	if got := describeShareFetch(m.t, response); got != want {
		m.t.Fatalf("member %s got %q, want %q", m.id, got, want)
	}
}

// wantFetch sends one request that does not wait.
func (m *shareMember) wantFetch(want string, batches ...shareAck) {
	m.t.Helper()
	m.wantResponse(want, m.do(m.fetchRequest(0, batches...)))
}

// wantLater fetches until a response is not empty, which must take the given time.
func (m *shareMember) wantLater(want string, delay time.Duration) {
	m.t.Helper()
	for start := time.Now(); ; {
		response := m.do(m.fetchRequest(30 * time.Second))
		if describeShareFetch(m.t, response) == "" {
			continue
		}
		m.wantResponse(want, response)
		if elapsed := memnet.Since(start); (elapsed - delay).Abs() > 50*time.Millisecond {
			m.t.Fatalf("member %s got %q after %v, want %v", m.id, want, elapsed, delay)
		}
		return
	}
}

// acknowledge sends a ShareAcknowledge request for partition 0, and returns its first error code.
func (m *shareMember) acknowledge(epoch int32, allowsRenew bool, batches ...shareAck) int16 {
	m.t.Helper()
	var p kmsg.ShareAcknowledgeRequestTopicPartition
	for _, b := range batches {
		p.AcknowledgementBatches = append(p.AcknowledgementBatches,
			kmsg.ShareAcknowledgeRequestTopicPartitionAcknowledgementBatch(b))
	}
	response := m.do(&kmsg.ShareAcknowledgeRequest{
		Version: 2, GroupID: new("workers"), MemberID: &m.id, ShareSessionEpoch: epoch, IsRenewAck: allowsRenew,
		Topics: []kmsg.ShareAcknowledgeRequestTopic{
			{TopicID: m.topicID, Partitions: []kmsg.ShareAcknowledgeRequestTopicPartition{p}},
		},
	}).(*kmsg.ShareAcknowledgeResponse)
	if response.ErrorCode != 0 {
		return response.ErrorCode
	}
	m.sessionEpoch++
	return response.Topics[0].Partitions[0].ErrorCode
}

func (m *shareMember) wantAck(want error, batches ...shareAck) {
	m.t.Helper()
	expectKafkaError(m.t, m.acknowledge(m.sessionEpoch, true, batches...), want)
}

// setShareSetting sets a setting of the group "workers", or deletes it if value is empty.
func (c *rawConn) setShareSetting(name, value string) int16 {
	c.t.Helper()
	change := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Value: &value}
	if value == "" {
		change.Op = kmsg.IncrementalAlterConfigOpDelete
	}
	return c.do(&kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "workers",
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{change},
	}}}).(*kmsg.IncrementalAlterConfigsResponse).Resources[0].ErrorCode
}

// wantShareOffsets compares the offsets of the group "workers" with "topic/partition:start+lag".
func (c *rawConn) wantShareOffsets(want string) {
	c.t.Helper()
	group := c.do(&kmsg.DescribeShareGroupOffsetsRequest{
		Version: 1, Groups: []kmsg.DescribeShareGroupOffsetsRequestGroup{{GroupID: "workers"}},
	}).(*kmsg.DescribeShareGroupOffsetsResponse).Groups[0]
	expectKafkaError(c.t, group.ErrorCode, nil)
	var words []string
	for _, topic := range group.Topics {
		for _, p := range topic.Partitions {
			expectKafkaError(c.t, p.ErrorCode, nil)
			words = append(words, fmt.Sprintf("%s/%d:%d+%d", topic.Topic, p.Partition, p.StartOffset, p.Lag))
		}
	}
	if got := strings.Join(words, " "); got != want {
		c.t.Fatalf("the offsets are %q, want %q", got, want)
	}
}

// moveShareGroup moves the group "workers" in partition 0, and returns the first error code.
func (c *rawConn) moveShareGroup(offset int64) int16 {
	c.t.Helper()
	response := c.do(&kmsg.AlterShareGroupOffsetsRequest{
		GroupID: "workers", Topics: []kmsg.AlterShareGroupOffsetsRequestTopic{
			{Topic: "jobs", Partitions: []kmsg.AlterShareGroupOffsetsRequestTopicPartition{{StartOffset: offset}}},
		},
	}).(*kmsg.AlterShareGroupOffsetsResponse)
	if response.ErrorCode != 0 {
		return response.ErrorCode
	}
	return response.Topics[0].Partitions[0].ErrorCode
}

// A shareQueue is a broker with the topic "jobs" and its native group "workers".
type shareQueue struct {
	*testBroker
	native *client.Client
	group  *client.Group
}

func newShareQueue(t *testing.T, settings client.GroupSettings, configure ...func(*felixbroker.Config)) *shareQueue {
	configure = append(configure, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	q := &shareQueue{testBroker: startBroker(t, configure...)}
	q.createTopic("jobs", 1)
	q.native = q.dialNative()
	var err error
	q.group, err = q.native.Group("jobs", "workers")
	must(t, err)
	t.Cleanup(func() { q.group.Close() })
	must(t, q.group.Configure(testContext(t), settings))
	return q
}

func (q *shareQueue) publish(value string, options ...client.PublishOption) {
	q.t.Helper()
	_, err := q.native.Publish(testContext(q.t), "jobs", []byte(value), options...)
	must(q.t, err)
}

// wantDeadLetters compares the dead letters with "value:reason".
func (q *shareQueue) wantDeadLetters(want ...string) {
	q.t.Helper()
	var got []string
	for letter, err := range q.group.ReadDeadLetters(testContext(q.t)) {
		must(q.t, err)
		got = append(got, fmt.Sprintf("%s:%s", letter.Data, letter.Reason))
	}
	if !slices.Equal(got, want) {
		q.t.Fatalf("the dead letters are %q, want %q", got, want)
	}
}

func TestShareConsumer(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]func(*testing.T){
		"gets the retries and dead letters of its queue": testShareRetriesAndDeadLetters,
		"keeps key order beside a Go worker":             testShareKeyOrder,
		"cannot settle a redelivered record":             testShareLeases,
		"cannot repeat an ack after its lease":           testShareRepetitionAfterLease,
		"gets its ack confirmed after a lost quorum":     testShareAckDuringLostQuorum,
		"releases its records when it ends":              testShareSessionEnd,
		"gets the last attempt alone":                    testShareSoloDelivery,
		"reads mixed sizes from the disk":                testShareMixedSizes,
		"holds a limited number of records":              testShareHeldLimit,
		"gets errors for invalid requests":               testShareInvalidRequests,
		"shares its group ID with no other protocol":     testShareGroupID,
		"starts where its settings say":                  testShareSettings,
		"creates no group without its settings":          testShareMissingGroup,
		"has offsets that tools can change":              testShareOffsets,
		"needs permissions":                              testSharePermissions,
		"gets no more than its ACLs allow":               testShareACLs,
		"keeps to the delivery quota":                    testShareQuota,
		"survives a failover and a growth":               testShareFailover,
	} {
		memnet.Run(t, name, test)
	}
}

func testShareRetriesAndDeadLetters(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{MaxAttempts: 2, RetryDelays: []time.Duration{3 * time.Second}})
	for _, value := range []string{"done", "retried", "rejected"} {
		q.publish(value)
	}
	q.publish("delayed", client.Delay(10*time.Second))
	m := q.joinShareGroup("a") // The native group exists, so the default of share.auto.offset.reset does not apply.
	m.wantLater("done retried rejected", 0)
	m.wantShareOffsets("jobs/0:0+4")
	m.wantFetch("", acks(0, 2, sharequeue.Accept, sharequeue.Release, sharequeue.Reject))
	m.wantShareOffsets("jobs/0:1+2")
	m.wantLater("retried#2", 3*time.Second)
	m.wantAck(nil, acks(1, 1, sharequeue.Release))
	m.wantLater("delayed", 7*time.Second)
	m.wantAck(nil, acks(3, 3, sharequeue.Accept))
	q.wantDeadLetters("retried:attempts", "rejected:consumer")
	m.wantShareOffsets("jobs/0:4+0")

	must(t, q.group.Redrive(testContext(t), client.DeadLetter{Offset: 2}))
	m.wantLater("rejected", 0)
	var group api.Group
	q.readAdminRoute("/v1/tenants/default/namespaces/default/streams/jobs/groups/workers", &group)
	if group.Members != 1 {
		t.Errorf("the native group has %d members, want the share consumer", group.Members)
	}
}

func testShareKeyOrder(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{Ordering: client.OrderByKey, Lease: 10 * time.Second})
	for _, value := range []string{"a1", "a2", "b1", "a3"} {
		q.publish(value, client.Key(value[:1]))
	}
	m := q.joinShareGroup("a")
	m.wantLater("a1 b1", 0)
	start := time.Now()
	m.wantResponse("", m.do(m.fetchRequest(20*time.Second)))
	memnet.CheckElapsed(t, "a long poll that delays acknowledgements", start, 5*time.Millisecond)
	m.wantAck(nil, acks(2, 2, sharequeue.Accept))
	m.wantFetch("a2", acks(0, 0, sharequeue.Accept))

	m.Close() // The consumer may still be working on a2.
	job, err := nextClaim(testContext(t), q.group)
	must(t, err)
	if elapsed := memnet.Since(start); string(job.Data) != "a2" || job.Attempts != 2 || elapsed < 10*time.Second {
		t.Errorf("a Go worker got %q after %v, want a2 after the share consumer's lease", job.Data, elapsed)
	}
	must(t, q.group.Ack(testContext(t), job))
	wantJobs(t, q.group, "a3")
}

func testShareLeases(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{Lease: 4 * time.Second, RetryDelays: []time.Duration{0}})
	q.publish("expires")
	q.publish("renewed")
	slow, other := q.joinShareGroup("slow"), q.joinShareGroup("other")
	response := slow.do(slow.fetchRequest(0)).(*kmsg.ShareFetchResponse)
	slow.wantResponse("expires renewed", response)
	if response.AcquisitionLockTimeoutMillis != 4000 {
		t.Errorf("the lock timeout is %d ms, want the group's lease", response.AcquisitionLockTimeoutMillis)
	}
	other.wantFetch("")
	other.wantAck(kerr.InvalidRecordState, acks(0, 0, sharequeue.Accept))
	memnet.Advance(3 * time.Second)
	slow.wantAck(nil, acks(1, 1, sharequeue.Renew))
	other.wantLater("expires#2", time.Second)
	slow.wantAck(kerr.InvalidRecordState, acks(0, 0, sharequeue.Reject))
	slow.wantAck(nil, acks(1, 1, sharequeue.Accept))
	slow.wantAck(kerr.InvalidRecordState, acks(1, 1, sharequeue.Accept))
	q.wantDeadLetters()
	other.wantAck(nil, acks(0, 0, sharequeue.Accept))
	other.wantShareOffsets("jobs/0:2+0")
}

// After a failure, the session keeps the record for a repetition. Another consumer then finishes the record.
func testShareRepetitionAfterLease(t *testing.T) {
	settings := client.GroupSettings{
		Ordering: client.OrderByKey, Lease: 4 * time.Second, RetryDelays: []time.Duration{0},
	}
	q := newShareQueue(t, settings, func(c *felixbroker.Config) { c.Groups.DeadLetterBytes = 1 << 20 })
	for _, value := range []string{strings.Repeat("a", 600_000), strings.Repeat("b", 600_001), "last"} {
		q.publish(value, client.Key("k"))
	}
	slow, other := q.joinShareGroup("slow"), q.joinShareGroup("other")
	slow.wantLater("600000B", 0)
	slow.wantAck(nil, acks(0, 0, sharequeue.Reject))
	slow.wantLater("600001B", 0)
	if slow.acknowledge(slow.sessionEpoch, false, acks(1, 1, sharequeue.Reject)) == 0 {
		t.Fatal("the dead letters are not full")
	}
	other.wantLater("600001B#2", 4*time.Second)
	other.wantFetch("last", acks(1, 1, sharequeue.Accept))
	slow.wantAck(kerr.InvalidRecordState, acks(1, 1, sharequeue.Accept))
	other.wantAck(nil, acks(2, 2, sharequeue.Accept))
}

// The leader applies the ack, steps down without a quorum, and commits the ack in its next term.
func testShareAckDuringLostQuorum(t *testing.T) {
	brokers := startCluster(t, func(c *felixbroker.Config) { c.Limits.AckWait = 10 * time.Second })
	brokers[0].createTopic("jobs", 1)
	native := brokers[0].dialNative()
	group, err := native.Group("jobs", "workers")
	must(t, err)
	must(t, group.Configure(testContext(t), client.GroupSettings{Ordering: client.OrderByKey, Lease: time.Minute}))
	group.Close()
	_, err = native.Publish(testContext(t), "jobs", []byte("job"))
	must(t, err)
	metadata := brokers[0].dialRaw().do(&kmsg.MetadataRequest{
		Version: 12, Topics: []kmsg.MetadataRequestTopic{{Topic: new("jobs")}},
	}).(*kmsg.MetadataResponse).Topics[0]
	leader := int(metadata.Partitions[0].Leader - 1)
	m := newShareMember(brokers[leader].dialRaw(), "a")
	m.topicID, m.partitions = metadata.TopicID, []int32{0}
	m.wantLater("job", 0)

	followers := slices.Delete(slices.Clone(brokers), leader, leader+1)
	for _, b := range followers {
		must(t, b.Close())
	}
	code := make(chan int16, 1)
	go func() { code <- m.acknowledge(m.sessionEpoch, false, acks(0, 0, sharequeue.Accept)) }()
	memnet.Advance(4 * time.Second) // The leader gives up its requests after this time.
	followers[0].start()
	expectKafkaError(t, <-code, nil)
}

func testShareSessionEnd(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{})
	q.publish("x")
	q.publish("y")
	closes, disconnects, last := q.joinShareGroup("a"), q.joinShareGroup("b"), q.joinShareGroup("c")
	closes.wantFetch("x y")
	expectKafkaError(t, closes.acknowledge(-1, false, acks(0, 0, sharequeue.Accept)), nil)
	closes.wantFetch("SHARE_SESSION_NOT_FOUND")
	disconnects.wantLater("y#2", time.Second) // the default retry delay
	disconnects.Close()
	last.wantLater("y#3", 2*time.Second)

	// A consumer that is not fetching must not keep records from a waiting consumer.
	last.wantFetch("", acks(1, 1, sharequeue.Accept))
	waits := q.joinShareGroup("d")
	request := waits.fetchRequest(time.Minute)
	waits.send(request)
	memnet.Advance(time.Second)
	start := time.Now()
	q.publish("z")
	waits.wantResponse("z", waits.receive(request))
	if elapsed := memnet.Since(start); elapsed > 5*time.Millisecond {
		t.Errorf("the waiting consumer got its record after %v", elapsed)
	}

	// The long poll of a consumer that has just disconnected uses no attempt.
	waits.wantFetch("", acks(2, 2, sharequeue.Accept))
	waits.send(waits.fetchRequest(time.Minute))
	memnet.Advance(10 * time.Millisecond)
	waits.Close()
	memnet.Advance(10 * time.Millisecond)
	q.publish("later")
	memnet.Advance(10 * time.Millisecond)
	last.wantFetch("later")
}

func testShareSoloDelivery(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{MaxAttempts: 2, RetryDelays: []time.Duration{0}})
	q.publish("poison")
	q.publish("x")
	m := q.joinShareGroup("a")
	m.wantFetch("poison x")
	q.publish("y")
	m.wantFetch("", acks(0, 0, sharequeue.Release))
	m.wantFetch("")
	m.wantFetch("poison#2", acks(1, 1, sharequeue.Accept))
	m.wantFetch("")
	m.wantFetch("y", acks(0, 0, sharequeue.Release))
	q.wantDeadLetters("poison:attempts")
}

func testShareMixedSizes(t *testing.T) {
	b := startBroker(t)
	b.createTopic("jobs", 3)
	expectKafkaError(t, b.dialRaw().setShareSetting("share.auto.offset.reset", "earliest"), nil)
	const limit = sharequeue.MaxResponseBytes
	sizes := []int{0, 1, 70_000, 300, limit / 2, limit/2 + 1, 9000, limit + 1, 5, 600 << 10, 40}
	want := make(map[string]int)
	produce := func(prefix string, codec kgo.CompressionCodec) {
		producer := b.newClient(kgo.ProducerBatchCompression(codec), kgo.ProducerBatchMaxBytes(8<<20))
		defer producer.Close()
		for i, size := range sizes {
			r := &kgo.Record{Topic: "jobs", Key: fmt.Append(nil, prefix, i), Value: []byte(strings.Repeat("v", size))}
			r.Headers = []kgo.RecordHeader{{Key: "size", Value: fmt.Append(nil, size)}}
			must(t, producer.ProduceSync(testContext(t), r).FirstErr())
			want[string(r.Key)] = size
		}
	}
	produce("plain", kgo.NoCompression())
	produce("zstd", kgo.ZstdCompression())
	b.restart()
	consumer := b.newClient(kgo.ShareGroup("workers"), kgo.ConsumeTopics("jobs"))
	for _, isLive := range []bool{false, true} {
		if isLive {
			produce("live", kgo.NoCompression())
		}
		for len(want) > 0 {
			fetches := consumer.PollFetches(testContext(t))
			must(t, fetches.Err())
			for r := range fetches.RecordsAll() {
				size, isExpected := want[string(r.Key)]
				if !isExpected || len(r.Value) != size || string(r.Headers[0].Value) != fmt.Sprint(size) ||
					r.DeliveryCount() != 1 {
					t.Fatalf("record %s has %d bytes and the delivery count %d", r.Key, len(r.Value), r.DeliveryCount())
				}
				delete(want, string(r.Key))
			}
		}
	}
}

func testShareHeldLimit(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{Lease: 5 * time.Second})
	q.storeValues("jobs", 0, slices.Repeat([]string{"x"}, sharequeue.MaxHeldRecords+1)...)
	m := q.joinShareGroup("a")
	m.maxRecords = math.MaxInt32
	countRecords := func() (n int) {
		for got := -1; got != 0; n += got {
			got = len(strings.Fields(describeShareFetch(t, m.do(m.fetchRequest(0)))))
		}
		return n
	}
	if n := countRecords(); n != sharequeue.MaxHeldRecords {
		t.Fatalf("the consumer holds %d records, want %d", n, sharequeue.MaxHeldRecords)
	}
	m.wantFetch("x", acks(0, 0, sharequeue.Accept))
	must(t, m.SetDeadline(time.Now().Add(3*testTimeout)))
	memnet.Advance(70 * time.Second)
	if n := countRecords(); n != sharequeue.MaxHeldRecords {
		t.Fatalf("after abandoning its records, the consumer got %d records, want %d", n, sharequeue.MaxHeldRecords)
	}
}

func testShareInvalidRequests(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{})
	q.publish("x")
	q.publish("y")
	m := q.joinShareGroup("a")
	m.wantFetch("INVALID_REQUEST", acks(0, 0, sharequeue.Accept))
	m.wantFetch("SHARE_SESSION_NOT_FOUND")
	m.sessionEpoch = 0
	m.partitions = []int32{1, 0}
	m.wantFetch("fetch:UNKNOWN_TOPIC_OR_PARTITION x y")
	forget := m.fetchRequest(0)
	forget.ForgottenTopicsData = append(forget.ForgottenTopicsData,
		kmsg.ShareFetchRequestForgottenTopicsData{TopicID: m.topicID, Partitions: m.partitions})
	q.publish("z")
	m.wantResponse("", m.do(forget))
	expectKafkaError(t, m.acknowledge(0, false), kerr.InvalidShareSessionEpoch)
	expectKafkaError(t, m.acknowledge(m.sessionEpoch+1, false), kerr.InvalidShareSessionEpoch)
	expectKafkaError(t, m.acknowledge(m.sessionEpoch, false, acks(0, 0, sharequeue.Renew)), kerr.InvalidRequest)
	for _, batches := range [][]shareAck{
		{acks(1, 0, 1)}, {acks(-1, 0, 1)}, {acks(0, 0)}, {acks(0, 2, 1, 1)}, {acks(0, 0, 5)}, {acks(0, 0, -1)},
		{acks(0, 1, 1), acks(1, 1, 1)},
	} {
		m.wantAck(kerr.InvalidRequest, batches...)
	}
	m.wantShareOffsets("jobs/0:0+3")
	m.wantAck(kerr.InvalidRecordState, acks(0, math.MaxInt64, sharequeue.Accept))
	m.wantShareOffsets("jobs/0:2+1")

	m.sessionEpoch = 0
	m.partitions = make([]int32, 1<<14+1)
	for i := range m.partitions {
		m.partitions[i] = int32(i)
	}
	m.wantFetch("SHARE_SESSION_LIMIT_REACHED")

	must(t, q.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "volatile", InMemory: true}))
	for _, test := range []struct {
		group, topic string
		want         error
	}{{"workers", "volatile", kerr.InvalidRequest}, {"my group", "jobs", kerr.InvalidGroupID}} {
		join := &kmsg.ShareGroupHeartbeatRequest{Version: 1, GroupID: test.group, MemberID: "b"}
		join.SubscribedTopicNames = []string{test.topic}
		expectKafkaError(t, m.do(join).(*kmsg.ShareGroupHeartbeatResponse).ErrorCode, test.want)
	}
}

// Every request for another kind of group fails and leaves the share group intact, with and without a member.
func testShareGroupID(t *testing.T) {
	q := newShareQueue(t, client.GroupSettings{})
	m := q.joinShareGroup("a")
	for _, epoch := range []int32{-1, 0} {
		const path = "streams/jobs/groups/kafka:workers"
		q.callREST(http.StatusNotFound, "GET kafka-groups/kafka:workers", nil, nil)
		q.callREST(http.StatusNotFound, "GET "+path, nil, nil)
		q.callREST(http.StatusNotFound, "GET "+path+"/reset?start=latest", nil, nil)
		q.callREST(http.StatusNotFound, "POST "+path+"/reset", api.GroupResetRequest{Shards: []api.ShardReset{{}}}, nil)
		q.callREST(http.StatusNotFound, "POST "+path+"/reset", api.GroupResetRequest{Start: "latest"}, nil)

		join := &kmsg.JoinGroupRequest{
			Group: "workers", SessionTimeoutMillis: 10_000, ProtocolType: "consumer",
			Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range"}},
		}
		expectKafkaError(t, m.do(join).(*kmsg.JoinGroupResponse).ErrorCode, kerr.InconsistentGroupProtocol)
		heartbeat := &kmsg.ConsumerGroupHeartbeatRequest{
			Version: 1, Group: "workers", MemberID: "b", RebalanceTimeoutMillis: 10_000,
			SubscribedTopicNames: []string{"jobs"}, Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
		}
		expectKafkaError(t, m.do(heartbeat).(*kmsg.ConsumerGroupHeartbeatResponse).ErrorCode, kerr.InconsistentGroupProtocol)
		leave := &kmsg.LeaveGroupRequest{Group: "workers", MemberID: m.id}
		expectKafkaError(t, m.do(leave).(*kmsg.LeaveGroupResponse).ErrorCode, kerr.UnknownMemberID)
		committed := m.do(&kmsg.OffsetCommitRequest{
			Version: 8, Group: "workers", Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{
				{Topic: "jobs", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: 1}}},
			},
		}).(*kmsg.OffsetCommitResponse)
		expectKafkaError(t, committed.Topics[0].Partitions[0].ErrorCode, kerr.GroupIDNotFound)
		described := m.do(&kmsg.ConsumerGroupDescribeRequest{Groups: []string{"workers"}})
		expectKafkaError(t, described.(*kmsg.ConsumerGroupDescribeResponse).Groups[0].ErrorCode, kerr.GroupIDNotFound)

		m.wantShareOffsets("jobs/0:0+0")
		expectKafkaError(t, m.heartbeat(epoch), nil)
	}
}

func testShareSettings(t *testing.T) {
	b := startBroker(t)
	b.createTopic("jobs", 1)
	b.storeValues("jobs", 0, "old")
	memnet.Advance(20 * time.Second)
	b.storeValues("jobs", 0, "recent")
	admin := newRawMember(b.dialRaw(), "workers")
	for _, test := range []struct{ reset, want string }{
		{"", ""}, {"earliest", "old recent"}, {"by_duration:PT10S", "recent"}, {"by_duration:P1DT0.5S", "old recent"},
	} {
		expectKafkaError(t, admin.setShareSetting("share.auto.offset.reset", test.reset), nil)
		m := b.joinShareGroup("a")
		m.wantFetch(test.want)
		expectKafkaError(t, admin.deleteGroup(), kerr.NonEmptyGroup)
		expectKafkaError(t, m.heartbeat(-1), nil)
		expectKafkaError(t, admin.deleteGroup(), nil)
	}
	for _, setting := range []string{
		"share.auto.offset.reset=none", "share.auto.offset.reset=by_duration:P", "share.delivery.count.limit=0",
		"share.record.lock.duration.ms=1s", "share.isolation.level=read_uncommitted", "consumer.session.timeout.ms=9000",
	} {
		name, value, _ := strings.Cut(setting, "=")
		expectKafkaError(t, admin.setShareSetting(name, value), kerr.InvalidConfig)
	}

	expectKafkaError(t, admin.setShareSetting("share.record.lock.duration.ms", "02000"), nil)
	m := b.joinShareGroup("a")
	expectKafkaError(t, admin.setShareSetting("share.partition.max.record.locks", "1"), nil)
	b.storeValues("jobs", 0, "x", "y")
	m.wantFetch("x")
	m.wantLater("x#2", 3*time.Second) // the lease and the first retry delay
	b.restart()
	described := b.dialRaw().do(&kmsg.DescribeConfigsRequest{Version: 4, Resources: []kmsg.DescribeConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "workers",
		ConfigNames: []string{"share.record.lock.duration.ms"},
	}}}).(*kmsg.DescribeConfigsResponse).Resources[0].Configs
	if len(described) != 1 || *described[0].Value != "02000" || described[0].Source != kmsg.ConfigSourceGroupConfig {
		t.Errorf("the setting is %+v", described)
	}
}

func testShareMissingGroup(t *testing.T) {
	b := startBroker(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	b.createTopic("jobs", 1)
	b.storeValues("jobs", 0, "old")
	const nativeGroup, rejected = "streams/jobs/groups/workers", "fetch:UNKNOWN_TOPIC_OR_PARTITION"
	m := newShareMember(b.dialRaw(), "a")
	m.topicID, m.partitions = m.metadata(false, "jobs").Topics[0].TopicID, []int32{0}
	expectKafkaError(t, m.setShareSetting("share.record.lock.duration.ms", "2000"), nil)
	m.wantFetch(rejected) // The member has not joined.
	b.callREST(http.StatusNotFound, "GET "+nativeGroup, nil, nil)

	expectKafkaError(t, m.heartbeat(0), nil)
	b.callREST(http.StatusNoContent, "DELETE "+nativeGroup, nil, nil)
	m.wantFetch("")
	b.storeValues("jobs", 0, "new")
	m.wantFetch("new")
	m.wantLater("new#2", 3*time.Second) // the lease and the first retry delay
	m.wantAck(nil, acks(1, 1, sharequeue.Accept))
	m.wantFetch("")

	// The session outlives the group, and is waiting for records.
	expectKafkaError(t, m.heartbeat(-1), nil)
	expectKafkaError(t, newRawMember(m.rawConn, "workers").deleteGroup(), nil)
	b.storeValues("jobs", 0, "late")
	m.wantResponse(rejected, m.do(m.fetchRequest(time.Second)))
	b.callREST(http.StatusNotFound, "GET "+nativeGroup, nil, nil)
}

func testShareOffsets(t *testing.T) {
	b := startBroker(t, withoutInitialDelay)
	b.createTopic("jobs", 2)
	b.storeValues("jobs", 0, "x", "y", "z")
	b.storeValues("jobs", 1, "skipped")
	admin := newRawMember(b.dialRaw(), "workers")
	admin.wantShareOffsets("")
	expectKafkaError(t, admin.moveShareGroup(1), nil)
	expectKafkaError(t, admin.moveShareGroup(4), kerr.InvalidRequest)
	admin.wantShareOffsets("jobs/0:1+2 jobs/1:1+0")

	// The name is taken, although the group is empty.
	expectKafkaError(t, admin.join("consumer", "jobs"), kerr.InconsistentGroupProtocol)
	admin.expectHeartbeat(consumerJoin("workers", "x", "jobs"), kerr.InconsistentGroupProtocol)
	expectKafkaError(t, newRawMember(admin.rawConn, "workers").commit("jobs", 1, ""), kerr.GroupIDNotFound)

	memnet.Advance(11 * time.Minute) // Other groups without members and offsets expire after 10 minutes.
	m := b.joinShareGroup("a")
	m.wantFetch("y z")
	described := m.do(&kmsg.ShareGroupDescribeRequest{Version: 1, GroupIDs: []string{"workers"}})
	group := described.(*kmsg.ShareGroupDescribeResponse).Groups[0]
	if group.GroupState != "Stable" || len(group.Members[0].Assignment.TopicPartitions[0].Partitions) != 2 {
		t.Errorf("the group is %+v", group)
	}
	listed := m.do(&kmsg.ListGroupsRequest{Version: 5, TypesFilter: []string{"share"}}).(*kmsg.ListGroupsResponse)
	if len(listed.Groups) != 1 || listed.Groups[0].ProtocolType != "share" {
		t.Errorf("the groups are %+v", listed.Groups)
	}
	expectKafkaError(t, m.moveShareGroup(0), kerr.NonEmptyGroup)
	expectKafkaError(t, m.heartbeat(-1), nil)
	deleted := m.do(&kmsg.DeleteShareGroupOffsetsRequest{
		GroupID: "workers", Topics: []kmsg.DeleteShareGroupOffsetsRequestTopic{{Topic: "jobs"}},
	}).(*kmsg.DeleteShareGroupOffsetsResponse)
	expectKafkaError(t, deleted.Topics[0].ErrorCode, nil)
	m.wantShareOffsets("")

	// Without topics, the name is free again, and a group with offsets keeps it.
	expectKafkaError(t, newRawMember(m.rawConn, "workers").join("consumer", "jobs"), nil)
	expectKafkaError(t, m.heartbeat(0), kerr.InconsistentGroupProtocol)
}

func testSharePermissions(t *testing.T) {
	b := startBroker(t)
	b.createTopic("jobs", 1)
	b.createTopic("secret", 1)
	const group = "group:default/default/jobs/workers"
	m := newShareMember(b.dialRawWithKey(b.createKey("worker",
		"group.consume "+group, "group.consume group:default/default/other/workers")), "a")
	producer := newShareMember(b.dialRawWithKey(b.createKey("producer", "stream.publish stream:default/default/*")), "b")
	expectKafkaError(t, producer.heartbeat(0), kerr.GroupAuthorizationFailed)
	expectKafkaError(t, m.heartbeat(0), nil)
	expectKafkaError(t, m.moveShareGroup(0), kerr.GroupAuthorizationFailed)
	expectKafkaError(t, m.setShareSetting("share.auto.offset.reset", "earliest"), kerr.GroupAuthorizationFailed)
	// A setting would also apply to topics that these clients may not manage.
	for name, object := range map[string]string{"group": group, "stream": "stream:default/default/jobs"} {
		manager := b.dialRawWithKey(b.createKey(name, "group.manage "+object))
		expectKafkaError(t, manager.setShareSetting("share.delivery.count.limit", "1"), kerr.GroupAuthorizationFailed)
	}
	manager := b.dialRawWithKey(b.createKey("manager", "group.manage namespace:default/default"))
	expectKafkaError(t, manager.setShareSetting("share.delivery.count.limit", "7"), nil)
	producer.topicID, producer.partitions = m.topicID, m.partitions
	producer.wantFetch("GROUP_AUTHORIZATION_FAILED")

	b.storeValues("secret", 0, "secret")
	jobsID := m.topicID
	m.topicID = producer.metadata(false, "secret").Topics[0].TopicID
	m.wantFetch("fetch:UNKNOWN_TOPIC_ID")

	m.topicID, m.sessionEpoch = jobsID, 0
	b.storeValues("jobs", 0, "x")
	m.wantFetch("x")
	m.wantAck(nil, acks(0, 0, sharequeue.Accept))
	request := m.fetchRequest(20 * time.Second)
	m.send(request)
	memnet.Advance(time.Second)
	rule := &rbac.Rule{Subject: "key:worker", Action: "group.consume", Object: group}
	b.changeAccess(rbac.Change{Rule: rule, Remove: true})
	b.storeValues("jobs", 0, "y")
	m.wantResponse("fetch:UNKNOWN_TOPIC_ID", m.receive(request))
}

func testShareACLs(t *testing.T) {
	b := startBroker(t)
	b.createTopic("jobs", 1)
	const topic, group = " topic:default/default/jobs", " kafka-group:default/default/workers"
	member := func(name string, acls ...string) *shareMember {
		return newShareMember(b.dialRawWithKey(b.createKey(name, acls...)), name)
	}
	worker := member("worker", "kafka.topic.read"+topic, "kafka.group.read"+group)
	onlyGroup := member("only-group", "kafka.topic.describe"+topic, "kafka.group.read"+group)
	onlyTopic := member("only-topic", "kafka.topic.read"+topic, "kafka.group.read"+group+"2")
	deleter := member("deleter", "kafka.topic.read"+topic, "kafka.group.delete"+group)
	expectKafkaError(t, worker.heartbeat(0), nil)
	expectKafkaError(t, onlyGroup.heartbeat(0), kerr.TopicAuthorizationFailed)
	expectKafkaError(t, onlyTopic.heartbeat(0), kerr.GroupAuthorizationFailed)
	b.storeValues("jobs", 0, "x")
	for _, m := range []*shareMember{onlyGroup, onlyTopic} {
		m.topicID, m.partitions = worker.topicID, worker.partitions
	}
	onlyGroup.wantFetch("fetch:TOPIC_AUTHORIZATION_FAILED")
	onlyTopic.wantFetch("GROUP_AUTHORIZATION_FAILED")
	worker.wantFetch("x")
	onlyGroup.wantShareOffsets("jobs/0:0+1")
	member("blind", "kafka.group.describe"+group).wantShareOffsets("")

	expectKafkaError(t, worker.heartbeat(-1), nil)
	for _, m := range []*shareMember{worker, deleter} {
		expectKafkaError(t, m.moveShareGroup(1), kerr.GroupAuthorizationFailed)
		expectKafkaError(t, m.setShareSetting("share.delivery.count.limit", "1"), kerr.GroupAuthorizationFailed)
	}
	expectKafkaError(t, newRawMember(worker.rawConn, "workers").deleteGroup(), kerr.GroupAuthorizationFailed)
	expectKafkaError(t, newRawMember(deleter.rawConn, "workers").deleteGroup(), nil)
}

func testShareQuota(t *testing.T) {
	const bytesPerSecond, recordBytes, records = 100_000, 30_000, 40
	b := startBrokerWithQuota(t, rbac.Quota{DeliverBytesPerSec: bytesPerSecond})
	b.createTopic("jobs", 1)
	m := b.joinShareGroup("a")
	for range records {
		b.storeValues("jobs", 0, strings.Repeat("x", recordBytes))
	}
	start := time.Now()
	for received := 0; received < records; {
		received += strings.Count(describeShareFetch(t, m.do(m.fetchRequest(time.Second))), "30000B")
	}
	if elapsed, least := memnet.Since(start), 9*time.Second; elapsed < least || elapsed > 2*least {
		t.Errorf("%d bytes took %v at %d bytes per second", records*recordBytes, elapsed, bytesPerSecond)
	}
}

func testShareFailover(t *testing.T) {
	brokers := startCluster(t)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	brokers[0].createTopic("jobs", 6)
	for _, b := range brokers { // Only one of them is the coordinator.
		expectKafkaError(t, b.dialRaw().setShareSetting("share.record.lock.duration.ms", "5000"), nil)
	}
	expectKafkaError(t, brokers[0].dialRaw().setShareSetting("share.auto.offset.reset", "earliest"), nil)
	seeds := kgo.SeedBrokers(brokers[0].addr(), brokers[1].addr(), brokers[2].addr())
	refresh := kgo.MetadataMaxAge(time.Second)
	producer := brokers[0].newClient(seeds, refresh, kgo.RecordPartitioner(kgo.ManualPartitioner()))
	consumer := brokers[0].newClient(seeds, refresh, kgo.ShareGroup("workers"), kgo.ConsumeTopics("jobs"))
	defer consumer.Close()

	// Each round loses a broker while the consumer holds unacknowledged records.
	accepted := make(map[string]bool)
	for round, b := range brokers {
		partitions := int32(6 + round)
		if round > 0 {
			must(t, b.dialNative().GrowStream(ctx, "jobs", uint32(partitions)))
			memnet.Advance(2 * time.Second)
		}
		want := len(accepted) + int(partitions)
		produceToPartitions(t, producer, "jobs", fmt.Sprint("round", round), partitions)
		must(t, consumer.PollRecords(ctx, 1).Err())
		must(t, b.Close())
		consumer.MarkAcks(kgo.AckRelease)
		for len(accepted) < want {
			fetches := consumer.PollFetches(ctx)
			must(t, fetches.Err())
			fetches.EachRecord(func(r *kgo.Record) { accepted[string(r.Value)] = true })
		}
		b.start()
		waitFor(t, "a stable cluster", func() bool { return b.ClusterReport() != nil && b.ClusterReport().Stable })
	}
	waitFor(t, "the group to settle all records", func() bool {
		pollCtx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		consumer.PollFetches(pollCtx)
		var request kmsg.DescribeShareGroupOffsetsRequest
		request.Groups = []kmsg.DescribeShareGroupOffsetsRequestGroup{{GroupID: "workers"}}
		response, err := request.RequestWith(ctx, producer)
		must(t, err)
		settled := int64(0)
		for _, p := range response.Groups[0].Topics[0].Partitions {
			settled += p.StartOffset
		}
		return settled == int64(len(accepted))
	})
}
