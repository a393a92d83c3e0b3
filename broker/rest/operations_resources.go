package rest

import (
	"felix/broker/api"
	"felix/broker/rbac"
)

// The operations of the section "Tenants and namespaces".
var (
	ListTenants = tenants.add[None, api.List[api.Tenant]](Route{
		Pattern:     "GET /v1/tenants",
		Needs:       on("cluster", rbac.TenantManage),
		Summary:     "List tenants",
		Description: "Returns the tenants, sorted by name.",
		Query:       pageParameters,
	})
	CreateTenant = tenants.add[api.Tenant, api.Tenant](Route{
		Pattern: "POST /v1/tenants",
		Needs:   on("cluster", rbac.TenantManage),
		Summary: "Create a tenant",
		Description: `Creates a tenant. It fails with ~conflict~ if the tenant exists with a
			different display name.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	GetTenant = tenants.add[None, api.Tenant](Route{
		Pattern:     "GET " + tenantPath,
		Needs:       orOperator(anyIn("tenant", rbac.AllActions)),
		Summary:     "Get a tenant",
		Description: "Returns the tenant's name and display name.",
	})
	DeleteTenant = tenants.add[None, None](Route{
		Pattern: "DELETE " + tenantPath,
		Needs:   on("cluster", rbac.TenantManage),
		Summary: "Delete a tenant",
		Description: `Deletes the tenant with its namespaces, records, keys and permissions. If
			the tenant's principals have permissions outside the tenant, the caller must have
			those permissions too.`,
		Idempotence: idempotentDelete,
		Query:       impactParameters,
	})
	GetQuota = tenants.add[None, api.Quota](Route{
		Pattern: "GET " + tenantPath + "/quota",
		Needs:   orOperator(anyIn("tenant", rbac.AllActions)),
		Summary: "Get a tenant's quota and usage",
		Description: `Returns the limits that apply to the tenant, where they were set, and the
			current usage.`,
	})
	SetQuota = tenants.add[rbac.Quota, api.Quota](Route{
		Pattern: "PUT " + tenantPath + "/quota",
		Needs:   on("cluster", rbac.TenantManage),
		Summary: "Set a tenant's quota",
		Description: `Replaces the whole quota on all brokers. A field that is 0 or omitted selects
			the default from the brokers' settings, and -1 means unlimited.`,
		Idempotence: idempotent,
	})
	ResetQuota = tenants.add[None, None](Route{
		Pattern: "DELETE " + tenantPath + "/quota",
		Needs:   on("cluster", rbac.TenantManage),
		Summary: "Reset a tenant's quota",
		Description: `Removes the quota that was set through this API, so that the brokers'
			settings apply again.`,
		Idempotence: idempotent,
	})
	ListNamespaces = tenants.add[None, api.List[api.Namespace]](Route{
		Pattern:     "GET " + tenantPath + "/namespaces",
		Needs:       on("tenant", rbac.NamespaceView),
		Summary:     "List namespaces",
		Description: "Returns the tenant's namespaces, sorted by name.",
		Query:       pageParameters,
	})
	CreateNamespace = tenants.add[api.Namespace, api.Namespace](Route{
		Pattern: "POST " + tenantPath + "/namespaces",
		Needs:   on("tenant", rbac.NamespaceManage),
		Summary: "Create a namespace",
		Description: `Creates a namespace in an existing tenant. It fails with ~conflict~ if the
			namespace exists with a different display name.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	GetNamespace = tenants.add[None, api.Namespace](Route{
		Pattern:     "GET " + namespacePath,
		Needs:       on("namespace", rbac.NamespaceView),
		Summary:     "Get a namespace",
		Description: "Returns the namespace's name and display name.",
	})
	DeleteNamespace = tenants.add[None, None](Route{
		Pattern: "DELETE " + namespacePath,
		Needs:   on("namespace", rbac.NamespaceManage),
		Summary: "Delete a namespace",
		Description: `Deletes the namespace with all its streams and caches, even if they contain
			data.`,
		Idempotence: idempotentDelete,
		Query:       impactParameters,
	})
)

// The operations of the section "Streams".
var (
	ListStreams = streams.add[None, api.List[api.Stream]](Route{
		Pattern: "GET " + namespacePath + "/streams",
		Needs:   on("namespace", rbac.NamespaceView),
		Summary: "List streams",
		Description: `Returns the namespace's streams, sorted by name, with their settings and
			sizes.`,
		Query: pageParameters,
	})
	CreateStream = streams.add[api.StreamRequest, api.Stream](Route{
		Pattern: "POST " + namespacePath + "/streams",
		Needs:   on("namespace", rbac.StreamManage),
		Summary: "Create a stream",
		Description: `Creates a stream in an existing namespace. The stream is durable unless
			~durable~ is false, which excludes ~Quorum~ and further replicas. It fails with
			~conflict~ if the stream exists with different settings, and with ~limit_exceeded~
			if the tenant's quota or the catalog allows no further streams or shards.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	GetStream = streams.add[None, api.Stream](Route{
		Pattern: "GET " + streamPath,
		Needs:   anyIn("stream", rbac.AllStreamActions|rbac.NamespaceView),
		Summary: "Get a stream",
		Description: `Returns the stream's settings and the offsets and size of each shard. The
			contents are omitted if the shards do not report them within 2 seconds.`,
	})
	PatchStream = streams.add[api.StreamRequest, api.Stream](Route{
		Pattern: "PATCH " + streamPath,
		Needs:   on("stream", rbac.StreamManage),
		Summary: "Change a stream's settings",
		Description: `Changes the settings that the body contains and keeps the others. A shorter
			retention deletes records immediately, and a new ~on_slow~ applies only to new
			subscriptions. A larger ~shards~ adds shards, and the records of a key are not ordered
			across that change. A smaller ~shards~, or a larger ~shards~ for a stream with keyed
			state, fails with ~invalid_request~. An attempt to change ~stream~, ~kind~,
			~durable~, ~region~ or ~routing~ fails with ~conflict~.`,
		Idempotence: idempotent,
		Query:       streamImpactParameters,
	})
	DeleteStream = streams.add[None, None](Route{
		Pattern: "DELETE " + streamPath,
		Needs:   on("stream", rbac.StreamManage),
		Summary: "Delete a stream",
		Description: `Deletes the stream with its records and consumer groups, and ends its
			subscriptions.`,
		Idempotence: idempotentDelete,
		Query:       streamImpactParameters,
	})
	TrimStream = streams.add[api.TrimRequest, api.Stream](Route{
		Pattern:     "POST " + streamPath + "/trim",
		Needs:       on("stream", rbac.StreamManage),
		AuditAction: "trim_stream",
		Summary:     "Delete the oldest records",
		Description: `Deletes the records before an offset or a time, or all records, in one
			shard or in every shard. Offsets are not reused. The shards are trimmed one after
			another, and the error ~incomplete~ reports how many were done. An offset beyond the
			end of any selected shard is rejected, and nothing is deleted.`,
		Idempotence: `Repeating the request is safe, except that ~all~ also deletes the records
			that were published in the meantime.`,
		Query: streamImpactParameters,
	})
	ListNamespaceSubscriptions = streams.add[None, api.List[api.Subscription]](Route{
		Pattern: "GET " + namespacePath + "/subscriptions",
		Needs:   on("namespace", rbac.StreamManage),
		Summary: "List a namespace's subscriptions",
		Description: `Returns the subscriptions to all streams of the namespace, with their lag.
			A client has one subscription for each shard that it reads. The list covers all
			reachable brokers.`,
		Query: subscriptionParameters,
	})
	ListStreamSubscriptions = streams.add[None, api.List[api.Subscription]](Route{
		Pattern: "GET " + streamPath + "/subscriptions",
		Needs:   on("stream", rbac.StreamManage),
		Summary: "List a stream's subscriptions",
		Description: `Returns the subscriptions to the stream, with their lag, sorted by shard.
			The list covers all reachable brokers.`,
		Query: subscriptionParameters,
	})
)

