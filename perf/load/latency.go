package load

import (
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

const (
	maxLatency     = int64(10 * time.Minute) // larger latencies are clamped to this value
	latencyDigits  = 3
	latencyStripes = 8
)

// A recorder collects latencies from many goroutines. It is striped by goroutine index to reduce
// lock contention.
//
// It keeps two histograms. The corrected latency starts at a batch's scheduled time, which corrects
// for coordinated omission. The uncorrected latency starts when the batch was actually sent. In a
// closed loop they are equal, and only the uncorrected latency is recorded.
type recorder struct {
	openLoop bool
	stripes  [latencyStripes]struct {
		mu    sync.Mutex
		since latencies // recorded since the last call of collect
	}

	// These fields are owned by the goroutine that calls collect.
	total    latencies
	interval latencies // gathered by the last call of collect
}

type latencies struct{ corrected, sent *hdrhistogram.Histogram }

func newLatencies() latencies {
	return latencies{hdrhistogram.New(1, maxLatency, latencyDigits), hdrhistogram.New(1, maxLatency, latencyDigits)}
}

func newRecorder(openLoop bool) *recorder {
	r := &recorder{openLoop: openLoop, total: newLatencies(), interval: newLatencies()}
	for i := range r.stripes {
		r.stripes[i].since = newLatencies()
	}
	return r
}

// recordLatency adds n occurrences of a latency to h, clamped to the range from 1 ns to maxLatency.
func recordLatency(h *hdrhistogram.Histogram, nanos, n int64) {
	// cannot fail: the value is within h's range
	_ = h.RecordValues(min(max(nanos, 1), maxLatency), n)
}

// add records n occurrences of a corrected and an uncorrected latency, both in nanoseconds.
func (r *recorder) add(stripe int, corrected, sent, n int64) {
	s := &r.stripes[stripe%latencyStripes]
	s.mu.Lock()
	recordLatency(s.since.sent, sent, n)
	if r.openLoop {
		recordLatency(s.since.corrected, corrected, n)
	}
	s.mu.Unlock()
}

// addCorrected records n occurrences of a corrected latency, in nanoseconds, for batches that were
// scheduled but never sent.
func (r *recorder) addCorrected(stripe int, corrected, n int64) {
	s := &r.stripes[stripe%latencyStripes]
	s.mu.Lock()
	recordLatency(s.since.corrected, corrected, n)
	s.mu.Unlock()
}

// collect drains the stripes into r.interval, replacing its contents, and adds them to r.total.
func (r *recorder) collect() {
	r.interval.reset()
	for i := range r.stripes {
		s := &r.stripes[i]
		s.mu.Lock()
		r.interval.add(s.since)
		s.since.reset()
		s.mu.Unlock()
	}
	r.total.add(r.interval)
}

func (l latencies) add(o latencies) {
	l.corrected.Merge(o.corrected)
	l.sent.Merge(o.sent)
}

func (l latencies) reset() {
	l.corrected.Reset()
	l.sent.Reset()
}

// correctedHistogram returns the histogram of corrected latencies in l. In a closed loop, this is
// the uncorrected histogram.
func (r *recorder) correctedHistogram(l latencies) *hdrhistogram.Histogram {
	if r.openLoop {
		return l.corrected
	}
	return l.sent
}

// p99 returns the 99th percentile of the corrected latency in the last interval, or 0 if the
// interval was empty.
func (r *recorder) p99() time.Duration {
	return time.Duration(r.correctedHistogram(r.interval).ValueAtPercentile(99))
}

// distributions returns the corrected and uncorrected latency distributions of the whole run. Each
// is nil if nothing was recorded.
func (r *recorder) distributions() (corrected, sent *Latency) {
	return distribution(r.correctedHistogram(r.total)), distribution(r.total.sent)
}

func distribution(h *hdrhistogram.Histogram) *Latency {
	if h.TotalCount() == 0 {
		return nil
	}
	// A histogram bucket covers a range of values, so a percentile can fall outside the minimum and
	// maximum. Clamp it to that range.
	at := func(percentile float64) float64 {
		return float64(min(max(h.ValueAtPercentile(percentile), h.Min()), h.Max())) / 1e3
	}
	return &Latency{
		Min: float64(h.Min()) / 1e3, Max: float64(h.Max()) / 1e3,
		P50: at(50), P90: at(90), P99: at(99), P999: at(99.9), P9999: at(99.99),
	}
}
