package results

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"felix/perf/load"
)

// systemLabels describes the systems of the rows that run at a fixed rate.
var systemLabels = map[string]string{
	"felix": "felix, fsync", "felix-nosync": "felix, no fsync",
	"kafka": "Kafka, no fsync", "kafka-fsync": "Kafka, fsync",
	"nats": "NATS, no fsync", "nats-fsync": "NATS, fsync",
}

const notMeasured = "–"

// value returns a quantity, or NaN if it was not measured.
func (r Result) value(q Quantity) float64 {
	if v, ok := r.Values[q]; ok {
		return v
	}
	return math.NaN()
}

func (r Result) summary() string {
	text := r.Row + " on " + r.System + ":"
	for _, q := range slices.Sorted(maps.Keys(r.Values)) {
		text += fmt.Sprintf(" %s=%s", q, formatValue(r.Values[q]))
	}
	if r.Ack != nil {
		text += fmt.Sprintf("; ack %s ms; delivery %s ms", formatLatency(r.Ack), formatLatency(r.Delivery))
	}
	return text + " " + r.remarks()
}

func (r Result) remarks() string {
	if r.Problem == "" {
		return r.Note
	}
	return strings.TrimSpace("**" + strings.Join(strings.Fields(r.Problem), " ") + "** " + r.Note)
}

func formatValue(v float64) string {
	switch {
	case math.IsNaN(v):
		return notMeasured
	case v >= 10_000:
		return fmt.Sprintf("%.1f k", v/1e3)
	case v >= 100:
		return fmt.Sprintf("%.0f", v)
	case v < 0.1:
		return fmt.Sprintf("%.3f", v)
	}
	return fmt.Sprintf("%.3g", v)
}

// formatLatency returns p50, p99, p99.9 and the maximum in milliseconds.
func formatLatency(l *load.Latency) string {
	if l == nil {
		return notMeasured
	}
	return fmt.Sprintf("%.1f / %.1f / %.0f / %.0f", l.P50/1e3, l.P99/1e3, l.P999/1e3, l.Max/1e3)
}

// group returns the results whose row starts with prefix, ordered by row and system.
func (s Set) group(prefix string) Set {
	group := slices.DeleteFunc(slices.Clone(s), func(r Result) bool { return !strings.HasPrefix(r.Row, prefix) })
	slices.SortFunc(group, func(a, b Result) int {
		return cmp.Or(cmp.Compare(a.Row, b.Row), cmp.Compare(a.System, b.System))
	})
	return group
}

// A column is a column of a table that has one line per result.
type column struct {
	heading string
	cell    func(Result) string
}

func quantityColumn(heading string, q Quantity) column {
	return column{heading, func(r Result) string { return formatValue(r.value(q)) }}
}

func formatLine(cells ...string) string { return "| " + strings.Join(cells, " | ") + " |\n" }

func formatHeader(title string, headings ...string) string {
	return "### " + title + "\n\n" + formatLine(headings...) + strings.Repeat("|---", len(headings)) + "|\n"
}

// table returns a section with a line for each result, or "" if s is empty.
func (s Set) table(title string, columns ...column) string {
	if len(s) == 0 {
		return ""
	}
	headings := []string{"Workload"}
	for _, c := range columns {
		headings = append(headings, c.heading)
	}
	text := formatHeader(title, append(headings, "Remarks")...)
	for _, r := range s {
		cells := []string{r.Label}
		for _, c := range columns {
			cells = append(cells, c.cell(r))
		}
		text += formatLine(append(cells, r.remarks())...)
	}
	return text + "\n"
}

// Markdown returns all tables. It refers to the output of [Set.Chart] as /docs/latency.svg.
func (s Set) Markdown() string {
	system := column{"Broker", func(r Result) string { return systemLabels[r.System] }}
	ack := column{"Ack: p50 / p99 / p99.9 / max, ms", func(r Result) string { return formatLatency(r.Ack) }}
	delivery := column{"Delivery, ms", func(r Result) string { return formatLatency(r.Delivery) }}
	cpu := quantityColumn("CPU per record, µs", CPUMicros)

	resources := []column{system, cpu,
		quantityColumn("Peak RSS, MiB", PeakRSSMiB), quantityColumn("Disk, MiB", DiskMiB),
		quantityColumn("Device bytes", DevicePerByte), quantityColumn("Stored bytes", StoredPerByte),
		quantityColumn("Sent bytes", SentPerByte)}

	text := s.group("steady/").table("Latency at a steady rate", system, ack, delivery)
	text += s.group("steady/").table("Resources at a steady rate", resources...)
	others := slices.Concat(s.group("zstd"), s.group("growing"), s.group("partitions"), s.group("no-consumer"))
	text += others.table("Resources without retention", resources...)
	if len(s.group("curve/")) > 0 {
		text += "### Latency against offered load\n\n![Delivery latency against offered load](/docs/latency.svg)\n\n"
	}
	text += s.group("cold").table("A cold reader beside live traffic", system,
		quantityColumn("Cold reader, MB/s", MBPerSec), quantityColumn("Device reads per byte", ColdReadPerByte),
		ack, delivery)

	origins := map[string]bool{}
	for _, r := range s {
		m := r.Machine
		date, _, _ := strings.Cut(m.BenchmarkStartTime, "T")
		origins[fmt.Sprintf("on %s at commit %s, with %d CPUs (%s) and %s",
			date, r.Commit, m.CPUs, m.CPUModel, m.KernelVersion)] = true
	}
	return text + "The values were measured " + strings.Join(slices.Sorted(maps.Keys(origins)), ";\nand ") + ".\n"
}
