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
func (s *session) writeReports() error {
	for name, text := range map[string]string{
		"perf/results/session.txt": s.benchmarks(), "perf/results/session.md": s.page(), "docs/nats.svg": s.chart(),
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

// benchmarks returns every run in Go's benchmark format.
func (s *session) benchmarks() string {
	m := &s.machine
	var b strings.Builder
	fmt.Fprintf(&b, "date: %s\ncommit: %s\ncpu: %s x %d\nkernel: %s\ngo: %s\n%s",
		m.Time, s.commit, m.CPU, m.CPUs, m.Kernel, m.Go, load.BenchmarkUnits)
	for _, r := range s.pairs {
		for side, runs := range r.runs {
			for i := range runs {
				b.WriteString(runs[i].Benchmark("Pair/" + r.name + "/broker=" + sides[side].name))
			}
		}
	}
	for _, c := range s.ceilings {
		b.WriteString("BenchmarkCeiling 1")
		for i, value := range c {
			unit, _, _ := strings.Cut(ceilingNames[i], ":")
			fmt.Fprintf(&b, " %.4g %s", value, unit)
		}
		b.WriteString("\n")
	}
	return b.String()
}

// A row is the comparison of one pair.
type row struct {
	*result
	medians     [len(sides)]float64
	advantage   float64 // advantage of felix over TCP relative to NATS
	significant bool    // the difference is statistically significant
}

// rows compares the pairs that have runs on all sides, and sorts them from felix's worst result to
// its best.
func (s *session) rows() (rows []row) {
	for _, r := range s.pairs {
		var samples [len(sides)]*benchmath.Sample
		var medians [len(sides)]float64
		least := math.MaxInt
		for side := range sides {
			var values []float64
			for i := range r.runs[side] {
				if v := r.metric.value(&r.runs[side][i]); v != nil {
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
		times := medians[0] / medians[natsSide]
		if r.metric.lowerIsBetter {
			times = 1 / times
		}
		c := benchmath.AssumeNothing.Compare(samples[0], samples[natsSide])
		rows = append(rows, row{r, medians, times, c.P < c.Alpha})
	}
	slices.SortStableFunc(rows, func(a, b row) int { return cmp.Compare(a.advantage, b.advantage) })
	return rows
}

func (r row) verdict() string {
	if !r.significant {
		return "not significant"
	}
	if r.advantage >= 10 {
		return fmt.Sprintf("%.0f x", r.advantage)
	}
	return fmt.Sprintf("%.2g x", r.advantage)
}

// label describes the guarantee, record size and batch size of a pair.
func (r row) label() string {
	text := fmt.Sprintf("%s, %d B", r.guarantee, r.config.Size)
	if r.config.Size >= 1024 {
		text = fmt.Sprintf("%s, %d KiB", r.guarantee, r.config.Size/1024)
	}
	if r.config.Batch > 1 {
		text += fmt.Sprintf(" x %d", r.config.Batch)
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

// tableRows formats rows for a Markdown table, with label in the first column.
func tableRows(rows []row, label func(r row) string) string {
	text := ""
	for _, r := range rows {
		text += "| " + label(r)
		for _, median := range r.medians {
			text += " | " + r.metric.format(median)
		}
		text += " | " + r.verdict() + " |\n"
	}
	return text
}

// page returns the Markdown report. The parts between markers are copied into README.md and
// docs/comparison.md.
func (s *session) page() string {
	rows := s.rows()
	first := slices.DeleteFunc(slices.Clone(rows), func(r row) bool { return readmePairs[r.name] == "" })
	m := &s.machine
	day, _, _ := strings.Cut(m.Time, "T")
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
		server.VERSION, tableRows(first, func(r row) string { return readmePairs[r.name] }), m.CPUs, m.CPU, day,
		len(s.ceilings), m.Kernel, m.Go, s.commit, tableRows(rows, row.label))
	b.WriteString(`
## CPU

Microseconds per acked record of the broker and of the generator, which share the CPUs.

| pair | felix over TCP | felix over QUIC | NATS |
|---|---|---|---|
`)
	for _, r := range rows {
		b.WriteString("| " + r.name)
		for _, runs := range r.runs {
			b.WriteString(" | " + formatCPU(load.Median(runs)))
		}
		b.WriteString(" |\n")
	}
	b.WriteString(`
## Ceilings

The limits of the machine without a broker, measured in the same session: median, minimum and maximum.

| | | | |
|---|---|---|---|
`)
	for i, name := range ceilingNames {
		var values []float64
		for _, c := range s.ceilings {
			values = append(values, c[i])
		}
		slices.Sort(values)
		least, middle, most := values[0], values[len(values)/2], values[len(values)-1]
		fmt.Fprintf(&b, "| %s | %s | %s | %s |\n", name, formatNumber(middle), formatNumber(least), formatNumber(most))
	}
	for _, r := range s.pairs {
		if r.failure != "" {
			fmt.Fprintf(&b, "\nThe pair %s was abandoned: %s\n", r.name, r.failure)
		}
	}
	return b.String()
}

func formatCPU(f load.Metrics) string {
	if f.BrokerCPUSecPerMillion == nil || f.ClientCPUSecPerMillion == nil {
		return "-"
	}
	return fmt.Sprintf("%.3g + %.3g", *f.BrokerCPUSecPerMillion, *f.ClientCPUSecPerMillion)
}

// The chart has one bar per pair, from 1 to felix's advantage, on a logarithmic scale. These are
// its dimensions in pixels.
const (
	barHeight  = 22
	barLeft    = 450 // position of the ratio 1/4
	decade     = 150 // chartWidth of a factor of ten
	chartWidth = 930
)

func (s *session) chart() string {
	rows := s.rows()
	height := barHeight*(len(rows)+2) + 10
	x := func(times float64) float64 { return barLeft + decade*math.Log10(min(max(times, 0.25), 250)/0.25) }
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
		case r.advantage < 1:
			colour = "#c53"
		}
		y, from, to := barHeight*(i+2), min(x(1), x(r.advantage)), max(x(1), x(r.advantage))
		text(10, y+5, "%s", r.label())
		fmt.Fprintf(&b, `<path d="M%.0f %dH%.0f" stroke="%s" stroke-width="16"/>`+"\n", from, y, to+1, colour)
		text(to+6, y+5, "%.2g", r.advantage)
	}
	b.WriteString("</svg>\n")
	return b.String()
}
