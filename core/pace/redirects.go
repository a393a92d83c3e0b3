package pace

import "time"

const (
	// The delay of Redirects grows from minRedirectDelay to maxRedirectDelay, by a factor of 4. It soon exceeds the
	// time that a client loses with an unreachable server.
	minRedirectDelay, maxRedirectDelay = time.Second, 256 * time.Second
	// redirectTrialTime is the absence after which a redirect counts as successful even without progress. It exceeds
	// the usual timeouts of clients.
	redirectTrialTime = 2 * time.Minute
)

// Redirects paces the redirects of one reader to a server that may be unable to serve it, so that the reader is not
// sent back and forth without progress. Times are on any monotonic clock. The zero value is ready for use. It is not
// safe for concurrent use.
type Redirects struct {
	isAway   bool
	position uint64        // of the reader at the last redirect
	at       time.Duration // of the last redirect, or of the return from it
	delay    time.Duration
}

// Record reports that the reader has been redirected at the given position.
func (r *Redirects) Record(now time.Duration, position uint64) {
	r.isAway = true
	r.position = position
	r.at = now
}

// Delay reports that the reader is back, at the given position. It returns the time until the next redirect is allowed.
func (r *Redirects) Delay(now time.Duration, position uint64) time.Duration {
	if r.isAway {
		r.delay = min(max(4*r.delay, minRedirectDelay), maxRedirectDelay)
		if position != r.position || now-r.at >= redirectTrialTime {
			r.delay = 0
		}
		r.isAway = false
		r.at = now
	}
	return max(r.at+r.delay-now, 0)
}
