package main

import (
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/nats-io/nats-server/v2/server"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// formatBenchmarkLines returns every run in Go's benchmark format.
func (s *benchmarkSession) formatBenchmarkLines() string {
	m := &s.machine
	var b strings.Builder
	fmt.Fprintf(&b, "date: %s\ncommit: %s\ncpu: %s x %d\nkernel: %s\ngo: %s\n%s",
		m.BenchmarkStartTime, s.gitCommit, m.CPUModel, m.CPUs, m.KernelVersion, m.GoVersion, load.BenchstatUnitsHeader)
	for _, r := range s.pairs {
		for side, runs := range r.runsByBroker {
			for i := range runs {
				b.WriteString(runs[i].FormatBenchmarkLine("Pair/" + r.name + "/broker=" + comparedBrokers[side].name))
			}
		}
	}
	return b.String()
}

// A reportRow summarizes the results of one comparison between felix and NATS.
type reportRow struct {
	*comparisonResult
	ratios [natsBrokerIndex]ratio // of felix over TCP and over QUIC
}

// A ratio compares felix over one transport with NATS.
type ratio struct {
	speedup     float64 // above 1 if felix is faster, for both throughput and latency
	significant bool    // the Mann-Whitney U test finds a difference at the 5 % level
}

// buildReportRows returns a row for each comparison that has results for all brokers.
func (s *benchmarkSession) buildReportRows() (rows []reportRow) {
	for _, r := range s.pairs {
		if slices.ContainsFunc(r.runsByBroker[:], func(runs []load.Metrics) bool { return len(runs) == 0 }) {
			continue
		}
		row := reportRow{comparisonResult: r}
		natsValues := r.values(natsBrokerIndex)
		for side := range row.ratios {
			values := r.values(side)
			speedup := scenario.Median(values) / scenario.Median(natsValues)
			if r.metric.lowerIsBetter {
				speedup = 1 / speedup
			}
			row.ratios[side] = ratio{speedup, scenario.Differ(values, natsValues)}
		}
		rows = append(rows, row)
	}
	return rows
}

// values returns the comparison's metric for each run on one broker.
func (r *comparisonResult) values(brokerIndex int) (values []float64) {
	for _, run := range r.runsByBroker[brokerIndex] {
		values = append(values, *r.metric.extractValue(&run))
	}
	return values
}

func (r ratio) isLoss() bool { return r.significant && r.speedup < 1 }

// String describes felix relative to NATS, such as "2.5× faster".
func (r ratio) String() string {
	if !r.significant {
		return "no clear difference"
	}
	factor := max(r.speedup, 1/r.speedup)
	text := fmt.Sprintf("%.1f×", factor)
	switch {
	case factor >= 9.95:
		text = fmt.Sprintf("%.0f×", factor)
	case factor < 1.1:
		text = fmt.Sprintf("%.2f×", factor)
	}
	if r.isLoss() {
		return text + " slower"
	}
	return text + " faster"
}

// brokerCPUMicros returns the broker's CPU time per record, or per delivery if the workload counts
// deliveries. ok is false if it was not measured.
func (c comparison) brokerCPUMicros(m load.Metrics) (micros float64, ok bool) {
	switch {
	case m.BrokerCPUCores == nil || m.BrokerCPUMicrosPerRecord == nil:
		return 0, false
	case !c.metric.lowerIsBetter:
		return *m.BrokerCPUCores * 1e6 / *c.metric.extractValue(&m), true
	case c.config.Scenario == load.ScenarioWatch:
		return *m.BrokerCPUMicrosPerRecord / float64(c.config.Subscribers), true
	}
	return *m.BrokerCPUMicrosPerRecord, true
}

// formatCell formats a result, followed by the broker's CPU time in parentheses.
func (c comparison) formatCell(m load.Metrics) string {
	text := c.metric.format(*c.metric.extractValue(&m))
	if micros, ok := c.brokerCPUMicros(m); ok {
		text += " (" + ackLatencyP50.format(micros) + ")"
	}
	return text
}

// formatTable returns a Markdown table of rows. Losses are bold.
func formatTable(rows []reportRow, withNATSMode bool) string {
	var b strings.Builder
	writeLine := func(cells []string) { b.WriteString("| " + strings.Join(cells, " | ") + " |\n") }
	header := []string{"Workload", "felix over TCP", "felix over QUIC", "NATS", "TCP against NATS", "QUIC against NATS"}
	if withNATSMode {
		header = append(header, "NATS mode")
	}
	writeLine(header)
	writeLine(slices.Repeat([]string{"---"}, len(header)))
	for _, r := range rows {
		cells := []string{r.label}
		for _, runs := range r.runsByBroker {
			cells = append(cells, r.formatCell(load.AggregateMetrics(runs)))
		}
		for _, ratio := range r.ratios {
			if ratio.isLoss() {
				cells = append(cells, "**"+ratio.String()+"**")
			} else {
				cells = append(cells, ratio.String())
			}
		}
		if withNATSMode {
			cells = append(cells, r.describeNATS(r.variant))
		}
		writeLine(cells)
	}
	return b.String()
}

// formatTally returns one sentence per transport that counts felix's wins and losses.
func formatTally(rows []reportRow) string {
	text := ""
	for side, transport := range [natsBrokerIndex]string{"TCP", "QUIC"} {
		var wins, losses int
		for _, r := range rows {
			if r.ratios[side].isLoss() {
				losses++
			} else if r.ratios[side].significant {
				wins++
			}
		}
		text += fmt.Sprintf("Over %s, felix is faster than NATS in %d of %d workloads and slower in %d.\n",
			transport, wins, len(rows), losses)
	}
	return text
}

// markdownReport is the template of the report. The parts between markers are copied into
// docs/getting-started/performance.md and perf/results/nats.md.
const markdownReport = `# felix and NATS

This report is generated by the benchmark harness. [Comparison](nats.md) explains the
method and the differences between the two sides.

## Summary

<!-- peers -->
{summaryTable}
Each cell shows records per second or the median latency, with the broker's CPU time per record in
parentheses. Records have 256 bytes unless noted, and rows with subscribers count deliveries.
The Go client uses TCP by default; the Python and Rust clients use QUIC.
{tally}
Measured on {date} against nats-server {natsVersion} in its fastest mode for each row, with TLS on both
sides. All brokers and the load generator shared {cpus}.
<!-- /peers -->

## All workloads

<!-- pairs -->
{tally}
Each cell shows records per second or the median latency, with the broker's CPU time per record in
parentheses. Rows with subscribers or watchers count deliveries, and three-broker rows add up the CPU
time of all three brokers. Records have 256 bytes unless noted. Losses are in bold.

{fullTable}
![The speed of felix over TCP and over QUIC relative to NATS in each workload](/docs/nats.svg)

The values are medians of {rounds} rounds, measured on {date} with ` + "`go run -C perf/harness ./compare nats`" + `.
All brokers and the load generator shared {cpus}.
The versions were felix {commit}, nats-server {natsVersion}, {go} and {kernel}.
<!-- /pairs -->

## NATS modes tried in the warm-up round

Each mode ran once. The measured rounds used the fastest mode of each workload.

| Workload | NATS mode | Records per second |
| --- | --- | --- |
{trials}{failures}`

// renderMarkdown returns the Markdown report.
func (s *benchmarkSession) renderMarkdown() string {
	rows := s.buildReportRows()
	var summary []reportRow
	for _, name := range summaryComparisons {
		if i := slices.IndexFunc(rows, func(r reportRow) bool { return r.name == name }); i >= 0 {
			summary = append(summary, rows[i])
		}
	}
	var trials, failures strings.Builder
	for _, r := range s.pairs {
		for _, t := range r.trials {
			fmt.Fprintf(&trials, "| %s | %s | %s |\n", r.label, r.describeNATS(t.variant), t.formatResult())
		}
		for _, err := range r.failures {
			fmt.Fprintf(&failures, "\nA run failed and is not included: %v\n", err)
		}
	}
	m := &s.machine
	date, _, _ := strings.Cut(m.BenchmarkStartTime, "T")
	return strings.NewReplacer(
		"{summaryTable}", formatTable(summary, false), "{fullTable}", formatTable(rows, true),
		"{tally}", formatTally(rows), "{trials}", trials.String(), "{failures}", failures.String(),
		"{date}", date, "{rounds}", fmt.Sprint(s.completedRounds), "{cpus}", fmt.Sprintf("%d CPUs (%s)", m.CPUs, m.CPUModel),
		"{commit}", s.gitCommit, "{natsVersion}", server.VERSION, "{go}", m.GoVersion, "{kernel}", m.KernelVersion,
	).Replace(markdownReport)
}

// The chart has two bars per comparison, which extend from 1 to felix's speedup over NATS on a
// logarithmic scale. These are the chart's dimensions in pixels.
const (
	rowHeight       = 34
	headerHeight    = 70
	parityPixels    = 690 // position of the ratio 1
	pixelsPerDecade = 130 // width of a factor of ten
	chartWidth      = 1060
)

func (s *benchmarkSession) renderSVGChart() string {
	rows := s.buildReportRows()
	height := headerHeight + rowHeight*len(rows) + 10
	x := func(speedup float64) float64 {
		return parityPixels + pixelsPerDecade*math.Log10(min(max(speedup, 0.1), 100))
	}
	var b strings.Builder
	text := func(x float64, y int, attributes, content string) {
		fmt.Fprintf(&b, `<text x="%.0f" y="%d" %s>%s</text>`+"\n", x, y, attributes, content)
	}
	fmt.Fprintf(&b, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" `, chartWidth, height)
	fmt.Fprintf(&b, `font-family="sans-serif" font-size="13"><path d="M0 0H%dV%dH0" fill="#fff"/>`+"\n", chartWidth, height)
	text(10, 22, `font-weight="bold"`,
		"Speed of felix relative to NATS. Green bars are wins, red bars are losses, and grey bars show no clear difference.")
	for i, label := range []string{"10× slower", "equal", "10× faster", "100× faster"} {
		at := x(math.Pow10(i - 1))
		text(at, headerHeight-18, `text-anchor="middle"`, label)
		fmt.Fprintf(&b, `<path d="M%.0f %dV%d" stroke="#ccc"/>`+"\n", at, headerHeight-12, height-10)
	}
	for i, r := range rows {
		top := headerHeight + rowHeight*i
		text(10, top+16, "", r.label)
		for side, transport := range [natsBrokerIndex]string{"TCP", "QUIC"} {
			ratio := r.ratios[side]
			colour := "#999"
			if ratio.isLoss() {
				colour = "#c53"
			} else if ratio.significant {
				colour = "#2a7"
			}
			y := top + 5 + 13*side
			from, to := min(x(1), x(ratio.speedup)), max(x(1), x(ratio.speedup))
			fmt.Fprintf(&b, `<path d="M%.0f %dH%.0f" stroke="%s" stroke-width="11"/>`+"\n", from, y, to+1, colour)
			text(to+6, y+4, `font-size="11"`, transport+": "+ratio.String())
		}
	}
	b.WriteString("</svg>\n")
	return b.String()
}
