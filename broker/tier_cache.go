package broker

import (
	"cmp"
)

// The default of tier_cache_bytes is a fraction of the memory budget, within limits. The lower limit lets one reader
// reach 100 MB/s at 50 ms per request.
const (
	tierCacheDivisor                     = 16
	minTierCacheBytes, maxTierCacheBytes = 32 << 20, 512 << 20
)

// tierCacheBytes returns the size of the cache of tiered records, or 0 without an object store. The memory budget does not
// include it.
func (o *objectStorage) tierCacheBytes() int64 {
	if o.bucket == nil {
		return 0
	}
	share := min(max(o.memoryBudget/tierCacheDivisor, minTierCacheBytes), maxTierCacheBytes)
	return cmp.Or(o.bucket.Settings().CacheBytes, share)
}
