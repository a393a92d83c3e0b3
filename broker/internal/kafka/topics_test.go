package kafka_test

import (
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/netio/memnet"
	"felix/wal"
)

// A topicAdmin sends administrative requests for one topic at a time. Settings have the form name=value.
type topicAdmin struct {
	*rawConn
	validateOnly bool
}

func (a topicAdmin) want(step string, code int16, want error) {
	a.t.Helper()
	if got := kerr.ErrorForCode(code); !errors.Is(got, want) {
		a.t.Fatalf("%s: got %v, want %v", step, got, want)
	}
}

func (a topicAdmin) create(name string, partitions int32, settings ...string) kmsg.CreateTopicsResponseTopic {
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: partitions, ReplicationFactor: 3}
	for _, setting := range settings {
		name, value, _ := strings.Cut(setting, "=")
		topic.Configs = append(topic.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: name, Value: &value})
	}
	return a.createAll(topic)[0]
}

func (a topicAdmin) createAll(topics ...kmsg.CreateTopicsRequestTopic) []kmsg.CreateTopicsResponseTopic {
	request := &kmsg.CreateTopicsRequest{Version: 7, Topics: topics, ValidateOnly: a.validateOnly}
	return a.do(request).(*kmsg.CreateTopicsResponse).Topics
}

func (a topicAdmin) delete(name string) int16 {
	request := &kmsg.DeleteTopicsRequest{Version: 5, TopicNames: []string{name}}
	return a.do(request).(*kmsg.DeleteTopicsResponse).Topics[0].ErrorCode
}

func (a topicAdmin) deleteByID(id [16]byte) int16 {
	request := &kmsg.DeleteTopicsRequest{Version: 6, Topics: []kmsg.DeleteTopicsRequestTopic{{TopicID: id}}}
	return a.do(request).(*kmsg.DeleteTopicsResponse).Topics[0].ErrorCode
}

func (a topicAdmin) grow(name string, count int32) int16 {
	request := &kmsg.CreatePartitionsRequest{Version: 3, ValidateOnly: a.validateOnly}
	request.Topics = append(request.Topics, kmsg.CreatePartitionsRequestTopic{Topic: name, Count: count})
	return a.do(request).(*kmsg.CreatePartitionsResponse).Topics[0].ErrorCode
}

func (a topicAdmin) trim(name string, partition int32, offset int64) kmsg.DeleteRecordsResponseTopicPartition {
	request := &kmsg.DeleteRecordsRequest{Version: 2, Topics: []kmsg.DeleteRecordsRequestTopic{{
		Topic: name, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{Partition: partition, Offset: offset}},
	}}}
	return a.do(request).(*kmsg.DeleteRecordsResponse).Topics[0].Partitions[0]
}

func (a topicAdmin) alter(name string, op kmsg.IncrementalAlterConfigOp, settings ...string) int16 {
	resource := kmsg.IncrementalAlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: name}
	for _, setting := range settings {
		name, value, _ := strings.Cut(setting, "=")
		resource.Configs = append(resource.Configs,
			kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Op: op, Value: &value})
	}
	request := &kmsg.IncrementalAlterConfigsRequest{Version: 1, ValidateOnly: a.validateOnly}
	request.Resources = append(request.Resources, resource)
	return a.do(request).(*kmsg.IncrementalAlterConfigsResponse).Resources[0].ErrorCode
}

func (a topicAdmin) describe(
	kind kmsg.ConfigResourceType, name string, keys ...string,
) kmsg.DescribeConfigsResponseResource {
	request := &kmsg.DescribeConfigsRequest{Version: 4, Resources: []kmsg.DescribeConfigsRequestResource{
		{ResourceType: kind, ResourceName: name, ConfigNames: keys},
	}}
	return a.do(request).(*kmsg.DescribeConfigsResponse).Resources[0]
}

// wantSettings checks the settings that a topic has set, sorted by name.
func (a topicAdmin) wantSettings(name string, want ...string) {
	a.t.Helper()
	described := a.describe(kmsg.ConfigResourceTypeTopic, name)
	a.want("describe", described.ErrorCode, nil)
	var got []string
	for _, config := range described.Configs {
		if config.Source == kmsg.ConfigSourceDynamicTopicConfig {
			got = append(got, config.Name+"="+*config.Value)
		}
	}
	if !slices.Equal(got, want) {
		a.t.Fatalf("settings = %v, want %v", got, want)
	}
}

// wantLeaders checks that Metadata shows count partitions, all with leaders.
func (a topicAdmin) wantLeaders(name string, count int) {
	a.t.Helper()
	partitions := a.metadata(false, name).Topics[0].Partitions
	isLeaderless := func(p kmsg.MetadataResponseTopicPartition) bool { return p.ErrorCode != 0 }
	if len(partitions) != count || slices.ContainsFunc(partitions, isLeaderless) {
		a.t.Fatalf("partitions = %+v, want %d with leaders", partitions, count)
	}
}

