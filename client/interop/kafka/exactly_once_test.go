package kafka

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client/interop/kafka/drivers"
)

// The applications in this file read lines of the form "WORD NUMBER PADDING", where NUMBER counts the lines of
// that word. They write each line to the output topic after their own count of the word. A lost or repeated
// update of their state makes the two numbers differ, and a lost or repeated record breaks the sequence.
//
// The tests do not run in parallel, because their workers have short session timeouts.

const (
	inputTopic  = "input"
	outputTopic = "output"

	pipelinePartitions = 3
	pipelineWords      = 8
	// feedInterval is the time between two lines of each word.
	feedInterval = 50 * time.Millisecond
	// maxWorkerKills limits the attempts to kill a worker in the middle of a transaction.
	maxWorkerKills = 10
)

func TestExactlyOnceInStreams(t *testing.T) {
	p := newPipeline(t, pipelinePartitions)
	stateDir := t.TempDir()
	p.run(p.produceInput, func() *process {
		return start(t, "Kafka Streams", java(t, "ExactCount", p.endpoint.Brokers, stateDir))
	})
}

// With INCREMENTING, each checkpoint has a new transactional ID, and a recovery probes the IDs for their epochs.
// With POOLING, the sink reuses its IDs, and a recovery lists the open transactions.
func TestExactlyOnceInFlink(t *testing.T) {
	for _, naming := range []string{"INCREMENTING", "POOLING"} {
		t.Run(naming, func(t *testing.T) {
			p := newPipeline(t, pipelinePartitions)
			checkpointDir := t.TempDir()
			p.run(p.produceInput, func() *process {
				job := javaWith(t, flinkClassPath(t), "ExactCountJob", p.endpoint.Brokers, checkpointDir, naming)
				return start(t, "Flink", job)
			})
		})
	}
}

func TestExactlyOnceInQuixStreams(t *testing.T) {
	p := newPipeline(t, pipelinePartitions)
	startWorker := func() *process {
		application := exec.Command(quixPython(t), "drivers/quix/exact_count.py", p.endpoint.Brokers, t.TempDir())
		return start(t, "Quix Streams", application)
	}
	p.run(p.produceInput, startWorker)

	// A recovery must reach the end of a changelog whose last marker has been compacted away.
	p.worker.kill()
	p.topics.compact("changelog__exact-count--repartition.input.word--default")
	p.worker = startWorker()
	check(t, p.produceInput(t.Context(), p.fed.Add(1)))
	p.awaitOutput(p.startChecker(kgo.ReadCommitted()), p.fed.Load())
}

// The file source does not count, so its file has the expected output. Its records have no keys, so only a
// single partition keeps their order.
func TestExactlyOnceInConnect(t *testing.T) {
	p := newPipeline(t, 1)
	file, err := os.Create(filepath.Join(t.TempDir(), "source.txt"))
	check(t, err)
	defer file.Close()
	appendLines := func(_ context.Context, number int64) error {
		for word := range pipelineWords {
			if _, err := fmt.Fprintln(file, outputLine(word, number)); err != nil {
				return err
			}
		}
		return nil
	}
	p.run(appendLines, func() *process {
		worker := startConnectWorker(t, p.endpoint, "exactly.once.source.support=enabled",
			"session.timeout.ms=6000", "heartbeat.interval.ms=1000", "scheduled.rebalance.max.delay.ms=0")
		if p.worker == nil {
			worker.configure("source", map[string]string{
				"connector.class": "FileStreamSource", "file": file.Name(), "topic": outputTopic,
				"exactly.once.support": "required", "transaction.boundary": "interval",
				"transaction.boundary.interval.ms": "1500", // The source polls its file once a second.
			})
		}
		return worker.process
	})
}

// inputLine returns a line of a word. Most lines are short, and a few exceed a batch of the Java client.
func inputLine(word int, number int64) string {
	paddingBytes := 1 + number%200
	if number%100 == int64(word) {
		paddingBytes = 40_000
	}
	return fmt.Sprintf("%d %d %s", word, number, strings.Repeat("x", int(paddingBytes)))
}

func outputLine(word int, number int64) string {
	return fmt.Sprintf("%d %s", number, inputLine(word, number))
}

// An outputChecker reads the output topic from its start until the test ends. It is safe for concurrent use.
type outputChecker struct {
	mu      sync.Mutex
	counts  [pipelineWords]int64 // correct lines, by word
	records int64
	err     error // describes the first unexpected record
}

func (p *pipeline) startChecker(isolation kgo.IsolationLevel) *outputChecker {
	client := newTableClient(p.t, p.endpoint, kgo.ConsumeTopics(outputTopic), kgo.FetchIsolationLevel(isolation),
		kgo.FetchMaxWait(500*time.Millisecond)).client
	c := new(outputChecker)
	var reader sync.WaitGroup
	p.t.Cleanup(reader.Wait)
	reader.Go(func() {
		for ctx := p.t.Context(); ctx.Err() == nil; {
			fetches := client.PollFetches(ctx)
			if err := fetches.Err(); err != nil && ctx.Err() == nil {
				p.t.Errorf("read the output: %v", err)
				return
			}
			fetches.EachRecord(c.add)
		}
	})
	return c
}

func (c *outputChecker) add(r *kgo.Record) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.records++
	for word, count := range c.counts {
		if string(r.Value) == outputLine(word, count+1) {
			c.counts[word]++
			return
		}
	}
	if c.err == nil {
		c.err = fmt.Errorf("offset %d of partition %d has %.20q after the counts %v",
			r.Offset, r.Partition, r.Value, c.counts)
	}
}

