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

// Exceeds reports whether v has more bytes or more records than limit.
func (v Volume) Exceeds(limit Volume) bool { return v.Bytes > limit.Bytes || v.Records > limit.Records }

// maxOverdraft limits how far a large batch can overdraw a token bucket. It is expressed as the
// time that the bucket needs to refill the overdrawn tokens.
const maxOverdraft = 5 * time.Second

// These constants limit the debts of Quota.ChargeInFull.
const (
	// maxSharedDebt limits the debt for which all clients wait. Quota.Allowance admits nothing during its last
	// maxOverdraft.
	maxSharedDebt = 30 * time.Second
	// maxLargeBatchDebt limits the debt for which only large batches wait.
	maxLargeBatchDebt = time.Hour
)

// A rateLimiter is a token bucket that refills at perSecond. A batch of any size passes while tokens
// remain, and it may leave a debt of up to maxOverdraft.
type rateLimiter struct {
	perSecond         int64 // 0 means unlimited
	bucket            TokenBucket
	largeBatches      TokenBucket   // holds the whole cost of the large batches of Quota.ChargeInFull
	credits           coreCredits   // tokens that cores have taken in advance
	sharedWrites      atomic.Uint64 // see Quota.SharedWrites
	usedSinceSample   atomic.Int64  // tokens taken since the last Quota.SampleUsage
	usedLastSecond    atomic.Int64
	otherBrokersShare atomic.Uint64 // float64 bits; the fraction of the rate that other brokers use
}

// rateCreditDivisor limits the credit of all cores together to 1/64 of the burst.
const rateCreditDivisor = 64

// maxDeficit returns the largest deficit at which the bucket has tokens. Once cores keep credit, the
// bucket is smaller by the limit of that credit, so that both together never exceed the burst.
func (r *rateLimiter) maxDeficit(burst time.Duration) time.Duration {
	if r.credits.all() != nil {
		burst -= burst / rateCreditDivisor
	}
	return burst - 1
}

// localPerSecond returns this broker's part of the rate.
func (r *rateLimiter) localPerSecond() float64 {
	return float64(r.perSecond) * (1 - math.Float64frombits(r.otherBrokersShare.Load()))
}

// cost returns the time in which the bucket refills n tokens, but at most burst plus maxOverdraft.
func (r *rateLimiter) cost(n int64, burst time.Duration) time.Duration {
	cost := burst + maxOverdraft
	if seconds := float64(n) / r.localPerSecond(); seconds < cost.Seconds() {
		cost = time.Duration(seconds * float64(time.Second))
	}
	return cost
}

// timeUntilAvailable returns the time until the bucket has tokens again. A result of 0 or less
// means that it has tokens now.
func (r *rateLimiter) timeUntilAvailable(now, burst time.Duration) time.Duration {
	if r.perSecond == 0 {
		return 0
	}
	return r.bucket.Deficit(now) - r.maxDeficit(burst)
}

// take removes n tokens and returns 0. If the bucket is empty and force is not set, it removes
// nothing and returns the time until tokens are available. The core's credit is usable only while
// the bucket has tokens, so a debt stops all cores.
func (r *rateLimiter) take(core Core, now, burst time.Duration, n int64, force bool) (delay time.Duration) {
	if r.perSecond == 0 || r.timeUntilAvailable(now, burst) <= 0 && r.credits.take(core, n) {
		return 0
	}
	limit := r.maxDeficit(burst)
	if force {
		limit = NoLimit
	}
	delay = r.takeFromBucket(now, burst, n, limit)
	if delay <= 0 {
		r.refillCredit(core, now, burst, n)
	}
	return delay
}

// maxOrdinaryTokens returns the size above which a batch is large, which means that cost does not cover it.
func (r *rateLimiter) maxOrdinaryTokens(burst time.Duration) int64 {
	if r.perSecond == 0 {
		return math.MaxInt64
	}
	return int64(float64(r.perSecond) * (burst + maxOverdraft).Seconds())
}

// allowance returns the tokens that the next batch may have; see Quota.Allowance.
func (r *rateLimiter) allowance(now, burst time.Duration) int64 {
	switch {
	case r.timeUntilAvailable(now, burst) > maxSharedDebt-maxOverdraft:
		return 0
	case r.largeBatches.Deficit(now) > burst:
		return r.maxOrdinaryTokens(burst)
	}
	return math.MaxInt64
}

// takeInFull is like a forced take, but with the debts that Quota.ChargeInFull describes. A large batch is
// priced at the whole rate, because the share of an idle broker is small.
func (r *rateLimiter) takeInFull(core Core, now, burst time.Duration, n int64) {
	if r.perSecond == 0 || n == 0 || r.timeUntilAvailable(now, burst) <= 0 && r.credits.take(core, n) {
		return
	}
	if n > r.maxOrdinaryTokens(burst) {
		seconds := min(float64(n)/float64(r.perSecond), (burst + maxLargeBatchDebt).Seconds())
		r.largeBatches.Take(now, time.Duration(seconds*float64(time.Second)), NoLimit, burst+maxLargeBatchDebt)
	}
	r.bucket.Take(now, r.cost(n, burst), NoLimit, burst+maxSharedDebt)
	r.usedSinceSample.Add(n)
	r.sharedWrites.Add(1)
	r.refillCredit(core, now, burst, n)
}

// takeFromBucket removes n tokens and returns 0, unless the deficit exceeds limit.
func (r *rateLimiter) takeFromBucket(now, burst time.Duration, n int64, limit time.Duration) (delay time.Duration) {
	delay = r.bucket.Take(now, r.cost(n, burst), limit, burst+maxOverdraft)
	if delay <= 0 {
		r.usedSinceSample.Add(n)
		r.sharedWrites.Add(1)
	}
	return delay
}

