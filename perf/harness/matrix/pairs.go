package main

import (
	"felix/perf/load"
)

// A comparison is a workload that felix and NATS both run with the same guarantee. Reports call it
// a pair.
type comparison struct {
	name                string
	guarantee           string      // description for the report
	config              load.Config // without durations; the same for both brokers
	mode                natsMode    // how NATS provides the guarantee
	metric              metric
	requestHandlerCount int // concurrent request handlers of felix
}

// A metric selects the measurement, such as throughput or median latency, by which benchmark runs
// are compared.
type metric struct {
	unit          string // appended to the number
	lowerIsBetter bool
	extractValue  func(f *load.Metrics) *float64
}

var (
	ackedRate     = metric{"/s", false, func(f *load.Metrics) *float64 { return &f.AckedPerSec }}
	deliveredRate = metric{"/s", false, func(f *load.Metrics) *float64 { return f.DeliveredPerSec }}
	ackLatencyP50 = metric{" us", true, func(f *load.Metrics) *float64 {
		if f.AckLatency == nil {
			return nil
		}
		return &f.AckLatency.P50
	}}
	endToEndLatencyP50 = metric{" us", true, func(f *load.Metrics) *float64 {
		if f.UncorrectedEndToEndLatency == nil {
			return nil
		}
		return &f.UncorrectedEndToEndLatency.P50
	}}
	jobAckLatencyP50 = metric{" us", true, func(f *load.Metrics) *float64 {
		if f.JobAckLatency == nil {
			return nil
		}
		return &f.JobAckLatency.P50
	}}
)

// allComparisons returns every workload that is run on both felix and NATS, grouped by guarantee.
func allComparisons() (all []comparison) {
	shapes := []struct {
		name        string
		size, batch int
	}{{"256B-1", 256, 1}, {"256B-64", 256, 64}, {"4KiB-64", 4096, 64}}
	// add adds one pair for each of shapes[first:].
	add := func(first int, name, guarantee string, m natsMode, f metric, c load.Config) {
		for _, s := range shapes[first:] {
			c := c
			c.PayloadBytes, c.BatchRecords = s.size, s.batch
			if c.BatchRecords == 1 && c.Scenario == load.ScenarioPublish {
				c.InFlightBatches = 64
			}
			all = append(all, comparison{name + "-" + s.name, guarantee, c, m, f, 0})
		}
	}
	c := load.DefaultConfig(load.ScenarioPublish)
	c.NoAcks = true
	add(0, "core", "fire and forget, in memory", modeCoreNATS, ackedRate, c)
	c.Scenario, c.Subscribers = load.ScenarioEndToEnd, 1
	add(1, "core-read", "fire and forget, one subscriber gets everything", modeCoreNATS, deliveredRate, c)

	// With the default window and batches of 64, NATS would have 262,144 records in flight and,
	// with an fsync per record, need 26 s to acknowledge the last. These smaller windows still
	// saturate both brokers.
	c = load.DefaultConfig(load.ScenarioPublish)
	c.InFlightBatches = 16
	add(0, "jetstream-memory", "acked, in memory", modeMemoryStream, ackedRate, c)
	c.InFlightBatches, c.Durability = 4, load.SyncOnCommit
	add(0, "jetstream-sync", "acked, each on disk", modeFileStream, ackedRate, c)
	c.InFlightBatches, c.Durability = 16, load.SyncPeriodically
	add(0, "jetstream-file", "acked, synced later", modeFileStream, ackedRate, c)

	c = load.DefaultConfig(load.ScenarioPublish)
	c.PayloadBytes, c.InFlightBatches, c.Durability = 1024, 1, load.SyncOnCommit
	all = append(all, comparison{"waiting-sync-1KiB", "acked, each on disk, one in flight each", c, modeFileStream, ackedRate, 0})
	c = load.DefaultConfig(load.ScenarioPublish)
	c.Publishers, c.InFlightBatches = 1, 1
	all = append(all, comparison{"lone-memory", "one at a time, acked, in memory", c, modeMemoryStream, ackLatencyP50, 0})
	c.Durability = load.SyncOnCommit
	all = append(all, comparison{"lone-sync", "one at a time, acked, on disk", c, modeFileStream, ackLatencyP50, 0})
	c.Durability, c.KeysPerPublisher, c.Shards = load.InMemory, 0, 1
	all = append(all,
		comparison{"lone-request-1", "request and reply, one handler", c, modeRequestReply, ackLatencyP50, 1},
		comparison{"lone-request-64", "request and reply, felix with 64 handlers, as by default", c,
			modeRequestReply, ackLatencyP50, 64})

	c = load.DefaultConfig(load.ScenarioFanOut)
	add(1, "fanout10", "in memory, 10 subscribers get everything", modeCoreNATS, deliveredRate, c)
	c.Subscribers = 50
	add(1, "fanout50", "in memory, 50 subscribers get everything", modeCoreNATS, deliveredRate, c)

	c = load.DefaultConfig(load.ScenarioQueue)
	all = append(all,
		comparison{"queue-acks-answered", "work queue, each ack on disk and confirmed", c, modeQueueDoubleAck, deliveredRate, 0},
		comparison{"queue-acks-sent", "work queue, each ack on disk and confirmed; NATS only sends it", c,
			modeQueuePlainAck, deliveredRate, 0})
	c = load.DefaultConfig(load.ScenarioCache)
	c.CacheGets = true
	all = append(all, comparison{"get-64", "64 clients get values", c, modeMemoryKV, ackedRate, 0})
	c.Publishers = 1
	all = append(all, comparison{"get-lone", "one client gets values", c, modeMemoryKV, ackLatencyP50, 0})
	c.CacheGets, c.Durability = false, load.SyncOnCommit
	all = append(all, comparison{"put-lone-sync", "one client puts values, each on disk", c, modeFileKV, ackLatencyP50, 0})
	c.Publishers = 64
	all = append(all, comparison{"put-64-sync", "64 clients put values, each on disk", c, modeFileKV, ackedRate, 0})
	c = load.DefaultConfig(load.ScenarioWatch)
	c.RecordsPerSec = 200
	return append(all, comparison{"watch-50", "50 watchers get every change", c, modeMemoryKV, endToEndLatencyP50, 0})
}

// readmeLabelsByComparison maps the name of each comparison that README.md shows to its label in
// README.md.
var readmeLabelsByComparison = map[string]string{
	"core-4KiB-64":            "no acks, in memory, batches of 64 x 4 KiB",
	"fanout50-4KiB-64":        "50 subscribers, in memory, batches of 64 x 4 KiB",
	"lone-sync":               "one publish at a time, each on disk",
	"jetstream-memory-256B-1": "64 publishers, acked in memory",
	"jetstream-sync-256B-1":   "64 publishers, acked, each on disk",
}
