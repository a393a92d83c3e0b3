package load

import (
	"errors"
	"fmt"
	"time"
)

// A Scenario is what is driven and what is waited for.
type Scenario string

const (
	Pub    Scenario = "pub"    // publishers only
	E2E    Scenario = "e2e"    // publishers and subscribers of every shard, end-to-end latency
	FanOut Scenario = "fanout" // few publishers, many subscribers

	Queue Scenario = "queue"   // publishers, and consumers of one group that share the work
	Cache Scenario = "cache"   // clients that put values, or get them
	Watch Scenario = "watch"   // clients that put values, and watchers of all changes
	Count Scenario = "counter" // clients that add to counters
)

// UsesCache reports whether requests go to a cache: each client sends one after the other.
func (s Scenario) UsesCache() bool { return s == Cache || s == Watch || s == Count }

// SenderNoun is what publishers are called here.
func (s Scenario) SenderNoun() string {
	if s.UsesCache() {
		return "clients"
	}
	return "publishers"
}

// ReceiverNoun is what subscribers are called here.
func (s Scenario) ReceiverNoun() string {
	switch s {
	case Queue:
		return "consumers"
	case Watch:
		return "watchers"
	}
	return "subscribers"
}

// Durability is the promise of the stream that a run makes for itself.
type Durability string

const (
	Memory   Durability = "memory"
	OnCommit Durability = "on_commit" // an ack means on disk
	Periodic Durability = "periodic"  // an ack means written; synced every 250 ms
	NoSync   Durability = "none"      // an ack means written
)

// Bounds of a Config. Beyond them Validate refuses.
const (
	maxPublishers  = 4096
	maxInFlight    = 4096
	maxSubscribers = 1024
	maxBatch       = 65536
	maxBatchBytes  = 15 << 20
	maxKeys        = 4096
	maxShards      = 1024
	maxWorkers     = 4096 // of all consumers
	maxAckBatch    = 1000
	maxBacklog     = 100_000_000
	maxRuns        = 100
	minDuration    = 10 * time.Millisecond
	maxDuration    = 24 * time.Hour
	maxRate        = 1e9
)

// Config is one measurement. Zero is a value like any other: begin with Defaults and change what is to differ.
type Config struct {
	Scenario Scenario `json:"scenario"`

	// Rate is the number of records due per second, all publishers together: an open loop. Zero means a closed loop,
	// in which each publisher sends as fast as its window allows.
	Rate float64 `json:"rate"`
	// Publishers send side by side.
	Publishers int `json:"publishers"`
	// InFlight is how many batches of a publisher are unanswered at most. With one the publisher waits in the call. Of a
	// queue it is how many are not worked off.
	InFlight int `json:"in_flight"`
	// Unacked publishers wait for no answer, and InFlight does not count.
	Unacked bool `json:"unacked"`
	// Size is the length of each payload in bytes. Below StampBytes there is no end-to-end latency.
	Size int `json:"size"`
	// Batch is the number of records published together.
	Batch int `json:"batch"`
	// Keys is how many keys each publisher uses in turn. Zero means records without key, all on shard 0. Counters are
	// shared by all.
	Keys int `json:"keys"`

	// Stream is an existing stream to use as it is. Without it one is made for each run, of Shards and Durability.
	Stream     string     `json:"stream"`
	Shards     int        `json:"shards"`
	Durability Durability `json:"durability"`

	// Subscribers read the whole stream, but for Slow of them, which do not read.
	Subscribers int `json:"subscribers"`
	Slow        int `json:"slow"`
	// Workers is how many jobs a consumer works on at a time.
	Workers int `json:"workers"`
	// AckBatch is how many jobs a worker takes, and acks together.
	AckBatch int `json:"ack_batch"`
	// Backlog is how many jobs are there before the consumers begin; then none are published, and the measured time
	// ends with the last job. Zero means that they are published meanwhile.
	Backlog int `json:"backlog"`
	// Get has the clients of a cache get values, which are put before the run.
	Get bool `json:"get"`

	// Duration is the measured time. Warmup comes before it.
	Duration time.Duration `json:"duration_ns"`
	Warmup   time.Duration `json:"warmup_ns"`
	// Runs is the number of runs that count. With more than one there is another before them that does not: the first
	// on a fresh process is slower.
	Runs int `json:"runs"`

	// Progress is called after each sample, from one goroutine at a time, and holds up the samples. Nil means none.
	Progress func(Progress) `json:"-"`
}

// receiverCount is how many readers there are, slow ones included.
func (c Config) receiverCount() int {
	if c.Scenario == Queue {
		return c.Subscribers * c.Workers
	}
	return c.Subscribers
}

