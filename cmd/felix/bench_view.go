package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"felix/broker"
	"felix/perf/load"
)

// A benchView prints the configuration and the live progress of a benchmark.
type benchView struct {
	app              *app
	config           load.Config
	broker           *benchBroker
	stderrIsTerminal bool
	recentP99s       []time.Duration // most recent samples, for the sparkline
	progressShown    bool            // whether a progress line is on the terminal
}

// sparklineSamples is the number of samples in the sparkline.
const sparklineSamples = 20

func newBenchView(a *app, c load.Config, broker *benchBroker) *benchView {
	return &benchView{app: a, config: c, broker: broker, stderrIsTerminal: isTerminal(a.stderr)}
}

// printHeader prints the machine and the benchmark configuration. It prints nothing for JSON
// output, where the report contains this information.
func (v *benchView) printHeader(ctx context.Context, placement string) error {
	if v.app.isStructuredOutput() {
		return nil
	}
	m, c, w := load.ThisMachine(), v.config, v.app.stdout
	rows := [][]string{
		{"felix", broker.Version()},
		{"broker", v.broker.description},
		{"machine", fmt.Sprintf("%s, %s, %s, %s, GOMAXPROCS %d, load %s",
			pluralize(m.CPUs, "CPU"), cmp.Or(m.CPUModel, "unknown"), formatBytes(m.MemoryMB*1e6), m.KernelVersion,
			m.GOMAXPROCS, cmp.Or(m.LoadAverage, "unknown"))},
		{"sockets", fmt.Sprintf("rmem_max %s, wmem_max %s", formatBytes(m.RmemMax), formatBytes(m.WmemMax))},
		{map[bool]string{true: "cache", false: "stream"}[c.Scenario.UsesCache()], v.describeStream()},
		{"load", v.describeLoad()},
	}
	if placement != "" {
		rows = append(rows, []string{"layout", placement})
	}
	if c.Stream == "" && c.Durability != load.InMemory && v.broker.dataDir != "" {
		took, err := load.MeasureSyncLatency(ctx, v.broker.dataDir, 4<<10, 64)
		text := "a sync of 4 KiB takes " + formatDuration(took) + " in " + v.broker.dataDir
		if err != nil {
			text = "cannot measure the sync latency: " + rootCause(err).Error()
		}
		rows = append(rows, []string{"disk", text})
	}
	loop := "closed loop: latencies are measured from the publish call"
	if c.Scenario.UsesCache() {
		loop = "closed loop: each client has one request in flight"
	}
	if c.RecordsPerSec > 0 {
		noun := benchOperationNoun(c)
		loop = fmt.Sprintf("open loop, %s %s/s; corrected latencies are measured from each %s's scheduled time",
			humanize.Comma(int64(c.RecordsPerSec)), noun, strings.TrimSuffix(noun, "s"))
	}
	rows = append(rows, []string{"", loop}, []string{"", fmt.Sprintf("%v after %v of warm-up", c.Duration, c.Warmup)})
	if err := printTable(w, nil, rows); err != nil {
		return err
	}
	_, err := fmt.Fprintln(w)
	return err
}

func (v *benchView) describeStream() string {
	c := v.config
	if c.Stream != "" {
		return c.Stream + ", existing"
	}
	return pluralize(c.Shards, "shard") + ", " + map[load.Durability]string{
		load.InMemory: "in memory", load.SyncOnCommit: "durable, on_commit: an ack means on disk",
		load.SyncPeriodically: "durable, periodic: an ack means written", load.NoSync: "durable, none: an ack means written",
	}[c.Durability]
}

// benchOperationNoun returns the plural noun for the operations of a scenario, such as "records" or
// "puts".
func benchOperationNoun(c load.Config) string {
	switch {
	case c.CacheGets:
		return "gets"
	case c.Scenario == load.ScenarioCache, c.Scenario == load.ScenarioWatch:
		return "puts"
	case c.Scenario == load.ScenarioCounter:
		return "adds"
	case c.Scenario == load.ScenarioQueue:
		return "jobs"
	}
	return "records"
}