// wantNativeOffset publishes a record to the first partition and checks its offset.
func wantNativeOffset(b *testBroker, topic string, want uint64) {
	b.t.Helper()
	ack, err := b.dialNative().Publish(testContext(b.t), topic, []byte("x"))
	must(b.t, err)
	if uint64(ack.Offset) != want {
		b.t.Fatalf("published at offset %d, want %d", ack.Offset, want)
	}
}

func TestTopicLifecycle(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.AutoCreate = felixbroker.Off })
	a := topicAdmin{rawConn: b.dialRaw()}
	dryRun := topicAdmin{a.rawConn, true}
	name := "_" + strings.Repeat("x", 248)

	a.want("validate", dryRun.create(name, 1).ErrorCode, nil)
	a.want("delete after validation", a.delete(name), kerr.UnknownTopicOrPartition)
	created := a.create(name, -1, "retention.ms=5000")
	a.want("create", created.ErrorCode, nil)
	if created.NumPartitions != 1 || created.ReplicationFactor != 1 || len(created.Configs) < 30 {
		t.Errorf("created %+v", created)
	}
	a.want("create again", a.create(name, -1, "retention.ms=5000").ErrorCode, kerr.TopicAlreadyExists)
	a.want("validate again", dryRun.create(name, 0).ErrorCode, kerr.TopicAlreadyExists)
	a.want("illegal name", a.create("..", 1).ErrorCode, kerr.InvalidTopicException)
	a.want("no partitions", a.create("t", 0).ErrorCode, kerr.InvalidPartitions)
	assignment := make([]kmsg.CreateTopicsRequestTopicReplicaAssignment, 1)
	results := a.createAll(
		kmsg.CreateTopicsRequestTopic{Topic: "t", NumPartitions: 1},
		kmsg.CreateTopicsRequestTopic{Topic: "u", ReplicaAssignment: assignment},
		kmsg.CreateTopicsRequestTopic{Topic: "v"}, kmsg.CreateTopicsRequestTopic{Topic: "v"})
	a.want("no replicas", results[0].ErrorCode, kerr.InvalidReplicationFactor)
	a.want("assignment", results[1].ErrorCode, kerr.InvalidReplicaAssignment)
	a.want("duplicate", results[2].ErrorCode, kerr.InvalidRequest)

	for offset := range uint64(3) {
		wantNativeOffset(b, name, offset)
	}
	for _, step := range []struct {
		offset, start int64
		err           error
	}{{1, 1, nil}, {0, 1, nil}, {4, -1, kerr.OffsetOutOfRange}, {-2, -1, kerr.OffsetOutOfRange}, {-1, 3, nil}} {
		got := a.trim(name, 0, step.offset)
		a.want("trim", got.ErrorCode, step.err)
		if got.LowWatermark != step.start {
			t.Errorf("after a trim to %d, the start is %d, want %d", step.offset, got.LowWatermark, step.start)
		}
	}
	a.want("trim a missing partition", a.trim(name, 1, 0).ErrorCode, kerr.UnknownTopicOrPartition)

	a.want("validate growth", dryRun.grow(name, 5), nil)
	a.want("grow", a.grow(name, 3), nil)
	a.wantLeaders(name, 3)
	a.want("grow to the same count", a.grow(name, 3), kerr.InvalidPartitions)

	a.want("delete by ID", a.deleteByID(created.TopicID), nil)
	a.want("recreate", a.create(name, 1).ErrorCode, nil)
	a.want("delete by the old ID", a.deleteByID(created.TopicID), kerr.UnknownTopicID)
	wantNativeOffset(b, name, 0)
	b.restart()
	wantNativeOffset(b, name, 1)
}

