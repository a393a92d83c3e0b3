package monitor

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/VictoriaMetrics/metrics"

	"felix/broker/health"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard/inspect"
)

const (
	// scrapeEventLoopTimeout limits how long a scrape waits for the event loops.
	scrapeEventLoopTimeout = time.Second
	// scrapeLogReadTimeout limits how long a scrape waits for the series that need a read of the log.
	// These reads queue behind the other reads of their tenant, which must not delay the scrape.
	scrapeLogReadTimeout = 750 * time.Millisecond
	// maxLogReadingScrapes limits how many scrapes may read the log at once, so that a hung disk
	// cannot accumulate blocked goroutines. Further scrapes omit the series that need the log.
	maxLogReadingScrapes = 4
)

// WriteMetrics writes the metrics of the broker and its process in the Prometheus text format.
// Errors from w are ignored, because they only mean that the scraper has disconnected.
func (m *Monitor) WriteMetrics(w io.Writer) {
	samples := m.Collect()
	out := bufio.NewWriterSize(w, 64<<10)
	defer out.Flush()
	for _, section := range MetricSections {
		for _, f := range section.Families {
			for i, s := range samples.Remove(f) {
				if i == 0 {
					fmt.Fprintf(out, "# HELP %s %s\n# TYPE %[1]s %[3]s\n", f.Name, f.Help, f.Type)
				}
				line := append(append(out.AvailableBuffer(), s.Series...), ' ')
				out.Write(append(strconv.AppendFloat(line, s.Value, 'f', -1, 64), '\n'))
			}
		}
	}
}

// A Sample is the value of a Prometheus series.
type Sample struct {
	Series string // metric name with its labels
	Value  float64
}

// A SampleSet holds the samples of a scrape, keyed by metric name without labels.
type SampleSet map[string][]Sample

// Remove deletes the samples of a metric family from the set and returns them.
func (set SampleSet) Remove(f MetricFamily) (list []Sample) {
	names := []string{f.Name}
	if f.Type == histogram || f.Type == summary {
		names = append(names, f.Name+"_bucket", f.Name+"_sum", f.Name+"_count")
	}
	for _, name := range names {
		list = append(list, set[name]...)
		delete(set, name)
	}
	return list
}

// An emitFunc receives the value of a series. Values that are emitted for the same series are summed.
type emitFunc = func(series string, value float64)

// Collect gathers the samples of all components, including any that MetricSections does not list.
func (m *Monitor) Collect() SampleSet {
	set := SampleSet{}
	indexes := map[string]int{} // position of each series in its slice of set
	emit := func(series string, value float64) {
		name, _, _ := strings.Cut(series, "{")
		if i, known := indexes[series]; known {
			set[name][i].Value += value
			return
		}
		indexes[series] = len(set[name])
		set[name] = append(set[name], Sample{series, value})
	}

	config := m.config
	m.emitHistogramAndProcessMetrics(emit)
	m.emitHealthMetrics(emit)
	m.emitBrokerMetrics(emit)
	m.emitGroupMetrics(emit)
	m.emitUnlabeledCounts(set, emit)
	m.watchdog.emitMetrics(emit)
	config.Node.EmitMetrics(emit)
	config.Listener.EmitMetrics(emit)
	config.Service.EmitMetrics(emit)
	config.FLX.EmitMetrics(emit)
	if config.Kafka != nil {
		config.Kafka.EmitMetrics(emit)
	}
	config.Slabs.EmitMetrics(emit)
	if config.Mover != nil {
		config.Mover.EmitMetrics(emit)
	}
	config.Cleaner.Counters.EmitMetrics(emit)
	emitTransactionMetrics(config.Service.Transactions.Stats(), m.latestTraffic.Load().oldestTransactionAge, emit)
	config.Balancer.EmitMetrics(emit)
	config.Bucket().emitMetrics(emit)
	config.Catalog.Counts().EmitMetrics(emit)
	emitQuotaMetrics(config.Service.Tenants(), emit)
	for _, host := range config.Hosts {
		host.Fanout.Counters.EmitMetrics(emit)
		queue.CountersOf(host).EmitMetrics(emit)
		cache.CountersOf(host).EmitMetrics(emit)
		host.Changelogs.Counters.EmitMetrics(emit)
	}
	for _, loop := range config.Loops {
		stats := loop.StatsOffCore()
		stats.EmitMetrics(withLabel(emit, "core", uint64(stats.ID)))
	}
	for _, lane := range config.Store.Stats() {
		emit := withLabel(emit, "lane", lane.ID)
		lane.EmitMetrics(emit)
		emit("felix_storage_lost_total", float64(lane.TimesLost))
		emit("felix_storage_unsynced_bytes", float64(lane.UnsyncedBytes))
		emit("felix_storage_recovery_duration_seconds", lane.RecoveryDuration.Seconds())
		emit("felix_storage_recovery_truncated_bytes", float64(lane.TruncatedBytes))
	}
	logs := config.Store.ScrubbedLogs()
	for _, id := range slices.Sorted(maps.Keys(logs)) {
		label := `{lane="` + id + `"}`
		logs[id].ScrubStatsOffCore().EmitMetrics(func(name string, value float64) { emit(name+label, value) })
	}
	return set
}

