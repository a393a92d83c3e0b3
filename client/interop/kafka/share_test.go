package kafka

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client/interop/kafka/drivers"
)

const (
	shareGroupsTool   = "consumer.group.ShareGroupCommand"
	shareConsumerTool = "consumer.ConsoleShareConsumer"
)

// setEarliest makes a new share group start at the first record.
func setEarliest(t *testing.T, endpoint drivers.Endpoint, group string) {
	t.Helper()
	command := drivers.Command{Op: drivers.ShareFromStart, Group: group}
	newDriver(t, franzDriver, endpoint).do(t, command)
}

// testShareGroup produces with every codec and consumes in a share group. It then does both again, and the new member
// must receive only the new records.
func (c client) testShareGroup(t *testing.T, d *driver) {
	const topic, group, partitions = "shared", "sharers", 3
	d.createTopic(t, topic, partitions)
	setEarliest(t, d.endpoint, group)
	ends := make([]int64, partitions)
	for _, codecs := range [][]string{c.codecs, {"none"}} {
		var produced []drivers.Record
		for _, codec := range codecs {
			records := c.nextRecords(ends)
			d.do(t, drivers.Command{Op: drivers.Produce, Topic: topic, Codec: codec, Records: records})
			produced = append(produced, records...)
		}
		share := drivers.Command{Op: drivers.Share, Topic: topic, Group: group, Count: len(produced)}
		expectRecords(t, d.do(t, share).Records, produced)
	}
}

func testShareGroupTools(r toolRunner) {
	r.run(topicsTool, "--create --topic jobs --partitions 1")
	r.run(configsTool, "--alter --entity-type groups --entity-name workers --add-config share.auto.offset.reset=earliest")
	r.run(configsTool, "--describe --entity-type groups --entity-name workers", `share.auto.offset.reset=earliest .*`)
	r.pipe("a\nb\nc\n", producerTool, "--topic jobs")
	r.run(shareConsumerTool, "--topic jobs --group workers --max-messages 3", "a", "b", "c")
	r.run(shareGroupsTool, "--list", "workers")
	r.await(shareGroupsTool, "--describe --group workers --state", `workers .* Empty 0`)
	r.await(shareGroupsTool, "--describe --group workers", `workers jobs 0 3 0`)
	r.run(shareGroupsTool, "--reset-offsets --group workers --topic jobs --to-earliest --execute", `workers jobs 0 0`)
	r.run(shareGroupsTool, "--describe --group workers", `workers jobs 0 0 3`)
	r.run(shareGroupsTool, "--delete-offsets --group workers --topic jobs", `jobs Successful`)
	r.run(shareGroupsTool, "--delete --group workers", `Deletion of requested share groups .* was successful\.`)
}

// TestJavaShareConsumerSurvivesFailovers kills each broker in turn while records keep arriving.
func TestJavaShareConsumerSurvivesFailovers(t *testing.T) {
	skipIfShort(t)
	const topic, group, recordsPerRound = "jobs", "workers", 300
	brokers := startRestartableCluster(t)
	endpoint := endpointOf(brokers...)
	d := newDriver(t, javaDriver, endpoint)
	d.createTopic(t, topic, 6)
	setEarliest(t, endpoint, group)
	producer, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(endpoint.Brokers, ",")...),
		kgo.RecordPartitioner(kgo.RoundRobinPartitioner()), kgo.MetadataMinAge(100*time.Millisecond))
	check(t, err)
	defer producer.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	sizes := []int{0, 10, 100, 100, 1000, 1000, 5000, 70_000} // The driver returns all values in one result.
	produce := func(round string) {
		for i := range recordsPerRound {
			value := fmt.Sprint(round, "/", i, strings.Repeat(".", sizes[i%len(sizes)]))
			check(t, producer.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: []byte(value)}).FirstErr())
		}
	}

	total := recordsPerRound * (2*len(brokers) + 1)
	results := make(chan drivers.Result, 1)
	go func() {
		defer close(results)
		results <- d.try(t, 5*time.Minute, drivers.Command{Op: drivers.Share, Topic: topic, Group: group, Count: total})
	}()
	for i, b := range brokers {
		produce(fmt.Sprint("before ", i))
		b.kill(t)
		produce(fmt.Sprint("without ", i))
		b.start(t)
		b.awaitStableCluster(t)
	}
	produce("last")
	result := <-results
	values := make(map[string]bool)
	for _, r := range result.Records {
		values[*r.Value] = true
	}
	if result.Error != "" || len(values) != total {
		t.Fatalf("the consumer has accepted %d of %d records, and reports the error %q", len(values), total, result.Error)
	}
}
