package kafka

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/client/interop/kafka/drivers"
)

// promptCompaction holds the topic settings that remove superseded records and tombstones within seconds.
var promptCompaction = map[string]*string{"max.compaction.lag.ms": new("1000"), "delete.retention.ms": new("0")}

// A tableClient prepares and inspects compacted topics. It writes with gzip, which every client can read.
type tableClient struct {
	t      *testing.T
	client *kgo.Client
	admin  *kadm.Client
	// isNative makes inspect reject the last tombstone too, which only a topic keeps.
	isNative bool
}

func newTableClient(t *testing.T, endpoint drivers.Endpoint, extra ...kgo.Opt) tableClient {
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(endpoint.Brokers, ",")...),
		kgo.MetadataMinAge(100 * time.Millisecond),
		kgo.AlwaysRetryEOF(), // A test can kill a broker before its first response on a connection.
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.GzipCompression()),
	}
	if endpoint.Mechanism != "" {
		config, err := endpoint.TLSConfig()
		check(t, err)
		login := plain.Auth{User: endpoint.User, Pass: endpoint.Password}
		options = append(options, kgo.DialTLSConfig(config), kgo.SASL(login.AsMechanism()))
	}
	client, err := kgo.NewClient(append(options, extra...)...)
	check(t, err)
	t.Cleanup(client.Close)
	return tableClient{t: t, client: client, admin: kadm.NewClient(client)}
}

// create creates a compacted topic with promptCompaction.
func (c tableClient) create(topic string, partitions int32) {
	settings := maps.Clone(promptCompaction)
	settings["cleanup.policy"] = new("compact")
	_, err := c.admin.CreateTopic(c.t.Context(), partitions, -1, settings, topic)
	check(c.t, err)
}

// createNativeTable creates a compacted stream like tableClient.create, but with the REST API. Unlike a topic, it loses
// its last tombstone.
func createNativeTable(t *testing.T, b *broker, name string, shards int) {
	check(t, b.admin(http.MethodPost, "/v1/tenants/default/namespaces/default/streams", map[string]any{
		"stream": name, "shards": shards, "durable": true,
		"compaction": map[string]any{"policy": "compact", "max_lag_ms": 1000, "delete_retention_ms": 0},
	}, nil))
}

// put writes a record with a compressible value.
func (c tableClient) put(topic string, partition int32, key string) drivers.Record {
	value := strings.Repeat(key, 100)
	r := &kgo.Record{Topic: topic, Partition: partition, Key: []byte(key), Value: []byte(value)}
	check(c.t, c.client.ProduceSync(c.t.Context(), r).FirstErr())
	return drivers.Record{
		Partition: partition, Offset: r.Offset, TimestampMs: r.Timestamp.UnixMilli(), Key: &key, Value: &value,
	}
}

// putTombstones writes tombstones of an unused key, which compaction turns into a gap. The last record of a topic
// remains.
func (c tableClient) putTombstones(topic string, partition int32, count int) {
	key := []byte("gap")
	for records := range slices.Chunk(make([]*kgo.Record, count), 5000) {
		for i := range records {
			records[i] = &kgo.Record{Topic: topic, Partition: partition, Key: key}
		}
		check(c.t, c.client.ProduceSync(c.t.Context(), records...).FirstErr())
		clear(records)
	}
}

// inspect returns the number of values and of offsets in a topic. It fails at a repeated key, and at a tombstone that
// is not the last record.
func (c tableClient) inspect(topic string) (records, offsets int64, err error) {
	topics, err := c.admin.ListTopics(c.t.Context(), topic)
	if err := errors.Join(err, topics.Error()); err != nil {
		return 0, 0, err
	}
	for _, partition := range topics[topic].Partitions {
		keys := map[string]bool{}
		p := kmsg.NewFetchRequestTopicPartition()
		p.Partition, p.PartitionMaxBytes = partition.Partition, 4096
		for end := int64(-1); p.FetchOffset != end; {
			request := kmsg.NewPtrFetchRequest()
			request.Topics = []kmsg.FetchRequestTopic{
				{Topic: topic, TopicID: topics[topic].ID, Partitions: []kmsg.FetchRequestTopicPartition{p}},
			}
			response, err := request.RequestWith(c.t.Context(), c.client.Broker(int(partition.Leader)))
			if err != nil {
				return 0, 0, err
			}
			fetched, next := decodeFetched(response, p.FetchOffset)
			end = fetched.HighWatermark
			if fetched.Err != nil || next == p.FetchOffset && next != end {
				return 0, 0, fmt.Errorf("%s is unreadable at offset %d of %d: %v", topic, next, end, fetched.Err)
			}
			for _, r := range fetched.Records {
				if r.Value == nil && r.Offset == end-1 && !c.isNative && !keys[string(r.Key)] {
					continue
				}
				if r.Value == nil || keys[string(r.Key)] {
					return 0, 0, fmt.Errorf("%s has a tombstone or a second value of the key %q", topic, r.Key)
				}
				keys[string(r.Key)] = true
			}
			p.FetchOffset = next
		}
		records += int64(len(keys))
		offsets += p.FetchOffset
	}
	return records, offsets, nil
}

// decodeFetched returns the first partition of a response to a fetch at the given offset, and the next offset to fetch.
func decodeFetched(response *kmsg.FetchResponse, offset int64) (kgo.FetchPartition, int64) {
	options := kgo.ProcessFetchPartitionOpts{Offset: offset}
	return kgo.ProcessFetchPartition(options, &response.Topics[0].Partitions[0], kgo.DefaultDecompressor(), nil)
}

