package api

// A Tenant owns namespaces and has its own credentials, permissions and quota. It is the request and
// response body of /v1/tenants.
type Tenant struct {
	TenantID    string `json:"tenant_id"`
	DisplayName string `json:"display_name"`
}

// A Namespace groups the streams and caches of a tenant. It is the request and response body of
// /v1/tenants/{tenant}/namespaces.
type Namespace struct {
	Namespace   string `json:"namespace"`
	DisplayName string `json:"display_name"`
}

// A Quota describes a tenant's resource limits and its current usage. A limit that is zero or
// omitted means unlimited. It is the response of /v1/tenants/{tenant}/quota; a PUT there takes a [QuotaLimits].
type Quota struct {
	TenantID string `json:"tenant_id"`
	QuotaLimits
	// Sources holds the origin of each limit, keyed by the limit's name: "default", "configured" (the
	// Config of an embedded broker), "set" (a PUT request), or "fair_share" (the free disk space).
	Sources map[string]string `json:"sources"`
	// Set is the quota of the last PUT request. To change one limit, change it here and PUT the result.
	Set  QuotaLimits `json:"set"`
	Used Usage       `json:"used"`
}

// Usage is a tenant's current use of the resources that a [Quota] limits.
type Usage struct {
	// The rates are per second and cover the last second. A rate is measured only if it has a limit.
	PublishBytesPerSec   int64 `json:"bytes_per_sec,omitempty"`
	PublishRecordsPerSec int64 `json:"msgs_per_sec,omitempty"`
	DeliverBytesPerSec   int64 `json:"delivered_bytes_per_sec,omitempty"`

	Connections        int64 `json:"connections"`
	Subscriptions      int64 `json:"subscriptions"`
	Streams            int64 `json:"streams"` // includes caches
	Shards             int64 `json:"shards"`
	StoredBytes        int64 `json:"stored_bytes"`
	Namespaces         int64 `json:"namespaces"`
	AutoCreatedStreams int64 `json:"auto_created_streams"`

	Groups          int64 `json:"groups"`            // consumer groups on the broker that responds
	Keys            int64 `json:"keys"`              // keys on the broker that responds
	RecordsInFlight int64 `json:"records_in_flight"` // claimed and unsettled records on the broker that responds

	TransactionalIDs int64 `json:"transactional_ids,omitzero"` // transactional IDs on the broker that responds
}
