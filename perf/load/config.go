package load

import (
	"errors"
	"fmt"
	"time"
)

// A Scenario selects the kind of workload to generate.
type Scenario string

const (
	ScenarioPublish Scenario = "pub" // publishers only
	// ScenarioEndToEnd runs publishers and subscribers, and measures end-to-end latency.
	ScenarioEndToEnd Scenario = "e2e"
	ScenarioFanOut   Scenario = "fanout" // few publishers, many subscribers

	ScenarioQueue   Scenario = "queue"   // publishers and the consumers of one consumer group
	ScenarioCache   Scenario = "cache"   // clients that put or get cache values
	ScenarioWatch   Scenario = "watch"   // clients that put values, and watchers of all changes
	ScenarioCounter Scenario = "counter" // clients that add to counters
)

// UsesCache reports whether the scenario sends requests to a cache instead of a stream. Each cache
// client has one request in flight at a time.
func (s Scenario) UsesCache() bool {
	return s == ScenarioCache || s == ScenarioWatch || s == ScenarioCounter
}

// SenderNoun returns the plural noun for the scenario's senders, as used in flags and messages.
func (s Scenario) SenderNoun() string {
	if s.UsesCache() {
		return "clients"
	}
	return "publishers"
}

// ReceiverNoun returns the plural noun for the scenario's receivers, as used in flags and messages.
func (s Scenario) ReceiverNoun() string {
	switch s {
	case ScenarioQueue:
		return "consumers"
	case ScenarioWatch:
		return "watchers"
	}
	return "subscribers"
}

// Durability is the storage mode of the stream or cache that a run creates.
type Durability string

const (
	// InMemory keeps records in memory only.
	InMemory         Durability = "memory"
	SyncOnCommit     Durability = "on_commit" // acknowledged after fsync
	SyncPeriodically Durability = "periodic"  // acknowledged after the write; fsync every 250 ms
	NoSync           Durability = "none"      // acknowledged after the write; no fsync
)

// Limits of a Config. Validate rejects values outside them.
const (
	maxPublishers      = 4096
	maxInFlightBatches = 4096
	maxSubscribers     = 1024
	maxBatchRecords    = 65536
	maxBatchBytes      = 15 << 20
	maxKeys            = 4096
	maxShards          = 1024
	maxWorkers         = 4096 // total over all consumers
	maxJobsPerAck      = 1000
	maxBacklogJobs     = 100_000_000
	maxRuns            = 100
	minDuration        = 10 * time.Millisecond
	maxDuration        = 24 * time.Hour

	// maxDurablePayloadBytes is the broker's limit for a durable record, less 1 KiB for its key and headers.
	maxDurablePayloadBytes = 12<<20 - 65<<10
	maxRecordsPerSec       = 1e9
)

