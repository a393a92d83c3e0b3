package monitor

import "time"

// A trend holds the last six samples of a value, newest first. At one sample per health.EvaluationInterval
// they span 10 s.
type trend struct {
	times       [6]time.Duration
	values      [6]float64
	sampleCount int // samples held
}

// add records a sample and returns the change per second over all samples, or 0 for the first.
func (t *trend) add(now time.Duration, value float64) float64 {
	copy(t.times[1:], t.times[:])
	copy(t.values[1:], t.values[:])
	t.times[0], t.values[0] = now, value
	t.sampleCount = min(t.sampleCount+1, len(t.times))
	return t.slope(0, t.sampleCount-1)
}

// addCounter records a sample of a counter and returns its increase per second since the previous
// sample. It returns 0 if the counter was reset.
func (t *trend) addCounter(now time.Duration, value float64) float64 {
	t.add(now, value)
	return max(t.slope(0, min(1, t.sampleCount-1)), 0)
}

// slope returns the change per second between the samples at two indexes, where 0 is the newest.
func (t *trend) slope(newer, older int) float64 {
	if t.times[newer] <= t.times[older] {
		return 0
	}
	return (t.values[newer] - t.values[older]) / (t.times[newer] - t.times[older]).Seconds()
}

func (t *trend) isFull() bool { return t.sampleCount == len(t.times) }

// A recentMax approximates the longest duration that was observed in the last 5 minutes.
type recentMax struct{ observedAt, value time.Duration }

func (m *recentMax) add(now, value time.Duration) {
	if value >= m.value || now-m.observedAt > 5*time.Minute {
		*m = recentMax{now, max(value, 0)}
	}
}
