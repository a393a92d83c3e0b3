package flow

import "time"

const (
	// minLongRoundTrip is the shortest round trip for which a BDPEstimator gives an estimate. The initial windows
	// suffice below it, and the samples mostly measure scheduling delays.
	minLongRoundTrip = 2 * time.Millisecond
	// roundTripsPerSample is the minimum duration of a sample of the rate.
	roundTripsPerSample = 2
)

// A BDPEstimator estimates the bandwidth-delay product of a transfer, in bytes or records: the amount that is delivered
// per round trip. It uses the shortest round trip, as BBR does, so a growing queue does not raise the estimate. A
// window that is a multiple of the estimate thus grows only while it limits the throughput.
//
// The zero value is ready for use. It is not safe for concurrent use. Times are readings of one monotonic clock.
type BDPEstimator struct {
	roundTrip   time.Duration // 0 before the first call of Add
	sampleStart time.Duration
	delivered   int64 // since sampleStart
	estimate    int64
}

// Add records the delivery of an amount, which may be 0, and a measured round trip.
func (e *BDPEstimator) Add(now, roundTrip time.Duration, amount int64) {
	roundTrip = max(roundTrip, time.Nanosecond)
	if e.roundTrip == 0 {
		e.roundTrip = roundTrip
		e.sampleStart = now
		return
	}
	e.roundTrip = min(e.roundTrip, roundTrip)
	e.delivered += amount
	if elapsed := now - e.sampleStart; elapsed >= roundTripsPerSample*e.roundTrip {
		e.estimate = int64(float64(e.delivered) * float64(e.roundTrip) / float64(elapsed))
		e.sampleStart = now
		e.delivered = 0
	}
}

// RoundTrip returns the shortest round trip so far.
func (e *BDPEstimator) RoundTrip() time.Duration { return e.roundTrip }

// IsShort reports whether a round trip has shown that the path is short. That result is final.
func (e *BDPEstimator) IsShort() bool { return e.roundTrip != 0 && e.roundTrip < minLongRoundTrip }

// Estimate returns the result of the latest complete sample. It returns 0 if there is none, or if the path is short.
func (e *BDPEstimator) Estimate() int64 {
	if e.IsShort() {
		return 0
	}
	return e.estimate
}
