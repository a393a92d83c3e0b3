package api

import "felix/broker/rbac"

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

// A Quota describes a tenant's resource limits and its current usage. A limit of zero means
// unlimited. It is the response of /v1/tenants/{tenant}/quota; a PUT there takes an [rbac.Quota].
type Quota struct {
	TenantID string `json:"tenant_id"`
	rbac.Quota
	// Source is the origin of the limits: "default", "configured" (the broker's settings) or "set"
	// (a PUT request). Publish rates that a PUT leaves out still come from the broker's settings.
	Source string `json:"source"`
	Used   Usage  `json:"used"`
}

// Usage is a tenant's current use of the resources that a [Quota] limits.
type Usage struct {
	// The rates are per second and cover the last second. A rate is measured only if it has a limit.
	PublishBytesPerSec   int64 `json:"bytes_per_sec,omitempty"`
	PublishRecordsPerSec int64 `json:"msgs_per_sec,omitempty"`
	DeliverBytesPerSec   int64 `json:"delivered_bytes_per_sec,omitempty"`

	Connections   int64 `json:"connections"`
	Subscriptions int64 `json:"subscriptions"`
	Streams       int64 `json:"streams"` // includes caches
	Shards        int64 `json:"shards"`
	StoredBytes   int64 `json:"stored_bytes"`
}
