package main

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/perf/harness/internal/kafkaproc"
	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

var (
	recorder  = results.DefineFlags()
	kafkaLib  = flag.String("kafka-lib", "", "sustained: `directory` with the jars of Apache Kafka")
	steadyFor = flag.Duration("steady", time.Minute,
		"sustained: measured time of a steady row; the other rows take fixed fractions of it")
	retention = flag.Duration("retention", 10*time.Second,
		"sustained: maximum age of the records of a steady row, and the length of its warm-up")
	jvmWarmup = flag.Duration("jvm-warmup", 30*time.Second, "sustained: unmeasured load on new JVMs, per broker")
	loadScale = flag.Float64("scale", 1, "sustained: factor for all rates and for the cold reader's backlog")
)

// These constants shape the load of every sustained row.
const (
	sustainedRecordBytes  = 1024
	sustainedBatchRecords = 10   // records that are due at the same time
	sustainedWindow       = 2048 // unacknowledged batches, 20 MiB; further batches wait and become late
)

// A sustainedRow is a workload of the sustained scenario.
type sustainedRow struct {
	name, label         string
	brokers, partitions int
	recordsPerSec       float64 // 0 means as fast as possible and without a consumer
	warmup, duration    time.Duration
	retention           time.Duration // 0 keeps all records
	compressible        bool
	backlogBatches      int // if positive, a cold reader reads this backlog, and the run ends with it
}

func sustainedRows() (rows []sustainedRow) {
	// add appends a row. The pointer is valid until the next call.
	add := func(name, label string, rate float64, duration time.Duration) *sustainedRow {
		rate *= *loadScale
		if rate > 0 {
			label += fmt.Sprintf(", %.4g k/s", rate/1e3)
		}
		rows = append(rows, sustainedRow{name: name, label: label, brokers: 1, partitions: 48,
			recordsPerSec: rate, warmup: time.Second, duration: duration})
		return &rows[len(rows)-1]
	}
	addSteady := func(name, label string, brokers int, rate float64) *sustainedRow {
		row := add(name, label, rate, *steadyFor)
		row.brokers = brokers
		row.retention = *retention
		row.warmup = *retention
		row.label += fmt.Sprintf(", kept for %.0f s", retention.Seconds())
		return row
	}
	add("zstd", "JSON logs", 40_000, *steadyFor/12).compressible = true
	add("growing", "A growing log", 20_000, *steadyFor/3)
	addSteady("steady/1/random", "One broker, random data", 1, 20_000)
	addSteady("steady/1/json", "One broker, JSON logs", 1, 20_000).compressible = true
	addSteady("steady/3/random", "Three brokers, random data", 3, 10_000)
	addSteady("steady/3/json", "Three brokers, JSON logs", 3, 10_000).compressible = true
	for _, thousands := range []float64{10, 40, 80, 160} {
		add(fmt.Sprintf("curve/%03.0f", thousands), "One broker", thousands*1e3, *steadyFor/15)
	}
	add("cold", "Live traffic", 10_000, time.Minute).backlogBatches = max(int(100_000**loadScale), 1)
	add("no-consumer", "No consumer", 0, *steadyFor/3)
	add("partitions", "1,000 partitions", 20_000, *steadyFor/6).partitions = 1000
	return rows
}

func (row sustainedRow) config(publishers int) load.Config {
	c := load.DefaultConfig(load.ScenarioEndToEnd)
	c.RecordsPerSec = row.recordsPerSec
	c.Publishers = publishers
	c.KeysPerPublisher = 0
	c.InFlightBatches = sustainedWindow / publishers
	c.PayloadBytes = sustainedRecordBytes
	c.BatchRecords = sustainedBatchRecords
	c.Warmup = row.warmup
	c.Duration = row.duration
	c.MeasureTotals = true
	if row.recordsPerSec == 0 {
		c.Subscribers = 0
	}
	return c
}

// selectRows returns the rows for a number of brokers that -only selects, as "ROW@SYSTEM".
func selectRows(system string, brokers int) []sustainedRow {
	return slices.DeleteFunc(sustainedRows(), func(row sustainedRow) bool {
		impossible := system == "felix-nosync" && brokers > 1 || // a cluster always syncs
			strings.HasPrefix(system, "nats") && row.name == "partitions"
		return impossible || row.brokers != brokers || !opts.workloadFilter.MatchString(row.name+"@"+system)
	})
}

// A deployment is a set of running brokers of one product.
type deployment struct {
	pids    []int
	dataDir string
	felix   []*load.Process // nil for other products
	note    string
	// createTopic creates a topic, which is deleted when the scenario ends.
	createTopic func(*scenario.Run, sustainedRow) *benchTopic
}

