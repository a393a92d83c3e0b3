package quota

import (
	"cmp"
	"time"

	"felix/core/pace"
	"felix/netio/flow"
)

const (
	// minGroupStorageBytes lets over a hundred members, offsets or dead letters exist under any storage quota.
	minGroupStorageBytes = 512 << 10
	// minGroupWriteBytesPerSec lets groups commit about a thousand offsets per second under any quota.
	minGroupWriteBytesPerSec = 64 << 10
	// groupWriteBurst is how much unused rate the groups can accumulate for a rebalance.
	groupWriteBurst = 10 * time.Second
	// maxGroupWriteDelay limits GroupWriteDelay. It covers the largest request at the lowest rate.
	maxGroupWriteDelay = 20 * time.Second
)

// AllowsGroupStorage reports whether the usage of r, which is StoredBytes or DeadLetterBytes, may grow by the
// given bytes under the tenant's storage quota. Without that quota, the limit of r applies, which package service
// sets to a fair share of the disk. Like Allows, it records a hit and reserves nothing.
func (t *Tenant) AllowsGroupStorage(r Resource, bytes int64) bool {
	limit := cmp.Or(t.Limit(StoredBytes), t.Limit(r))
	if limit > 0 && t.Used(r)+bytes > max(limit, minGroupStorageBytes) {
		t.RecordHit(r)
		return false
	}
	return true
}

// groupWriteBytesPerSec returns the rate at which the tenant's Kafka groups may write, or 0 if it is unlimited.
func (t *Tenant) groupWriteBytesPerSec() int64 {
	published, stored := t.Limit(PublishRate), t.Limit(StoredBytes)
	lowest := min(cmp.Or(published, stored), cmp.Or(stored, published))
	if lowest == 0 {
		return 0
	}
	return max(lowest, minGroupWriteBytesPerSec)
}

// ChargeGroupWrite charges bytes that a Kafka group has written. now is the time of a monotonic clock.
func (t *Tenant) ChargeGroupWrite(now time.Duration, bytes int) {
	if rate := t.groupWriteBytesPerSec(); rate > 0 {
		cost := pace.Cost(int64(bytes), rate)
		t.groupWrites.Take(now, cost, flow.NoLimit, groupWriteBurst+maxGroupWriteDelay)
	}
}

// GroupWriteDelay returns the time until the tenant's Kafka groups are within their write rate again, or 0.
func (t *Tenant) GroupWriteDelay(now time.Duration) time.Duration {
	return max(t.groupWrites.Deficit(now)-groupWriteBurst, 0)
}
