package flow

import (
	"context"
	"math"
	"sync/atomic"
	"time"
)

// A Volume is an amount of publishes.
type Volume struct {
	Bytes   int64 // of the bodies of their frames
	Records int64
}

// maxOverdraft is how much of a rate a batch that is larger than the burst can use ahead of time.
const maxOverdraft = 5 * time.Second

// A rate is a token bucket that is refilled at perSecond. Any batch passes while tokens remain; a larger one leaves a
// debt of at most maxOverdraft.
type rate struct {
	perSecond  int64 // 0 bounds nothing
	bucket     Bucket
	used       atomic.Int64 // since Quota.Sample
	lastSecond atomic.Int64
	lent       atomic.Uint64 // the part of perSecond that other brokers have, as the bits of a float
}

// empty returns for how long the bucket lets nothing through; 0 or less when it does.
func (r *rate) empty(now, burst time.Duration) time.Duration {
	if r.perSecond == 0 {
		return 0
	}
	return r.bucket.Missing(now) - (burst - 1)
}

// take takes n out, unless the bucket is empty and force is not set. Otherwise it returns for how long it will be.
func (r *rate) take(now, burst time.Duration, n int64, force bool) (empty time.Duration) {
	if r.perSecond == 0 {
		return 0
	}
	cost := burst + maxOverdraft
	if seconds := float64(n) / float64(r.perSecond) / (1 - math.Float64frombits(r.lent.Load())); seconds < cost.Seconds() {
		cost = time.Duration(seconds * float64(time.Second))
	}
	limit := burst - 1
	if force {
		limit = NoLimit
	}
	if empty = r.bucket.Take(now, cost, limit, burst+maxOverdraft); empty <= 0 {
		r.used.Add(n)
	}
	return empty
}

// A Quota is what a tenant may publish, shared by its streams on all cores.
type Quota struct {
	perSecond      Volume
	burst          time.Duration
	now            func() time.Duration // the clock of the loops, for any goroutine
	bytes, records rate
	retired        atomic.Bool // another one is in force: nobody waits any more

	queue queue
	timer *time.Timer // admits the first waiter; guarded by the queue's mutex; nil before the first wait
}

// NewQuota returns a quota with full buckets; fields of perSecond that are 0 bound nothing. burst is how much may be
// used at once, as the time in which the rate brings it.
func NewQuota(perSecond Volume, burst time.Duration, now func() time.Duration) *Quota {
	q := &Quota{perSecond: perSecond, burst: burst, now: now}
	q.bytes.perSecond, q.records.perSecond = perSecond.Bytes, perSecond.Records
	return q
}

// Burst returns the burst that q was made with.
func (q *Quota) Burst() time.Duration { return q.burst }

// PerSecond returns the rates as given to NewQuota.
func (q *Quota) PerSecond() Volume { return q.perSecond }

// Sample ends a second for Used.
func (q *Quota) Sample() {
	for _, r := range []*rate{&q.bytes, &q.records} {
		r.lastSecond.Store(r.used.Swap(0))
	}
}

// Share sets this broker's share of the cluster-wide rates: its own usage in the last second plus an equal part of what
// all brokers left unused. The shares add up to the whole rate.
func (q *Quota) Share(others Volume, brokers int) {
	share := func(r *rate, others int64) {
		whole, own := float64(r.perSecond), float64(r.lastSecond.Load())
		if inDebt := own == 0 && r.empty(q.now(), q.burst) > 0; whole > 0 && !inDebt { // paying off is no idleness
			rest := max(whole-own-float64(others), whole*leastRest)
			r.lent.Store(math.Float64bits(1 - (own+rest/float64(brokers))/(own+float64(others)+rest)))
		}
	}
	share(&q.bytes, others.Bytes)
	share(&q.records, others.Records)
}

// leastRest is the part of a rate that is shared out equally however much is used, so that a quiet broker can begin.
const leastRest = 0.1

// Used returns what was taken between the last two calls of Sample. What has no bound is not counted.
func (q *Quota) Used() Volume { return Volume{q.bytes.lastSecond.Load(), q.records.lastSecond.Load()} }

// Try takes v, or nothing; then it returns for how long the quota will be used up. It does not look at who waits.
func (q *Quota) Try(v Volume) (empty time.Duration) {
	now := q.now()
	if empty := q.records.empty(now, q.burst); empty > 0 {
		return empty
	}
	if empty := q.bytes.take(now, q.burst, v.Bytes, false); empty > 0 {
		return empty
	}
	q.records.take(now, q.burst, v.Records, true) // another core may have been faster: an overdraft
	return 0
}

// TryPay takes v if there is room for it and nobody waits.
func (q *Quota) TryPay(v Volume) bool { return q.queue.waiting.Load() == 0 && q.Try(v) <= 0 }

// Pay takes v, which has been published already. While the quota is used up it waits, in order of arrival, until ctx or
// stop ends; then v is taken all the same.
func (q *Quota) Pay(ctx context.Context, stop <-chan struct{}, v Volume) {
	if q.TryPay(v) || q.queue.wait(ctx, stop, q, v) {
		return
	}
	now := q.now()
	q.bytes.take(now, q.burst, v.Bytes, true)
	q.records.take(now, q.burst, v.Records, true)
}

// take takes what w wants, or has the queue served again when there will be room.
func (q *Quota) take(w *waiter) bool {
	if q.retired.Load() {
		return true
	}
	empty := q.Try(w.wants)
	if empty <= 0 {
		return true
	}
	if q.timer == nil {
		q.timer = time.AfterFunc(empty, func() { q.queue.admit(q) })
	} else {
		q.timer.Reset(empty)
	}
	return false
}

// Retire lets everybody through who waits, now and later: another quota is in force.
func (q *Quota) Retire() {
	q.retired.Store(true)
	q.queue.admit(q)
}
