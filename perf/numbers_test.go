package perf

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"felix/core/golden"
)

// A sustainedResult is a line of results/sustained.jsonl.
type sustainedResult struct {
	Row, System, Problem string
	Values               map[string]float64
	AckMicros            map[string]float64 `json:"ack_us"`
}

// latestResult returns the last result of a row and a system, which must be valid.
func latestResult(t *testing.T, row, system string) (latest sustainedResult) {
	lines, err := os.ReadFile("results/sustained.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	for line := range bytes.Lines(lines) {
		var r sustainedResult
		if err := json.Unmarshal(line, &r); err != nil {
			t.Fatal(err)
		}
		if r.Row == row && r.System == system {
			latest = r
		}
	}
	if latest.Row == "" || latest.Problem != "" {
		t.Fatalf("%s has no valid result for %s: %+v", system, row, latest)
	}
	return latest
}

func TestReadmeMatchesSustainedResults(t *testing.T) {
	table := "| Load | Broker | Median ack | p99 ack | CPU per record | Memory |\n|---|---|--:|--:|--:|--:|\n"
	for _, line := range []struct{ load, row, system, broker string }{
		{"One broker, 20 MB/s", "steady/1/random", "felix", "**felix, with fsync**"},
		{"", "steady/1/random", "kafka-fsync", "Kafka, with fsync"},
		{"", "steady/1/random", "kafka", "Kafka, without fsync"},
		{"", "steady/1/random", "nats", "NATS, without fsync"},
		{"Three brokers, 10 MB/s", "steady/3/random", "felix", "**felix, with fsync**"},
		{"", "steady/3/random", "kafka", "Kafka, without fsync"},
		{"", "steady/3/random", "nats", "NATS, without fsync"},
	} {
		r := latestResult(t, line.row, line.system)
		table += fmt.Sprintf("| %s | %s | %.1f ms | %.0f ms | %.0f µs | %.0f MiB |\n", line.load, line.broker,
			r.AckMicros["p50"]/1e3, r.AckMicros["p99"]/1e3, r.Values["cpu_us_per_record"], r.Values["peak_rss_mib"])
	}
	const file = "../README.md"
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	before, _, after := cut(t, file, string(text), "headline")
	golden.Check(t, file, before+table+after)
}

// cut splits text into the parts before, between and after the two lines of a marker.
func cut(t *testing.T, name, text, marker string) (before, between, after string) {
	t.Helper()
	begin, end := "<!-- "+marker+" -->\n", "<!-- /"+marker+" -->"
	from, to := strings.Index(text, begin)+len(begin), strings.Index(text, end)
	if from < len(begin) || to < from {
		t.Fatalf("%s does not contain %q followed by %q", name, begin, end)
	}
	return text[:from], text[from:to], text[to:]
}
