package impact

import (
	"strings"
	"testing"
)

func TestSummaryNamesOnlyTheStreamsThatLoseMost(t *testing.T) {
	tally := NewTally(nil)
	tally.streams = map[string]uint64{"a": 1, "b": 2000, "c": 0, "d": 4, "e": 4, "f": 6, "g": 7, "h": 2}
	const want = "(b: 2,000, g: 7, f: 6, d: 4, e: 4, and 2 more)."
	if got := tally.Impact().Summary; !strings.HasSuffix(got, want) {
		t.Errorf("the summary is %q, want the ending %q", got, want)
	}
}