// result returns the lowest count of a word, the number of all records, and the first violation.
func (c *outputChecker) result() (count, records int64, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Min(c.counts[:]), c.records, c.err
}

// A pipeline is a cluster with one worker of an application.
type pipeline struct {
	t        *testing.T
	brokers  []*broker
	endpoint drivers.Endpoint
	topics   tableClient
	worker   *process
	fed      atomic.Int64 // input lines of each word
}

func newPipeline(t *testing.T, partitions int32) *pipeline {
	skipIfShort(t)
	p := &pipeline{t: t, brokers: startRestartableCluster(t)}
	p.endpoint = endpointOf(p.brokers...)
	p.topics = newTableClient(t, p.endpoint, kgo.UnknownTopicRetries(-1))
	created, err := p.topics.admin.CreateTopics(t.Context(), partitions, -1, nil, inputTopic, outputTopic)
	check(t, errors.Join(err, created.Error()))
	return p
}

// A feedFunc adds the line with the given number of each word to the input.
type feedFunc func(ctx context.Context, number int64) error

func (p *pipeline) produceInput(ctx context.Context, number int64) error {
	var records []*kgo.Record
	for word := range pipelineWords {
		records = append(records, &kgo.Record{
			Topic: inputTopic, Partition: int32(word % pipelinePartitions), Value: []byte(inputLine(word, number)),
		})
	}
	return p.topics.client.ProduceSync(ctx, records...).FirstErr()
}

// startFeeding calls feed at every feedInterval. The returned function waits for the last call.
func (p *pipeline) startFeeding(feed feedFunc) (stop func()) {
	var isStopped atomic.Bool
	var feeder sync.WaitGroup
	feeder.Go(func() {
		for ticks := time.Tick(feedInterval); !isStopped.Load(); <-ticks {
			if err := feed(p.t.Context(), p.fed.Load()+1); err != nil {
				p.t.Errorf("write the input: %v", err)
				return
			}
			p.fed.Add(1)
		}
	})
	return func() {
		isStopped.Store(true)
		// Without brokers, only closing the client ends an idempotent write.
		defer time.AfterFunc(waitTimeout, p.topics.client.Close).Stop()
		feeder.Wait()
	}
}

// awaitOutput waits until the checker has seen the given number of lines of each word.
func (p *pipeline) awaitOutput(c *outputChecker, want int64) {
	p.t.Helper()
	eventually(p.t, func() error {
		count, _, err := c.result()
		check(p.t, err)
		if p.worker.hasExited() {
			p.t.Fatalf("%s has exited: %v", p.worker.name, p.worker.err)
		}
		if count < want {
			return fmt.Errorf("a word has only %d of %d lines in the output", count, want)
		}
		return nil
	})
}

// awaitTransaction waits until the output topic has an open transaction, or until it has none.
func (p *pipeline) awaitTransaction(wantOpen bool) {
	p.t.Helper()
	eventually(p.t, func() error {
		ends, endErr := p.topics.admin.ListEndOffsets(p.t.Context(), outputTopic)
		stable, stableErr := p.topics.admin.ListCommittedOffsets(p.t.Context(), outputTopic)
		if err := errors.Join(endErr, stableErr, ends.Error(), stable.Error()); err != nil {
			return err
		}
		isOpen := false
		for partition, end := range ends[outputTopic] {
			isOpen = isOpen || stable[outputTopic][partition].Offset < end.Offset
		}
		if isOpen != wantOpen {
			return fmt.Errorf("the output has the last stable offsets %v and the ends %v", stable, ends)
		}
		return nil
	})
}

// run kills each broker in turn, and then all brokers together with the worker. New input must reach the
// output after each fault.
func (p *pipeline) run(feed feedFunc, startWorker func() *process) {
	t := p.t
	committed := p.startChecker(kgo.ReadCommitted())
	uncommitted := p.startChecker(kgo.ReadUncommitted())
	p.worker = startWorker()
	stopFeeding := p.startFeeding(feed)
	defer stopFeeding()
	awaitProgress := func(after string) {
		t.Helper()
		began := time.Now()
		p.awaitOutput(committed, p.fed.Load()+2) // One line can be in flight.
		t.Logf("new output %v after %s", time.Since(began).Round(time.Millisecond), after)
	}
	awaitProgress("the start")

	for _, b := range p.brokers {
		p.awaitTransaction(true)
		b.kill(t)
		awaitProgress("a broker was killed")
		b.start(t)
		b.awaitStableCluster(t)
	}

	p.awaitTransaction(true)
	p.worker.kill()
	for _, b := range p.brokers {
		b.kill(t)
	}
	for _, b := range p.brokers {
		b.start(t)
	}
	p.brokers[0].awaitStableCluster(t)
	p.worker = startWorker()
	awaitProgress("all processes were killed")

	// The test proves nothing unless the same check fails for a consumer that also reads aborted records.
	var violation error
	for kills := 0; violation == nil; kills++ {
		if kills == maxWorkerKills {
			t.Fatalf("%d kills of the worker have left no aborted record", kills)
		}
		p.awaitTransaction(true)
		p.worker.kill()
		p.worker = startWorker()
		awaitProgress("the worker was killed")
		_, _, violation = uncommitted.result()
	}

	stopFeeding()
	p.awaitOutput(committed, p.fed.Load())
	p.awaitTransaction(false)
	p.awaitOutput(p.startChecker(kgo.ReadCommitted()), p.fed.Load())
	_, records, err := committed.result()
	check(t, err)
	_, withAborted, _ := uncommitted.result()
	t.Logf("%d records were committed once and in order, and %d were aborted", records, withAborted-records)
}
