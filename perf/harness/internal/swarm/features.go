package swarm

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
)

// A feature is something that a trial either uses or omits. A feature without settings and without an
// application changes the behaviour of other code, which looks it up with plan.has.
type feature struct {
	name    string
	summary string
	// chance is the probability that a plan has the feature. Zero means the share that the seed has drawn.
	chance float64
	// drawnWith names a feature that needs this one. A seed that draws that feature also draws this one.
	drawnWith string
	// settings returns values for the broker's settings, by key.
	settings func(random) settings
	// At most one of the following applications is set. The trial starts it under the feature's name.
	publisher func(*app) // publishes records to a stream
	writer    func(*app) // any other application that ends with the activity phase
	reader    func(*app) // reads a stream up to its end markers
}

type settings map[string]any

// flags returns the arguments of felixd. It combines the keys "SETTING: NAME" of each mapping.
func (s settings) flags() (flags []string) {
	previous := ""
	for _, key := range slices.Sorted(maps.Keys(s)) {
		setting, name, isEntry := strings.Cut(key, ": ")
		value := fmt.Sprint(s[key])
		if isEntry {
			value = name + "=" + value
		}
		if setting == previous {
			flags[len(flags)-1] += "," + value
		} else {
			flags = append(flags, "--"+strings.ReplaceAll(setting, "_", "-")+"="+value)
		}
		previous = setting
	}
	return flags
}

func isFeature(name string) bool {
	return slices.ContainsFunc(features, func(f feature) bool { return f.name == name })
}

// PrintFeatures writes a line for each feature.
func PrintFeatures(w io.Writer) {
	for _, f := range features {
		fmt.Fprintf(w, "%-22s %s\n", f.name, f.summary)
	}
}

// features is assigned by init, because the applications refer to it.
var features []feature

func init() {
	features = slices.Concat(deploymentFeatures, recordFeatures, applicationFeatures, backgroundFeatures)
}

var deploymentFeatures = []feature{
	{name: "cluster", summary: "three brokers instead of one", chance: 0.27},
	{name: "zones", summary: "the brokers and clients of a cluster are in three zones", chance: 0.5},
	{name: "quic", summary: "most Go clients use QUIC instead of TCP"},
	{name: "api-keys", summary: "clients authenticate with an API key", settings: func(random) settings {
		return settings{"auth": "tokens"}
	}},
	{name: "passwords", summary: "with api-keys, Go and HTTP clients log in as a user", chance: 0.6},
	{name: "identity-quota", summary: "with api-keys, the byte rates of that user are limited", chance: 0.5},
	{name: "pinned", summary: "cores are pinned to CPUs", settings: func(r random) settings {
		return settings{"core_shards": min(pick(r, 1, 2, 2), allowedCPUs()), "core_spin_us": pick(r, 0, 0, 20)}
	}},
	{name: "one-listener", summary: "all clients use one port", settings: func(random) settings {
		return settings{"listeners": 1}
	}},
	{name: "blocking-io", summary: "the log does not use io_uring", settings: func(random) settings {
		return settings{"storage_backend": "sync"}
	}},
	{name: "late-fsync", summary: "acks do not wait for the disk", settings: func(r random) settings {
		return settings{"fsync_mode": pick(r, "periodic", "none")}
	}},
	{name: "commit-delay", summary: "commit groups stay open longer", chance: 0.15, settings: func(r random) settings {
		return settings{"commit_delay_ms": pick(r, 1, 3)}
	}},
	{name: "small-rings", summary: "most reads come from the log", settings: func(r random) settings {
		return settings{"replay_ring_max_bytes": pick(r, "64KiB", "256KiB", "1MiB")}
	}},
	{name: "small-segments", summary: "the log has many files", chance: 0.7, settings: func(r random) settings {
		return settings{"segment_bytes": pick(r, "1MiB", "2MiB", "8MiB"), "index_cache_bytes": pick(r, "64KiB", "4MiB")}
	}},
	{name: "fast-scrub", summary: "the scrubber reads the log all the time", settings: func(r random) settings {
		return settings{"scrub_interval": 1, "scrub_bytes_per_sec": pick(r, "1MiB", "64MiB")}
	}},
	{name: "small-budget", summary: "the memory budget is near its minimum", settings: func(r random) settings {
		return settings{"memory_budget": pick(r, "128MiB", "192MiB")}
	}},
	{name: "small-frames", summary: "the largest frame and record are small", chance: 0.2},
	{name: "small-windows", summary: "flow control windows are small", settings: func(r random) settings {
		return settings{"max_stream_window": pick(r, "64KiB", "1MiB"), "max_conn_window": pick(r, "4MiB", "16MiB")}
	}},
	{name: "few-slots", summary: "publishes queue for slots", settings: func(r random) settings {
		return settings{"pub_queue_depth": pick(r, 1, 4, 16), "publish_window": pick(r, 2, 16, 256)}
	}},
	{name: "short-queues", summary: "subscriber queues and frames are short", settings: func(r random) settings {
		return settings{
			"subscriber_queue_capacity": pick(r, 1, 2, 8), "max_records_per_read": pick(r, 7, 100),
			"event_batch_max_events": pick(r, 1, 3, 1000), "event_batch_max_bytes": pick(r, "1KiB", "128KiB"),
		}
	}},
	{name: "small-groups", summary: "groups hold few records", settings: func(r random) settings {
		return settings{
			"group_max_in_flight": pick(r, 8, 64), "group_max_deferred": pick(r, 64, 1024),
			"group_max_key_backlog": pick(r, 16, 256),
		}
	}},
	{name: "small-cleaner", summary: "the keys of a compacted stream exceed the memory",
		settings: func(random) settings {
			return settings{"cleaner_memory_bytes": "1MiB"}
		}},
	{name: "slow-cleaner", summary: "passes over compacted streams last longer", settings: func(random) settings {
		return settings{"cleaner_bytes_per_sec": "32MiB"}
	}},
	{name: "quotas", summary: "the tenant's publish rate is limited", chance: 0.15, settings: func(r random) settings {
		return settings{
			"tenant_quota: publish-bytes": pick(r, "8MiB", "32MiB"), "tenant_publish_burst_ms": pick(r, 50, 1000),
			"tenant_quota: publish-records": pick(r, 2000, 20_000),
		}
	}},
}

