package main

import (
	"cmp"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/nats-io/nats-server/v2/server"
	"golang.org/x/perf/benchmath"

	"felix/perf/load"
)

// writeReports writes the results so far as benchmark text, as a Markdown page and as a chart.
func (s *benchmarkSession) writeReports() error {
	for name, text := range map[string]string{
		"perf/results/session.txt": s.formatBenchmarkLines(), "perf/results/session.md": s.renderMarkdown(),
		"docs/nats.svg": s.renderSVGChart(),
	} {
		name = filepath.Join(s.outDir, name)
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// formatBenchmarkLines returns every run in Go's benchmark format.
func (s *benchmarkSession) formatBenchmarkLines() string {
	m := &s.machine
	var b strings.Builder
	fmt.Fprintf(&b, "date: %s\ncommit: %s\ncpu: %s x %d\nkernel: %s\ngo: %s\n%s",
		m.BenchmarkStartTime, s.gitCommit, m.CPUModel, m.CPUs, m.KernelVersion, m.GoVersion, load.BenchstatUnitsHeader)
	for _, r := range s.results {
		for side, runs := range r.runsByBroker {
			for i := range runs {
				b.WriteString(runs[i].FormatBenchmarkLine("Pair/" + r.name + "/broker=" + comparedBrokers[side].name))
			}
		}
	}
	for _, c := range s.machineLimitsByRound {
		b.WriteString("BenchmarkCeiling 1")
		for i, value := range c {
			unit, _, _ := strings.Cut(machineLimitNames[i], ":")
			fmt.Fprintf(&b, " %.4g %s", value, unit)
		}
		b.WriteString("\n")
	}
	return b.String()
}

// A reportRow summarizes the results of one comparison between felix and NATS.
type reportRow struct {
	*comparisonResult
	mediansByBroker [len(comparedBrokers)]float64
	speedupOverNATS float64 // how many times better felix over TCP is than NATS
	significant     bool    // the difference is statistically significant
}

// buildReportRows returns a row for each comparison that has results for all brokers. The rows are
// sorted from felix's worst result to its best.
func (s *benchmarkSession) buildReportRows() (rows []reportRow) {
	for _, r := range s.results {
		var samples [len(comparedBrokers)]*benchmath.Sample
		var medians [len(comparedBrokers)]float64
		least := math.MaxInt
		for side := range comparedBrokers {
			var values []float64
			for i := range r.runsByBroker[side] {
				if v := r.metric.extractValue(&r.runsByBroker[side][i]); v != nil {
					values = append(values, *v)
				}
			}
			samples[side] = benchmath.NewSample(values, &benchmath.DefaultThresholds)
			medians[side] = benchmath.AssumeNothing.Summary(samples[side], 0.95).Center
			least = min(least, len(values))
		}
		if least == 0 {
			continue
		}
		times := medians[0] / medians[natsBrokerIndex]
		if r.metric.lowerIsBetter {
			times = 1 / times
		}
		c := benchmath.AssumeNothing.Compare(samples[0], samples[natsBrokerIndex])
		rows = append(rows, reportRow{r, medians, times, c.P < c.Alpha})
	}
	slices.SortStableFunc(rows, func(a, b reportRow) int { return cmp.Compare(a.speedupOverNATS, b.speedupOverNATS) })
	return rows
}

func (r reportRow) formatSpeedup() string {
	if !r.significant {
		return "not significant"
	}
	if r.speedupOverNATS >= 10 {
		return fmt.Sprintf("%.0f x", r.speedupOverNATS)
	}
	return fmt.Sprintf("%.2g x", r.speedupOverNATS)
}

// label describes the guarantee, record size and batch size of the row's workload.
func (r reportRow) label() string {
	text := fmt.Sprintf("%s, %d B", r.guarantee, r.config.PayloadBytes)
	if r.config.PayloadBytes >= 1024 {
		text = fmt.Sprintf("%s, %d KiB", r.guarantee, r.config.PayloadBytes/1024)
	}
	if r.config.BatchRecords > 1 {
		text += fmt.Sprintf(" x %d", r.config.BatchRecords)
	}
	return text
}

// formatNumber formats v with three significant digits.
func formatNumber(v float64) string {
	switch {
	case v >= 999_500:
		return fmt.Sprintf("%.3g M", v/1e6)
	case v >= 999.5:
		return fmt.Sprintf("%.3g k", v/1e3)
	}
	return fmt.Sprintf("%.3g", v)
}

// format formats a value with its unit.
func (f metric) format(v float64) string {
	return strings.Replace(formatNumber(v)+f.unit, " k us", " ms", 1)
}

// formatTableRows formats rows for a Markdown table, with label in the first column.
func formatTableRows(rows []reportRow, label func(r reportRow) string) string {
	text := ""
	for _, r := range rows {
		text += "| " + label(r)
		for _, median := range r.mediansByBroker {
			text += " | " + r.metric.format(median)
		}
		text += " | " + r.formatSpeedup() + " |\n"
	}
	return text
}

// renderMarkdown returns the Markdown report. The parts between markers are copied into README.md and
// docs/comparison.md.
func (s *benchmarkSession) renderMarkdown() string {
	rows := s.buildReportRows()
	first := slices.DeleteFunc(slices.Clone(rows), func(r reportRow) bool { return readmeLabelsByComparison[r.name] == "" })
	m := &s.machine
	day, _, _ := strings.Cut(m.BenchmarkStartTime, "T")
	var b strings.Builder
	fmt.Fprintf(&b, `# felix and NATS

<!-- peers -->
| 256 B unless noted, TLS on both sides | felix over TCP | felix over QUIC | NATS %[1]s | felix is |
|---|---|---|---|---|
%[2]s
Records per second, or the median time to the ack. The last column is for TCP, which felix's client tries first.
%[3]d CPUs (%[4]s), shared with the load generator, %[5]s.
`+"`go run -C perf/harness ./matrix`"+` measures it again.
<!-- /peers -->

All pairs, from felix's worst result to its best. docs/comparison.md explains the results and the differences in setup.

<!-- pairs -->
Rates are records per second, times are median latencies. The last column is for TCP, which felix's client tries
first. Losses come first. TLS on both sides, fresh processes in turn, medians of %[6]d runs; %[3]d CPUs (%[4]s) shared
with the load generator, %[7]s, %[8]s, nats-server %[1]s,
%[5]s, commit %[9]s. `+"`x 64`"+` is a batch of 64.

| guarantee | felix over TCP | felix over QUIC | NATS | felix is |
|---|---|---|---|---|
%[10]s
![How many times better felix is, pair by pair](/docs/nats.svg)
<!-- /pairs -->
`,
		server.VERSION, formatTableRows(first, func(r reportRow) string { return readmeLabelsByComparison[r.name] }),
		m.CPUs, m.CPUModel, day,
		len(s.machineLimitsByRound), m.KernelVersion, m.GoVersion, s.gitCommit, formatTableRows(rows, reportRow.label))
	b.WriteString(`
## CPU

Microseconds per acked record of the broker and of the generator, which share the CPUs.

| pair | felix over TCP | felix over QUIC | NATS |
|---|---|---|---|
`)
	for _, r := range rows {
		b.WriteString("| " + r.name)
		for _, runs := range r.runsByBroker {
			b.WriteString(" | " + formatCPU(load.AggregateMetrics(runs)))
		}
		b.WriteString(" |\n")
	}
	b.WriteString(`
## Ceilings

The limits of the machine without a broker, measured in the same session: median, minimum and maximum.

| | | | |
|---|---|---|---|
`)
	for i, name := range machineLimitNames {
		var values []float64
		for _, c := range s.machineLimitsByRound {
			values = append(values, c[i])
		}
		slices.Sort(values)
		least, middle, most := values[0], values[len(values)/2], values[len(values)-1]
		fmt.Fprintf(&b, "| %s | %s | %s | %s |\n", name, formatNumber(middle), formatNumber(least), formatNumber(most))
	}
	for _, r := range s.results {
		if r.failureReason != "" {
			fmt.Fprintf(&b, "\nThe pair %s was abandoned: %s\n", r.name, r.failureReason)
		}
	}
	return b.String()
}

func formatCPU(f load.Metrics) string {
	if f.BrokerCPUMicrosPerRecord == nil || f.ClientCPUMicrosPerRecord == nil {
		return "-"
	}
	return fmt.Sprintf("%.3g + %.3g", *f.BrokerCPUMicrosPerRecord, *f.ClientCPUMicrosPerRecord)
}

// The chart has one bar per comparison, which extends from 1 to felix's speedup over NATS on a
// logarithmic scale. These are the chart's dimensions in pixels.
const (
	barHeight         = 22
	barAreaLeftPixels = 450 // position of the ratio 1/4
	pixelsPerDecade   = 150 // width of a factor of ten
	chartWidth        = 930
)

func (s *benchmarkSession) renderSVGChart() string {
	rows := s.buildReportRows()
	height := barHeight*(len(rows)+2) + 10
	x := func(times float64) float64 {
		return barAreaLeftPixels + pixelsPerDecade*math.Log10(min(max(times, 0.25), 250)/0.25)
	}
	var b strings.Builder
	text := func(x float64, y int, format string, args ...any) {
		fmt.Fprintf(&b, `<text x="%.0f" y="%d">%s</text>`+"\n", x, y, fmt.Sprintf(format, args...))
	}
	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" `, chartWidth, height)
	fmt.Fprintf(&b, `font-family="sans-serif" font-size="13"><path d="M0 0H%dV%dH0" fill="#fff"/>`+"\n", chartWidth, height)
	text(10, 20, "times better than NATS; grey: not significant")
	for _, times := range []float64{0.25, 1, 10, 100} {
		text(x(times)-10, 20, "%g x", times)
		fmt.Fprintf(&b, `<path d="M%.0f 28V%d" stroke="#ccc"/>`+"\n", x(times), height-10)
	}
	for i, r := range rows {
		colour := "#2a7"
		switch {
		case !r.significant:
			colour = "#999"
		case r.speedupOverNATS < 1:
			colour = "#c53"
		}
		y, from, to := barHeight*(i+2), min(x(1), x(r.speedupOverNATS)), max(x(1), x(r.speedupOverNATS))
		text(10, y+5, "%s", r.label())
		fmt.Fprintf(&b, `<path d="M%.0f %dH%.0f" stroke="%s" stroke-width="16"/>`+"\n", from, y, to+1, colour)
		text(to+6, y+5, "%.2g", r.speedupOverNATS)
	}
	b.WriteString("</svg>\n")
	return b.String()
}
