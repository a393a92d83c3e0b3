package model

import (
	"slices"
	"testing"

	"felix/core/golden"
	"felix/wal/record"
)

// The stream was recovered once, restored, and then recovered twice. The first of those two left this shard intact.
var sampleRollbacks = Rollbacks{{Last: 1<<50 + 6, End: 10}, {Last: 1<<50 + 7, End: 20}, {Last: 50, End: 30}}

func TestRollbacksFormat(t *testing.T) {
	value := golden.Hex(t, "testdata/rollbacks.hex", sampleRollbacks.Encode())
	if list, err := DecodeRollbacks(value); err != nil || !slices.Equal(list, sampleRollbacks) {
		t.Errorf("got %v, %v", list, err)
	}
	if _, err := DecodeRollbacks(value[:len(value)-1]); err == nil {
		t.Error("a truncated value was accepted")
	}
}

func TestIncarnationsOrderRollbacks(t *testing.T) {
	for _, tt := range []struct {
		name        string
		incarnation record.Incarnation
		want        int
	}{
		{"original", 1 << 50, 3},
		{"after the first recovery", 1<<50 + 7, 2},
		{"after the restore", IncarnationMask - 9, 1},
		{"after the recovery of another lane", 20, 1},
		{"current", 51, 0},
		{"unrelated", 1 << 40, 0},
	} {
		if got := sampleRollbacks.Since(tt.incarnation); len(got) != tt.want {
			t.Errorf("%s: got %v, want the last %d rollbacks", tt.name, got, tt.want)
		}
	}
}

func TestOldestRollbackIsForgotten(t *testing.T) {
	var list Rollbacks
	for i := range maxRollbacks + 1 {
		list = list.With(Rollback{End: record.Offset(i)})
	}
	if len(list) != maxRollbacks || list[0].End != 1 {
		t.Errorf("got %v", list)
	}
}