var recordFeatures = []feature{
	{name: "several-streams", summary: "three durable streams instead of one"},
	{name: "many-shards", summary: "streams have up to 16 shards instead of 1 or 2", chance: 0.5},
	{name: "in-memory", summary: "a further stream is in memory"},
	{name: "stream-compression", summary: "durable streams have a compression setting", chance: 0.4},
	{name: "compacted-streams", summary: "up to two durable streams are compacted by key", chance: 0.3},
	{name: "tiered-streams", summary: "the other durable streams keep few records on disk", chance: 0.2},
	{name: "backlog", summary: "much of the data is published before the readers start", chance: 0.5},
	{name: "tiny-records", summary: "some records have 0 to 16 bytes"},
	{name: "mixed-sizes", summary: "some records have between 1 and 256 KiB", chance: 0.6},
	{name: "threshold-sizes", summary: "some records are close to a size that the code mentions", chance: 0.5},
	{name: "maximum-size", summary: "a few records are close to the largest frame", chance: 0.15},
	{name: "batches", summary: "publishes have up to 500 records"},
	{name: "keys", summary: "records have keys of up to 32 KiB", chance: 0.5},
	{name: "headers", summary: "records have headers of up to 16 KiB, and timestamps"},
	{name: "large-attributes", summary: "a few keys and headers from Go and Kafka clients exceed 64 KiB"},
	{name: "go-compression", summary: "Go publishers switch between all codecs and none", chance: 0.5},
	{name: "nulls", summary: "some values and header values are null"},
	{name: "message-ids", summary: "messages have IDs, and some are published twice"},
	{name: "delays", summary: "some records are delayed for groups"},
}

