package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"felix/perf/harness/internal/scenario"
)

// A run is one execution of a scenario.
type run struct {
	*scenario.Run

	// These are the common flags, with the scenario's defaults applied.
	only     *regexp.Regexp
	runs     int
	duration time.Duration

	cases *caseCounts
}

// caseCounts records the calls of selects, so that a pattern that matches nothing is an error.
type caseCounts struct {
	offered, selected int
	example           string
}

// selects reports whether -only selects the named case.
func (r run) selects(name string) bool {
	r.cases.offered++
	r.cases.example = name
	matches := r.only.MatchString(name)
	if matches {
		r.cases.selected++
	}
	return matches
}

// inSubscope is like [scenario.Run.RunInSubscope].
func (r run) inSubscope(f func(run)) {
	r.RunInSubscope(func(inner *scenario.Run) { f(run{inner, r.only, r.runs, r.duration, r.cases}) })
}

// against formats the two sides of a comparison and their ratio.
func against(got, base string, ratio float64) string {
	return fmt.Sprintf("%s against %s: %.2f×", got, base, ratio)
}

// writeFiles writes texts, indexed by their relative paths, below dir.
func writeFiles(dir string, texts map[string]string) error {
	for name, text := range texts {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// must returns v, or panics if err is not nil. A panic fails the scenario.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
