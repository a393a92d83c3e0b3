package perf

import (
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
		t.Fatalf("%v; go run -C perf/harness ./matrix records a session", err)
	}
	for file, marker := range map[string]string{
		"../README.md":                           "peers",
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
