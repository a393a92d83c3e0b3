package kafka

import (
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/client/interop/kafka/drivers"
)

// A distributed Connect worker copies a file through a topic. After a restart it must find its
// connectors and their offsets in felix, and copy only the new lines.
func TestConnectCopiesAFile(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	endpoint := startSecuredCluster(t)
	dir := t.TempDir()
	content := numberedLines(0, 100)
	source := writeFile(t, dir, "source.txt", content)
	sink := filepath.Join(dir, "sink.txt")
	awaitCopy := func() {
		t.Helper()
		eventually(t, func() error {
			copied, err := os.ReadFile(sink)
			if err == nil && string(copied) != content {
				return fmt.Errorf("the copy is:\n%s", copied)
			}
			return err
		})
	}

	worker, url := startConnectWorker(t, endpoint)
	for name, config := range map[string]map[string]string{
		"source": {
			"connector.class": "FileStreamSource", "file": source, "topic": "lines",
			"topic.creation.default.partitions": "1", "topic.creation.default.replication.factor": "-1",
		},
		"sink": {
			"connector.class": "FileStreamSink", "file": sink, "topics": "lines",
			"consumer.override.metadata.max.age.ms": "1000", // The sink may start before the topic exists.
		},
	} {
		// The worker rejects requests while it starts or rebalances.
		eventually(t, func() error {
			if worker.hasExited() {
				t.Fatal("the worker has exited")
			}
			return requestJSON(&http.Client{Timeout: waitTimeout}, http.MethodPut, url+name+"/config", config, nil)
		})
	}
	awaitCopy()
	_ = worker.terminate(t) // A JVM exits with status 143 after SIGTERM.

	content += numberedLines(100, 200)
	writeFile(t, dir, "source.txt", content)
	startConnectWorker(t, endpoint)
	awaitCopy()
}

func numberedLines(first, end int) string {
	var lines strings.Builder
	for i := first; i < end; i++ {
		fmt.Fprintln(&lines, "line", i)
	}
	return lines.String()
}

// startConnectWorker starts a distributed worker and returns the URL prefix of its connectors.
func startConnectWorker(t *testing.T, endpoint drivers.Endpoint) (*process, string) {
	// The worker does not report its port, so the test selects a free port.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	url := "http://" + listener.Addr().String()
	check(t, listener.Close())
	properties := fmt.Sprintf(`bootstrap.servers=%s
listeners=%s
group.id=connect
config.storage.topic=connect-configs
offset.storage.topic=connect-offsets
status.storage.topic=connect-status
key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
plugin.discovery=service_load
`, endpoint.Brokers, url)
	for _, prefix := range []string{"", "producer.", "consumer.", "admin."} {
		properties += javaProperties(endpoint, prefix)
	}
	file := writeFile(t, t.TempDir(), "worker.properties", properties)
	worker := start(t, "the Connect worker", java(t, "org.apache.kafka.connect.cli.ConnectDistributed", file))
	return worker, url + "/connectors/"
}

// A Streams application counts words. After a restart without its state directory, it must restore
// the counts from its changelog and continue at its committed offsets.
func TestStreamsRestoresItsState(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	endpoint := startSecuredCluster(t)
	const topic = "words"
	const partitions = 2
	producer := newDriver(t, franzDriver, endpoint)
	producer.createTopic(t, topic, partitions)

	counts := map[string]int64{}
	var changelogRecords int64
	for _, text := range []string{"to be or not to be", "to see or to do"} {
		var records []drivers.Record
		for i, word := range strings.Fields(text) {
			records = append(records, drivers.Record{
				Partition: int32(i % partitions), TimestampMs: time.Now().UnixMilli(), Value: &word,
			})
			counts[word]++
		}
		producer.do(t, drivers.Command{Op: drivers.Produce, Topic: topic, Codec: "none", Records: records})

		application := newDriver(t, javaDriver, endpoint)
		result := application.do(t, drivers.Command{
			Op: drivers.CountWords, Topic: topic, Group: "word-count", Count: len(records), StateDir: t.TempDir(),
		})
		application.process.kill()
		if !maps.Equal(result.Counts, counts) || result.Restored != changelogRecords {
			t.Fatalf("got the counts %v after restoring %d records, want %v and %d",
				result.Counts, result.Restored, counts, changelogRecords)
		}
		changelogRecords += int64(len(records))
	}
}

// Spring Kafka's @RetryableTopic copies the exception and its stack trace into the headers of a failed record.
// If the broker rejects those headers, the partition never gets past the record.
func TestSpringDeadLettersALargeRecord(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	endpoint := startDevelopmentBroker(t)
	printed := output(t, 3*time.Minute, java(t, "SpringRetry", endpoint.Brokers))
	_, result, _ := strings.Cut(printed, "result: ") // Libraries print to the same stream.
	var attempts, valueBytes, headerBytes, next int
	_, err := fmt.Sscan(result, &attempts, &valueBytes, &headerBytes, &next)
	if err != nil {
		t.Fatalf("%v in the output:\n%s", err, printed)
	}
	t.Logf("the dead letter has %d bytes of headers", headerBytes)
	if attempts < 3 || valueBytes != 7000 || headerBytes <= 16<<10 || next != 42 {
		t.Errorf("got %q, want 3 attempts, 7000 bytes of value, over 16 KiB of headers and the next value 42", result)
	}
}