func (v *benchView) describeLoad() string {
	c := v.config
	if c.Scenario == load.ScenarioCounter {
		return pluralize(c.Publishers, "client") + ", " + pluralize(c.KeysPerPublisher, "counter")
	}
	if c.Scenario.UsesCache() {
		text := fmt.Sprintf("%s with %s each, %s of %s",
			pluralize(c.Publishers, "client"), pluralize(c.KeysPerPublisher, "key"), benchOperationNoun(c),
			formatBytes(int64(c.PayloadBytes)))
		if c.Scenario == load.ScenarioWatch {
			text += ", " + pluralize(c.Subscribers, "watcher")
		}
		return text
	}
	text := fmt.Sprintf("%s x %s x %d", pluralize(c.Publishers, "publisher"), formatBytes(int64(c.PayloadBytes)), c.BatchRecords)
	switch {
	case c.NoAcks:
		text += ", without acks"
	case c.InFlightBatches == 1:
		text += ", one at a time"
	default:
		text += fmt.Sprintf(", %d in flight each", c.InFlightBatches)
	}
	text += ", " + pluralize(c.KeysPerPublisher, "key") + " each"
	if c.Scenario == load.ScenarioQueue {
		text += fmt.Sprintf(", %s with %s each", pluralize(c.Subscribers, "consumer"), pluralize(c.WorkersPerConsumer, "worker"))
		if c.JobsPerAck > 1 {
			text += fmt.Sprintf(", %d jobs per ack", c.JobsPerAck)
		}
		if c.BacklogJobs > 0 {
			text += fmt.Sprintf("; backlog of %s jobs", humanize.Comma(int64(c.BacklogJobs)))
		}
		return text
	}
	if c.Subscribers > 0 {
		text += ", " + pluralize(c.Subscribers, "subscriber")
		if c.SlowSubscribers > 0 {
			text += fmt.Sprintf(", %d of which do not read", c.SlowSubscribers)
		}
	}
	return text
}

// showProgress overwrites the progress line. It does nothing unless standard error is a terminal.
func (v *benchView) showProgress(p load.Progress) {
	if !v.stderrIsTerminal {
		return
	}
	v.recentP99s = append(v.recentP99s, p.P99Latency)
	if len(v.recentP99s) > sparklineSamples {
		v.recentP99s = v.recentP99s[1:]
	}
	fmt.Fprint(v.app.stderr, "\r\x1b[K"+formatProgress(p, v.recentP99s))
	v.progressShown = true
}

// formatProgress formats the progress line, which fits in 80 columns except for very long runs.
func formatProgress(p load.Progress, p99 []time.Duration) string {
	name := fmt.Sprintf("run %d/%d", p.RunNumber, p.TotalRuns)
	if p.RunNumber == 0 {
		name = "first run"
	}
	if !p.Measuring {
		name += " warm-up"
	}
	text := fmt.Sprintf("%s %.0f/%.0f s  %s/s", name, p.PhaseElapsed.Seconds(), p.PhaseDuration.Seconds(),
		formatShortCount(p.AckedRate))
	if p.DeliveredRate > 0 {
		text += fmt.Sprintf(" in, %s/s out", formatShortCount(p.DeliveredRate))
	}
	if last := p99[len(p99)-1]; last > 0 {
		text += fmt.Sprintf("  p99 %s %s", formatDuration(last), sparkline(p99))
	}
	if p.FailedRecords > 0 {
		text += fmt.Sprintf("  %s failed", formatShortCount(float64(p.FailedRecords)))
	}
	if p.BrokerUnreachable {
		text += "  broker not responding"
	}
	return text
}

