package main

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"felix/perf/harness/internal/results"
)

// resultsPage has the current figures.
const resultsPage = "perf/results/README.md"

// writeSavedResults writes the chart of -results to docs/latency.svg, and its tables between the
// markers in resultsPage. With -o, it writes both files below that directory instead.
func writeSavedResults(r run) {
	if recorder.File == "" {
		r.Fatalf("name the file with the results in -results")
	}
	set, err := results.Read(recorder.File)
	r.Must(err)
	page, err := os.ReadFile(filepath.Join(r.RepoRoot(), resultsPage))
	r.Must(err)
	const begin, end = "<!-- sustained -->\n", "<!-- /sustained -->"
	before, rest, _ := strings.Cut(string(page), begin)
	_, after, found := strings.Cut(rest, end)
	if !found {
		r.Fatalf("%s does not contain %q followed by %q", resultsPage, begin, end)
	}
	tables := set.Markdown()
	fmt.Print(tables)
	r.Must(writeFiles(cmp.Or(*outDir, r.RepoRoot()), map[string]string{
		resultsPage:        before + begin + tables + end + after,
		"docs/latency.svg": set.Chart(),
	}))
}
