package main

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/perf/harness/internal/results"
	"felix/perf/load"
)

var (
	steadyFor = flag.Duration("steady", time.Minute,
		"sustained: measured time of a steady row; the other rows take fixed fractions of it")
	retention = flag.Duration("retention", 10*time.Second,
		"sustained: maximum age of the records of a steady row, and the length of its warm-up")
	loadScale = flag.Float64("scale", 1, "sustained: factor for all rates and for the cold reader's backlog")
)

// sustainedJVMWarmup returns the unmeasured load on new JVMs, per broker.
func sustainedJVMWarmup() time.Duration { return cmp.Or(*jvmWarmup, 30*time.Second) }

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
func (r run) selectRows(system string, brokers int) []sustainedRow {
	return slices.DeleteFunc(sustainedRows(), func(row sustainedRow) bool {
		impossible := system == "felix-nosync" && brokers > 1 || // a cluster always syncs
			strings.HasPrefix(system, "nats") && row.name == "partitions"
		return impossible || row.brokers != brokers || !r.selects(row.name+"@"+system)
	})
}

// A sustainedSystem is a deployment together with the way in which a row uses it.
type sustainedSystem struct {
	deployment
	note string
	// createTopic creates a topic, which is deleted when the scope ends.
	createTopic func(run, sustainedRow) *benchTopic
}

// overKafka returns the system that uses the Kafka protocol.
func (d deployment) overKafka(fsync bool) sustainedSystem {
	return sustainedSystem{deployment: d, createTopic: func(r run, row sustainedRow) *benchTopic {
		return d.newKafkaTopic(r, row, fsync)
	}}
}

// measureSustained runs the selected rows. Only one product runs at a time. felix and NATS start anew
// for each row, whereas Kafka's rows share their brokers so that the JVMs stay warm.
func measureSustained(r run) {
	if *loadScale <= 0 || min(*retention, *steadyFor, sustainedJVMWarmup()) < time.Second {
		r.Fatalf("-scale must be positive, and -retention, -steady and -jvm-warmup must be at least 1s")
	}
	for _, product := range []func(run, int){sustainFelix, sustainKafka, sustainNATS} {
		product(r, 1)
		product(r, 3)
	}
}

// recordRow measures a row and saves its result. A failure is saved too, so that the report does not
// show an earlier result in its place.
func recordRow(r run, row sustainedRow, system string, deploy func(run) sustainedSystem) {
	r.Must(context.Cause(r.Context()))
	result := results.Result{Problem: "the run failed"}
	r.inSubscope(func(r run) {
		var valid bool
		result, valid = deploy(r).measure(r, row, row.name+"@"+system)
		if !valid {
			r.Errorf("%s on %s: %s", row.name, system, result.Problem)
		}
	})
	r.Must(context.Cause(r.Context()))
	result.Row, result.Label, result.System = row.name, row.label, system
	recorder.Append(r.Run, result)
}

// sustainFelix measures the selected rows on felix.
func sustainFelix(r run, brokers int) {
	for _, system := range []string{"felix", "felix-nosync"} {
		var args []string
		if system == "felix-nosync" {
			args = []string{"--fsync-mode", "none"}
		}
		for _, row := range r.selectRows(system, brokers) {
			recordRow(r, row, system, func(r run) sustainedSystem {
				return r.startFelix(brokers, args...).overKafka(system == "felix")
			})
		}
	}
}

// sustainKafka measures the selected rows on Kafka.
func sustainKafka(r run, brokers int) {
	rows := slices.Concat(r.selectRows("kafka-fsync", brokers), r.selectRows("kafka", brokers))
	if len(rows) == 0 {
		return
	}
	r.inSubscope(func(r run) {
		d := r.startKafka(brokers)
		warmup := sustainedRow{brokers: brokers, partitions: 12, compressible: rows[0].compressible,
			recordsPerSec: 20_000 * *loadScale / float64(brokers),
			duration:      sustainedJVMWarmup() * time.Duration(brokers)}
		r.inSubscope(func(r run) { d.overKafka(false).measure(r, warmup, "") })
		for _, row := range sustainedRows() {
			for _, system := range []string{"kafka", "kafka-fsync"} {
				if slices.Contains(r.selectRows(system, brokers), row) {
					recordRow(r, row, system, func(run) sustainedSystem { return d.overKafka(system == "kafka-fsync") })
				}
			}
		}
	})
}
