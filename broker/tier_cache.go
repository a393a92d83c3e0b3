package broker

import (
	"cmp"

	"felix/broker/internal/objstore/tiercache"
)

// The default of tier_cache_bytes is a fraction of the memory budget, within limits. The lower limit lets one reader
// reach 100 MB/s at 50 ms per request.
const (
	tierCacheDivisor                     = 16
	minTierCacheBytes, maxTierCacheBytes = 32 << 20, 512 << 20
)

// tierCacheBytes returns the size of the cache of tiered records, or 0 without an object store. The memory budget does not
// include it.
func (b *Broker) tierCacheBytes() int64 {
	if b.bucket == nil {
		return 0
	}
	share := min(max(b.memoryBudget/tierCacheDivisor, minTierCacheBytes), maxTierCacheBytes)
	return cmp.Or(b.bucket.Settings().CacheBytes, share)
}

// createTierCache sets b.tierCache if the broker has an object store.
func (b *Broker) createTierCache() {
	if b.bucket != nil {
		b.tierCache = tiercache.New(b.bucket.Store(), b.tierCacheBytes(), b.config.Now)
	}
}
