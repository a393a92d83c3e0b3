package main

import (
	"flag"
	"fmt"
	"time"

	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
)

var (
	brokerCount    = flag.Int("brokers", 1, "kafka/transactions: number of brokers of each system, 1 or 3")
	pause          = flag.Duration("pause", 0, "kafka/transactions: time between two small transactions")
	partitionCount = flag.Int("partitions", 48, "kafka: number of partitions of each topic")
	producerCount  = flag.Int("clients", 4, "kafka: number of producers")
	totalBytes     = flag.Int("bytes", 512<<20, "kafka: bytes of values in each run")
	sampleCount    = flag.Int("samples", 5000, "kafka: number of records in each measurement of latency")
	kafkaWarmups   = flag.Uint("warmups", 3, "kafka/apache: number of times that Kafka first writes and reads -bytes")
)

// kafkaScenarios measure felix's Kafka listener with franz-go. All brokers use TLS with the same kind of certificate.
//
// Producers are idempotent, wait for all replicas and do not compress. A topic "with fsync" has flush.messages=1 on
// Kafka and the fsync mode on_commit on felix. A topic "without fsync" has Kafka's default and the fsync mode none.
// Consumers read a topic that was written just before, without a group. A missing record fails the scenario.
func kafkaScenarios() (all []scenario.Scenario) {
	add := func(name, summary string, measure func(run)) {
		s := define("kafka/"+name, summary, 5, 3*time.Second, func(r run) {
			if min(*partitionCount, *producerCount, *sampleCount) < 1 || *totalBytes < *producerCount<<12 {
				r.Fatalf("every count must be at least 1, and -bytes must be at least 4096 for each client")
			}
			if *brokerCount != 1 && (*brokerCount != 3 || name != "transactions") {
				r.Fatalf("-brokers is %d; use 1, or 3 with the scenario kafka/transactions", *brokerCount)
			}
			measure(r)
		})
		s.Timeout = time.Hour
		s.OnlyIfNamed = name == "felix"
		all = append(all, s)
	}
	add("apache", "producing and consuming against Apache Kafka", compareWithKafka)
	add("native", "the Kafka protocol against felix's own protocol", compareWithNative)
	add("idle", "native publishing with an idle listener against -old", compareIdleListener)
	add("old", "the workloads of kafka/apache against -old", compareWithOldListener)
	add("transactions", "commit latency and transactional throughput against Apache Kafka", compareTransactions)
	add("felix", "felix's side of kafka/apache", func(r run) { r.compareListeners(r.startListener(r.newFelixd())) })
	return all
}

// A listener is a deployment of felix or Kafka that is measured through the Kafka protocol.
type listener struct {
	run
	deployment
	system string // names the deployment in -results; if empty, its results are not saved
}

func (r run) startListener(felixd string) listener {
	return listener{r, r.startFelixForKafka(felixd, *brokerCount), "felix"}
}

var recordSizes = []struct {
	text  string
	bytes int
}{{"256 B", 256}, {"4 KiB", 4096}}

// formatValues formats a result, with the broker's CPU time per record in parentheses.
func formatValues(v results.Values) string {
	if v[results.P50Micros] > 0 {
		return fmt.Sprintf("p50 %.0f µs, p99 %.0f µs (%.0f µs)",
			v[results.P50Micros], v[results.P99Micros], v[results.CPUMicros])
	}
	return fmt.Sprintf("%.0f k/s (%.2f µs)", v[results.RecordsPerSec]/1e3, v[results.CPUMicros])
}

// reportPair adds two results and the ratio of their rates to the table.
func (r run) reportPair(subject string, format func(results.Values) string, got, base results.Values) {
	r.report(subject, "%s", against(format(got), format(base), got[results.RecordsPerSec]/base[results.RecordsPerSec]))
}

// comparePair measures and reports two sides, if -only selects the subject.
func (r run) comparePair(subject string, candidate, baseline func() results.Values) {
	if r.selects(subject) {
		medians := r.alternate(subject, candidate, baseline)
		r.reportPair(subject, formatValues, medians[0], medians[1])
	}
}

// compareWithKafka runs all workloads on the same two processes, so that the JVM stays warm.
func compareWithKafka(r run) {
	kafka := listener{r, r.startKafka(1), "kafka"}
	for range *kafkaWarmups {
		kafka.measureConsuming(recordSizes[0].bytes)
	}
	r.compareListeners(r.startListener(r.newFelixd()), kafka)
}

func compareWithOldListener(r run) {
	current, old := r.startListener(r.newFelixd()), r.startListener(r.oldFelixd())
	current.system, old.system = "", ""
	r.compareListeners(current, old)
}

// compareListeners runs each selected workload on all listeners, and then profiles the first, which is felix.
func (r run) compareListeners(listeners ...listener) {
	compare := func(subject string, measure func(listener) results.Values) {
		if !r.selects(subject) {
			return
		}
		var sides []func() results.Values
		for _, l := range listeners {
			sides = append(sides, func() results.Values { return measure(l) })
		}
		r.inSubscope(func(r run) {
			medians := r.alternate(subject, sides...)
			for i, l := range listeners {
				if i > 0 {
					r.reportPair(subject, formatValues, medians[0], medians[i])
				}
				if l.system != "" {
					recorder.Append(r.Run, results.Result{Row: subject, System: l.system, Values: medians[i]})
				}
			}
			recorder.ProfileRepeated(r.Run, subject, listeners[0].felix, func() { measure(listeners[0]) })
		})
	}
	for _, size := range recordSizes {
		compare("Produce with fsync, "+size.text,
			func(l listener) results.Values { return l.measureProducing(size.bytes, true) })
		compare("Produce without fsync, "+size.text,
			func(l listener) results.Values { return l.measureProducing(size.bytes, false) })
		compare("Consume, "+size.text, func(l listener) results.Values { return l.measureConsuming(size.bytes) })
	}
	compare("One record at a time with fsync, 256 B", listener.measureLatency)
}

func compareWithNative(r run) {
	l := r.startListener(r.newFelixd())
	for _, size := range recordSizes {
		r.comparePair("Kafka protocol against native publishing, with fsync, "+size.text,
			func() results.Values { return l.measureProducing(size.bytes, true) },
			func() results.Values { return l.measureNative(r, size.bytes) })
	}
}

func compareIdleListener(r run) {
	old := r.startFelix(r.oldFelixd(), 1)
	current := r.startFelix(r.newFelixd(), 1, "--kafka-listen", "127.0.0.1:0")
	r.comparePair("Native publishing with an idle listener against the old broker, 256 B",
		func() results.Values { return current.measureNative(r, 256) },
		func() results.Values { return old.measureNative(r, 256) })
}