// Defaults returns what a scenario is measured with unless somebody wants something else.
func Defaults(scenario Scenario) Config {
	c := Config{
		Scenario: scenario, Publishers: 64, InFlight: 64, Size: 256, Batch: 1, Keys: 48, Shards: 48, Durability: Memory,
		Duration: 10 * time.Second, Warmup: 2 * time.Second, Runs: 1,
	}
	switch scenario {
	case E2E:
		c.Publishers, c.InFlight, c.Subscribers = 8, 8, 1
	case FanOut:
		c.Publishers, c.InFlight, c.Batch, c.Keys, c.Shards, c.Subscribers = 1, 16, 64, 0, 1, 10
	case Queue:
		c.Publishers, c.InFlight, c.Batch, c.Shards, c.Durability = 4, 32, 64, 8, OnCommit
		c.Subscribers, c.Workers, c.AckBatch = 8, 64, 1
	case Cache:
		c.InFlight, c.Shards = 1, 8
	case Count:
		c.InFlight, c.Shards, c.Keys, c.Size = 1, 8, 1000, 0
	case Watch:
		c.Publishers, c.InFlight, c.Shards, c.Subscribers = 1, 1, 1, 50
	}
	return c
}

// Validate reports every problem of c, each in a sentence with the name of the option, its value and what to do.
// Options have the names of the flags of felix bench. The buffers of t say how much a run without acks must send.
func (c Config) Validate(t Target) error {
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	checkRange := func(name string, value, low, high int) {
		if value < low || value > high {
			addProblem("%s is %d; give a number from %d to %d", name, value, low, high)
		}
	}
	if c.Rate < 0 || c.Rate > maxRate || c.Rate != c.Rate {
		addProblem("rate is %v; give records per second, at most %.0f, or 0 for a closed loop", c.Rate, float64(maxRate))
	}
	checkRange(c.Scenario.SenderNoun(), c.Publishers, 1, maxPublishers)
	if !c.Unacked {
		checkRange("in-flight", c.InFlight, 1, maxInFlight)
	}
	checkRange("size", c.Size, 0, maxBatchBytes)
	checkRange("batch", c.Batch, 1, maxBatch)
	if c.Size*c.Batch > maxBatchBytes {
		addProblem("batches of %d records of %d bytes do not fit into a frame; give at most %d bytes in all",
			c.Batch, c.Size, maxBatchBytes)
	}
	// minimum is 1 for a scenario that is nothing without the option.
	minimum := func(needed bool) int { return map[bool]int{true: 1}[needed] }
	checkRange("keys", c.Keys, minimum(c.Scenario.UsesCache()), maxKeys)
	if c.Stream == "" {
		checkRange("shards", c.Shards, 1, maxShards)
		switch c.Durability {
		case Memory, OnCommit, Periodic, NoSync:
		default:
			addProblem("durability %q is none of memory, on_commit, periodic, none", c.Durability)
		}
	}
	checkRange(c.Scenario.ReceiverNoun(), c.Subscribers, minimum(c.Scenario == Queue || c.Scenario == Watch), maxSubscribers)
	if c.Scenario == Queue {
		checkRange("workers", c.Workers, 1, maxWorkers/max(c.Subscribers, 1))
		checkRange("ack-batch", c.AckBatch, 1, maxAckBatch)
		checkRange("backlog", c.Backlog, 0, maxBacklog)
		if c.Backlog > 0 && c.Rate > 0 {
			addProblem("rate is %v, and a backlog is published before the run; leave one of them out", c.Rate)
		}
		if c.Durability == Memory {
			addProblem("durability is memory, and groups work on durable streams; give on_commit, periodic or none")
		}
	}
	if c.Slow < 0 || c.Slow > 0 && c.Slow >= c.Subscribers {
		addProblem("slow is %d of %d subscribers; leave at least one that reads", c.Slow, c.Subscribers)
	}
	if c.Duration < minDuration || c.Duration > maxDuration {
		addProblem("duration is %v; give %v to %v", c.Duration, minDuration, maxDuration)
	}
	if c.Warmup < 0 || c.Warmup > maxDuration {
		addProblem("warmup is %v; give 0 to %v", c.Warmup, maxDuration)
	}
	checkRange("runs", c.Runs, 1, maxRuns)
	sent, enough := c.wireBytes(c.Rate*(c.Duration+c.Warmup).Seconds()), minUnackedBytes(t)
	if c.Unacked && c.Rate > 0 && sent < enough {
		addProblem("without acks %.0f MB are sent at this rate, and buffers on the way hold %.0f MB: "+
			"at least twice that says something; raise rate, duration or size", sent/1e6, enough/2e6)
	}
	return errors.Join(problems...)
}

// recordOverheadBytes is what a record takes besides its payload, about.
const recordOverheadBytes = 4

// wireBytes is what n records take on their way.
func (c Config) wireBytes(n float64) float64 { return n * float64(c.Size+recordOverheadBytes) }

// minUnackedBytes is how many bytes a run without acks must send.
func minUnackedBytes(t Target) float64 { return 2 * float64(t.Info().BufferBytes) }
