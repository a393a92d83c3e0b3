package main

import (
	"context"
	"fmt"
	"maps"
	"math"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"felix/core/pace"
	"felix/perf/harness/internal/results"
	"felix/perf/load"
)

// minRateShare is the share of the offered rate that a run must reach. The rest allows for the wait for
// the last delivery, which is part of the measured time.
const minRateShare = 0.97

// measure runs a row on a new topic. valid is false if records were lost, duplicated or rejected.
func (d sustainedSystem) measure(r run, row sustainedRow, profileName string) (result results.Result,
	valid bool) {
	defer debug.SetGCPercent(debug.SetGCPercent(400)) // the generator's collections add to every latency
	var backlog *benchTopic
	if row.backlogBatches > 0 {
		backlog = d.createTopic(r, row)
		backlog.fill(r, row.backlogBatches)
		r.EvictPageCache(d.dataDir)
	}
	topic := d.createTopic(r, row)
	topic.corpus = randomCorpus()
	if row.compressible {
		topic.corpus = jsonCorpus()
	}
	m := newMeter(r, d.deployment, topic)
	values := results.Values{}
	ctx, stop := context.WithCancel(r.Context())
	defer stop()
	var background sync.WaitGroup
	afterWarmup := func(f func()) {
		background.Go(func() {
			if pace.Sleep(ctx, row.warmup) {
				f()
			}
		})
	}
	topic.onPublish = sync.OnceFunc(func() {
		afterWarmup(func() { m.sampleUntilDone(ctx) })
		afterWarmup(func() { recorder.SaveProfiles(r.Run, profileName, d.felix, min(row.duration, 5*time.Second)) })
		if backlog != nil {
			afterWarmup(func() {
				defer stop()
				m.measureColdReader(ctx, backlog, values)
			})
		}
	})
	report, err := load.Run(ctx, topic, row.config(topic.publishers))
	stop()
	background.Wait()
	r.Must(err)
	if r.Failed() || len(m.samples) < 2 {
		r.Fatalf("the measurement of %q is incomplete", row.name)
	}
	outcome := report.Runs[0]
	values[results.Seconds] = outcome.MeasuredSeconds
	values[results.OfferedPerSec] = row.recordsPerSec
	values[results.RecordsPerSec] = outcome.AckedPerSec
	m.addUsage(values)
	// A period without any ack has no values per record.
	maps.DeleteFunc(values, func(_ results.Quantity, v float64) bool { return math.IsNaN(v) || math.IsInf(v, 0) })
	result = results.Result{Note: d.note, Values: values, Ack: outcome.AckLatency, Delivery: outcome.EndToEndLatency}
	result.Problem, valid = describeProblems(outcome, row.recordsPerSec)
	return result, valid
}

// describeProblems returns "" for a valid run that has reached its rate.
func describeProblems(outcome load.RunReport, offeredPerSec float64) (text string, valid bool) {
	var problems []string
	if outcome.AckedPerSec < minRateShare*offeredPerSec {
		problems = append(problems,
			fmt.Sprintf("rate not reached: %.0f of %.0f records/s", outcome.AckedPerSec, offeredPerSec))
	}
	failed := outcome.RejectedRecords + outcome.UnknownOutcomeRecords
	if failed > 0 {
		problems = append(problems, fmt.Sprintf("void: %d records were not acknowledged", failed))
	}
	if outcome.Invalid {
		problems = append(problems, "void: "+strings.Join(outcome.InvalidReasons, ", "))
	}
	return strings.Join(problems, "; "), failed == 0 && !outcome.Invalid
}

// A meter measures the resources that a deployment uses during one run.
type meter struct {
	deployment
	run            run
	topic          *benchTopic
	deviceStatFile string // empty if the data directory is not on a block device
	metricsBefore  map[string]int64

	// sampleUntilDone owns these fields while it runs.
	samples      []usageSample
	peakRSSBytes float64
	logFileBytes map[string]int64 // last size of each file, including those that retention has deleted
}

// A usageSample holds cumulative counts.
type usageSample struct{ ackedRecords, cpuMicros, deviceBytes float64 }

// newMeter syncs the file system, so that earlier writes do not count, and returns a meter.
func newMeter(r run, d deployment, topic *benchTopic) *meter {
	m := &meter{deployment: d, run: r, topic: topic, logFileBytes: map[string]int64{}}
	unix.Sync()
	var stat unix.Stat_t
	r.Must(unix.Stat(d.dataDir, &stat))
	if device := uint64(stat.Dev); unix.Major(device) != 0 {
		// This is a link to the device's or the partition's directory in /sys/block.
		m.deviceStatFile = fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(device), unix.Minor(device))
	} else {
		r.Logf("device bytes are not measured, because %s has no block device; choose another -data", d.dataDir)
	}
	m.metricsBefore = m.felixMetrics()
	return m
}

