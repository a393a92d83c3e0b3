package perf

import (
	"flag"
	"os"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "put the numbers of the recorded session into README.md and docs/comparison.md")

// TestNumbers wants what stands between markers in documents to be what the page of the recorded session has there.
func TestNumbers(t *testing.T) {
	page, err := os.ReadFile("results/session.md")
	if err != nil {
		t.Fatalf("%v; go run -C perf/harness ./matrix records a session", err)
	}
	for file, marker := range map[string]string{"../README.md": "peers", "../docs/comparison.md": "pairs"} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		before, got, after := cut(t, file, string(text), marker)
		_, want, _ := cut(t, "the page", string(page), marker)
		if got == want {
			continue
		}
		if !*update {
			t.Errorf("%s has other numbers than perf/results/session.md; go test ./perf -update puts them there", file)
		} else if err := os.WriteFile(file, []byte(before+want+after), 0o644); err != nil {
			t.Error(err)
		}
	}
}

// cut splits a text around what is between the lines of a marker.
func cut(t *testing.T, name, text, marker string) (before, between, after string) {
	t.Helper()
	begin, end := "<!-- "+marker+" -->\n", "<!-- /"+marker+" -->"
	from, to := strings.Index(text, begin)+len(begin), strings.Index(text, end)
	if from < len(begin) || to < from {
		t.Fatalf("%s lacks the lines %q and %q, one behind the other", name, begin, end)
	}
	return text[:from], text[from:to], text[to:]
}
