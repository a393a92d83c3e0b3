package load

import (
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

const (
	maxLatency     = int64(10 * time.Minute) // what is above counts as so long
	latencyDigits  = 3
	latencyStripes = 8
)

// A recorder takes latencies from many goroutines: each uses the stripe of its number, so that few wait for each other.
// Corrected ones are from when a batch was due, the others from when it was sent; in a closed loop both are the same,
// and entered once.
type recorder struct {
	openLoop bool
	stripes  [latencyStripes]struct {
		mu    sync.Mutex
		since latencies // the last collect
	}

	// Owned by whoever collects.
	total    latencies
	interval latencies // of the last collect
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

// recordLatency adds n equal values to h. Times below a nanosecond count as one.
func recordLatency(h *hdrhistogram.Histogram, nanos, n int64) {
	_ = h.RecordValues(min(max(nanos, 1), maxLatency), n) // the bounds of h are those
}

// add enters n equal latencies.
func (r *recorder) add(stripe int, corrected, sent, n int64) {
	s := &r.stripes[stripe%latencyStripes]
	s.mu.Lock()
	recordLatency(s.since.sent, sent, n)
	if r.openLoop {
		recordLatency(s.since.corrected, corrected, n)
	}
	s.mu.Unlock()
}

// addCorrected enters n equal corrected values alone: of what was due and never sent.
func (r *recorder) addCorrected(stripe int, corrected, n int64) {
	s := &r.stripes[stripe%latencyStripes]
	s.mu.Lock()
	recordLatency(s.since.corrected, corrected, n)
	s.mu.Unlock()
}

// collect moves what has come since the last call into interval and total.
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

// correctedHistogram returns the corrected latencies, which are those since the sending in a closed loop.
func (r *recorder) correctedHistogram(l latencies) *hdrhistogram.Histogram {
	if r.openLoop {
		return l.corrected
	}
	return l.sent
}

// p99 is that of the last interval, 0 when it was empty.
func (r *recorder) p99() time.Duration {
	return time.Duration(r.correctedHistogram(r.interval).ValueAtPercentile(99))
}

// distributions are the total's, corrected and not; nil when nothing was recorded.
func (r *recorder) distributions() (corrected, sent *Latency) {
	return distribution(r.correctedHistogram(r.total)), distribution(r.total.sent)
}

func distribution(h *hdrhistogram.Histogram) *Latency {
	if h.TotalCount() == 0 {
		return nil
	}
	// A bucket is a range of values: the extremes are brought back into the order that a reader expects.
	at := func(percentile float64) float64 {
		return float64(min(max(h.ValueAtPercentile(percentile), h.Min()), h.Max())) / 1e3
	}
	return &Latency{
		Min: float64(h.Min()) / 1e3, Max: float64(h.Max()) / 1e3,
		P50: at(50), P90: at(90), P99: at(99), P999: at(99.9), P9999: at(99.99),
	}
}
