package main

import (
	"felix/perf/load"
)

// A comparison is a workload that felix and NATS both run with the same guarantee. Reports call it
// a pair.
type comparison struct {
	name                string
	label               string      // describes the workload in reports
	config              load.Config // without durations; the same for both brokers
	mode                natsMode    // how NATS provides the guarantee
	metric              metric
	requestHandlerCount int // concurrent request handlers of felix
}

// inMemoryShards is the shard count of the in-memory throughput workloads. With the default of 48, a
// short run would mostly measure page faults while the shards' buffers fill for the first time.
const inMemoryShards = 8

// allComparisons returns every workload that is run on both felix and NATS, grouped by guarantee.
func allComparisons() (all []comparison) {
	add := func(name, label string, c load.Config, mode natsMode, m metric) {
		all = append(all, comparison{name: name, label: label, config: c, mode: mode, metric: m})
	}
	// addShapes adds one comparison for each combination of record size and batch size.
	addShapes := func(name, label string, c load.Config, mode natsMode, m metric, shapes ...batchShape) {
		for _, s := range shapes {
			add(name+"-"+s.name, label+", "+s.label, s.apply(c), mode, m)
		}
	}
	c := load.DefaultConfig(load.ScenarioPublish)
	c.Shards = inMemoryShards
	c.NoAcks = true
	addShapes("core", "Publish without acks", c, modeCoreNATS, ackedRate, singleRecords, smallBatches, largeBatches)
	c.Scenario = load.ScenarioEndToEnd
	c.Subscribers = 1
	addShapes("core-read", "Publish without acks to 1 subscriber", c, modeCoreNATS, deliveredRate, largeBatches)

	c = load.DefaultConfig(load.ScenarioFanOut)
	addShapes("fanout10", "Deliver to 10 subscribers", c, modeCoreNATS, deliveredRate, largeBatches)
	c.Subscribers = 50
	addShapes("fanout50", "Deliver to 50 subscribers", c, modeCoreNATS, deliveredRate, smallBatches, largeBatches)

	// These windows saturate both brokers. Larger ones only lengthen the wait for the last ack.
	c = load.DefaultConfig(load.ScenarioPublish)
	c.InFlightBatches = 8
	memory := c
	memory.Shards = inMemoryShards
	addShapes("jetstream-memory", "Publish to memory", memory, modeMemoryStream, ackedRate,
		singleRecords, smallBatches, largeBatches)
	c.Durability = load.SyncPeriodically
	addShapes("jetstream-file", "Publish to disk, synced later", c, modeFileStream, ackedRate, smallBatches, largeBatches)
	c.InFlightBatches = 4
	c.Durability = load.SyncOnCommit
	addShapes("jetstream-sync", "Publish to disk, synced before the ack", c, modeFileStream, ackedRate,
		singleRecords, smallBatches, largeBatches)
	c.InFlightBatches = 1
	c.PayloadBytes = 1024
	add("waiting-sync-1KiB", "Publish to disk, synced before the ack, 1 KiB, one in flight per publisher",
		c, modeFileStream, ackedRate)

	lone := load.DefaultConfig(load.ScenarioPublish)
	lone.Publishers = 1
	lone.InFlightBatches = 1
	add("lone-memory", "Latency of one publish to memory", lone, modeMemoryStream, ackLatencyP50)
	c = lone
	c.Durability = load.SyncOnCommit
	add("lone-sync", "Latency of one publish, synced before the ack", c, modeFileStream, ackLatencyP50)
	lone.KeysPerPublisher = 0
	lone.Shards = 1
	all = append(all,
		comparison{"lone-request-1", "Latency of request and reply, 1 handler", lone, modeRequestReply, ackLatencyP50, 1},
		comparison{"lone-request-64", "Latency of request and reply, felix's default of 64 handlers", lone,
			modeRequestReply, ackLatencyP50, 64})

	add("queue", "Work queue on disk, 512 workers that ack each job", load.DefaultConfig(load.ScenarioQueue),
		modeWorkQueue, deliveredRate)
	c = load.DefaultConfig(load.ScenarioCache)
	c.CacheGets = true
	add("get-64", "Cache gets from memory, 64 clients", c, modeMemoryKV, ackedRate)
	c.Publishers = 1
	add("get-lone", "Latency of one cache get from memory", c, modeMemoryKV, ackLatencyP50)
	c.CacheGets = false
	c.Durability = load.SyncOnCommit
	add("put-lone-sync", "Latency of one cache put, synced before the ack", c, modeFileKV, ackLatencyP50)
	c.Publishers = 64
	add("put-64-sync", "Cache puts, synced before the ack, 64 clients", c, modeFileKV, ackedRate)
	c = load.DefaultConfig(load.ScenarioWatch)
	c.RecordsPerSec = 200
	add("watch-50", "Latency from a cache put to 50 watchers", c, modeMemoryKV, endToEndLatencyP50)

	c = lone
	c.Durability = load.SyncOnCommit
	add("cluster-lone", "Three brokers: latency of one publish, synced by a quorum", c, modeReplicatedStream, ackLatencyP50)
	c.Publishers = 64
	addShapes("cluster", "Three brokers: publish, synced by a quorum", c, modeReplicatedStream, ackedRate, singleRecords)
	c.Publishers = 16
	addShapes("cluster", "Three brokers: 16 publishers, synced by a quorum", c, modeReplicatedStream, ackedRate, largeBatches)
	return all
}

// A batchShape is a combination of record size and batch size.
type batchShape struct {
	name, label                string
	payloadBytes, batchRecords int
	inFlightBatches            int // per publisher; 0 keeps the workload's window
}

var (
	singleRecords = batchShape{"256B-1", "single 256 B records", 256, 1, 64}
	smallBatches  = batchShape{"256B-64", "batches of 64 × 256 B", 256, 64, 0}
	largeBatches  = batchShape{"4KiB-64", "batches of 64 × 4 KiB", 4096, 64, 2}
)

// apply returns c with the shape's sizes. The shape's window applies only to publish workloads.
func (s batchShape) apply(c load.Config) load.Config {
	c.PayloadBytes = s.payloadBytes
	c.BatchRecords = s.batchRecords
	if s.inFlightBatches > 0 && c.Scenario == load.ScenarioPublish {
		c.InFlightBatches = s.inFlightBatches
	}
	return c
}

// summaryComparisons names the comparisons that the report's summary shows, in their order there.
var summaryComparisons = []string{
	"jetstream-sync-256B-1", "jetstream-file-256B-64", "jetstream-memory-256B-1", "cluster-256B-1",
	"queue", "lone-sync", "fanout50-4KiB-64", "core-4KiB-64",
}