// Config describes a benchmark. Zero fields are not replaced by defaults, so start with the result
// of DefaultConfig and modify it.
type Config struct {
	Scenario Scenario `json:"scenario"`

	// RecordsPerSec is the target rate of all publishers together (open loop). Zero selects a
	// closed loop, in which each publisher sends as fast as InFlightBatches allows.
	RecordsPerSec float64 `json:"rate"`
	// Publishers is the number of concurrent publishers or cache clients.
	Publishers int `json:"publishers"`
	// ConnectionPerPublisher gives each publisher or cache client its own connections. Otherwise
	// they all share one client.
	ConnectionPerPublisher bool `json:"connection_per_publisher"`
	// InFlightBatches is the maximum number of unacknowledged batches per publisher. If
	// InFlightBatches and BatchRecords are both 1, the publisher uses the synchronous publish call.
	// In ScenarioQueue, a batch stays in flight until consumers have finished as many jobs as the
	// batch contains.
	InFlightBatches int `json:"in_flight"`
	// NoAcks makes publishers send without requesting acks. InFlightBatches is then ignored.
	NoAcks bool `json:"unacked"`
	// PayloadBytes is the length of each payload. End-to-end latency is measured only if
	// PayloadBytes is at least TimestampHeaderBytes.
	PayloadBytes int `json:"size"`
	// BatchRecords is the number of records published together.
	BatchRecords int `json:"batch"`
	// KeysPerPublisher is the number of keys that each publisher cycles through. If it is zero,
	// records have no key and all go to shard 0. In ScenarioCounter, it is the number of counters,
	// which all clients share.
	KeysPerPublisher int `json:"keys"`
	// MessageIDs gives each batch a unique message ID. A temporary stream then has a deduplication window
	// of 2 s, because the IDs of the default window would not fit into memory at full speed.
	MessageIDs bool `json:"ids,omitempty"`

	// Stream names an existing stream to use. If it is empty, each run creates a temporary stream
	// with the given Shards and Durability.
	Stream     string     `json:"stream"`
	Shards     int        `json:"shards"`
	Durability Durability `json:"durability"`

	// Subscribers is the number of subscribers, consumers or watchers. SlowSubscribers is how many
	// of the subscribers never read; the others read the whole stream.
	Subscribers     int `json:"subscribers"`
	SlowSubscribers int `json:"slow"`
	// SubscriberCommand, if not empty, is a program and its arguments. Each run starts the program
	// and runs the subscribers or watchers in it. The program must call ServeSubscribers. Only the
	// Felix target supports it, and not in ScenarioQueue.
	SubscriberCommand []string `json:"-"`
	// SubscriberCPUs lists, in ascending order, the CPUs of that process (Linux only). If it is
	// empty, the process inherits the CPUs of this process.
	SubscriberCPUs []int `json:"-"`
	// WorkersPerConsumer is the number of jobs that each consumer processes concurrently.
	WorkersPerConsumer int `json:"workers"`
	// JobsPerAck is the maximum number of jobs that a worker acknowledges in one request.
	JobsPerAck int `json:"ack_batch"`
	// BacklogJobs is the number of jobs to publish before the consumers start. If it is positive,
	// nothing is published during the measurement, which ends early once the last job is finished.
	// If it is zero, publishers and consumers run concurrently.
	BacklogJobs int `json:"backlog"`
	// CacheGets makes cache clients get values instead of putting them. The values are stored
	// before the run starts.
	CacheGets bool `json:"get"`

	// Duration is the length of the measured period, which follows the Warmup period.
	Duration time.Duration `json:"duration_ns"`
	Warmup   time.Duration `json:"warmup_ns"`
	// Runs is the number of runs to report. If it is greater than one, an additional run is made
	// first and discarded, because the first run on a fresh process is slower.
	Runs int `json:"runs"`

	// MeasureTotals computes throughput and CPU use from the totals between the end of the warm-up
	// and the last ack or delivery. No samples are taken in between, and OnProgress is not called.
	// Use it for short runs, in which acks that arrive in bursts distort the median of the samples.
	MeasureTotals bool `json:"-"`

	// OnProgress, if not nil, is called after each sample. Calls are never concurrent, and sampling
	// is blocked until the call returns.
	OnProgress func(Progress) `json:"-"`
}

// receiverCount returns the number of subscribers, including slow subscribers. In ScenarioQueue, it
// returns the total number of workers of all consumers.
func (c Config) receiverCount() int {
	if c.Scenario == ScenarioQueue {
		return c.Subscribers * c.WorkersPerConsumer
	}
	return c.Subscribers
}

// readerCount returns the number of receivers that read.
func (c Config) readerCount() int { return c.receiverCount() - c.SlowSubscribers }

// DefaultConfig returns the default Config for a scenario.
func DefaultConfig(scenario Scenario) Config {
	c := Config{
		Scenario: scenario, Publishers: 64, InFlightBatches: 64, PayloadBytes: 256, BatchRecords: 1,
		KeysPerPublisher: 48, Shards: 48, Durability: InMemory,
		Duration: 10 * time.Second, Warmup: 2 * time.Second, Runs: 1,
	}
	switch scenario {
	case ScenarioEndToEnd:
		c.Publishers, c.InFlightBatches, c.Subscribers = 8, 8, 1
	case ScenarioFanOut:
		c.Publishers, c.InFlightBatches, c.BatchRecords, c.KeysPerPublisher, c.Shards, c.Subscribers = 1, 16, 64, 0, 1, 10
	case ScenarioQueue:
		c.Publishers, c.InFlightBatches, c.BatchRecords, c.Shards, c.Durability = 4, 32, 64, 8, SyncOnCommit
		c.Subscribers, c.WorkersPerConsumer, c.JobsPerAck = 8, 64, 1
	case ScenarioCache:
		c.InFlightBatches, c.Shards = 1, 8
	case ScenarioCounter:
		c.InFlightBatches, c.Shards, c.KeysPerPublisher, c.PayloadBytes = 1, 8, 1000, 0
	case ScenarioWatch:
		c.Publishers, c.InFlightBatches, c.Shards, c.Subscribers = 1, 1, 1, 50
	}
	return c
}