// withLabel returns an emitFunc that prepends label="id" to the labels of each series.
func withLabel(emit emitFunc, label string, id uint64) emitFunc {
	return func(series string, value float64) {
		name, rest, hasLabels := strings.Cut(series, "{")
		if hasLabels {
			rest = "," + rest
		} else {
			rest = "}"
		}
		emit(fmt.Sprintf(`%s{%s="%d"%s`, name, label, id, rest), value)
	}
}

// boolToFloat returns 1 for true and 0 for false.
func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// emitBrokerMetrics emits the metrics that do not belong to a single component.
func (m *Monitor) emitBrokerMetrics(emit emitFunc) {
	state := m.config.State()
	emit("felix_ready_state", boolToFloat(state.Serving))
	emit("felix_auth_disabled", boolToFloat(state.AuthDisabled))
	emit("felix_auth_password_failures_total", float64(state.PasswordFailures))
	pending, lost := m.config.Catalog.Audit.Backlog()
	emit("felix_audit_pending", float64(pending))
	emit("felix_audit_lost_total", float64(lost))
	emit("felix_certificate_expires_timestamp_seconds", float64(state.Certificate.Expires.Unix()))
	emit(fmt.Sprintf("felix_build_info{version=%q}", m.config.Version), 1)
	m.emitVersionMetrics(emit)
	if state.DrainDurationMillis > 0 {
		emit("felix_drain_duration_ms", float64(state.DrainDurationMillis))
	}
	emit("felix_memory_budget_bytes", float64(m.config.MemoryBudgetBytes))
	ctx, cancel := context.WithTimeout(context.Background(), scrapeEventLoopTimeout)
	defer cancel()
	if records, err := m.config.FLX.MaxLag(ctx); err == nil {
		emit("felix_sub_lag_records_max", float64(records))
	}
	collectWithTimeout(m.logReadSemaphore, func(emit emitFunc) {
		m.refreshNativeGroups() // After a timeout, emitGroupMetrics uses the previous sample.
		m.emitStoredDataMetrics(inspect.LocalOnly(ctx), emit)
	}, emit)
}

// collectWithTimeout runs collect in a goroutine and passes its samples to emit. If collect takes
// longer than scrapeLogReadTimeout, its samples are dropped, so that a hung disk cannot block the
// scrape. semaphore limits how many such goroutines can be blocked at once.
func collectWithTimeout(semaphore chan struct{}, collect func(emitFunc), emit emitFunc) {
	timeout := time.After(scrapeLogReadTimeout)
	select {
	case semaphore <- struct{}{}:
	case <-timeout:
		return
	}
	var samples []Sample
	done := make(chan struct{})
	go func() {
		collect(func(series string, value float64) { samples = append(samples, Sample{series, value}) })
		<-semaphore
		close(done)
	}()
	select {
	case <-done:
		for _, s := range samples {
			emit(s.Series, s.Value)
		}
	case <-timeout:
	}
}

// emitHealthMetrics emits the current problems and the monitor's latest measurements.
func (m *Monitor) emitHealthMetrics(emit emitFunc) {
	emitProblem := func(code health.Code, severity health.Severity, count float64) {
		emit(fmt.Sprintf("felix_problem{code=%q,severity=%q}", code, severity), count)
	}
	for _, kind := range health.ProblemKinds {
		emitProblem(kind.Code, health.SeverityActNow, 0)
		emitProblem(kind.Code, health.SeveritySoon, 0)
	}
	for _, p := range m.LatestStatus().Problems {
		emitProblem(p.Code, p.Severity, 1)
	}
	report := m.LocalReport()
	if disk := &report.Broker.Disk; disk.CapacityBytes > 0 { // 0 if the disk could not be measured
		emit("felix_disk_size_bytes", float64(disk.CapacityBytes))
		emit("felix_disk_free_bytes", float64(disk.FreeBytes))
		secondsUntilFull := cmp.Or(float64(disk.TimeUntilFull), math.Inf(1))
		if disk.Full {
			secondsUntilFull = 0
		}
		emit("felix_disk_full_in_seconds", secondsUntilFull)
	}
	for core, load := range report.Broker.CoreLoads {
		withLabel(emit, "core", uint64(core))("felix_core_load_ratio", load)
	}
	emitTrafficMetrics(report.Streams, emit)
	emitCompactionMetrics(report.Streams, emit)
}

// emitHistogramAndProcessMetrics emits the histograms and process metrics of the metrics library.
// It has to parse them, because the library exposes them only as text. Collect adds up the series that
// each core reports separately.
func (m *Monitor) emitHistogramAndProcessMetrics(emit emitFunc) {
	var text strings.Builder
	if m.config.Store != nil {
		m.config.Store.WriteHistograms(&text)
	}
	metrics.WriteProcessMetrics(&text)
	metrics.WriteFDMetrics(&text)
	for line := range strings.SplitSeq(text.String(), "\n") {
		series, number, _ := strings.CutLast(line, " ")
		value, err := strconv.ParseFloat(number, 64)
		if series == "" || err != nil {
			continue
		}
		emit(series, value)
	}
}
