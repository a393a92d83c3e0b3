package scenario

import (
	"fmt"
	"testing"
)

func TestInterleaveRotatesAndDiscardsWarmup(t *testing.T) {
	calls := 0
	next := func() int {
		calls++
		return calls
	}
	if got, want := fmt.Sprint(Interleave(2, next, next, next)), "[[6 8] [4 9] [5 7]]"; got != want {
		t.Errorf("the sides got the calls %s, want %s", got, want)
	}
}

func TestMedianLeavesValuesUnsorted(t *testing.T) {
	values := []float64{8, 1, 4, 2}
	got := fmt.Sprintf("%.3g", []any{Median(values), Median(values[:3]), Median(values[:1]), Median(values[:0]), values})
	if want := "[3 4 8 0 [8 1 4 2]]"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
