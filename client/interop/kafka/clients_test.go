package kafka

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/client/interop/kafka/drivers"
)

// refusalTimeout is how long a client may take to report an unsupported feature. It is shorter than
// the time after which the clients give up on their own, which is 30 s or more.
const refusalTimeout = 20 * time.Second

// A client describes a client library and the features that it has.
type client struct {
	name      string
	driver    func(*testing.T) *exec.Cmd
	codecs    []string
	protocols []string // group protocols
	// nullHeaders is set if the client can write a header whose value is null.
	nullHeaders bool
	// rebalances is set if the driver implements drivers.Rebalance.
	rebalances bool
	// shareGroups is set if the client has a share consumer.
	shareGroups bool
	// sendsOffsets is set if the driver commits an offset in each transaction.
	sendsOffsets bool
}

var (
	allCodecs     = []string{"none", "gzip", "snappy", "lz4", "zstd"}
	classicOnly   = []string{"classic"}
	bothProtocols = []string{"classic", "consumer"}
)

var clients = []client{
	{
		name: "Java", driver: javaDriver, codecs: allCodecs, protocols: bothProtocols,
		nullHeaders: true, rebalances: true, shareGroups: true,
	},
	{
		name: "confluent-kafka", driver: confluentDriver, codecs: allCodecs, protocols: bothProtocols,
		nullHeaders: true, rebalances: true, shareGroups: true, sendsOffsets: true,
	},
	{
		name: "franz-go", driver: franzDriver, codecs: allCodecs, protocols: bothProtocols,
		nullHeaders: true, shareGroups: true,
	},
	{name: "sarama", driver: saramaDriver, codecs: allCodecs, protocols: classicOnly, nullHeaders: true, sendsOffsets: true},
	{name: "KafkaJS", driver: kafkaJSDriver, codecs: []string{"none", "gzip"}, protocols: classicOnly, sendsOffsets: true},
	{name: "kafka-python", driver: kafkaPythonDriver, codecs: allCodecs, protocols: classicOnly},
}

func TestClients(t *testing.T) {
	skipIfShort(t)
	for _, c := range clients {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			forEachDeployment(t, c.test)
		})
	}
}

func (c client) test(t *testing.T, endpoint drivers.Endpoint) {
	d := newDriver(t, c.driver, endpoint)
	t.Run("topics", func(t *testing.T) { testTopics(t, d) })
	for _, protocol := range c.protocols {
		t.Run(protocol+" group", func(t *testing.T) { c.testRecords(t, d, protocol) })
		if c.rebalances {
			t.Run(protocol+" rebalance", func(t *testing.T) { testRebalance(t, d, protocol) })
		}
	}
	t.Run("transactions", func(t *testing.T) { c.testTransactions(t, d) })

	if c.shareGroups {
		t.Run("share group", func(t *testing.T) { c.testShareGroup(t, d) })
	}
	if endpoint.Mechanism == "" {
		return
	}
	create := drivers.Command{Op: drivers.Create, Topic: "login", Partitions: 1, RetentionMs: "1000"}
	t.Run("OAUTHBEARER", func(t *testing.T) {
		create.Endpoint = endpoint
		create.Mechanism = "OAUTHBEARER"
		tenant, namespace, _ := strings.Cut(endpoint.User, "/")
		create.Extensions = map[string]string{"tenant": tenant, "namespace": namespace}
		d.do(t, create)
		// The topic must be in the namespace that PLAIN selects.
		d.do(t, drivers.Command{Op: drivers.Delete, Topic: create.Topic})
	})
	for _, mechanism := range []string{"SCRAM-SHA-256", "SCRAM-SHA-512"} {
		t.Run(mechanism, func(t *testing.T) {
			command := create
			command.Endpoint, command.Topic = asUser(endpoint, mechanism), "login-"+mechanism
			d.do(t, command)
			d.do(t, drivers.Command{Op: drivers.Delete, Topic: command.Topic})
		})
	}
	t.Run("a wrong password is refused", func(t *testing.T) {
		create.Endpoint = endpoint
		create.Password = "wrong"
		expectRefusal(t, d, create, `authentication`)
	})
}

// expectRefusal requires a command to fail soon, with an error that matches pattern in any case.
func expectRefusal(t *testing.T, d *driver, c drivers.Command, pattern string) {
	t.Helper()
	message := d.try(t, refusalTimeout, c).Error
	if !regexp.MustCompile("(?is)" + pattern).MatchString(message) {
		t.Fatalf("the error is %q, want a match of %q", message, pattern)
	}
	t.Log(message)
}

// testTopics creates, alters and deletes a topic. As in Apache Kafka, a change can reach the other
// brokers of a cluster after its response, so the test polls.
func testTopics(t *testing.T, d *driver) {
	const topic = "admin.test_topic-1"
	awaitListed := func(want bool) {
		t.Helper()
		eventually(t, func() error {
			if topics := d.do(t, drivers.Command{Op: drivers.List}).Topics; slices.Contains(topics, topic) != want {
				return fmt.Errorf("the topics are %q", topics)
			}
			return nil
		})
	}
	for _, change := range []drivers.Command{
		{Op: drivers.Create, Topic: topic, Partitions: 2, RetentionMs: "3600000"},
		{Op: drivers.Alter, Topic: topic, Partitions: 5, RetentionMs: "7200000"},
	} {
		d.do(t, change)
		awaitListed(true)
		eventually(t, func() error {
			got := d.try(t, waitTimeout, drivers.Command{Op: drivers.Describe, Topic: topic})
			if got.Error != "" || got.Partitions != change.Partitions || got.RetentionMs != change.RetentionMs {
				return fmt.Errorf("the description after %s is %+v", change.Op, got)
			}
			return nil
		})
	}
	d.do(t, drivers.Command{Op: drivers.Delete, Topic: topic})
	awaitListed(false)
}

