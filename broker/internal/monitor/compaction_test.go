package monitor

import (
	"math"
	"testing"
)

func TestCompactedStreamIsExpectedToStayNearItsPeak(t *testing.T) {
	var h sizeHistory
	for _, step := range []struct {
		bytes int64
		want  float64
	}{{100, math.Inf(1)}, {200, math.Inf(1)}, {100, 125}, {210, 15}, {230, math.Inf(1)}} {
		if got := h.compactionHeadroom(step.bytes); got != step.want {
			t.Errorf("%+v: got %v", step, got)
		}
	}
}
