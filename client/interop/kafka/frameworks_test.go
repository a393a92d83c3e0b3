package kafka

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/client/interop/kafka/drivers"
)

// A distributed Connect worker copies a file through a topic. After a restart it must find its
// connectors and their offsets in compacted topics, and copy only the new lines. A deleted connector
// must not return, on this worker or on a second one.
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

	addLines := func(first, end int) {
		file, err := os.OpenFile(source, os.O_WRONLY|os.O_APPEND, 0)
		check(t, err)
		defer file.Close()
		_, err = file.WriteString(numberedLines(first, end))
		check(t, err)
		content += numberedLines(first, end)
	}

	worker := startConnectWorker(t, endpoint)
	worker.configure("deleted", map[string]string{
		"connector.class": "FileStreamSource", "file": writeFile(t, dir, "empty.txt", ""), "topic": "unused",
	})
	worker.request(http.MethodDelete, "deleted", nil, nil)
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
		worker.configure(name, config)
	}
	awaitCopy()
	// A second offset of the source supersedes the first one.
	eventually(t, func() error {
		var stored struct{ Offsets []any }
		worker.request(http.MethodGet, "source/offsets", nil, &stored)
		if len(stored.Offsets) == 0 {
			return errors.New("the source has not stored an offset")
		}
		return nil
	})
	addLines(100, 150)
	awaitCopy()
	_ = worker.terminate(t) // A JVM exits with status 143 after SIGTERM.

	table := newTableClient(t, endpoint)
	topics := []string{"connect-configs", "connect-offsets", "connect-status"}
	table.compact(topics...)
	// A worker starts only after its position has reached the end of each topic.
	for _, topic := range topics {
		table.putTombstones(topic, 0, 10)
	}
	table.compact(topics...)

	addLines(150, 200)
	for range 2 {
		var connectors []string
		worker := startConnectWorker(t, endpoint)
		worker.request(http.MethodGet, "source", nil, nil) // It succeeds once the worker has read the topics.
		worker.request(http.MethodGet, "", nil, &connectors)
		slices.Sort(connectors)
		if !slices.Equal(connectors, []string{"sink", "source"}) {
			t.Fatalf("a worker has restored the connectors %q", connectors)
		}
		awaitCopy()
	}
}

func numberedLines(first, end int) string {
	var lines strings.Builder
	for i := first; i < end; i++ {
		fmt.Fprintln(&lines, "line", i)
	}
	return lines.String()
}

// A connectWorker is a distributed worker of Kafka Connect.
type connectWorker struct {
	*process
	t   *testing.T
	url string // the prefix of its connectors
}

// request repeats a request until it succeeds. The worker rejects requests while it starts or rebalances.
func (w connectWorker) request(method, path string, body, response any) {
	w.t.Helper()
	eventually(w.t, func() error {
		if w.hasExited() {
			w.t.Fatal("the worker has exited")
		}
		return requestJSON(&http.Client{Timeout: waitTimeout}, method, w.url+path, body, response)
	})
}

// configure creates or changes a connector.
func (w connectWorker) configure(name string, config map[string]string) {
	w.t.Helper()
	w.request(http.MethodPut, name+"/config", config, nil)
}

// startConnectWorker starts a worker. Each of the additional settings has the form "key=value".
func startConnectWorker(t *testing.T, endpoint drivers.Endpoint, settings ...string) connectWorker {
	url := "http://127.0.0.1:" + freePort(t)
	properties := fmt.Sprintf(`bootstrap.servers=%s
listeners=%s
group.id=connect
config.storage.topic=connect-configs
offset.storage.topic=connect-offsets
status.storage.topic=connect-status
key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter
offset.flush.interval.ms=1000
plugin.discovery=service_load
`, endpoint.Brokers, url)
	for _, prefix := range []string{"", "producer.", "consumer.", "admin."} {
		properties += javaProperties(endpoint, prefix)
	}
	properties += strings.Join(settings, "\n")
	file := writeFile(t, t.TempDir(), "worker.properties", properties)
	worker := start(t, "the Connect worker", java(t, "org.apache.kafka.connect.cli.ConnectDistributed", file))
	return connectWorker{worker, t, url + "/connectors/"}
}

// A Streams application counts words. After a restart without its state directory, it must restore
// the counts from its compacted changelog, which has gaps, and continue at its committed offsets.
func TestStreamsRestoresItsState(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	endpoint := startSecuredCluster(t)
	const topic = "words"
	const partitions = 2
	producer := newDriver(t, franzDriver, endpoint)
	producer.createTopic(t, topic, partitions)

	counts := map[string]int64{}
	for _, text := range []string{"to be or not to be", "to see or to do"} {
		changelogRecords := int64(len(counts)) // one for each word
		if changelogRecords > 0 {
			const changelog = "word-count-counts-changelog"
			table := newTableClient(t, endpoint)
			for partition := range int32(partitions) {
				table.putTombstones(changelog, partition, 10)
			}
			table.compact(changelog)
			changelogRecords += partitions // A partition keeps its last record, even if that is a tombstone.
		}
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
	}
}

// Spring Kafka's @RetryableTopic copies the exception and its stack trace into the headers of a failed record.
// If the broker rejects those headers, the partition never gets past the record.
func TestSpringDeadLettersALargeRecord(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	endpoint := asUser(startSecuredCluster(t), "SCRAM-SHA-512")
	printed := output(t, 3*time.Minute, java(t, "SpringRetry", connectionFile(t, endpoint)))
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