// The operations of the section "Caches".
var (
	ListCaches = caches.add[None, api.List[api.Cache]](Route{
		Pattern: "GET " + namespacePath + "/caches",
		Needs:   on("namespace", rbac.NamespaceView),
		Summary: "List caches",
		Description: `Returns the namespace's caches, sorted by name, with their settings and
			sizes.`,
		Query: pageParameters,
	})
	CreateCache = caches.add[api.CacheRequest, api.Cache](Route{
		Pattern: "POST " + namespacePath + "/caches",
		Needs:   on("namespace", rbac.CacheManage),
		Summary: "Create a cache",
		Description: `Creates a cache in an existing namespace. The cache is durable unless
			~durable~ is false. It fails with ~conflict~ if the cache exists with different
			settings.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	GetCache = caches.add[None, api.Cache](Route{
		Pattern:     "GET " + cachePath,
		Needs:       anyIn("cache", rbac.AllCacheActions|rbac.NamespaceView),
		Summary:     "Get a cache",
		Description: "Returns the cache's settings and the number of its values and counters.",
	})
	PatchCache = caches.add[api.CacheRequest, api.Cache](Route{
		Pattern: "PATCH " + cachePath,
		Needs:   on("cache", rbac.CacheManage),
		Summary: "Change a cache's settings",
		Description: `Changes the settings that the body contains and keeps the others. An
			attempt to change ~cache~, ~shards~ or ~durable~ fails with
			~conflict~.`,
		Idempotence: idempotent,
	})
	DeleteCache = caches.add[api.CacheDeletion, None](Route{
		Pattern: "DELETE " + cachePath,
		Needs:   on("cache", rbac.CacheManage),
		Traits:  HasOptionalBody,
		Summary: "Delete a cache",
		Description: `Deletes the cache with all its values and counters. Without a body that repeats the
			name, it fails with ~invalid_request~, unless it comes from ~felixctl~.`,
		Idempotence: idempotentDelete,
		Query:       impactParameters,
	})
)
