package main

import (
	"testing"

	"felix/perf/harness/internal/scenario"
)

func TestBugsMatchTheSource(t *testing.T) {
	root, err := scenario.RepoRoot()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := addBugs(root); err != nil {
		t.Error(err)
	}
}