// Validate returns an error that lists every invalid option of c, with its value and the allowed
// values. Options are named like the flags of felix bench. The buffer size of t determines the
// minimum amount of data for a run without acks.
func (c Config) Validate(t Target) error {
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	checkRange := func(name string, value, low, high int) {
		if value < low || value > high {
			addProblem("%s is %d; give a number from %d to %d", name, value, low, high)
		}
	}
	if c.RecordsPerSec < 0 || c.RecordsPerSec > maxRecordsPerSec || c.RecordsPerSec != c.RecordsPerSec {
		addProblem("rate is %v; give records per second, at most %.0f, or 0 for a closed loop", c.RecordsPerSec,
			float64(maxRecordsPerSec))
	}
	checkRange(c.Scenario.SenderNoun(), c.Publishers, 1, maxPublishers)
	if !c.NoAcks {
		checkRange("in-flight", c.InFlightBatches, 1, maxInFlightBatches)
	}
	checkRange("size", c.PayloadBytes, 0, maxBatchBytes)
	checkRange("batch", c.BatchRecords, 1, maxBatchRecords)
	if c.PayloadBytes*c.BatchRecords > maxBatchBytes {
		addProblem("batches of %d records of %d bytes do not fit into a frame; give at most %d bytes in all",
			c.BatchRecords, c.PayloadBytes, maxBatchBytes)
	}
	// minimum returns the lower limit of an option: 1 if the scenario requires it, and otherwise 0.
	minimum := func(needed bool) int { return map[bool]int{true: 1}[needed] }
	checkRange("keys", c.KeysPerPublisher, minimum(c.Scenario.UsesCache()), maxKeys)
	if c.Stream == "" {
		checkRange("shards", c.Shards, 1, maxShards)
		switch c.Durability {
		case InMemory:
		case SyncOnCommit, SyncPeriodically, NoSync:
			if c.PayloadBytes > maxDurablePayloadBytes {
				addProblem("size is %d; give at most %d bytes for a durable stream", c.PayloadBytes, maxDurablePayloadBytes)
			}
		default:
			addProblem("durability is %q; give memory, on_commit, periodic or none", c.Durability)
		}
	}
	checkRange(c.Scenario.ReceiverNoun(), c.Subscribers,
		minimum(c.Scenario == ScenarioQueue || c.Scenario == ScenarioWatch), maxSubscribers)
	if c.Scenario == ScenarioQueue {
		checkRange("workers", c.WorkersPerConsumer, 1, maxWorkers/max(c.Subscribers, 1))
		checkRange("ack-batch", c.JobsPerAck, 1, maxJobsPerAck)
		checkRange("backlog", c.BacklogJobs, 0, maxBacklogJobs)
		if c.BacklogJobs > 0 && c.RecordsPerSec > 0 {
			addProblem("rate is %v, but rate and backlog cannot be combined; remove one of them", c.RecordsPerSec)
		}
		if len(c.SubscriberCommand) > 0 {
			addProblem("consumers cannot run in a separate process, because they pace the publishers; remove the subscriber command")
		}
		if c.Durability == InMemory {
			addProblem("durability is memory, but consumer groups need a durable stream; give on_commit, periodic or none")
		}
	}
	if c.SlowSubscribers < 0 || c.SlowSubscribers > 0 && c.SlowSubscribers >= c.Subscribers {
		addProblem("slow is %d of %d subscribers; leave at least one that reads", c.SlowSubscribers, c.Subscribers)
	}
	if c.Duration < minDuration || c.Duration > maxDuration {
		addProblem("duration is %v; give %v to %v", c.Duration, minDuration, maxDuration)
	}
	if c.Warmup < 0 || c.Warmup > maxDuration {
		addProblem("warmup is %v; give 0 to %v", c.Warmup, maxDuration)
	}
	checkRange("runs", c.Runs, 1, maxRuns)
	sent, enough := c.wireBytes(c.RecordsPerSec*(c.Duration+c.Warmup).Seconds()), c.minBytesForNoAckRun(t)
	if c.NoAcks && c.RecordsPerSec > 0 && sent < enough {
		addProblem("this rate sends %.0f MB without acks, but client and network buffers hold %.0f MB, "+
			"and a valid run must send at least twice that; raise rate, duration or size", sent/1e6, enough/2e6)
	}
	return errors.Join(problems...)
}

// recordOverheadBytes is the approximate encoded size of a record, excluding its payload.
const recordOverheadBytes = 4

// wireBytes returns the approximate encoded size of n records.
func (c Config) wireBytes(n float64) float64 { return n * float64(c.PayloadBytes+recordOverheadBytes) }

// minBytesForNoAckRun returns the minimum number of bytes that a run without acks must send to be
// valid. A smaller run would mostly measure how fast buffers fill.
func (c Config) minBytesForNoAckRun(t Target) float64 {
	clients := 1
	if c.ConnectionPerPublisher {
		clients = c.Publishers
	}
	return 2 * float64(t.Info().MaxBufferedBytes) * float64(clients)
}
