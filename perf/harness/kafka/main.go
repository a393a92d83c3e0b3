package main

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

var (
	kafkaLib   = flag.String("kafka-lib", "", "`directory` with the jars of Apache Kafka")
	oldFelixd  = scenario.OldFelixdFlags("")
	brokers    = flag.Int("brokers", 1, "transactions: number of brokers of each system, 1 or 3")
	duration   = flag.Duration("duration", 3*time.Second, "transactions: length of each run")
	pause      = flag.Duration("pause", 0, "transactions: time between two small transactions")
	jvmWarmup  = flag.Duration("jvm-warmup", time.Minute, "transactions: time for which Kafka is warmed up")
	partitions = flag.Int("partitions", 48, "number of partitions of each topic")
	clients    = flag.Int("clients", 4, "number of producers")
	totalBytes = flag.Int("bytes", 512<<20, "bytes of values in each run")
	samples    = flag.Int("samples", 5000, "latency: number of records in each run")
	rounds     = flag.Int("rounds", 5, "number of measured rounds")
	warmups    = flag.Int("warmups", 3, "number of times that Kafka writes and reads -bytes before the first workload")
	only       = flag.String("only", "", "run only the workloads whose description contains this `text`")
	recorder   = results.DefineFlags()
)

// A run is one execution of a scenario.
type run struct{ *scenario.Run }

// compare alternates between two measurements, adds a row with their medians to the table, and returns
// the medians. It does nothing unless -only selects the subject.
func (r run) compare(subject string, candidate, baseline func() result) (got, base result) {
	if !strings.Contains(subject, *only) {
		return got, base
	}
	sides := scenario.Interleave(*rounds, candidate, baseline)
	r.Logf("%s: all rounds: %.2f", subject, sides)
	got, base = medians(sides[0]), medians(sides[1])
	r.AddRow(subject, got.String(), base.String(), fmt.Sprintf("%.2f×", got.recordsPerSec/base.recordsPerSec))
	return got, base
}

// save appends a result to the file of -results.
func (r run) save(subject, system string, measured result) {
	recorder.Append(r.Run, results.Result{Row: subject, System: system, Values: results.Values{
		results.RecordsPerSec: measured.recordsPerSec, results.CPUMicros: measured.cpuMicros,
	}})
}

// medians returns the median of each field.
func medians(results []result) result {
	median := func(field func(result) float64) float64 {
		var values []float64
		for _, r := range results {
			values = append(values, field(r))
		}
		return scenario.Median(values)
	}
	return result{
		recordsPerSec: median(func(r result) float64 { return r.recordsPerSec }),
		cpuMicros:     median(func(r result) float64 { return r.cpuMicros }),
		p50Micros:     median(func(r result) float64 { return r.p50Micros }),
		p99Micros:     median(func(r result) float64 { return r.p99Micros }),

		transactionMicros: median(func(r result) float64 { return r.transactionMicros }),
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
	text  string
	bytes int
}

var recordSizes = []recordSize{{"256 B", 256}, {"4 KiB", 4096}}

func main() {
	define := func(name, summary string, measure func(run)) scenario.Scenario {
		return scenario.Scenario{Name: name, Summary: summary, Run: func(sc *scenario.Run) {
			if min(*partitions, *clients, *samples, *rounds, *warmups+1) < 1 || *totalBytes < *clients<<12 {
				sc.Fatalf("every count must be at least 1, and -bytes must be at least 4096 for each client")
			}
			if *brokers != 1 && (*brokers != 3 || name != "transactions") {
				sc.Fatalf("-brokers is %d; use 1, or 3 with the scenario transactions", *brokers)
			}
			measure(run{sc})
		}}
	}
	felixOnly := define("felix", "felix's side of the scenario kafka", measureFelixOnly)
	felixOnly.OnlyIfNamed = true
	os.Exit(scenario.Program{
		Name:            "kafka",
		Description:     "Kafka compares felix's Kafka listener with Apache Kafka and with native publishing.",
		ScenarioTimeout: time.Hour,
		TableHeader:     []string{"Workload", "felix", "Baseline", "Ratio of the rates"},
		Scenarios: []scenario.Scenario{
			define("kafka", "producing and consuming against Apache Kafka", compareWithKafka),
			define("native", "the Kafka protocol against felix's own protocol", compareWithNative),
			define("idle", "native publishing with an idle listener against the old broker", compareIdleListener),
			define("old", "the workloads of the scenario kafka against the old broker", compareWithOld),
			define("transactions", "commit latency and transactional throughput against Apache Kafka", compareTransactions),
			felixOnly,
		},
	}.Main())
}

// compareWithKafka runs all workloads on the same two processes, so that the JVM stays warm.
func compareWithKafka(r run) {
	kafka, felix := r.startKafka(), r.startFelix()
	for range *warmups {
		kafka.measureConsuming(recordSizes[0].bytes)
	}
	r.forEachWorkload(felix, func(subject string, measure func(*broker) result) {
		got, base := r.compare(subject,
			func() result { return measure(felix) },
			func() result { return measure(kafka) })
		r.save(subject, "felix", got)
		r.save(subject, "kafka", base)
	})
}

func compareWithOld(r run) {
	old, current := r.startBuild(oldFelixd(r.Run)), r.startFelix()
	r.forEachWorkload(current, func(subject string, measure func(*broker) result) {
		r.compare(subject+", against the old broker",
			func() result { return measure(current) },
			func() result { return measure(old) })
	})
}

// measureFelixOnly repeats felix's side of compareWithKafka.
func measureFelixOnly(r run) {
	felix := r.startFelix()
	r.forEachWorkload(felix, func(subject string, measure func(*broker) result) {
		got := medians(scenario.Interleave(*rounds, func() result { return measure(felix) })[0])
		r.save(subject, "felix", got)
	})
}

// forEachWorkload calls visit for each workload that -only selects, and then profiles felix under it.
func (r run) forEachWorkload(felix *broker, visit func(subject string, measure func(*broker) result)) {
	compare := func(subject string, measure func(*broker) result) {
		if !strings.Contains(subject, *only) {
			return
		}
		r.RunInSubscope(func(sc *scenario.Run) {
			visit(subject, measure)
			recorder.ProfileRepeated(sc, subject, []*load.Process{felix.felix}, func() { measure(felix) })
		})
	}
	for _, size := range recordSizes {
		compare("Produce with fsync, "+size.text, func(b *broker) result { return b.measureProducing(size.bytes, true) })
		compare("Produce without fsync, "+size.text,
			func(b *broker) result { return b.measureProducing(size.bytes, false) })
		compare("Consume, "+size.text, func(b *broker) result { return b.measureConsuming(size.bytes) })
	}
	compare("One record at a time with fsync, 256 B", (*broker).measureLatency)
}

func compareWithNative(r run) {
	b := r.startFelix()
	for _, size := range recordSizes {
		r.compare("Kafka protocol against native publishing, with fsync, "+size.text,
			func() result { return b.measureProducing(size.bytes, true) },
			func() result { return r.measureNative(b.felix, size.bytes) })
	}
}

func compareIdleListener(r run) {
	old := r.StartNode(load.ProcessConfig{Command: []string{oldFelixd(r.Run)}}).Process()
	current := r.StartNode(load.ProcessConfig{Args: []string{"--kafka-listen", "127.0.0.1:0"}}).Process()
	r.compare("Native publishing with an idle listener against the old broker, 256 B",
		func() result { return r.measureNative(current, 256) },
		func() result { return r.measureNative(old, 256) })
}