// refillCredit moves tokens from the bucket to a core whose credit did not cover a request for n
// tokens. It does nothing if they would not cover two such requests, or if the bucket is nearly empty.
func (r *rateLimiter) refillCredit(core Core, now, burst time.Duration, n int64) {
	limit := core.portion(int64(r.localPerSecond() * burst.Seconds() / rateCreditDivisor))
	tokens := limit / 2
	if n == 0 || tokens < 2*n {
		return
	}
	if r.takeFromBucket(now, burst, tokens, burst-2*burst/rateCreditDivisor) <= 0 {
		r.refund(r.credits.put(core, tokens, limit), burst)
	}
}

// refund returns n unused tokens to the bucket.
func (r *rateLimiter) refund(n int64, burst time.Duration) {
	if n > 0 {
		r.bucket.refund(r.cost(n, burst))
		r.usedSinceSample.Add(-n)
	}
}

// A Quota limits the bytes and records per second that a tenant may publish. Each core takes tokens from
// its buckets in advance; see the package documentation.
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

// SampleUsage ends the current measuring interval for UsedLastSecond and UpdateLocalShare, and returns
// the credit of all cores to the buckets. Call it once per second.
func (q *Quota) SampleUsage() {
	for _, r := range []*rateLimiter{&q.bytes, &q.records} {
		r.refund(r.credits.drain(), q.burst)
		r.usedLastSecond.Store(max(r.usedSinceSample.Swap(0), 0))
	}
}

// SharedWrites returns the number of times that tokens were taken from a bucket that all cores share.
func (q *Quota) SharedWrites() uint64 {
	return q.bytes.sharedWrites.Load() + q.records.sharedWrites.Load()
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
func (q *Quota) ChargeOrDelay(core Core, v Volume) (delay time.Duration) {
	now := q.now()
	if delay := q.records.timeUntilAvailable(now, q.burst); delay > 0 {
		return delay
	}
	if delay := q.bytes.take(core, now, q.burst, v.Bytes, false); delay > 0 {
		return delay
	}
	// forced, because another core may have emptied the bucket
	q.records.take(core, now, q.burst, v.Records, true)
	return 0
}

// TryCharge charges v and returns true if the quota is available and no goroutine is waiting for it.
func (q *Quota) TryCharge(core Core, v Volume) bool {
	return q.queue.waiterCount.Load() == 0 && q.ChargeOrDelay(core, v) <= 0
}

// Charge charges v for publishes that were already accepted. While the quota is exhausted, it blocks
// in arrival order. If ctx is done or stop is closed, it charges v anyway and returns.
func (q *Quota) Charge(ctx context.Context, stop <-chan struct{}, v Volume) {
	if q.TryCharge(Core{}, v) || q.queue.wait(ctx, stop, q, v) {
		return
	}
	q.ForceCharge(v)
}

// ForceCharge charges v even if the quota is exhausted. It never blocks.
func (q *Quota) ForceCharge(v Volume) { q.forceCharge(Core{}, v) }

func (q *Quota) forceCharge(core Core, v Volume) {
	now := q.now()
	q.bytes.take(core, now, q.burst, v.Bytes, true)
	q.records.take(core, now, q.burst, v.Records, true)
}

// delayAt returns the time until the quota is available, or 0.
func (q *Quota) delayAt(now time.Duration) time.Duration {
	return max(q.bytes.timeUntilAvailable(now, q.burst), q.records.timeUntilAvailable(now, q.burst), 0)
}

// IsIdle reports whether the quota was unused in the last second and has no debt, so a new quota could replace it.
func (q *Quota) IsIdle() bool {
	now := q.now()
	return q.UsedLastSecond() == Volume{} &&
		max(q.bytes.bucket.Deficit(now), q.records.bucket.Deficit(now), q.LargeBatchDelay()) <= 0
}

// IsLarge reports whether a batch exceeds the burst plus 5 s of the rate.
func (q *Quota) IsLarge(v Volume) bool {
	return v.Exceeds(Volume{q.bytes.maxOrdinaryTokens(q.burst), q.records.maxOrdinaryTokens(q.burst)})
}

// Allowance returns the largest batch that the caller may pass to ChargeInFull now. It excludes large batches
// during LargeBatchDelay, and all batches while the quota stays exhausted for more than 25 s.
func (q *Quota) Allowance() Volume {
	now := q.now()
	return Volume{q.bytes.allowance(now, q.burst), q.records.allowance(now, q.burst)}
}

// LargeBatchDelay returns the time until the rate has covered all large batches of ChargeInFull, or 0. It is
// at most an hour.
func (q *Quota) LargeBatchDelay() time.Duration {
	now := q.now()
	return max(q.bytes.largeBatches.Deficit(now), q.records.largeBatches.Deficit(now), q.burst) - q.burst
}

// ChargeInFull charges a batch that fits into Allowance, even if the quota is exhausted. It returns the time
// until the quota is available again, or 0.
//
// A batch delays other clients no longer than with ForceCharge, but the delays of concurrent batches add up to
// at most 30 s. The whole cost of a large batch is added to LargeBatchDelay. Large batches therefore keep to
// the rate without stopping the ordinary batches, and both together can reach twice the rate.
func (q *Quota) ChargeInFull(core Core, v Volume) (delay time.Duration) {
	now := q.now()
	q.bytes.takeInFull(core, now, q.burst, v.Bytes)
	q.records.takeInFull(core, now, q.burst, v.Records)
	return q.delayAt(now)
}

// tryAcquire charges w's volume, or arms the timer for the moment when the quota is available
// again.
func (q *Quota) tryAcquire(w *waiter) bool {
	if q.retired.Load() {
		return true
	}
	delay := q.ChargeOrDelay(Core{}, w.amount)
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