// compact applies promptCompaction to topics without changing their policy, and calls awaitCompacted for each.
func (c tableClient) compact(topics ...string) {
	c.t.Helper()
	var changes []kadm.AlterConfig
	for name, value := range promptCompaction {
		changes = append(changes, kadm.AlterConfig{Op: kadm.SetConfig, Name: name, Value: value})
	}
	results, err := c.admin.AlterTopicConfigs(c.t.Context(), changes, topics...)
	check(c.t, err)
	for _, result := range results {
		check(c.t, result.Err)
		c.awaitCompacted(result.Name)
	}
}

// awaitCompacted waits until a topic has lost records, and has only one value of each key.
func (c tableClient) awaitCompacted(topic string) {
	c.t.Helper()
	eventually(c.t, func() error {
		records, offsets, err := c.inspect(topic)
		if err != nil {
			return err
		}
		if records == offsets {
			return fmt.Errorf("%s still has all its %d records", topic, records)
		}
		c.t.Logf("%s has %d records at %d offsets", topic, records, offsets)
		return nil
	})
}

// Partition 0 has gaps at both ends and a million removed offsets between its two records. Partition 1 has lost all
// its records. The groups stop there, and resume after both partitions have got another record.
func TestClientsPassCompactedOffsets(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	const topic, smallGap, largeGap = "table", 10, 1_000_000
	b := startBroker(t, "--kafka-tls=false")
	endpoint := endpointOf(b)
	table := newTableClient(t, endpoint)
	createNativeTable(t, b, topic, 2)
	table.isNative = true
	table.putTombstones(topic, 0, smallGap)
	first := table.put(topic, 0, "first")
	table.putTombstones(topic, 0, largeGap)
	last := table.put(topic, 0, "last")
	table.putTombstones(topic, 0, smallGap)
	table.putTombstones(topic, 1, smallGap)
	table.awaitCompacted(topic)

	consume := func(step string, want ...drivers.Record) {
		for _, c := range clients {
			t.Run(c.name+" "+step, func(t *testing.T) {
				command := drivers.Command{
					Op: drivers.Consume, Topic: topic, Group: c.name, Protocol: "classic", Count: len(want),
				}
				expectRecords(t, newDriver(t, c.driver, endpoint).do(t, command).Records, want)
			})
		}
	}
	consume("starts", first, last)
	t.Run("kcat reaches the end", func(t *testing.T) {
		requirePrograms(t, "kcat")
		got := output(t, waitTimeout,
			exec.Command("kcat", "-b", endpoint.Brokers, "-C", "-t", topic, "-e", "-f", "%k;"))
		expectLines(t, got, "first;last;")
	})
	consume("resumes", table.put(topic, 0, "next"), table.put(topic, 1, "other"))
}

func TestPositionOfLibrdkafkaReachesTheEnd(t *testing.T) {
	t.Parallel()
	b := startBroker(t, "--kafka-tls=false")
	table := newTableClient(t, endpointOf(b))
	table.create("topic", 1)
	createNativeTable(t, b, "native", 1)
	d := newDriver(t, confluentDriver, endpointOf(b))
	for topic, want := range map[string][]int64{"topic": {0, 2}, "native": {0}} {
		table.isNative = topic == "native"
		table.put(topic, 0, "a")
		table.put(topic, 0, "gap")
		table.putTombstones(topic, 0, 1)
		table.awaitCompacted(topic)
		if got := d.do(t, drivers.Command{Op: drivers.Restore, Topic: topic}).Offsets; !slices.Equal(got, want) {
			t.Errorf("%s has the offsets %v, want %v", topic, got, want)
		}
	}
}

// MirrorMaker creates a topic without its settings if the target rejects one of them.
func TestMirrorMakerKeepsCompaction(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	const topic, mirrored = "table", "east.table"
	east, west := startDevelopmentBroker(t), startDevelopmentBroker(t)
	source, target := newTableClient(t, east), newTableClient(t, west)
	source.create(topic, 1)
	for _, key := range []string{"a", "b", "a"} {
		source.put(topic, 0, key)
	}
	source.putTombstones(topic, 0, 10)
	source.awaitCompacted(topic)

	const converter = "org.apache.kafka.connect.converters.ByteArrayConverter"
	startConnectWorker(t, west).configure("mirror", map[string]string{
		"connector.class": "org.apache.kafka.connect.mirror.MirrorSourceConnector", "topics": topic,
		"source.cluster.alias": "east", "source.cluster.bootstrap.servers": east.Brokers,
		"target.cluster.alias": "west", "target.cluster.bootstrap.servers": west.Brokers,
		"key.converter": converter, "value.converter": converter, "sync.topic.acls.enabled": "false",
	})
	awaitMirrored := func(wantOffsets int64) {
		eventually(t, func() error {
			records, offsets, err := target.inspect(mirrored)
			if err == nil && (records != 2 || offsets != wantOffsets) {
				return fmt.Errorf("the mirror has %d records at %d offsets, want 2 at %d", records, offsets,
					wantOffsets)
			}
			return err
		})
	}
	awaitMirrored(3) // two values and the last tombstone
	// Only a topic with the source's settings removes the old value and the tombstone in time.
	source.put(topic, 0, "b")
	awaitMirrored(4)
	target.putTombstones(mirrored, 0, 1)
	awaitMirrored(5)
}
