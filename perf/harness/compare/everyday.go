package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"golang.org/x/sys/unix"

	"felix/affinity"
	"felix/client"
	"felix/perf/harness/internal/results"
	"felix/perf/load"
)

const (
	// everydayWarmup covers the first elections and the discovery of the leaders.
	everydayWarmup = time.Second

	// pinnedShare is the part of the brokers' CPU time that their pinned threads have used, with the io_uring workers.
	pinnedShare results.Quantity = "pinned_share"
	// deviceBytesPerRecord includes the warm-up, and is divided by the number of brokers.
	deviceBytesPerRecord results.Quantity = "device_bytes_per_record"
)

// An everydayRow is a workload of the scenario everyday.
type everydayRow struct {
	name      string
	brokers   int
	config    load.Config
	newTarget func(run, deployment) load.Target
}

func everydayRows() []everydayRow {
	kafka := func(r run, d deployment) load.Target {
		topic := d.newKafkaTopic(r, sustainedRow{brokers: len(d.pids), partitions: 48}, true)
		topic.corpus, topic.onPublish = randomCorpus(), func() {}
		return topic
	}
	native := func(transport client.Transport) func(run, deployment) load.Target {
		return func(_ run, d deployment) load.Target {
			target := d.felix[0].FelixTarget()
			target.Transport = transport
			return target
		}
	}
	at := func(recordsPerSec float64) load.Config {
		config := sustainedRow{recordsPerSec: recordsPerSec}.config(1)
		withFsync(&config)
		return config
	}
	light := at(1000)
	light.PayloadBytes, light.BatchRecords = 256, 1
	bulk := load.DefaultConfig(load.ScenarioPublish)
	bulk.Publishers, bulk.InFlightBatches, bulk.PayloadBytes, bulk.BatchRecords = 4, 8, 4096, 64
	return []everydayRow{
		{"kafka/1", 1, at(20_000), kafka},
		{"kafka/3", 3, at(10_000), kafka},
		{"light/3", 3, light, kafka},
		{"tcp/1", 1, at(20_000), native(client.TCP)},
		{"tcp/3", 3, at(10_000), native(client.TCP)},
		{"quic/1", 1, at(20_000), native(client.QUIC)},
		{"quic-bulk/1", 1, bulk, native(client.QUIC)},
		{"queue/3", 3, comparisonNamed("queue").config, native(client.TCP)},
	}
}

// compareEveryday measures the cost of a record on the brokers of compareCores. -only selects "ROW@BROKER". Each run
// has new brokers. A pinned broker has one core, and the brokers of a cluster take the CPUs in turn.
func compareEveryday(r run) {
	paths := [...]string{oldBroker: r.oldFelixd(), newBroker: r.newFelixd(), pinnedBroker: r.newFelixd()}
	for _, row := range everydayRows() {
		var names []string
		var sides []func() results.Values
		for broker, name := range brokerNames {
			if name = row.name + "@" + name; r.selects(name) {
				names = append(names, name)
				sides = append(sides, func() (values results.Values) {
					r.inSubscope(func(r run) { values = row.measure(r, paths[broker], broker == pinnedBroker) })
					return values
				})
			}
		}
		if len(sides) == 0 {
			continue
		}
		for i, v := range r.alternate(row.name, sides...) {
			r.report(names[i], "%.0f/s, ack p99 %.1f ms, CPU %.1f µs per record, %.0f %% pinned; "+
				"per broker, %.1f kB per record and %.0f MiB", v[results.RecordsPerSec], v[results.P99Micros]/1e3,
				v[results.CPUMicros], 100*v[pinnedShare], v[deviceBytesPerRecord]/1e3, v[results.DiskMiB])
		}
	}
}

func (row everydayRow) measure(r run, felixd string, isPinned bool) results.Values {
	cpus := must(affinity.AllowedCPUs())
	file, tlsConfig := r.writeCertificate()
	process := load.ProcessConfig{Command: []string{felixd}, Args: kafkaListenerArgs(file)}
	d := r.deploy(process, row.brokers, func(r run, k *load.Cluster) {
		for i, n := range k.Nodes {
			if isPinned {
				pinning := []string{"--core-shards", "1", "--core-cpus", fmt.Sprint(cpus[i%len(cpus)])}
				n.Config.Args = slices.Concat(n.Config.Args, pinning)
			}
		}
		startAll(r, k)
	})
	d.felix = d.cluster.Processes()
	d.felix[0].CAFile = file
	d.kafka = kafkaEndpoint{addr: d.felix[0].Kafka, tls: tlsConfig}
	if isPinned && row.brokers < len(cpus) {
		r.Must(affinity.RestrictProcess(cpus[row.brokers:]))
		r.Cleanup(func() { r.Must(affinity.RestrictProcess(cpus)) })
	}
	pinnedTime := func() (nanos float64) {
		for i, pid := range d.pids {
			nanos += nanosOnlyOnCPU(pid, cpus[i%len(cpus)])
		}
		return nanos
	}
	target, m := timedTarget{row.newTarget(r, d), r, d}, newMeter(r, d, nil)
	config := row.config
	config.Warmup, config.Duration, config.MeasureTotals = everydayWarmup, r.duration, true
	pinnedBefore, totalBefore, deviceBefore := pinnedTime(), d.cpuTime(r), m.deviceBytes(sectorsWritten)
	report, err := load.Run(r.Context(), target, config)
	r.Must(err)
	if problem, isValid := describeProblems(report.Runs[0], config.RecordsPerSec); !isValid {
		r.Fatalf("%s: %s", row.name, problem)
	}
	s := summary{Metrics: report.Metrics}
	storedRecords := s.AckedPerSec * (config.Warmup + config.Duration).Seconds() * float64(row.brokers)
	return results.Values{
		results.RecordsPerSec: s.AckedPerSec,
		results.P99Micros:     s.ack().P99,
		results.CPUMicros:     s.cpuMicrosPerRecord(),
		results.DiskMiB:       float64(r.DiskBytes(d.dataDir)>>20) / float64(row.brokers),
		pinnedShare:           (pinnedTime() - pinnedBefore) / float64(d.cpuTime(r)-totalBefore),
		deviceBytesPerRecord:  (m.deviceBytes(sectorsWritten) - deviceBefore) / storedRecords,
	}
}

// nanosOnlyOnCPU returns the CPU time of the threads of a process that may run only on the given CPU. It omits threads
// that have ended.
func nanosOnlyOnCPU(pid, cpu int) (total float64) {
	for _, dir := range must(filepath.Glob(fmt.Sprintf("/proc/%d/task/*", pid))) {
		var allowed unix.CPUSet
		stat, err := os.ReadFile(dir + "/schedstat")
		if err != nil || unix.SchedGetaffinity(must(strconv.Atoi(filepath.Base(dir))), &allowed) != nil {
			continue
		}
		if allowed.Count() == 1 && allowed.IsSet(cpu) {
			var nanos float64
			must(fmt.Sscan(string(stat), &nanos))
			total += nanos
		}
	}
	return total
}

// A timedTarget has the CPU time of all brokers as its only counter.
type timedTarget struct {
	load.Target
	run     run
	brokers deployment
}

func (t timedTarget) FetchCounters(context.Context) (load.Counters, error) {
	return load.Counters{load.CPUSeconds: t.brokers.cpuTime(t.run).Seconds()}, nil
}
