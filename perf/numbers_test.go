package perf

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"felix/core/golden"
)

// TestDocumentsMatchRecordedSession checks that the text between the markers in each page
// equals the same part of the recorded benchmark report.
func TestDocumentsMatchRecordedSession(t *testing.T) {
	page, err := os.ReadFile("results/session.md")
	if err != nil {
		t.Fatalf("%v; go run -C perf/harness ./compare nats records a session", err)
	}
	for file, marker := range map[string]string{
		"../docs/getting-started/performance.md": "peers",
		"results/nats.md":                        "pairs",
	} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		before, _, after := cut(t, file, string(text), marker)
		_, want, _ := cut(t, "the page", string(page), marker)
		golden.Check(t, file, before+want+after)
	}
}

// headlineWorkloads names the rows of the recorded report that README.md shows.
var headlineWorkloads = []string{
	"Publish to disk, synced before the ack, single 256 B records",
	"Three brokers: publish, synced by a quorum, single 256 B records",
	"Publish to disk, synced later, batches of 64 × 4 KiB",
}

// TestReadmeMatchesRecordedSession checks the small table in README.md, which has the results over TCP
// without the CPU times.
func TestReadmeMatchesRecordedSession(t *testing.T) {
	report, err := os.ReadFile("results/session.md")
	if err != nil {
		t.Fatal(err)
	}
	table := "| Workload | felix over TCP | NATS | felix against NATS |\n| --- | --- | --- | --- |\n"
	for _, workload := range headlineWorkloads {
		_, rest, found := strings.Cut(string(report), "\n| "+workload+" | ")
		if !found {
			t.Fatalf("the recorded report has no row %q", workload)
		}
		cells := strings.SplitN(rest, " | ", 5) // TCP, QUIC, NATS, TCP against NATS, and the rest
		felixRate, _, _ := strings.Cut(cells[0], " (")
		natsRate, _, _ := strings.Cut(cells[2], " (")
		table += fmt.Sprintf("| %s | %s | %s | %s |\n", workload, felixRate, natsRate, cells[3])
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
