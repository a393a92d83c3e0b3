package flow

import (
	"testing"
	"time"
)

func TestTurnsEndAfterTheirRecordsOrTheirTime(t *testing.T) {
	for _, test := range []struct {
		name            string
		recordsPerClaim int
		timePerClaim    time.Duration
		want            string
	}{
		{"fast jobs", maxTurnRecords / 4, 0, "aaaabbbbccccaaaa"},
		{"the largest claims", maxTurnRecords, 0, "abcabc"},
		{"medium jobs", 1, maxRoundTime / 5, "aabbccaa"},
		{"slow jobs", 1, time.Second, "abcabc"},
	} {
		var q Turns[string]
		for _, shard := range []string{"a", "b", "c"} {
			q.Add(shard)
		}
		got := ""
		for i := range len(test.want) {
			got += q.Next(time.Hour + time.Duration(i)*test.timePerClaim)
			q.Resume(q.Take(), test.recordsPerClaim)
		}
		if got != test.want {
			t.Errorf("%s: the claims went to %s, want %s", test.name, got, test.want)
		}
	}
}