// readField returns a number from a file of space-separated numbers.
func (m *meter) readField(file string, index int) float64 {
	text, err := os.ReadFile(file)
	m.run.Must(err)
	value, err := strconv.ParseFloat(strings.Fields(string(text))[index], 64)
	m.run.Must(err)
	return value
}

// These are the indexes of two fields in a device's stat file; see Linux's Documentation/block/stat.rst.
const sectorsRead, sectorsWritten = 2, 6

func (m *meter) deviceBytes(field int) float64 {
	if m.deviceStatFile == "" {
		return math.NaN()
	}
	return 512 * m.readField(m.deviceStatFile, field)
}

func (m *meter) felixMetrics() map[string]int64 {
	if m.felix == nil {
		return nil
	}
	return must(m.cluster.SumMetrics(m.run.Context()))
}

// sampleUntilDone takes a sample at once, every second, and when ctx is cancelled.
func (m *meter) sampleUntilDone(ctx context.Context) {
	m.sample()
	for pace.Sleep(ctx, time.Second) {
		m.sample()
	}
	m.sample()
}

func (m *meter) sample() {
	s := usageSample{ackedRecords: float64(m.topic.ackedRecords.Load()), deviceBytes: m.deviceBytes(sectorsWritten)}
	s.cpuMicros = float64(m.cpuTime(m.run).Microseconds())
	rssPages := 0.0
	for _, pid := range m.pids {
		rssPages += m.readField(fmt.Sprintf("/proc/%d/statm", pid), 1)
	}
	m.samples = append(m.samples, s)
	m.peakRSSBytes = max(m.peakRSSBytes, rssPages*float64(os.Getpagesize()))
	files, err := filepath.Glob(filepath.Join(m.dataDir, m.topic.logFilePattern))
	m.run.Must(err)
	for _, file := range files {
		if info, err := os.Stat(file); err == nil && info.Size() > 0 {
			m.logFileBytes[file] = info.Size()
		}
	}
}

func (m *meter) measureColdReader(ctx context.Context, backlog *benchTopic, values results.Values) {
	readBefore, start := m.deviceBytes(sectorsRead), time.Now()
	if err := backlog.readAll(ctx); err != nil {
		m.run.Fatalf("the cold reader has not caught up after %v: %v", time.Since(start), err)
	}
	payloadBytes := float64(backlog.ackedRecords.Load() * sustainedRecordBytes)
	values[results.MBPerSec] = payloadBytes / 1e6 / time.Since(start).Seconds()
	values[results.ColdReadPerByte] = (m.deviceBytes(sectorsRead) - readBefore) / payloadBytes
}

// addUsage adds the resources of a finished run to values. Stored and sent bytes include the warm-up.
func (m *meter) addUsage(values results.Values) {
	first, last := m.samples[0], m.samples[len(m.samples)-1]
	replicatedRecordBytes := float64(sustainedRecordBytes * len(m.pids))
	devicePerByte := func(from usageSample) float64 {
		return (last.deviceBytes - from.deviceBytes) / (last.ackedRecords - from.ackedRecords) / replicatedRecordBytes
	}
	values[results.DevicePerByte] = devicePerByte(first)
	values[results.LateDevicePerByte] = devicePerByte(m.samples[(len(m.samples)-1)*2/3])
	values[results.CPUMicros] = (last.cpuMicros - first.cpuMicros) / (last.ackedRecords - first.ackedRecords)
	values[results.PeakRSSMiB] = m.peakRSSBytes / (1 << 20)
	values[results.DiskMiB] = float64(m.run.DiskBytes(m.dataDir)) / (1 << 20)

	records := float64(m.topic.ackedRecords.Load())
	values[results.SentPerByte] = float64(m.topic.consumerDialer.receivedBytes.Load()) / records / sustainedRecordBytes
	for _, size := range m.logFileBytes {
		values[results.StoredPerByte] += float64(size) / records / replicatedRecordBytes
	}
	// felix preallocates and reuses its files, so their sizes do not show how much it has stored.
	metrics := m.felixMetrics()
	if count, ok := metrics["felix_storage_segments_recycled_total"]; ok {
		values[results.RecycledSegments] = float64(count)
	}
	for quantity, name := range map[results.Quantity]string{
		results.StoredPerByte: "felix_storage_batch_bytes_total",
		results.PaddedPerByte: "felix_storage_log_bytes_total",
	} {
		if total, ok := metrics[name]; ok {
			values[quantity] = float64(total-m.metricsBefore[name]) / records / replicatedRecordBytes
		}
	}
}
