package main

import (
	"testing"

	"felix/perf/load"
)

func TestSustainedRunReportsItsProblems(t *testing.T) {
	for _, c := range []struct {
		metrics load.Metrics
		want    string
		valid   bool
	}{
		{load.Metrics{AckedPerSec: 975}, "", true},
		{load.Metrics{AckedPerSec: 965}, "rate not reached: 965 of 1000 records/s", true},
		{load.Metrics{AckedPerSec: 1000, UnknownOutcomeRecords: 10}, "void: 10 records were not acknowledged", false},
		{load.Metrics{AckedPerSec: 1000, Invalid: true}, "void: a gap", false},
	} {
		got, valid := describeProblems(load.RunReport{Metrics: c.metrics, InvalidReasons: []string{"a gap"}}, 1000)
		if got != c.want || valid != c.valid {
			t.Errorf("got %q and valid %v, want %q and %v", got, valid, c.want, c.valid)
		}
	}
}

func TestSustainedRowsAreValid(t *testing.T) {
	for _, row := range sustainedRows() {
		if err := row.config(4).Validate(new(benchTopic)); err != nil {
			t.Errorf("%s: %v", row.name, err)
		}
	}
}