// measureSustained runs the selected rows. Only one product runs at a time. felix and NATS start anew
// for each row, whereas Kafka's rows share their brokers so that the JVMs stay warm.
func measureSustained(sc *scenario.Run) {
	if *loadScale <= 0 || *retention < time.Second || *steadyFor < time.Second || *jvmWarmup < time.Second {
		sc.Fatalf("-scale must be positive, and -retention, -steady and -jvm-warmup must be at least 1s")
	}
	selected := 0
	for _, product := range []func(*scenario.Run, int) int{sustainFelix, sustainKafka, sustainNATS} {
		for _, brokers := range []int{1, 3} {
			selected += product(sc, brokers)
		}
	}
	if selected == 0 {
		sc.Fatalf("no row matches -only %q; an example of a name is steady/1/random@felix", opts.workloadFilter)
	}
}

// recordRow measures a row and saves its result. A failure is saved too, so that the report does not
// show an earlier result in its place.
func recordRow(sc *scenario.Run, row sustainedRow, system string, deploy func(*scenario.Run) deployment) {
	sc.Must(context.Cause(sc.Context()))
	result := results.Result{Problem: "the run failed"}
	sc.RunInSubscope(func(sc *scenario.Run) {
		var valid bool
		result, valid = deploy(sc).measure(sc, row, row.name+"@"+system)
		if !valid {
			sc.Errorf("%s on %s: %s", row.name, system, result.Problem)
		}
	})
	sc.Must(context.Cause(sc.Context()))
	result.Row, result.Label, result.System = row.name, row.label, system
	recorder.Append(sc, result)
}

// startBrokers starts processes with the given function, and kills them when the scenario ends.
func startBrokers(sc *scenario.Run, config load.ProcessConfig, brokers int,
	start func(*load.Cluster) error) (*load.Cluster, deployment) {
	d := deployment{dataDir: sc.TempDir()}
	config.DataDir = d.dataDir
	cluster, err := load.NewCluster(config, brokers)
	sc.Must(err)
	sc.Cleanup(func() { sc.Must(cluster.Close()) })
	sc.Must(start(cluster))
	for _, broker := range cluster.Brokers {
		d.pids = append(d.pids, broker.PID)
	}
	return cluster, d
}

// startFelix starts a standalone broker or a cluster.
func startFelix(sc *scenario.Run, brokers int, args ...string) (*load.Cluster, deployment) {
	setup := setupThreeNodes
	if brokers == 1 {
		setup = setupStandalone
	}
	config := load.ProcessConfig{Command: []string{sc.Executable("felixd")}, Args: args}
	return startBrokers(sc, config, brokers, func(cluster *load.Cluster) error {
		_, err := setup(sc.Context(), cluster)
		return err
	})
}

// sustainFelix measures the selected rows on felix, and returns their number.
func sustainFelix(sc *scenario.Run, brokers int) (selected int) {
	for _, system := range []string{"felix", "felix-nosync"} {
		for _, row := range selectRows(system, brokers) {
			selected++
			recordRow(sc, row, system, func(sc *scenario.Run) deployment {
				file, config := kafkaproc.WriteCertificate(sc)
				args := []string{"--kafka-listen", "127.0.0.1:0", "--tls-cert", file, "--tls-key", file}
				if system == "felix-nosync" {
					args = append(args, "--fsync-mode", "none")
				}
				cluster, d := startFelix(sc, brokers, args...)
				d.felix = cluster.Brokers
				d.createTopic = kafkaEndpoint{cluster.Brokers[0].Kafka, config, system == "felix"}.createTopic
				return d
			})
		}
	}
	return selected
}

// sustainKafka measures the selected rows on Kafka, and returns their number.
func sustainKafka(sc *scenario.Run, brokers int) (selected int) {
	rows := slices.Concat(selectRows("kafka-fsync", brokers), selectRows("kafka", brokers))
	if len(rows) == 0 {
		return 0
	}
	sc.RunInSubscope(func(sc *scenario.Run) {
		cluster := kafkaproc.Start(sc, *kafkaLib, brokers)
		deploy := func(fsync bool) deployment {
			endpoint := kafkaEndpoint{cluster.Addrs[0], cluster.TLS, fsync}
			return deployment{pids: cluster.PIDs, dataDir: cluster.DataDir, createTopic: endpoint.createTopic}
		}
		sc.RunInSubscope(func(sc *scenario.Run) {
			deploy(false).measure(sc, sustainedRow{brokers: brokers, partitions: 12, compressible: rows[0].compressible,
				recordsPerSec: 20_000 * *loadScale / float64(brokers),
				duration:      *jvmWarmup * time.Duration(brokers)}, "")
		})
		for _, row := range sustainedRows() {
			for _, system := range []string{"kafka", "kafka-fsync"} {
				if slices.Contains(selectRows(system, brokers), row) {
					recordRow(sc, row, system, func(*scenario.Run) deployment { return deploy(system == "kafka-fsync") })
				}
			}
		}
	})
	return len(rows)
}