var applicationFeatures = []feature{
	{name: "blocking-publish", summary: "Go: publishes that wait for their ack", publisher: publishBlocking},
	{name: "async-publish", summary: "Go: pipelined publishes", publisher: publishAsync},
	{name: "weak-publish", summary: "Go: AtLeastOnce, AtMostOnce or NoAck", publisher: publishWeakly},
	{name: "publish-if", summary: "Go: conditional publishes", publisher: publishConditionally},
	{name: "commits", summary: "Go: events with keyed state", publisher: commitEvents},
	{name: "kafka-producer", summary: "franz-go with all codecs in turn", publisher: produceWithKafka, chance: 0.6},
	{name: "go-transactions", summary: "Go: transactions over all durable streams", publisher: transactWithGo, chance: 0.25},
	{name: "kafka-transactions", summary: "franz-go: commits and aborts", publisher: transactWithKafka, chance: 0.25},
	{name: "rest-publish", summary: "publishes over HTTP", publisher: publishWithREST},
	{name: "cli-publish", summary: "felix pub", publisher: publishWithCLI, chance: 0.1},
	{name: "python-publish", summary: "the published Python client", publisher: publishWithPython, chance: 0.2},

	{name: "subscriber", summary: "Go: a subscription that resumes at its cursor", reader: subscribe},
	{name: "fan-out", summary: "Go: 6 to 12 subscriptions to one shard", reader: subscribeMany, chance: 0.2},
	{name: "named-subscriber", summary: "Go: a named subscription", reader: subscribeByName},
	{name: "pattern-subscriber", summary: "Go: one subscription to all streams", reader: subscribeByPattern},
	{name: "page-reader", summary: "Go: ReadPage and OffsetForTime", reader: readPages},
	{name: "worker-pool", summary: "Go: a group with Group.Run", reader: runWorkerPools, chance: 0.5,
		drawnWith: "transactional-acks"},
	{name: "consumer", summary: "Go: a group with Group.Messages", reader: runConsumers},
	{name: "kafka-consumer", summary: "franz-go without a group", reader: consumeWithKafka},
	{name: "kafka-classic-group", summary: "franz-go in a classic group", reader: consumeInClassicGroup},
	{name: "kafka-848-group", summary: "franz-go in a KIP-848 group", reader: consumeInKIP848Group, chance: 0.2},
	{name: shareFeature, summary: "franz-go in a share group, beside Go", reader: runShareConsumers, chance: 0.3},
	{name: "time-searches", summary: "franz-go: ListOffsets by timestamp", reader: searchByTime},
	{name: "rest-reader", summary: "pages of records over HTTP", reader: readWithREST, chance: 0.2},
	{name: "http-worker", summary: "HTTP: claims of a group, beside Go", reader: runHTTPWorkers, chance: 0.2},
	{name: "cli-subscriber", summary: "felix sub", reader: subscribeWithCLI, chance: 0.1},
	{name: "python-subscriber", summary: "the published Python client", reader: subscribeWithPython, chance: 0.2},
	{name: "python-worker", summary: "Python: polls of a group", reader: workWithPython, chance: 0.25},

	{name: "cache", summary: "Go: values, conditional writes and counters", writer: useCache},
	{name: "cache-watch", summary: "the cache's application also watches its keys"},
	{name: "long-cache-keys", summary: "the cache's keys have up to 32 KiB", chance: 0.6},
	{name: "contended-cache", summary: "Go: clients put and get the same keys", writer: contendForKeys, chance: 0.15},
	{name: "http-cache", summary: "the applications of both caches also use HTTP", chance: 0.5},
	{name: "request-reply", summary: "Go: Request and Serve", writer: requestAndServe},

	{name: "shared-client", summary: "all Go applications use one client"},
	{name: "late-readers", summary: "readers start during the activity"},
	{name: "slow-readers", summary: "readers pause, so that they lag"},
	{name: "interruptions", summary: "readers are cancelled or closed, and start again", chance: 0.5},
	{name: "key-order", summary: "Go groups are ordered by key"},
	{name: "failing-jobs", summary: "attempts fail, and dead letters are redriven or discarded", chance: 0.5},
	{name: "transactional-acks", summary: "Go groups finish some jobs in transactions", chance: 0.25},
	{name: "abandoned-transactions", summary: "producers leave transactions unfinished", chance: 0.5},
	{name: "seeks", summary: "Go groups return to their first record", chance: 0.15},
}

var backgroundFeatures = []feature{
	{name: "long-retention", summary: "retention is checked, but deletes nothing", settings: func(random) settings {
		return settings{"retention_seconds": 7 * 24 * 3600, "retention_bytes": "10GiB"}
	}},
	{name: "short-offset-retention", summary: "Kafka offsets are old after 1 s", settings: func(random) settings {
		return settings{"kafka_groups: retention_seconds": 1}
	}},
	{name: "retention-by-size", summary: "shards keep about 1 MiB", chance: 0.15},
	{name: "retention-by-age", summary: "shards keep 1 or 2 seconds", chance: 0.1},
	{name: "retention-by-group", summary: "shards keep what the worker pool has not settled", chance: 0.15},
	{name: "trims", summary: "old records are deleted on request", writer: trimStreams, chance: 0.15},
	{name: "log-append-time", summary: "streams change their timestamp type", writer: switchTimestampTypes},
	{name: "compression-changes", summary: "streams change their compression setting", writer: changeCompression},
	{name: "policy-changes", summary: "a stream's compaction by key is turned off and on", writer: switchPolicies},
	{name: "growth", summary: "streams get more shards", writer: growStreams},
	{name: "moves", summary: "shards move between lanes", writer: moveShards},
	{name: "leader-changes", summary: "lanes of a cluster change their leader", writer: moveLeaders},
	{name: "degraded-broker", summary: "a broker of a cluster pauses repeatedly", writer: degradeBroker, chance: 0.2},
	{name: "compaction", summary: "passes over logs, changelogs and keys are forced", writer: purgeStorage},
	{name: "backups", summary: "a backup is taken, restored and audited", writer: backUp, chance: 0.15},
	{name: "continuous-backup", summary: "a restore point is restored and audited", writer: restoreFromStore, chance: 0.1},
	{name: "store-faults", summary: "requests to the object store fail or hang", writer: disturbStore, chance: 0.5},
	{name: "restarts", summary: "a broker is drained and started again", writer: restartBroker, chance: 0.2},
	{name: "kills", summary: "a restart kills the broker instead of draining it"},
	{name: "monitoring", summary: "status, metrics and lists are requested", writer: monitor},
	{name: "connection-lists", summary: "the connections of all brokers are listed", writer: listConnections},
	{name: "short-lived-streams", summary: "streams are deleted while they are in use", writer: churnStreams},
	{name: "recreated-topics", summary: "topics are replaced under franz-go", writer: withPrivateStreams(recreateTopic)},
	{name: "purges", summary: "streams are cleared under a Go consumer", writer: withPrivateStreams(clearUnderConsumer)},
}
