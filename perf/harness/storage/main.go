package main

import (
	"cmp"
	"flag"
	"os"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/harness/internal/stores"
)

const (
	kiB = 1 << 10
	miB = 1 << 20
	giB = 1 << 30
)

var (
	scale         = flag.Float64("scale", 1, "factor for the amount of data, except in full-disk and large")
	largeLogGB    = flag.Float64("large-gb", 20, "large: size of the log in GB")
	largeMemoryGB = flag.Float64("large-memory-gb", 2, "large: limit of the broker's memory and page cache in GB")
	storeOverride = flag.String("store", "", "bucket/: use seaweedfs, azurite or memory instead of the scenario's server")
)

// startObjectStore starts a server of the given kind, unless -store names another kind.
func (r *run) startObjectStore(kind stores.Kind) *stores.Store {
	return stores.Start(r.Run, cmp.Or(stores.Kind(*storeOverride), kind))
}

// scaled returns n multiplied by -scale, and at least 1.
func scaled(n int64) int64 { return max(int64(float64(n)**scale), 1) }

func main() {
	row := func(name, summary string, measure func(*run)) scenario.Scenario {
		return scenario.Scenario{Name: name, Summary: summary, Run: wrap(measure)}
	}
	large := row("large", "several of the rows on a log that is ten times the page cache", runLarge)
	large.OnlyIfNamed = true
	defrag := row("defrag", "bytes read by defragmentation, and its effect on another stream", runDefrag)
	defrag.KnownMisses = map[string]string{
		latencyTarget: "a sync of the log waits for the defragmenter's current step on the disk",
	}
	uploadLatency := row("bucket/latency", "publish latency during uploads, and while the store hangs", runUploadLatency)
	uploadLatency.KnownMisses = map[string]string{
		latencyTarget: "on two CPUs, the uploads share a processor with the connections",
	}
	os.Exit(scenario.Program{
		Name: "storage",
		Description: "Storage measures the bytes that a broker reads, writes and keeps on disk, and prints a table\n" +
			"that compares them with their targets. A missed target fails its scenario unless it is a known miss.",
		ScenarioTimeout: 15 * time.Minute,
		TableHeader:     scenario.TargetColumns,
		Scenarios: []scenario.Scenario{
			row("replay/sparse", "cold replay of shards that are 1 % and 0.1 % of their lane", runSparseReplay),
			row("replay/all", "replay of all 48 shards of a lane", runFullReplay),
			row("backup/1", "backup and new replica of 105 MB in 1 shard", backupAndReplica(1)),
			row("backup/64", "the same in 64 shards", backupAndReplica(64)),
			row("backup/1024", "the same in 1,024 shards", backupAndReplica(1024)),
			row("restart", "restart after SIGKILL with 10,000 recently written shards", runRestart),
			defrag,
			row("delete", "disk usage after deleting 86 % of a lane", runDelete),
			row("retention", "disk usage of short retention beside a stream that is kept", runRetention),
			row("full-disk", "publishes resume after deleting a stream on a full disk", runFullDisk),
			row("point-read", "cold read of one cache value and of one retried job", runPointReads),
			row("index", "heap and lock hold time of the index of a 1 TiB lane", runIndex),
			row("keys/updates", "size of a compacted stream after 10 million updates of 100,000 keys", runKeyUpdates),
			row("keys/distinct", "compaction of 20 million distinct keys with 64 MiB", runDistinctKeys),
			row("keys/writes", "bytes that compaction by key writes on each of three replicas", runKeyWrites),
			row("keys/latency", "effect of compaction by key on another stream", runKeyLatency),
			row("bucket/contract", "the test of the storage backends, against S3 and Azure Blob Storage", runContractTest),
			row("bucket/erase-s3", "restore of a loaded cluster from S3 after the loss of all disks", eraseAllDisks(stores.SeaweedFS)),
			row("bucket/erase-azure", "the same with Azure Blob Storage", eraseAllDisks(stores.Azurite)),
			row("bucket/small-disk", "5 GB through a disk of 1 GiB", runSmallDisk),
			uploadLatency,
			row("bucket/read", "one reader of tiered records, with 50 ms per request", runRemoteRead),
			row("bucket/uploads", "number of uploads for the backup of 10,000 shards", runUploadCount),
			row("bucket/replace", "bytes copied to a new broker if 95 % of the data is tiered", runReplaceTiered),
			large,
		},
	}.Main())
}