// formatShortCount formats n in at most 5 columns, such as 950, 12.3k or 1.20M.
func formatShortCount(n float64) string {
	for _, unit := range []string{"", "k", "M", "G"} {
		switch {
		case n < 1000 && unit == "":
			return fmt.Sprintf("%.0f", n)
		case n < 10:
			return fmt.Sprintf("%.2f%s", n, unit)
		case n < 100:
			return fmt.Sprintf("%.1f%s", n, unit)
		case n < 1000:
			return fmt.Sprintf("%.0f%s", n, unit)
		}
		n /= 1000
	}
	return fmt.Sprintf("%.0fT", n)
}

// sparkline draws at least one value as bars, scaled to the largest value.
func sparkline(values []time.Duration) string {
	bars := []rune("▁▂▃▄▅▆▇█")
	maxValue := max(slices.Max(values), 1)
	var text strings.Builder
	for _, v := range values {
		text.WriteRune(bars[int(float64(v)/float64(maxValue)*float64(len(bars)-1)+0.5)])
	}
	return text.String()
}

// clearProgress erases the progress line.
func (v *benchView) clearProgress() {
	if v.progressShown {
		fmt.Fprint(v.app.stderr, "\r\x1b[K")
		v.progressShown = false
	}
}

// printBenchReport prints the final report as tables.
func printBenchReport(w io.Writer, r *load.Report) error {
	comma := func(n int64) string { return humanize.Comma(n) }
	rate := func(n float64) string { return humanize.Comma(int64(n + 0.5)) }
	noun := benchOperationNoun(r.Config)
	rows := [][]string{
		{"offered", comma(r.OfferedRecords) + " " + noun},
		{"results", fmt.Sprintf("%s acknowledged, %s rejected, %s unknown", comma(r.AckedRecords),
			comma(r.RejectedRecords), comma(r.UnknownOutcomeRecords))},
	}
	if r.Config.Scenario == load.ScenarioQueue {
		rows = append(rows, []string{"finished", fmt.Sprintf("%s of %s, %s, %s left",
			comma(r.DeliveredRecords), comma(r.ExpectedDeliveries),
			pluralize(int(r.DeadLetters), "dead letter"), comma(r.UnfinishedJobs))})
	} else if r.DeliveredPerSec != nil {
		rows = append(rows, []string{"delivered", fmt.Sprintf("%s of %s expected, %s duplicates, %s in gaps",
			comma(r.DeliveredRecords), comma(r.ExpectedDeliveries), comma(r.DuplicateDeliveries), comma(r.MissedRecords))})
	}
	countedAt := r.Runs[len(r.Runs)-1].ThroughputCountedBy
	text := fmt.Sprintf("%s %s/s, counted at the %s", rate(r.AckedPerSec), noun, countedAt)
	if r.DeliveredPerSec != nil {
		text = fmt.Sprintf("%s %s/s in, counted at the %s; %s %[2]s/s out",
			rate(r.AckedPerSec), noun, countedAt, rate(*r.DeliveredPerSec))
	}
	if r.Config.BacklogJobs > 0 {
		text = fmt.Sprintf("%s %s/s finished", rate(*r.DeliveredPerSec), noun)
	}
	rows = append(rows, []string{"rate", text}, []string{"payload", fmt.Sprintf("%.1f MB/s", r.PayloadMBPerSec)})
	if r.ClientCPUCores != nil {
		text := fmt.Sprintf("generator %.2f cores", *r.ClientCPUCores)
		if r.ClientCPUMicrosPerRecord != nil {
			text += fmt.Sprintf(", %.3g s per million %s", *r.ClientCPUMicrosPerRecord, noun)
		}
		if r.BrokerCPUCores != nil {
			broker := fmt.Sprintf("broker %.2f cores", *r.BrokerCPUCores)
			if r.BrokerCPUMicrosPerRecord != nil {
				broker += fmt.Sprintf(", %.3g s per million %s", *r.BrokerCPUMicrosPerRecord, noun)
			}
			text = broker + "; " + text
		}
		rows = append(rows, []string{"cpu", text})
	}
	if r.BrokerRSSMB != nil {
		rows = append(rows, []string{"memory", fmt.Sprintf("broker %.0f MB", *r.BrokerRSSMB)})
	}
	if r.SyncsPerSec != nil && *r.SyncsPerSec > 0 && r.RecordsPerSync != nil {
		text := fmt.Sprintf("%s syncs/s of %.3g records", rate(*r.SyncsPerSec), *r.RecordsPerSync)
		if r.PrezeroedCommitGroupRatio != nil {
			text += fmt.Sprintf(", %.0f %% of the writes into zeroed blocks", *r.PrezeroedCommitGroupRatio*100)
		}
		rows = append(rows, []string{"disk", text})
	}
	if r.MeanPacketBytes != nil {
		text := fmt.Sprintf("mean packet size %.0f B", *r.MeanPacketBytes)
		if r.SocketBufferMB != nil {
			text += ", socket buffers of " + formatBytes(int64(*r.SocketBufferMB*1e6))
		}
		if r.KernelPacketDrops != nil {
			text += fmt.Sprintf(", %s dropped by the kernel", rate(*r.KernelPacketDrops))
		}
		rows = append(rows, []string{"network", text})
	}
	if err := printTable(w, nil, rows); err != nil {
		return err
	}
	if err := printLatencies(w, r); err != nil {
		return err
	}
	return printRuns(w, r)
}

