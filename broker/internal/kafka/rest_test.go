package kafka_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/client"
	"felix/netio/kafkabatch"
	"felix/netio/memnet"
)

// callREST sends "METHOD path" with a path below the default namespace, checks the status, and returns the message of
// an error.
func (b *testBroker) callREST(wantStatus int, line string, body, result any) (message string) {
	b.t.Helper()
	return b.callRESTWithKey("", wantStatus, line, body, result)
}

func (b *testBroker) callRESTWithKey(key string, wantStatus int, line string, body, result any) (message string) {
	b.t.Helper()
	c := api.Client{
		BaseURL: "http://" + b.AdminAddr().String(), Transport: b.httpTransport(),
		Token: func(context.Context) (string, error) { return key, nil },
	}
	method, path, _ := strings.Cut(line, " ")
	status, err := c.Do(b.t.Context(), method, api.NamespacePath("default", "default")+"/"+path, body, result)
	if rejection, ok := errors.AsType[*api.Error](err); ok {
		message = rejection.Message
	}
	if status != wantStatus {
		b.t.Fatalf("%s: status %d, %v; want %d", line, status, err, wantStatus)
	}
	return message
}

// previewReset returns a preview, and a line "shard current new skipped repeated" for each of its shards.
func (b *testBroker) previewReset(groupPath, query string) (
	request api.GroupResetRequest, incarnation uint64, text string,
) {
	b.t.Helper()
	var preview api.ResetPreview
	b.callREST(http.StatusOK, "GET "+groupPath+"/reset?"+query, nil, &preview)
	for _, s := range preview.Shards {
		request.Shards = append(request.Shards, s.ShardReset)
		text += fmt.Sprintln(s.Shard, formatOptional(s.CurrentOffset), s.NewOffset, s.SkippedRecords, s.RepeatedRecords)
	}
	return request, preview.Incarnation, text
}

func formatOptional(offset *uint64) string {
	if offset == nil {
		return "-"
	}
	return fmt.Sprint(*offset)
}

// commitFirstPartition commits an offset for partition 0 of each topic.
func (b *testBroker) commitFirstPartition(group string, offset int64, topics ...string) {
	b.t.Helper()
	request, c := kmsg.NewPtrOffsetCommitRequest(), b.newClient()
	request.Group = group
	for _, topic := range topics {
		request.Topics = append(request.Topics,
			kmsg.OffsetCommitRequestTopic{Topic: topic, Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset}}})
	}
	waitFor(b.t, "the commit", func() bool {
		response, err := request.RequestWith(b.t.Context(), c)
		return err == nil && response.Topics[0].Partitions[0].ErrorCode == 0
	})
}

func wantText(t *testing.T, subject, got, want string) {
	t.Helper()
	if !strings.Contains(got, want) {
		t.Errorf("%s is\n%s\nwant\n%s", subject, got, want)
	}
}

func TestEveryBrokerDescribesAndResetsGroups(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testEveryBrokerDescribesAndResetsGroups)
}

