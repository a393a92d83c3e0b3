package meter

import (
	"math/bits"
	"time"
)

// A LatencyHistogram counts durations from 4 us to about 30 s, in four buckets per power of two.
type LatencyHistogram [88]uint32

const latencyUnitShift = 12 // the histogram's unit is 2^12 ns

// Add records the duration d.
func (h *LatencyHistogram) Add(d time.Duration) {
	n := uint64(max(d, 0)) >> latencyUnitShift
	octave := max(bits.Len64(n)-3, 0)
	h[min(4*octave+int(n>>octave), len(h)-1)]++
}

// Merge adds the counts of other to h.
func (h *LatencyHistogram) Merge(other *LatencyHistogram) {
	for i, n := range other {
		h[i] += n
	}
}

// Quantile estimates the q-quantile, for q in [0, 1], as the midpoint of its bucket. It returns 0
// for an empty histogram.
func (h *LatencyHistogram) Quantile(q float64) time.Duration {
	var all, seen float64
	for _, n := range h {
		all += float64(n)
	}
	for i, n := range h {
		seen += float64(n)
		if n > 0 && seen >= q*all {
			octave := max(i/4-1, 0)
			return time.Duration(2*(i-4*octave)+1) << (octave + latencyUnitShift - 1)
		}
	}
	return 0
}
