package kafka_test

import (
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

func metadataRequest(mayCreate bool, names ...string) *kmsg.MetadataRequest {
	request := &kmsg.MetadataRequest{Version: 12, AllowAutoTopicCreation: mayCreate}
	for _, name := range names {
		request.Topics = append(request.Topics, kmsg.MetadataRequestTopic{Topic: &name})
	}
	return request
}

func (c *rawConn) metadata(mayCreate bool, names ...string) *kmsg.MetadataResponse {
	c.t.Helper()
	return c.do(metadataRequest(mayCreate, names...)).(*kmsg.MetadataResponse)
}

func topicErrorCodes(response *kmsg.MetadataResponse) (codes []int16) {
	for _, topic := range response.Topics {
		codes = append(codes, topic.ErrorCode)
	}
	return codes
}

func TestMetadata(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.Kafka.Advertise = "broker.example:19092" })
	b.createTopic("orders", 3)
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Namespace: "other", Name: "hidden"}))
	c := b.dialRaw()

	all := c.metadata(false)
	if len(all.Brokers) != 1 || all.Brokers[0].Host != "broker.example" || all.Brokers[0].Port != 19092 {
		t.Errorf("brokers = %+v", all.Brokers)
	}
	if len(all.Topics) != 1 || len(all.Topics[0].Partitions) != 3 {
		t.Fatalf("topics = %+v, want orders with 3 partitions", all.Topics)
	}
	if p := all.Topics[0].Partitions[2]; p.Partition != 2 || p.Leader != all.Brokers[0].NodeID || len(p.ISR) != 1 {
		t.Errorf("partition = %+v", p)
	}

	got := topicErrorCodes(c.metadata(false, "orders", "orders", "missing", "not valid"))
	if want := []int16{0, kerr.UnknownTopicOrPartition.Code, kerr.InvalidTopicException.Code}; !slices.Equal(got, want) {
		t.Errorf("codes = %v, want %v", got, want)
	}
	if got := topicErrorCodes(c.metadata(true, "missing")); got[0] != 0 {
		t.Errorf("the topic was not created: code %d", got[0])
	}

	byID := &kmsg.MetadataRequest{Version: 12, Topics: []kmsg.MetadataRequestTopic{{TopicID: all.Topics[0].TopicID}}}
	b.restart()
	c = b.dialRaw()
	if topic := c.do(byID).(*kmsg.MetadataResponse).Topics[0]; topic.ErrorCode != 0 || *topic.Topic != "orders" {
		t.Errorf("after a restart, the ID selects %+v", topic)
	}
	must(t, unstable.Catalog(b).Streams.Delete(testContext(t), "default", "default", "orders"))
	b.createTopic("orders", 3)
	if got := topicErrorCodes(c.do(byID).(*kmsg.MetadataResponse)); got[0] != kerr.UnknownTopicID.Code {
		t.Errorf("the ID of a deleted topic gets code %d", got[0])
	}
}

func TestMetadataHidesTopicsWithoutPermission(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("orders", 1)
	b.createTopic("salaries", 1)
	c := b.dialRawWithKey(b.createKey("shop", "stream.publish stream:default/default/orders"))

	if all := c.metadata(false).Topics; len(all) != 1 || *all[0].Topic != "orders" {
		t.Errorf("topics = %+v, want only orders", all)
	}
	forbidden := kerr.TopicAuthorizationFailed.Code
	got := topicErrorCodes(c.metadata(true, "orders", "salaries", "missing"))
	if want := []int16{0, forbidden, forbidden}; !slices.Equal(got, want) {
		t.Errorf("codes = %v, want %v", got, want)
	}
}

func TestMetadataOfAReaderCreatesNoTopic(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("orders", 1)
	reader := b.dialRawWithKey(b.createKey("reader", "stream.subscribe namespace:default/default"))
	writer := b.dialRawWithKey(b.createKey("writer", "stream.publish namespace:default/default"))
	wantGroupError(t, "reader", reader.metadata(true, "new").Topics[0].ErrorCode, kerr.UnknownTopicOrPartition)
	wantGroupError(t, "writer", writer.metadata(true, "new").Topics[0].ErrorCode, nil)
}

func TestOnlyAWriterAutoCreatesADeletedTopic(t *testing.T) {
	t.Parallel()
	b, ctx := startBroker(t), testContext(t)
	b.createTopic("orders", 1)
	reader := b.dialRawWithKey(b.createKey("reader", "stream.subscribe namespace:default/default"))
	writer := b.dialRawWithKey(b.createKey("writer", "stream.publish namespace:default/default"))
	unknown := kerr.UnknownTopicOrPartition
	for range 2 {
		must(t, unstable.Catalog(b).Streams.Delete(ctx, "default", "default", "orders"))
		wantGroupError(t, "reader", reader.metadata(true, "orders").Topics[0].ErrorCode, unknown)
		wantGroupError(t, "without auto-creation", writer.metadata(false, "orders").Topics[0].ErrorCode, unknown)
		wantGroupError(t, "writer", writer.metadata(true, "orders").Topics[0].ErrorCode, nil)
	}
	reader.wantOffsetAt("orders", -2, 2<<32, -1)
}

func TestMetadataFollowsFailover(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testMetadataFollowsFailover)
}

func testMetadataFollowsFailover(t *testing.T) {
	brokers := startCluster(t)
	brokers[0].createTopic("orders", 1)
	var partition kmsg.MetadataResponseTopicPartition
	awaitLeader := func(c *rawConn, brokerCount, formerLeader int) {
		waitFor(t, "a leader", func() bool {
			response := c.metadata(false, "orders")
			if response.Topics[0].ErrorCode != 0 || len(response.Brokers) != brokerCount {
				return false
			}
			partition = response.Topics[0].Partitions[0]
			return partition.ErrorCode == 0 && int(partition.Leader) != formerLeader
		})
	}
	awaitLeader(brokers[2].dialRaw(), 3, 0)
	if len(partition.Replicas) != 3 || len(partition.ISR) != 3 {
		t.Errorf("partition = %+v, want 3 replicas in sync", partition)
	}
	leader := int(partition.Leader)
	must(t, brokers[leader-1].Close())
	awaitLeader(brokers[leader%3].dialRaw(), 2, leader)
	if !slices.Equal(partition.OfflineReplicas, []int32{int32(leader)}) {
		t.Errorf("partition = %+v, want broker %d offline", partition, leader)
	}
}