func testEveryBrokerDescribesAndResetsGroups(t *testing.T) {
	brokers := startCluster(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	first, ctx := brokers[0], t.Context()
	first.createTopic("orders", 2)
	first.createTopic("refunds", 1)
	native := first.dialNative()
	publish := func(topic string, partition uint32, count int) {
		for range count {
			_, err := native.Publish(ctx, topic, nil, client.ToShard(partition))
			must(t, err)
		}
	}
	publish("orders", 0, 3)
	memnet.Advance(2 * time.Second)
	middle := time.Now().Add(-time.Second).UTC().Format(time.RFC3339Nano)
	publish("orders", 0, 2)
	publish("orders", 1, 4)
	publish("refunds", 0, 2)
	const id = "a/b \xff"
	name := url.PathEscape("kafka:" + url.PathEscape(id))
	first.commitFirstPartition(id, 1, "orders", "refunds")
	first.callREST(http.StatusCreated, "POST streams/orders/groups", api.GroupRequest{Group: "native"}, nil)
	first.callREST(http.StatusOK, "POST streams/orders/groups/native/reset",
		api.GroupResetRequest{Offset: new(uint64(1)), Shard: new(uint32)}, nil)

	for _, b := range brokers {
		for group, second := range map[string]string{name: "1 - 4 4 0\n", "native": "1 0 4 4 0\n"} {
			for query, want := range map[string]string{
				"start=latest": "0 1 5 4 0\n" + second, "start=earliest&shard=0": "0 1 0 0 1\n",
				"time=" + middle + "&shard=0": "0 1 3 2 0\n", "offset=2&shard=0": "0 1 2 1 0\n",
			} {
				_, _, got := b.previewReset("streams/orders/groups/"+group, query)
				wantText(t, group+" with "+query, got, want)
			}
		}
	}

	for i, group := range []string{name, "native"} {
		path := "streams/orders/groups/" + group
		for _, query := range []string{"", "offset=1", "offset=99&shard=0", "start=latest&offset=1&shard=0", "start=x"} {
			first.callREST(http.StatusBadRequest, "GET "+path+"/reset?"+query, nil, nil)
		}
		for _, shards := range [][]api.ShardReset{nil, {{Shard: 2}}, {{}, {}}, {{NewOffset: 99}}} {
			first.callREST(http.StatusBadRequest, "POST "+path+"/reset", api.GroupResetRequest{Shards: shards}, nil)
		}
		toStart, _, _ := first.previewReset(path, "start=earliest")
		toEnd, incarnation, _ := first.previewReset(path, "start=latest")
		publish("orders", 0, 1) // the reset must not skip this record
		first.callREST(http.StatusConflict, fmt.Sprint("POST ", path, "/reset?incarnation=", incarnation+1), toEnd, nil)
		for _, b := range brokers { // a repetition is harmless
			b.callREST(http.StatusOK, fmt.Sprint("POST ", path, "/reset?incarnation=", incarnation), toEnd, nil)
			wantText(t, "the error", b.callREST(http.StatusConflict, "POST "+path+"/reset", toStart, nil), "has moved")
		}
		_, _, got := first.previewReset(path, "start=latest")
		wantText(t, "the position after the reset", got, fmt.Sprintf("0 %d %d 1 0\n1 4 4 0 0\n", 5+i, 6+i))
		toStart.IgnoreCurrentOffsets = true
		first.callREST(http.StatusOK, "POST "+path+"/reset", toStart, nil)
	}

	for i, protocol := range []string{"classic", "consumer"} {
		options := []kgo.Opt{
			kgo.ConsumerGroup(id), kgo.ConsumeTopics("orders"), kgo.DisableAutoCommit(), kgo.ClientID(protocol + "-app"),
		}
		if protocol == "consumer" {
			options = append(options, kgo.ServerSideBalancer())
		}
		member := first.newClient(options...)
		must(t, member.PollRecords(testContext(t), 1).Err())
		want := fmt.Sprintf("%[1]s 1 12 3\norders 0 0 7 %[1]s-app\norders 1 0 4 %[1]s-app\nrefunds 0 1 1\n", protocol)
		for _, b := range brokers {
			wantText(t, "the group", b.describeKafkaGroup("", name), want)
			message := b.callREST(http.StatusConflict, "POST streams/refunds/groups/"+name+"/reset",
				api.GroupResetRequest{Start: "latest"}, nil)
			wantText(t, "the error", message, "stop all its consumers")
		}
		wantText(t, "the last page", brokers[i].describeKafkaGroup("", name+"?sort=lag&offset=2"), "12 3\nrefunds 0 1 1\n")
		member.Close()
	}
}

// describeKafkaGroup returns a line with the totals of a group, and a line for each partition.
func (b *testBroker) describeKafkaGroup(key, nameAndQuery string) string {
	b.t.Helper()
	var g api.KafkaGroup
	b.callRESTWithKey(key, http.StatusOK, "GET kafka-groups/"+nameAndQuery, nil, &g)
	text := fmt.Sprintln(g.Protocol, g.Members, g.Lag, g.PartitionCount)
	for _, p := range g.Partitions {
		text += fmt.Sprintf("%s %d %s %d", p.Topic, p.Partition, formatOptional(p.CommittedOffset), p.Lag)
		if p.Owner != nil && p.Owner.MemberID != "" && p.Owner.Host != "" {
			text += " " + p.Owner.ClientID
		}
		text += "\n"
	}
	return text
}

func TestResetOverRESTCountsRecordsAndNeedsPermission(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testResetOverRESTCountsRecordsAndNeedsPermission)
}

func testResetOverRESTCountsRecordsAndNeedsPermission(t *testing.T) {
	c := newCompactedTopic(t)
	b := c.broker
	c.put(kafkabatch.CodecNone, "a", "1", "b", "1", "a", "2", "a", "3", "c", "1")
	c.awaitCompaction()
	b.createTopic("secret", 1)
	b.createTopic("unused", 1)
	b.commitFirstPartition("g", 0, "orders", "secret")
	const path = "streams/orders/groups/kafka:g"
	toEnd, _, got := b.previewReset(path, "start=latest&shard=0")
	wantText(t, "the preview of a compacted topic", got, "0 0 5 3 0\n")
	b.callREST(http.StatusNotFound, "POST streams/unused/groups/kafka:g/reset", api.GroupResetRequest{Start: "latest"},
		nil)
	b.callREST(http.StatusBadRequest, "GET kafka-groups/kafka:%2567", nil, nil) // another spelling of g
	long := "kafka:" + strings.Repeat("x", 236) + "...0123456789abcdef"
	wantText(t, "the error", b.callREST(http.StatusBadRequest, "GET kafka-groups/"+long, nil, nil), "too long")

	reader := b.createKey("reader", "group.consume group:default/default/orders/g")
	manager := b.createKey("manager", "group.manage group:default/default/orders/g")
	other := b.createKey("other", "group.manage group:default/default/orders/h")
	wantText(t, "the visible part", b.describeKafkaGroup(reader, "kafka:g"), "classic 0 3 1\norders 0 0 3\n")
	b.callRESTWithKey(other, http.StatusNotFound, "GET kafka-groups/kafka:g", nil, nil)
	for _, key := range []string{reader, other} {
		b.callRESTWithKey(key, http.StatusForbidden, "GET "+path+"/reset?start=latest", nil, nil)
		b.callRESTWithKey(key, http.StatusForbidden, "POST "+path+"/reset", toEnd, nil)
	}
	b.callRESTWithKey(manager, http.StatusOK, "POST "+path+"/reset", toEnd, nil)
	b.restart()
	wantText(t, "the group after a restart", b.describeKafkaGroup(manager, "kafka:g"), "orders 0 5 0\n")
}
