package load

import (
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

const (
	maxLatencyNanos          = int64(10 * time.Minute) // larger latencies are clamped to this value
	latencySignificantDigits = 3
	histogramStripeCount     = 8
)

// A latencyRecorder collects latencies from many goroutines. It is striped by goroutine index to
// reduce lock contention.
//
// It keeps two histograms. The corrected latency starts at a batch's scheduled time, which corrects
// for coordinated omission. The uncorrected latency starts when the batch was actually sent. In a
// closed loop they are equal, and only the uncorrected latency is recorded.
type latencyRecorder struct {
	openLoop bool
	stripes  [histogramStripeCount]struct {
		mu    sync.Mutex
		since latencyHistograms // recorded since the last call of mergeStripes
	}

	// These fields are owned by the goroutine that calls mergeStripes.
	total        latencyHistograms
	lastInterval latencyHistograms // gathered by the last call of mergeStripes
}

type latencyHistograms struct{ corrected, uncorrected *hdrhistogram.Histogram }

func newLatencyHistograms() latencyHistograms {
	return latencyHistograms{hdrhistogram.New(1, maxLatencyNanos, latencySignificantDigits),
		hdrhistogram.New(1, maxLatencyNanos, latencySignificantDigits)}
}

func newLatencyRecorder(openLoop bool) *latencyRecorder {
	r := &latencyRecorder{openLoop: openLoop, total: newLatencyHistograms(), lastInterval: newLatencyHistograms()}
	for i := range r.stripes {
		r.stripes[i].since = newLatencyHistograms()
	}
	return r
}

// recordLatency adds n occurrences of a latency to h, clamped to the range from 1 ns to
// maxLatencyNanos.
func recordLatency(h *hdrhistogram.Histogram, nanos, n int64) {
	// cannot fail: the value is within h's range
	_ = h.RecordValues(min(max(nanos, 1), maxLatencyNanos), n)
}

// add records n occurrences of a corrected and an uncorrected latency, both in nanoseconds.
func (r *latencyRecorder) add(stripe int, corrected, sent, n int64) {
	s := &r.stripes[stripe%histogramStripeCount]
	s.mu.Lock()
	recordLatency(s.since.uncorrected, sent, n)
	if r.openLoop {
		recordLatency(s.since.corrected, corrected, n)
	}
	s.mu.Unlock()
}

// addCorrected records n occurrences of a corrected latency, in nanoseconds, for batches that were
// scheduled but never sent.
func (r *latencyRecorder) addCorrected(stripe int, corrected, n int64) {
	s := &r.stripes[stripe%histogramStripeCount]
	s.mu.Lock()
	recordLatency(s.since.corrected, corrected, n)
	s.mu.Unlock()
}

// mergeStripes moves the latencies of all stripes into r.lastInterval, replacing its contents, and
// also adds them to r.total.
func (r *latencyRecorder) mergeStripes() {
	r.lastInterval.reset()
	for i := range r.stripes {
		s := &r.stripes[i]
		s.mu.Lock()
		r.lastInterval.add(s.since)
		s.since.reset()
		s.mu.Unlock()
	}
	r.total.add(r.lastInterval)
}

func (l latencyHistograms) add(o latencyHistograms) {
	l.corrected.Merge(o.corrected)
	l.uncorrected.Merge(o.uncorrected)
}

// reset skips empty histograms, because clearing their buckets is most of the cost of a sample.
func (l latencyHistograms) reset() {
	for _, h := range []*hdrhistogram.Histogram{l.corrected, l.uncorrected} {
		if h.TotalCount() > 0 {
			h.Reset()
		}
	}
}

// correctedHistogram returns the histogram of corrected latencies in l. In a closed loop, this is
// the uncorrected histogram.
func (r *latencyRecorder) correctedHistogram(l latencyHistograms) *hdrhistogram.Histogram {
	if r.openLoop {
		return l.corrected
	}
	return l.uncorrected
}

// p99 returns the 99th percentile of the corrected latency in the last interval, or 0 if the
// interval was empty.
func (r *latencyRecorder) p99() time.Duration {
	return time.Duration(r.correctedHistogram(r.lastInterval).ValueAtPercentile(99))
}

// minUncorrected calls mergeStripes, and returns the lowest uncorrected latency in nanoseconds, or -1 if there is none.
func (r *latencyRecorder) minUncorrected() int64 {
	r.mergeStripes()
	if r.total.uncorrected.TotalCount() == 0 {
		return -1
	}
	return r.total.uncorrected.Min()
}

// distributions returns the corrected and uncorrected latency distributions of the whole run. Each
// is nil if nothing was recorded.
func (r *latencyRecorder) distributions() (corrected, sent *Latency) {
	return summarizeHistogram(r.correctedHistogram(r.total)), summarizeHistogram(r.total.uncorrected)
}

func summarizeHistogram(h *hdrhistogram.Histogram) *Latency {
	if h.TotalCount() == 0 {
		return nil
	}
	// A histogram bucket covers a range of values, so a percentile can fall outside the minimum and
	// maximum. Clamp it to that range.
	lowest, highest := h.Min(), h.Max() // each call scans the histogram
	at := func(percentile float64) float64 {
		return float64(min(max(h.ValueAtPercentile(percentile), lowest), highest)) / 1e3
	}
	return &Latency{
		Min: float64(lowest) / 1e3, Max: float64(highest) / 1e3,
		P50: at(50), P90: at(90), P99: at(99), P999: at(99.9), P9999: at(99.99),
	}
}