func TestTopicSettings(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) {
		c.Admin = "127.0.0.1:0"
		c.Log.Retention = felixbroker.Retention{MaxAge: time.Hour, MaxSizeBytes: 1 << 30}
	})
	a := topicAdmin{rawConn: b.dialRaw()}
	stream := func() *shard.Stream {
		s, err := unstable.Catalog(b).Streams.Get("default", "default", "state")
		must(t, err)
		return s
	}
	wantMaxAge := func(want time.Duration) {
		t.Helper()
		if got := stream().Shards()[0].Retention().MaxAge; got != want {
			t.Fatalf("records are deleted after %v, want %v", got, want)
		}
	}
	patch := func(body string) (patched api.Stream) {
		t.Helper()
		url := "http://" + b.AdminAddr().String() + "/v1/tenants/default/namespaces/default/streams/state"
		request, err := http.NewRequest(http.MethodPatch, url, strings.NewReader(body))
		must(t, err)
		request.Header.Set("Content-Type", "application/json")
		request.Close = true
		response, err := http.DefaultClient.Do(request)
		must(t, err)
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			t.Fatalf("PATCH %s: %s", body, response.Status)
		}
		must(t, json.NewDecoder(response.Body).Decode(&patched))
		return patched
	}
	const set, remove = kmsg.IncrementalAlterConfigOpSet, kmsg.IncrementalAlterConfigOpDelete

	for _, setting := range []string{
		"unknown=1", "retention.ms=-2", "retention.ms=soon", "cleanup.policy=shred", "min.cleanable.dirty.ratio=NaN",
		"message.timestamp.type=Now", "max.compaction.lag.ms=0", "min.insync.replicas=3",
	} {
		a.want(setting, a.create("state", 1, setting).ErrorCode, kerr.InvalidConfig)
	}
	settings := []string{"cleanup.policy=compact", "max.message.bytes=2000", "retention.ms=60000", "segment.ms=100"}
	a.want("create", a.create("state", 1, settings...).ErrorCode, nil)
	a.want("trim", a.trim("state", 0, 0).ErrorCode, kerr.PolicyViolation)
	patched := patch(`{"max_lag_seconds": 5, "fsync_mode": "none"}`)
	if r := patched.Retention; !r.UnlimitedAge || !r.UnlimitedSize || patched.MaxMessageBytes != 2000 ||
		!slices.Contains(patched.TopicConfig, "segment.ms=100") {
		t.Errorf("the REST API shows %+v with retention %+v", patched, r)
	}
	b.restart()
	a.rawConn = b.dialRaw()
	a.want("validate", topicAdmin{a.rawConn, true}.alter("state", remove, "cleanup.policy"), nil)
	a.want("one invalid change", a.alter("state", set, "segment.ms=5", "segment.bytes=5"), kerr.InvalidConfig)
	a.wantSettings("state", settings...)
	wantMaxAge(0)

	a.want("append", a.alter("state", kmsg.IncrementalAlterConfigOpAppend, "cleanup.policy=delete"), nil)
	a.want("remove", a.alter("state", remove, "max.message.bytes", "segment.ms"), nil)
	a.wantSettings("state", "cleanup.policy=compact,delete", "retention.ms=60000")
	wantMaxAge(time.Minute)
	a.want("subtract", a.alter("state", kmsg.IncrementalAlterConfigOpSubtract, "cleanup.policy=delete"), nil)
	wantMaxAge(0)

	// A limit that an operator sets replaces the limit that the policy has ignored.
	patch(`{"retention": {"max_age_seconds": 7, "unlimited_size": true}, "compaction": {"policy": "compact,delete"}}`)
	a.wantSettings("state", "cleanup.policy=compact,delete", "retention.bytes=-1", "retention.ms=7000")
	a.want("for ever", a.alter("state", set, "retention.ms=-1", "flush.messages=1"), nil)
	wantMaxAge(0)
	if mode := stream().Settings().FsyncMode; mode != wal.OnCommit {
		t.Errorf("with flush.messages=1, the fsync mode is %v", mode)
	}

	replace := &kmsg.AlterConfigsRequest{Version: 2, Resources: []kmsg.AlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "state",
		Configs: []kmsg.AlterConfigsRequestResourceConfig{{Name: "preallocate", Value: new("TRUE")}},
	}}}
	a.want("replace", a.do(replace).(*kmsg.AlterConfigsResponse).Resources[0].ErrorCode, nil)
	a.wantSettings("state", "preallocate=TRUE")
	wantMaxAge(time.Hour)

	got := map[string]string{}
	for _, config := range slices.Concat(
		a.describe(kmsg.ConfigResourceTypeTopic, "state", "retention.ms").Configs,
		a.describe(kmsg.ConfigResourceTypeBroker, "1", "log.retention.bytes", "unknown").Configs,
	) {
		got[config.Name] = *config.Value
	}
	if want := map[string]string{"retention.ms": "3600000", "log.retention.bytes": "1073741824"}; !maps.Equal(got, want) {
		t.Errorf("defaults = %v, want %v", got, want)
	}
	must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "in-memory", InMemory: true}))
	a.want("compact in memory", a.alter("in-memory", set, "cleanup.policy=compact"), kerr.InvalidConfig)
	listeners := a.describe(kmsg.ConfigResourceTypeBroker, "1", "advertised.listeners").Configs
	if len(listeners) != 1 || *listeners[0].Value != "KAFKA://"+b.addr() {
		t.Errorf("advertised.listeners = %+v", listeners)
	}
	a.want("another broker", a.describe(kmsg.ConfigResourceTypeBroker, "2").ErrorCode, kerr.InvalidRequest)
}

