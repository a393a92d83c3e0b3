package kafka

import (
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Spark copies a topic to files with a streaming query, which is killed and resumes at its checkpoint. Then a batch
// query reads the topic. Both must return each record once. Spark plans its reads from the end offsets, so the input
// has transactions, whose markers occupy offsets.
func TestSparkReadsATopic(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	const partitions, recordsPerTransaction = 3, 1000
	classPath := sparkClassPath(t)
	endpoint := startSecuredCluster(t)
	connection := connectionFile(t, asUser(endpoint, "SCRAM-SHA-512"))
	dir := t.TempDir()
	job := func(mode string) *exec.Cmd {
		cmd := javaWith(t, classPath, "SparkRead", mode, connection, dir)
		// Spark needs a larger heap, and access to a package of the JDK that spark-submit would open.
		cmd.Args = slices.Insert(cmd.Args, slices.Index(cmd.Args, "SparkRead"),
			"-Xmx1g", "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED")
		return cmd
	}

	producer := newTableClient(t, endpoint, kgo.TransactionalID("input"))
	_, err := producer.admin.CreateTopic(t.Context(), partitions, -1, nil, inputTopic)
	check(t, err)
	var written [partitions][]string // in the format that the job prints
	produce := func() {
		var records []*kgo.Record
		for i := range recordsPerTransaction {
			value := inputLine(i%pipelineWords, int64(i))
			records = append(records, &kgo.Record{Topic: inputTopic, Partition: int32(i % partitions), Value: []byte(value)})
		}
		check(t, producer.client.BeginTransaction())
		check(t, producer.client.ProduceSync(t.Context(), records...).FirstErr())
		check(t, producer.client.EndTransaction(t.Context(), kgo.TryCommit))
		for _, r := range records {
			line := fmt.Sprintln(r.Partition, r.Offset, r.Timestamp.UnixMilli(), crc32.ChecksumIEEE(r.Value))
			written[r.Partition] = append(written[r.Partition], line)
		}
	}

	produce()
	stream := start(t, "Spark", job("stream"))
	awaitMicroBatch := func(number string) {
		t.Helper()
		eventually(t, func() error {
			if stream.hasExited() {
				t.Fatalf("Spark has exited: %v", stream.err)
			}
			_, err := os.Stat(filepath.Join(dir, "checkpoint", "commits", number))
			return err
		})
	}
	awaitMicroBatch("0")
	produce()
	awaitMicroBatch("1")
	produce()
	stream.kill()
	produce()

	want := slices.Concat(written[:]...)
	for _, mode := range []string{"catch-up", "batch"} {
		var got []string
		for line := range strings.Lines(output(t, 3*time.Minute, job(mode))) {
			if record, ok := strings.CutPrefix(line, "record: "); ok {
				got = append(got, record)
			}
		}
		if len(got) != len(want) {
			t.Fatalf("%s: got %d records, want %d", mode, len(got), len(want))
		}
		for i := range want {
			if got[i] != want[i] {
				t.Fatalf("%s: record %d is %q, want %q", mode, i, got[i], want[i])
			}
		}
	}
}
