package api

// A Cache describes the settings and contents of a key-value cache. It is the response of
// /v1/tenants/{tenant}/namespaces/{namespace}/caches.
type Cache struct {
	Cache       string `json:"cache"`
	DisplayName string `json:"display_name"`
	Shards      uint32 `json:"shards"`
	// ReplicationFactor is the number of voting replicas that every shard has now. It is 1 on a
	// standalone broker, in a cluster of fewer than three brokers, and for data that is kept in memory.
	ReplicationFactor uint32 `json:"replication_factor"`
	Consistency       string `json:"consistency"`
	Durable           bool   `json:"durable"`
	FsyncMode         string `json:"fsync_mode,omitempty"` // empty for an in-memory cache

	// Contents is set in responses to GET, unless the broker could not collect the numbers in time.
	Contents *CacheContents `json:"contents,omitempty"`
}

// CacheContents counts the entries in a cache.
type CacheContents struct {
	Values   int   `json:"values"`
	Counters int   `json:"counters"`
	Bytes    int64 `json:"bytes"` // total size of the values and their keys
}

// A CacheRequest creates a cache (POST) or changes its settings (PATCH). The fields have the same
// meaning as in [StreamRequest].
type CacheRequest struct {
	Cache       string  `json:"cache,omitempty"`
	DisplayName *string `json:"display_name,omitempty"`
	Shards      *uint32 `json:"shards,omitempty"`
	// ReplicationFactor must not exceed the cluster's replication factor, or 1 on a standalone broker.
	// It has no other effect, because all durable data has the cluster's factor.
	ReplicationFactor *uint32 `json:"replication_factor,omitempty"`
	Consistency       *string `json:"consistency,omitempty"`
	Durable           *bool   `json:"durable,omitempty"`
	FsyncMode         *string `json:"fsync_mode,omitempty"`
}

// A CacheDeletion confirms the deletion of a whole cache. The path alone does not suffice, because some HTTP
// libraries reduce the path of the key ".." to the path of its cache.
type CacheDeletion struct {
	// Cache repeats the name of the cache.
	Cache string `json:"cache,omitzero"`
}