func TestTopicAdministrationRequiresPermission(t *testing.T) {
	t.Parallel()
	b := startBroker(t, func(c *felixbroker.Config) { c.AutoCreate = felixbroker.Off })
	owner := topicAdmin{rawConn: b.dialRawWithKey(b.createKey("owner", "stream.manage stream:default/default/_own"))}
	user := topicAdmin{rawConn: b.dialRawWithKey(b.createKey("user", "stream.publish stream:default/default/_own"))}
	denied := kerr.TopicAuthorizationFailed

	must(t, unstable.Catalog(b).DeleteNamespace(testContext(t), "default", "default"))
	owner.want("create without a namespace", owner.create("_own", 1).ErrorCode, denied)
	b.createTopic("other", 1)
	created := owner.create("_own", 1)
	owner.want("create", created.ErrorCode, nil)
	for name, a := range map[string]topicAdmin{"_own": user, "other": owner, "missing": owner} {
		a.want("create "+name, a.create(name, 1).ErrorCode, denied)
		a.want("grow "+name, a.grow(name, 2), denied)
		a.want("alter "+name, a.alter(name, kmsg.IncrementalAlterConfigOpSet, "unknown=1"), denied)
		a.want("trim "+name, a.trim(name, 0, 0).ErrorCode, denied)
		a.want("delete "+name, a.delete(name), denied)
	}
	user.want("delete by ID", user.deleteByID(created.TopicID), denied)
	user.want("describe", user.describe(kmsg.ConfigResourceTypeTopic, "other").ErrorCode, denied)
	user.wantSettings("_own")
	owner.want("delete", owner.delete("_own"), nil)
}

func TestTopicAdministrationInCluster(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testTopicAdministrationInCluster)
}

func testTopicAdministrationInCluster(t *testing.T) {
	brokers := startCluster(t)
	var admins []topicAdmin
	for _, b := range brokers {
		admins = append(admins, topicAdmin{rawConn: b.dialRaw()})
	}
	a := admins[1]
	created := a.create("orders", 1, "retention.ms=-1")
	a.want("create", created.ErrorCode, nil)
	if created.ReplicationFactor != 3 {
		t.Errorf("the replication factor is %d, want 3", created.ReplicationFactor)
	}
	a.wantLeaders("orders", 1)
	a.want("create elsewhere", admins[2].create("orders", 1).ErrorCode, kerr.TopicAlreadyExists)
	for i, admin := range admins { // only one of the brokers leads the partition
		wantNativeOffset(brokers[0], "orders", uint64(i))
		if got := admin.trim("orders", 0, -1); got.ErrorCode != 0 || got.LowWatermark != int64(i+1) {
			t.Errorf("trim at broker %d = %+v", i+1, got)
		}
	}
	a.want("grow", admins[2].grow("orders", 6), nil)
	admins[2].wantLeaders("orders", 6)
	a.want("alter", admins[0].alter("orders", kmsg.IncrementalAlterConfigOpSet, "segment.ms=5"), nil)
	a.wantSettings("orders", "retention.ms=-1", "segment.ms=5")

	a.want("delete", admins[0].delete("orders"), nil)
	a.want("recreate", admins[2].create("orders", 1).ErrorCode, nil)
	a.wantSettings("orders")
	wantNativeOffset(brokers[1], "orders", 0)
}

// The expected values are those of Apache Kafka 4.4.
func TestUnusualAdministrativeRequests(t *testing.T) {
	t.Parallel()
	a := topicAdmin{rawConn: startBroker(t).dialRaw()}
	a.want("create", a.create("t", 1).ErrorCode, nil)
	a.want("grow an illegal name", a.grow("a b", 2), kerr.UnknownTopicOrPartition)
	a.want("trim an illegal name", a.trim("a b", 0, 0).ErrorCode, kerr.UnknownTopicOrPartition)
	a.want("remove an unknown setting", a.alter("t", kmsg.IncrementalAlterConfigOpDelete, "color"), nil)
	altered := a.do(&kmsg.AlterConfigsRequest{Resources: []kmsg.AlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "t",
		Configs: []kmsg.AlterConfigsRequestResourceConfig{{Name: "segment.ms"}},
	}}}).(*kmsg.AlterConfigsResponse)
	a.want("null value", altered.Resources[0].ErrorCode, kerr.InvalidRequest)
	described := a.do(&kmsg.DescribeClusterRequest{Version: 1, EndpointType: 9}).(*kmsg.DescribeClusterResponse)
	a.want("unknown endpoint type", described.ErrorCode, kerr.UnsupportedEndpointType)
	metadata := a.do(&kmsg.MetadataRequest{Version: 8, IncludeClusterAuthorizedOperations: true})
	if got := metadata.(*kmsg.MetadataResponse).AuthorizedOperations; got&(1<<kmsg.ACLOperationDescribe) == 0 {
		t.Fatalf("the operations on the cluster are %#x and lack Describe", got)
	}
}
