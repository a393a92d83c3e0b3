package flow

import (
	"context"
	"math"
	"sync/atomic"
	"time"
)

// A Volume is an amount of published data.
type Volume struct {
	Bytes   int64 // total size of the frame bodies
	Records int64
}

// maxOverdraft limits how far a large batch can overdraw a token bucket. It is expressed as the
// time that the bucket needs to refill the overdrawn tokens.
const maxOverdraft = 5 * time.Second

// A rateLimiter is a token bucket that refills at perSecond. A batch of any size passes while tokens
// remain, and it may leave a debt of up to maxOverdraft.
type rateLimiter struct {
	perSecond         int64 // 0 means unlimited
	bucket            TokenBucket
	usedSinceSample   atomic.Int64 // tokens taken since the last Quota.SampleUsage
	usedLastSecond    atomic.Int64
	otherBrokersShare atomic.Uint64 // float64 bits; the fraction of the rate that other brokers use
}

// timeUntilAvailable returns the time until the bucket has tokens again. A result of 0 or less
// means that it has tokens now.
func (r *rateLimiter) timeUntilAvailable(now, burst time.Duration) time.Duration {
	if r.perSecond == 0 {
		return 0
	}
	return r.bucket.Deficit(now) - (burst - 1)
}

// take removes n tokens and returns 0. If the bucket is empty and force is not set, it removes
// nothing and returns the time until tokens are available.
func (r *rateLimiter) take(now, burst time.Duration, n int64, force bool) (delay time.Duration) {
	if r.perSecond == 0 {
		return 0
	}
	cost := burst + maxOverdraft
	localShare := 1 - math.Float64frombits(r.otherBrokersShare.Load())
	if seconds := float64(n) / float64(r.perSecond) / localShare; seconds < cost.Seconds() {
		cost = time.Duration(seconds * float64(time.Second))
	}
	limit := burst - 1
	if force {
		limit = NoLimit
	}
	delay = r.bucket.Take(now, cost, limit, burst+maxOverdraft)
	if delay <= 0 {
		r.usedSinceSample.Add(n)
	}
	return delay
}

// A Quota limits the bytes and records per second that a tenant may publish. All cores share it.
type Quota struct {
	perSecond      Volume
	burst          time.Duration
	now            func() time.Duration // a monotonic clock that is safe for concurrent use
	bytes, records rateLimiter
	retired        atomic.Bool // the quota was replaced and no longer blocks

	queue waitQueue
	timer *time.Timer // admits the first waiter; created lazily under the queue's mutex
}

// NewQuota returns a quota with full buckets. A zero field in perSecond means unlimited. burst is
// the size of the buckets, expressed as the time that the rate needs to fill them.
func NewQuota(perSecond Volume, burst time.Duration, now func() time.Duration) *Quota {
	q := &Quota{perSecond: perSecond, burst: burst, now: now}
	q.bytes.perSecond, q.records.perSecond = perSecond.Bytes, perSecond.Records
	return q
}

// Burst returns the burst that was passed to NewQuota.
func (q *Quota) Burst() time.Duration { return q.burst }

// PerSecond returns the rates as given to NewQuota.
func (q *Quota) PerSecond() Volume { return q.perSecond }

// SampleUsage ends the current measuring interval for UsedLastSecond and UpdateLocalShare. Call it
// once per second.
func (q *Quota) SampleUsage() {
	for _, r := range []*rateLimiter{&q.bytes, &q.records} {
		r.usedLastSecond.Store(r.usedSinceSample.Swap(0))
	}
}

// UpdateLocalShare sets this broker's share of the cluster-wide rates, given the usage of the other
// brokers. The share is this broker's usage in the last second plus an equal part of the unused
// rate, so all shares add up to the whole rate.
func (q *Quota) UpdateLocalShare(others Volume, brokers int) {
	share := func(r *rateLimiter, others int64) {
		total, own := float64(r.perSecond), float64(r.usedLastSecond.Load())
		// A broker that is paying off a debt is not idle, so it keeps its share.
		inDebt := own == 0 && r.timeUntilAvailable(q.now(), q.burst) > 0
		if total > 0 && !inDebt {
			unused := max(total-own-float64(others), total*minSharedFraction)
			r.otherBrokersShare.Store(math.Float64bits(1 - (own+unused/float64(brokers))/(own+float64(others)+unused)))
		}
	}
	share(&q.bytes, others.Bytes)
	share(&q.records, others.Records)
}

// minSharedFraction is the fraction of a rate that is always divided equally among the brokers, so
// that an idle broker can start to accept publishes.
const minSharedFraction = 0.1

// UsedLastSecond returns the volume that was charged between the last two calls to SampleUsage.
// Unlimited rates are not counted.
func (q *Quota) UsedLastSecond() Volume {
	return Volume{q.bytes.usedLastSecond.Load(), q.records.usedLastSecond.Load()}
}

// ChargeOrDelay charges v and returns 0. If the quota is exhausted, it charges nothing and returns
// the time until the quota is available again. It ignores blocked goroutines.
func (q *Quota) ChargeOrDelay(v Volume) (delay time.Duration) {
	now := q.now()
	if delay := q.records.timeUntilAvailable(now, q.burst); delay > 0 {
		return delay
	}
	if delay := q.bytes.take(now, q.burst, v.Bytes, false); delay > 0 {
		return delay
	}
	// forced, because another core may have emptied the bucket
	q.records.take(now, q.burst, v.Records, true)
	return 0
}

// TryCharge charges v and returns true if the quota is available and no goroutine is waiting for it.
func (q *Quota) TryCharge(v Volume) bool {
	return q.queue.waiterCount.Load() == 0 && q.ChargeOrDelay(v) <= 0
}

// Charge charges v for publishes that were already accepted. While the quota is exhausted, it blocks
// in arrival order. If ctx is done or stop is closed, it charges v anyway and returns.
func (q *Quota) Charge(ctx context.Context, stop <-chan struct{}, v Volume) {
	if q.TryCharge(v) || q.queue.wait(ctx, stop, q, v) {
		return
	}
	q.ForceCharge(v)
}

// ForceCharge charges v even if the quota is exhausted. It never blocks.
func (q *Quota) ForceCharge(v Volume) {
	now := q.now()
	q.bytes.take(now, q.burst, v.Bytes, true)
	q.records.take(now, q.burst, v.Records, true)
}

// tryAcquire charges w's volume, or arms the timer for the moment when the quota is available
// again.
func (q *Quota) tryAcquire(w *waiter) bool {
	if q.retired.Load() {
		return true
	}
	delay := q.ChargeOrDelay(w.amount)
	if delay <= 0 {
		return true
	}
	if q.timer == nil {
		q.timer = time.AfterFunc(delay, func() { q.queue.admit(q) })
	} else {
		q.timer.Reset(delay)
	}
	return false
}

// Retire unblocks all current and future waiters. Call it when another quota replaces q.
func (q *Quota) Retire() {
	q.retired.Store(true)
	q.queue.admit(q)
}

// A LimitUse describes the use of a limit that several tenants share: the part that one tenant
// holds, and the part that is still free.
type LimitUse struct{ Held, Free int64 }