// printLatencies prints the latency distributions that the report contains.
func printLatencies(w io.Writer, r *load.Report) error {
	var rows [][]string
	add := func(name string, l *load.Latency) {
		if l == nil {
			return
		}
		row := []string{name}
		for _, micros := range []float64{l.Min, l.P50, l.P90, l.P99, l.P999, l.P9999, l.Max} {
			row = append(row, formatDuration(time.Duration(micros*float64(time.Microsecond))))
		}
		rows = append(rows, row)
	}
	if r.Config.RecordsPerSec > 0 {
		add("ack, corrected", r.AckLatency)
		add("ack, uncorrected", r.UncorrectedAckLatency)
		add("end to end, corrected", r.EndToEndLatency)
		add("end to end, uncorrected", r.UncorrectedEndToEndLatency)
	} else {
		add("ack", r.AckLatency)
		add("end to end", r.EndToEndLatency)
	}
	add("consumer ack", r.JobAckLatency)
	if len(rows) == 0 {
		return nil
	}
	fmt.Fprintln(w)
	return printTable(w, []string{"LATENCY", "MIN", "P50", "P90", "P99", "P99.9", "P99.99", "MAX"}, rows)
}

// printRuns prints a table of the runs if there are several, followed by their notes and the
// reasons why any of them is invalid.
func printRuns(w io.Writer, r *load.Report) error {
	if len(r.Runs) > 1 {
		var rows [][]string
		for i, run := range r.Runs {
			name := fmt.Sprint(i)
			if run.Discarded {
				name = "first, not counted"
			}
			p99 := "-"
			if run.AckLatency != nil {
				p99 = formatDuration(time.Duration(run.AckLatency.P99 * float64(time.Microsecond)))
			}
			rows = append(rows, []string{name, humanize.Comma(int64(run.AckedPerSec + 0.5)), p99})
		}
		fmt.Fprintln(w)
		if err := printTable(w, []string{"RUN", "RECORDS/S", "ACK P99"}, rows); err != nil {
			return err
		}
	}
	var notes []string
	for _, run := range r.Runs {
		notes = append(notes, run.Warnings...)
	}
	seen := map[string]bool{}
	for _, note := range notes {
		if !seen[note] {
			fmt.Fprintf(w, "\nnote: %s", replaceControlChars(note))
			seen[note] = true
		}
	}
	if len(notes) > 0 {
		fmt.Fprintln(w)
	}
	for _, run := range r.Runs {
		for _, reason := range run.InvalidReasons {
			fmt.Fprintf(w, "INVALID: %s\n", replaceControlChars(reason))
		}
	}
	return nil
}
