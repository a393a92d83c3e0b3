package flow

import (
	"math"
	"sync/atomic"
	"time"

	"felix/core/pace"
)

// A TokenBucket is a lock-free token bucket that stores only the time at which it will be full
// again, as in the generic cell rate algorithm (GCRA). Costs and limits are therefore durations. It
// tolerates slightly out-of-order times from concurrent callers. The zero value is a full bucket.
type TokenBucket struct {
	fullAt atomic.Int64 // nanoseconds on the caller's monotonic clock
}

// Deficit returns the time until the bucket is full.
func (b *TokenBucket) Deficit(now time.Duration) time.Duration {
	return max(time.Duration(b.fullAt.Load())-now, 0)
}

// Take adds cost to the deficit, which it caps at maxDeficit, and returns 0. If the deficit already
// exceeds limit, it changes nothing and returns the time until the deficit falls to limit.
func (b *TokenBucket) Take(now, cost, limit, maxDeficit time.Duration) (wait time.Duration) {
	for {
		full := b.fullAt.Load()
		deficit := max(time.Duration(full)-now, 0)
		if deficit > limit {
			return deficit - limit
		}
		if b.fullAt.CompareAndSwap(full, max(full, int64(now+min(deficit+cost, maxDeficit)))) {
			return 0
		}
	}
}

// Charge paces background work. It charges bytes whose transfer began at start, and returns the time until
// which the caller must pause to keep all users of the bucket within bytesPerSec. There is no burst.
func (b *TokenBucket) Charge(start time.Duration, bytes int, bytesPerSec int64) (due time.Duration) {
	b.Take(start, pace.Cost(int64(bytes), bytesPerSec), NoLimit, NoLimit)
	return start + b.Deficit(start)
}

// refund reverses a Take of the given cost.
func (b *TokenBucket) refund(cost time.Duration) { b.fullAt.Add(-int64(cost)) }

// NoLimit is a limit for TokenBucket.Take that makes it always succeed.
const NoLimit = time.Duration(math.MaxInt64)

// A RequestRateLimiter limits a connection's requests other than publishes, such as lookups,
// subscriptions and reads.
type RequestRateLimiter struct{ bucket TokenBucket }

// requestBurst is the burst of a RequestRateLimiter: an idle connection may send two seconds' worth
// of requests at once.
const requestBurst = 2 * time.Second

// Take admits one request and returns 0. If the rate is exceeded, it returns the time until the
// next request is allowed.
func (r *RequestRateLimiter) Take(now time.Duration, perSecond int) (wait time.Duration) {
	step := time.Second / time.Duration(perSecond)
	return r.bucket.Take(now, step, requestBurst-step, requestBurst)
}
