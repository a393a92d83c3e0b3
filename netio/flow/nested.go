package flow

import (
	"context"
	"math"
	"time"
)

// NestedQuotas applies the quota of one client within the quota of its tenant. Either may be nil, which means no limit.
// The methods are like those of Quota, and charge both quotas or neither. A client that waits for Inner takes nothing
// from Outer meanwhile.
type NestedQuotas struct{ Inner, Outer *Quota }

// all iterates over the quotas that are not nil, Inner first.
func (n NestedQuotas) all(yield func(*Quota) bool) {
	if n.Inner != nil && !yield(n.Inner) {
		return
	}
	if n.Outer != nil {
		yield(n.Outer)
	}
}

// IsLimited reports whether there is any quota.
func (n NestedQuotas) IsLimited() bool { return n != NestedQuotas{} }

// BytesPerSec returns the lower byte rate, or 0 if there is none.
func (n NestedQuotas) BytesPerSec() (lowest int64) {
	for q := range n.all {
		if rate := q.perSecond.Bytes; lowest == 0 || 0 < rate && rate < lowest {
			lowest = rate
		}
	}
	return lowest
}

// ChargeOrDelay charges v and returns nil, or returns an exhausted quota and the time until it is available.
func (n NestedQuotas) ChargeOrDelay(core Core, v Volume) (exhausted *Quota, delay time.Duration) {
	if delay := n.innerDelay(); delay > 0 {
		return n.Inner, delay
	}
	if n.Outer != nil {
		if delay := n.Outer.ChargeOrDelay(core, v); delay > 0 {
			return n.Outer, delay
		}
	}
	if n.Inner != nil {
		n.Inner.forceCharge(core, v)
	}
	return nil, 0
}

func (n NestedQuotas) innerDelay() time.Duration {
	if n.Inner == nil {
		return 0
	}
	return n.Inner.delayAt(n.Inner.now())
}

// TryCharge is like Quota.TryCharge.
func (n NestedQuotas) TryCharge(core Core, v Volume) bool {
	for q := range n.all {
		if q.queue.waiterCount.Load() > 0 {
			return false
		}
	}
	exhausted, _ := n.ChargeOrDelay(core, v)
	return exhausted == nil
}

// Charge is like Quota.Charge.
func (n NestedQuotas) Charge(ctx context.Context, stop <-chan struct{}, v Volume) {
	for q := range n.all {
		q.Charge(ctx, stop, v)
	}
}

// ForceCharge is like Quota.ForceCharge.
func (n NestedQuotas) ForceCharge(v Volume) {
	for q := range n.all {
		q.ForceCharge(v)
	}
}

// ChargeInFull is like Quota.ChargeInFull.
func (n NestedQuotas) ChargeInFull(core Core, v Volume) (delay time.Duration) {
	for q := range n.all {
		delay = max(delay, q.ChargeInFull(core, v))
	}
	return delay
}

// IsLarge reports whether v is large for either quota.
func (n NestedQuotas) IsLarge(v Volume) bool {
	return n.Inner != nil && n.Inner.IsLarge(v) || n.Outer != nil && n.Outer.IsLarge(v)
}

// Allowance is like Quota.Allowance.
func (n NestedQuotas) Allowance() Volume {
	lowest := Volume{math.MaxInt64, math.MaxInt64}
	for q := range n.all {
		allowed := q.Allowance()
		lowest = Volume{min(lowest.Bytes, allowed.Bytes), min(lowest.Records, allowed.Records)}
	}
	return lowest
}

// LargeBatchDelay is like Quota.LargeBatchDelay.
func (n NestedQuotas) LargeBatchDelay() (delay time.Duration) {
	for q := range n.all {
		delay = max(delay, q.LargeBatchDelay())
	}
	return delay
}