// sampleRecords returns records of every shape for one partition, with offsets from first on.
func (c client) sampleRecords(partition int32, first int64) []drivers.Record {
	headers := []drivers.Header{{Key: "trace", Value: new("ünïcode")}, {Key: "empty", Value: new("")}}
	if c.nullHeaders {
		headers = append(headers, drivers.Header{Key: "null"}, drivers.Header{Key: "trace", Value: new("repeated")})
	}
	records := []drivers.Record{
		// Some clients send a batch uncompressed unless compression makes it smaller.
		{Key: new("key"), Value: new(strings.Repeat("compressible ", 200)), Headers: headers},
		{Key: new("tombstone")},
		{Value: new("no key")},
		{Key: new("empty value"), Value: new("")},
		{Key: new(""), Value: new("empty key")},
	}
	anHourAgo := time.Now().Add(-time.Hour).UnixMilli()
	for i := range records {
		records[i].Partition = partition
		records[i].Offset = first + int64(i)
		records[i].TimestampMs = anHourAgo + int64(i)
	}
	return records
}

// testRecords produces with every codec and consumes in a group. It then does both again, and the
// new member of the group must resume at the committed offsets.
func (c client) testRecords(t *testing.T, d *driver, protocol string) {
	const partitions = 3
	topic := "records-" + protocol
	group := "readers-" + protocol
	d.createTopic(t, topic, partitions)
	ends := make([]int64, partitions)
	for _, codecs := range [][]string{c.codecs, {"none"}} {
		var produced []drivers.Record
		for _, codec := range codecs {
			records := c.nextRecords(ends)
			produce := drivers.Command{Op: drivers.Produce, Topic: topic, Codec: codec, Records: records}
			offsets := d.do(t, produce).Offsets
			if !slices.EqualFunc(offsets, records, func(o int64, r drivers.Record) bool { return o == r.Offset }) {
				t.Fatalf("codec %s: got offsets %v, want the offsets before %v", codec, offsets, ends)
			}
			produced = append(produced, records...)
		}
		consume := drivers.Command{
			Op: drivers.Consume, Topic: topic, Group: group, Protocol: protocol, Count: len(produced),
		}
		expectRecords(t, d.do(t, consume).Records, produced)
		committed := d.do(t, drivers.Command{Op: drivers.Committed, Topic: topic, Group: group, Partitions: partitions})
		if !slices.Equal(committed.Offsets, ends) {
			t.Fatalf("the committed offsets are %v, want %v", committed.Offsets, ends)
		}
	}
}

// testTransactions commits and aborts transactions in turn.
func (c client) testTransactions(t *testing.T, d *driver) {
	const topic, group = "transactions", "transformers"
	d.createTopic(t, topic, 1)
	d.do(t, drivers.Command{Op: drivers.Transact, Topic: topic, Group: group, Count: 6})
	var got []string
	consume := drivers.Command{Op: drivers.Consume, Topic: topic, Group: "results", Protocol: "classic", Count: 3}
	for _, r := range d.do(t, consume).Records {
		got = append(got, fmt.Sprintf("%s@%d", *r.Value, r.Offset))
	}
	if want := []string{"0@0", "2@4", "4@8"}; !slices.Equal(got, want) {
		t.Errorf("got the records %q, want %q", got, want)
	}
	if c.sendsOffsets {
		offsets := d.do(t, drivers.Command{Op: drivers.Committed, Topic: topic, Group: group, Partitions: 1}).Offsets
		if !slices.Equal(offsets, []int64{4}) {
			t.Errorf("the committed offsets are %v, want 4", offsets)
		}
	}
}

// expectRecords compares two lists of records. Only the order within each partition matters.
func expectRecords(t *testing.T, got, want []drivers.Record) {
	t.Helper()
	format := func(records []drivers.Record) (lines []string) {
		byPartition := func(a, b drivers.Record) int { return cmp.Compare(a.Partition, b.Partition) }
		for _, r := range slices.SortedStableFunc(slices.Values(records), byPartition) {
			if len(r.Headers) == 0 {
				r.Headers = nil
			}
			line, err := json.Marshal(r)
			check(t, err)
			lines = append(lines, string(line))
		}
		return lines
	}
	gotLines := format(got)
	wantLines := format(want)
	for i := range min(len(got), len(want)) {
		if gotLines[i] != wantLines[i] {
			t.Fatalf("got  %s\nwant %s", gotLines[i], wantLines[i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("got %d records, want %d", len(got), len(want))
	}
}

func testRebalance(t *testing.T, d *driver, protocol string) {
	name := "rebalance-" + protocol
	all := []int32{0, 1, 2, 3}
	d.createTopic(t, name, 4)
	command := drivers.Command{Op: drivers.Rebalance, Topic: name, Group: name, Protocol: protocol, Partitions: 4}
	a := d.do(t, command).Assignments
	for _, assigned := range [][]int32{a[0], slices.Concat(a[1], a[2]), a[3]} {
		if !slices.Equal(slices.Sorted(slices.Values(assigned)), all) || len(a[1]) != len(a[2]) {
			t.Fatalf("the assignments are %v, want all partitions, two halves, and all partitions", a)
		}
	}
}

// nextRecords returns sample records for each partition, and advances the end offsets of the partitions.
func (c client) nextRecords(ends []int64) (records []drivers.Record) {
	for partition := range ends {
		sample := c.sampleRecords(int32(partition), ends[partition])
		ends[partition] += int64(len(sample))
		records = append(records, sample...)
	}
	return records
}
