package main

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"time"

	"felix/perf/harness/internal/scenario"
)

var (
	kafkaLib   = flag.String("kafka-lib", "", "`directory` with the jars of Apache Kafka")
	oldFelixd  = flag.String("old-felixd", "", "idle: absolute `path` of a broker without a Kafka listener")
	partitions = flag.Int("partitions", 48, "number of partitions of each topic")
	clients    = flag.Int("clients", 4, "number of producers")
	totalBytes = flag.Int("bytes", 512<<20, "bytes of values in each run")
	samples    = flag.Int("samples", 5000, "latency: number of records in each run")
	rounds     = flag.Int("rounds", 5, "number of measured rounds")
	warmups    = flag.Int("warmups", 3, "number of discarded rounds before them")
)

// A run is one execution of a scenario. Scenarios run one at a time.
type run struct {
	*scenario.Run
	rows *[]string
}

// compare alternates between two measurements, and adds a row with their medians to the table.
func (r run) compare(subject string, candidate, baseline func() result) {
	sides := [2]func() result{candidate, baseline}
	var results [2][]result
	for round := range *warmups + *rounds {
		for turn := range sides {
			side := (round + turn) % len(sides)
			results[side] = append(results[side], sides[side]())
		}
	}
	r.Logf("all rounds: %.2f", results)
	got, base := medians(results[0][*warmups:]), medians(results[1][*warmups:])
	*r.rows = append(*r.rows,
		fmt.Sprintf("| %s | %s | %s | %.2f× |", subject, got, base, got.recordsPerSec/base.recordsPerSec))
}

// medians returns the median of each field.
func medians(results []result) result {
	median := func(field func(result) float64) float64 {
		var values []float64
		for _, r := range results {
			values = append(values, field(r))
		}
		slices.Sort(values)
		return values[len(values)/2]
	}
	return result{
		recordsPerSec: median(func(r result) float64 { return r.recordsPerSec }),
		cpuMicros:     median(func(r result) float64 { return r.cpuMicros }),
		p50Micros:     median(func(r result) float64 { return r.p50Micros }),
		p99Micros:     median(func(r result) float64 { return r.p99Micros }),
	}
}

// String formats the result for the table, with the broker's CPU time per record in parentheses.
func (r result) String() string {
	if r.p50Micros > 0 {
		return fmt.Sprintf("p50 %.0f µs, p99 %.0f µs (%.0f µs)", r.p50Micros, r.p99Micros, r.cpuMicros)
	}
	return fmt.Sprintf("%.0f k/s (%.2f µs)", r.recordsPerSec/1e3, r.cpuMicros)
}

// A recordSize is the size of the values in a scenario.
type recordSize struct {
	name, text string
	bytes      int
}

var recordSizes = []recordSize{{"256B", "256 B", 256}, {"4KiB", "4 KiB", 4096}}

func main() {
	var rows []string
	var scenarios []scenario.Scenario
	define := func(name, subject string, measure func(r run, subject string)) {
		scenarios = append(scenarios, scenario.Scenario{Name: name, Summary: subject, Run: func(sc *scenario.Run) {
			if min(*partitions, *clients, *samples, *rounds, *warmups+1) < 1 || *totalBytes < *clients<<12 {
				sc.Fatalf("every count must be at least 1, and -bytes must be at least 4096 for each client")
			}
			measure(run{sc, &rows}, subject)
		}})
	}
	againstKafka := func(name, subject string, measure func(*broker) result) {
		define(name, subject, func(r run, subject string) {
			kafka, felix := r.startKafka(), r.startFelix()
			r.compare(subject, func() result { return measure(felix) }, func() result { return measure(kafka) })
		})
	}
	for _, size := range recordSizes {
		againstKafka("produce/fsync-"+size.name, "Produce with fsync, "+size.text,
			func(b *broker) result { return b.measureProducing(size.bytes, true) })
		againstKafka("produce/no-fsync-"+size.name, "Produce without fsync, "+size.text,
			func(b *broker) result { return b.measureProducing(size.bytes, false) })
		againstKafka("consume/"+size.name, "Consume, "+size.text,
			func(b *broker) result { return b.measureConsuming(size.bytes) })
		define("native/"+size.name, "Kafka protocol against native publishing, with fsync, "+size.text,
			func(r run, subject string) {
				b := r.startFelix()
				r.compare(subject, func() result { return b.measureProducing(size.bytes, true) },
					func() result { return r.measureNative(b.felix, size.bytes) })
			})
	}
	againstKafka("latency", "One record at a time with fsync, 256 B", (*broker).measureLatency)
	define("idle", "Native publishing with an idle listener against -old-felixd, 256 B", compareIdleListener)

	code := scenario.Program{
		Name:            "kafka",
		Description:     "Kafka compares felix's Kafka listener with Apache Kafka and with native publishing.",
		ScenarioTimeout: 10 * time.Minute,
		Scenarios:       scenarios,
	}.Main()
	if len(rows) > 0 {
		fmt.Print("\n| Workload | felix | Baseline | Ratio of the rates |\n|---|---|---|---|\n")
	}
	for _, row := range rows {
		fmt.Println(row)
	}
	os.Exit(code)
}

func compareIdleListener(r run, subject string) {
	if *oldFelixd == "" {
		r.Skipf("name the broker to compare with in -old-felixd")
	}
	current := r.startFelixProcess(r.Executable("felixd"), "--kafka-listen", "127.0.0.1:0")
	old := r.startFelixProcess(*oldFelixd)
	r.compare(subject, func() result { return r.measureNative(current, 256) },
		func() result { return r.measureNative(old, 256) })
}
