package admin

import (
	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rbac"
)

// This file describes every route below /v1/. The OpenAPI document and docs/reference/http-api.md are generated
// from it. The texts are Markdown in which a tilde stands for a backquote; see markdown.

// An operationGroup is an OpenAPI tag, and a section of docs/reference/http-api.md.
type operationGroup struct {
	title, introduction string
	operations          []operation
}

// An operation documents one route. Its permission comes from rbac.RouteRequirements.
type operation struct {
	route       string // the pattern that is passed to registerRoute
	summary     string
	description string // the effect and the notable errors
	idempotence string // the effect of repeating the request; empty for GET
	query       []parameter
	headers     []parameter // of the request
	// request and response are zero values of the body types, or nil if there is no body.
	request, response any
	// statuses lists the statuses of success. Nil means 200, or 204 if there is no response body.
	statuses []int
}

// A parameter documents a query parameter. Its kind is a JSON Schema type.
type parameter struct{ name, kind, description string }

// binaryBody is the type of a body in application/octet-stream.
type binaryBody struct{}

const (
	tenantPath    = "/v1/tenants/{tenant}"
	namespacePath = tenantPath + "/namespaces/{namespace}"
	streamPath    = namespacePath + "/streams/{stream}"
	groupPath     = streamPath + "/groups/{group}"
)

// Common values of operation.idempotence.
const (
	idempotent       = "It is idempotent."
	idempotentCreate = "It is idempotent: a repeated request returns 200 instead of 201."
	idempotentDelete = "A repeated request fails with ~not_found~."
)

// pathParameters describes the wildcards in the routes.
var pathParameters = map[string]string{
	"tenant":     "The name of the tenant.",
	"namespace":  "The name of the namespace.",
	"stream":     "The name of the stream.",
	"cache":      "The name of the cache.",
	"group":      "The name of the consumer group.",
	"name":       "The name of the subscription.",
	"shard":      "The number of the shard, starting at 0.",
	"offset":     "The offset of the record in its shard.",
	"key":        "The name of the API key.",
	"user":       "The name of the user.",
	"issuer":     "The URL of the identity provider, percent-encoded as one path segment.",
	"kid":        "The ID of the signing key.",
	"node":       "The name of the node.",
	"lane":       "The ID of the lane.",
	"invitation": "The ID of the invitation.",

	"cache_key":   "The key, percent-encoded as one path segment.",
	"connection":  "The ID of the connection.",
	"transaction": "The transactional ID, percent-encoded as one path segment.",
}

// Query parameters that several operations share.
var (
	limitParameter = parameter{"limit", "integer",
		"The maximum number of items, from 1 to 10,000. The default is 1,000."}
	cursorParameter = parameter{"cursor", "string", "The ~next_cursor~ of the previous page."}

	incarnationParameter = parameter{"incarnation", "integer",
		"Fails with ~conflict~ unless the stream has this incarnation, which changes when the stream is recreated. " +
			"The response header ~Felix-Incarnation~ of a request for the stream has the current value."}

	pageParameters  = []parameter{limitParameter, cursorParameter}
	auditParameters = []parameter{
		{"since", "string", "Starts at this time, in RFC 3339 format."}, limitParameter, cursorParameter,
	}
	subscriptionParameters = []parameter{
		{"dropping", "boolean", "If true, returns only subscriptions that have dropped records."},
		{"limit", "integer", "The maximum number of items, from 1 to 1,000. The default is 1,000."},
		cursorParameter,
	}
	dryRunParameters = []parameter{
		{"dry_run", "boolean", "If true, reports the effect without changing anything."},
	}
	shardKindParameters = []parameter{
		{"kind", "string", "The value ~cache~ means that the path names a cache instead of a stream."},
	}
)

var operationGroups = []operationGroup{{
	title: "Tenants and namespaces",
	introduction: `A tenant owns namespaces, permissions and a quota. A namespace groups streams
		and caches.`,
	operations: []operation{{
		route:       "GET /v1/tenants",
		summary:     "List tenants",
		description: "Returns the tenants, sorted by name.",
		query:       pageParameters,
		response:    api.List[api.Tenant]{},
	}, {
		route:   "POST /v1/tenants",
		summary: "Create a tenant",
		description: `Creates a tenant. It fails with ~conflict~ if the tenant exists with a
			different display name.`,
		idempotence: idempotentCreate,
		request:     api.Tenant{},
		response:    api.Tenant{},
		statuses:    []int{201, 200},
	}, {
		route:       "GET " + tenantPath,
		summary:     "Get a tenant",
		description: "Returns the tenant's name and display name.",
		response:    api.Tenant{},
	}, {
		route:   "DELETE " + tenantPath,
		summary: "Delete a tenant",
		description: `Deletes the tenant with its namespaces, records, keys and permissions. If
			the tenant's principals have permissions outside the tenant, the caller must have
			those permissions too.`,
		query:       impactParameters,
		idempotence: idempotentDelete,
	}, {
		route:   "GET " + tenantPath + "/quota",
		summary: "Get a tenant's quota and usage",
		description: `Returns the limits that apply to the tenant, where they were set, and the
			current usage.`,
		response: api.Quota{},
	}, {
		route:   "PUT " + tenantPath + "/quota",
		summary: "Set a tenant's quota",
		description: `Replaces the whole quota on all brokers. A field that is 0 or omitted selects
			the default from the brokers' settings, and -1 means unlimited.`,
		idempotence: idempotent,
		request:     rbac.Quota{},
		response:    api.Quota{},
	}, {
		route:   "DELETE " + tenantPath + "/quota",
		summary: "Reset a tenant's quota",
		description: `Removes the quota that was set through this API, so that the brokers'
			settings apply again.`,
		idempotence: idempotent,
	}, {
		route:       "GET " + tenantPath + "/namespaces",
		summary:     "List namespaces",
		description: "Returns the tenant's namespaces, sorted by name.",
		query:       pageParameters,
		response:    api.List[api.Namespace]{},
	}, {
		route:   "POST " + tenantPath + "/namespaces",
		summary: "Create a namespace",
		description: `Creates a namespace in an existing tenant. It fails with ~conflict~ if the
			namespace exists with a different display name.`,
		idempotence: idempotentCreate,
		request:     api.Namespace{},
		response:    api.Namespace{},
		statuses:    []int{201, 200},
	}, {
		route:       "GET " + namespacePath,
		summary:     "Get a namespace",
		description: "Returns the namespace's name and display name.",
		response:    api.Namespace{},
	}, {
		route:   "DELETE " + namespacePath,
		summary: "Delete a namespace",
		description: `Deletes the namespace with all its streams and caches, even if they contain
			data.`,
		query:       impactParameters,
		idempotence: idempotentDelete,
	}},
}, {
	title:        "Streams",
	introduction: "These operations manage streams and show their subscribers.",
	operations: []operation{{
		route:   "GET " + namespacePath + "/streams",
		summary: "List streams",
		description: `Returns the namespace's streams, sorted by name, with their settings and
			sizes.`,
		query:    pageParameters,
		response: api.List[api.Stream]{},
	}, {
		route:   "POST " + namespacePath + "/streams",
		summary: "Create a stream",
		description: `Creates a stream in an existing namespace. The stream is durable unless
			~durable~ is false, which excludes ~Quorum~ and further replicas. It fails with
			~conflict~ if the stream exists with different settings, and with ~limit_exceeded~
			if the tenant's quota or the catalog allows no further streams or shards.`,
		idempotence: idempotentCreate,
		request:     api.StreamRequest{},
		response:    api.Stream{},
		statuses:    []int{201, 200},
	}, {
		route:   "GET " + streamPath,
		summary: "Get a stream",
		description: `Returns the stream's settings and the offsets and size of each shard. The
			contents are omitted if the shards do not report them within 2 seconds.`,
		response: api.Stream{},
	}, {
		route:   "PATCH " + streamPath,
		summary: "Change a stream's settings",
		description: `Changes the settings that the body contains and keeps the others. A shorter
			retention deletes records immediately, and a new ~on_slow~ applies only to new
			subscriptions. A larger ~shards~ adds shards, and the records of a key are not ordered
			across that change. A smaller ~shards~, or a larger ~shards~ for a stream with keyed
			state, fails with ~invalid_request~. An attempt to change ~stream~, ~kind~,
			~durable~, ~region~ or ~routing~ fails with ~conflict~.`,
		query:       streamImpactParameters,
		idempotence: idempotent,
		request:     api.StreamRequest{},
		response:    api.Stream{},
	}, {
		route:   "DELETE " + streamPath,
		summary: "Delete a stream",
		description: `Deletes the stream with its records and consumer groups, and ends its
			subscriptions.`,
		query:       streamImpactParameters,
		idempotence: idempotentDelete,
	}, {
		route:   "POST " + streamPath + "/trim",
		summary: "Delete the oldest records",
		description: `Deletes the records before an offset or a time, or all records, in one
			shard or in every shard. Offsets are not reused. The shards are trimmed one after
			another, and the error ~incomplete~ reports how many were done. An offset beyond the
			end of any selected shard is rejected, and nothing is deleted.`,
		query: streamImpactParameters,
		idempotence: `Repeating the request is safe, except that ~all~ also deletes the records
			that were published in the meantime.`,
		request:  api.TrimRequest{},
		response: api.Stream{},
	}, {
		route:   "GET " + namespacePath + "/subscriptions",
		summary: "List a namespace's subscriptions",
		description: `Returns the subscriptions to all streams of the namespace, with their lag.
			A client has one subscription for each shard that it reads. The list covers all
			reachable brokers.`,
		query:    subscriptionParameters,
		response: api.List[api.Subscription]{},
	}, {
		route:   "GET " + streamPath + "/subscriptions",
		summary: "List a stream's subscriptions",
		description: `Returns the subscriptions to the stream, with their lag, sorted by shard.
			The list covers all reachable brokers.`,
		query:    subscriptionParameters,
		response: api.List[api.Subscription]{},
	}},
}, {
	title: "Records",
	introduction: `These operations serve people and scripts that inspect a stream or publish an
		occasional record. Applications should use a client library, which batches and
		deduplicates.`,
	operations: []operation{{
		route:   "GET " + streamPath + "/records",
		summary: "Read or search records",
		description: `Returns one page of records from all shards, merged by append time. Without
			~offset~ or ~time~, the newest record comes first. With either, the page runs
			forward from that position. A payload is truncated to 128 KiB divided by ~limit~. A
			search reads a limited amount per request, so a page can be empty and still have a
			~next_cursor~. With the header ~Accept: text/event-stream~, the response is a stream
			of server-sent events that carries the newest records once per second and skips
			records that do not fit. A cursor keeps the direction of its scan; repeat ~shard~,
			~key~ and ~find~ with it.`,
		query: []parameter{
			{"shard", "integer", "Reads only this shard."},
			{"offset", "integer", `Starts at this offset. If the stream has several shards,
				~shard~ is required.`},
			{"time", "string", `Starts at this append time, in RFC 3339 format. It cannot be
				combined with ~offset~.`},
			{"key", "string", `Returns only records with exactly this key. All shards are
				read, unless ~shard~ is given.`},
			{"find", "string", `Returns only records whose key, headers or payload contain this
				text.`},
			{"limit", "integer", `The maximum number of records, from 1 to 200. The default is 50.`},
			cursorParameter,
		},
		response: api.RecordPage{},
	}, {
		route:   "POST " + streamPath + "/records",
		summary: "Publish a record",
		description: `Appends one record to an existing stream and returns its shard and offset
			once it is acknowledged. The limit on the size of a request body also limits the
			record. It fails with ~quota_reached~ if the tenant has used up its quota.`,
		idempotence: `With ~id~, a repeat within the stream's deduplication window stores nothing, and
			returns 200 with the original position. Without ~id~, a retry after ~unavailable~ or a
			lost response can store the record twice.`,
		request:  api.PublishRequest{},
		response: api.PublishResponse{},
		statuses: []int{200, 201},
	}, {
		route:   "GET " + streamPath + "/records/{shard}/{offset}/payload",
		summary: "Download a record's payload",
		description: `Returns the complete payload of one record. It fails with ~not_found~ if
			the record was deleted or has not been written yet.`,
		response: binaryBody{},
	}},
}, jobOperations, cacheEntryOperations, clientOperations, {
	title: "Transactions",
	introduction: `Any broker responds for the whole cluster. An ID of the Go client needs the permission on the
		whole namespace.`,
	operations: []operation{{
		route:   "GET " + namespacePath + "/transactions",
		summary: "List transactions",
		description: `Returns the unfinished transactions that the caller may view. The IDs of Kafka clients
			come first, and each kind is sorted by ID.`,
		query: []parameter{
			{"all", "boolean", "Also list the IDs whose last transaction has ended."}, limitParameter, cursorParameter,
		},
		response: api.List[api.Transaction]{},
	}, {
		route:   "GET " + namespacePath + "/transactions/{transaction}",
		summary: "Get a transaction",
		description: `Returns the open or last transaction of the ID. The list of participants omits deleted
			streams, and the streams and groups for which the caller has no permission.`,
		query:    []parameter{{"native", "boolean", "The ID belongs to the Go client."}},
		response: api.Transaction{},
	}, {
		route:   "POST " + namespacePath + "/transactions/{transaction}/abort",
		summary: "Abort a transaction",
		description: `Aborts the open transaction in all its participants, and fences its producer. It fails
			with ~conflict~ if the transaction has ended or its commit is decided.`,
		idempotence: "Without ~number~, a repeated request may abort a later transaction.",
		request:     api.AbortRequest{},
	}},
}, {
	title: "Named subscriptions",
	introduction: `The broker stores the position of a named subscription in each shard of a durable
		stream. For an in-memory stream, these operations fail with ~invalid_request~. A change is
		applied to each shard separately, so it can fail with ~incomplete~.`,
	operations: []operation{{
		route:   "GET " + streamPath + "/named-subscriptions",
		summary: "List named subscriptions",
		description: `Returns the stream's named subscriptions, sorted by name, with their lag summed
			over all shards. It includes subscriptions that have no subscriber.`,
		query:    pageParameters,
		response: api.List[api.NamedSubscription]{},
	}, {
		route:       "GET " + streamPath + "/named-subscriptions/{name}",
		summary:     "Get a named subscription",
		description: "Returns the subscription's lag, and its position in each shard.",
		response:    api.NamedSubscription{},
	}, {
		route:       "DELETE " + streamPath + "/named-subscriptions/{name}",
		summary:     "Delete a named subscription",
		description: "Deletes the subscription's positions, and ends its subscriber.",
		query:       streamImpactParameters,
		idempotence: idempotentDelete,
	}, {
		route:   "POST " + streamPath + "/named-subscriptions/{name}/reset",
		summary: "Reset a named subscription",
		description: `Moves the subscription to the position in ~start~, ~offset~ or ~time~, and ends
			its subscriber. It fails with ~not_found~ for a missing subscription, unless ~create~ is true.`,
		query: streamImpactParameters,
		idempotence: `Repeating the request moves the subscription again, which can repeat or skip
			further records.`,
		request:  api.ResetRequest{},
		response: api.NamedSubscription{},
	}},
}, {
	title: "Consumer groups",
	introduction: `Consumer groups exist only on durable streams. For an in-memory stream, these
		operations fail with ~invalid_request~. A change is applied to each shard separately, so
		it can fail with ~incomplete~. Kafka consumer groups are listed as ~kafka:ID~, also for an
		in-memory stream. They can be listed, read and moved, and the other operations reject them.`,
	operations: []operation{{
		route:   "GET " + streamPath + "/groups",
		summary: "List consumer groups",
		description: `Returns the stream's groups, sorted by name, with their lag and dead
			letters summed over all shards.`,
		query:    pageParameters,
		response: api.List[api.Group]{},
	}, {
		route:   "POST " + streamPath + "/groups",
		summary: "Create or configure a consumer group",
		description: `Creates a group at the given start position. If the group exists, it keeps
			its position, and only the given settings change. All shards are checked before the
			first is changed, and repeating the request completes a partial change.`,
		idempotence: idempotentCreate,
		request:     api.GroupRequest{},
		response:    api.Group{},
		statuses:    []int{201, 200},
	}, {
		route:   "GET " + groupPath,
		summary: "Get a consumer group",
		description: `Returns the group's settings, and its position and lag in each shard. These values include
			changes that are not committed yet, so a crash or failover can move the position back.`,
		response: api.Group{},
	}, {
		route:   "DELETE " + groupPath,
		summary: "Delete a consumer group",
		description: `Deletes the group's position and dead letters. The stream's records are
			kept.`,
		query:       streamImpactParameters,
		idempotence: idempotentDelete,
	}, {
		route:   "GET " + groupPath + "/reset",
		summary: "Preview a reset of a consumer group",
		description: `Returns the group's current and new position in each shard, and the number of records
			that it would skip or repeat. It changes nothing.`,
		query: []parameter{
			{"start", "string", "~earliest~ or ~latest~. Give exactly one of ~start~, ~offset~ and ~time~."},
			{"offset", "integer", "The new position. It requires ~shard~ if the stream has several shards."},
			{"time", "string", "Selects the first record that was appended at or after this time, in RFC 3339 format."},
			{"shard", "integer", "Restricts the reset to one shard."},
		},
		response: api.ResetPreview{},
	}, {
		route:   "POST " + groupPath + "/reset",
		summary: "Reset a consumer group",
		description: `Moves the group to the position in ~start~, ~offset~ or ~time~, or to the offsets of a
			preview in ~shards~. Its consumers lose their leases, and its dead letters are kept. It fails with
			~not_found~ if the group does not exist. A Kafka group needs a committed offset
			for the stream, and the request fails with ~conflict~ while that group has members. With ~shards~, it
			also fails with ~conflict~, and changes nothing, if the group is no longer at the previewed offsets.
			The offsets of a Kafka group are checked and written in one step. A native group is checked first and
			then moved. Send several requests for more than 400 entries in ~shards~.`,
		idempotence: `Repeating a request with ~shards~ is safe, unless it has ~ignore_current_offsets~: it fails
			with ~conflict~ once the group has advanced from the new offsets. Repeating any other request moves the
			group again, which can redeliver or skip further records.`,
		query:    streamImpactParameters,
		request:  api.GroupResetRequest{},
		response: api.Group{},
	}, {
		route:   "GET " + namespacePath + "/kafka-groups/{group}",
		summary: "Get a Kafka consumer group on all its topics",
		description: `Returns the total lag of the group ~kafka:ID~, and the offset, lag and owner of its
			partitions. It omits the topics on which the caller has neither ~group.consume~ nor ~group.manage~
			for the group, and fails with ~not_found~ if no topic remains.`,
		query: []parameter{
			{"sort", "string", "~name~, the default, sorts by topic and partition, and ~lag~ puts the largest lag first."},
			{"offset", "integer", "The number of partitions to skip."},
			{"limit", "integer", "The maximum number of partitions, from 0 to 10,000. The default is 100."},
		},
		response: api.KafkaGroup{},
	}, {
		route:   "GET " + groupPath + "/dead-letters",
		summary: "List dead letters",
		description: `Returns the group's dead letters with their payloads, sorted by shard and
			offset. A page ends after 1,000 dead letters or 4 MiB.`,
		query: []parameter{
			cursorParameter,
		},
		response: api.List[api.DeadLetter]{},
	}, {
		route:       "POST " + groupPath + "/dead-letters/redrive",
		summary:     "Redrive dead letters",
		description: `Returns one dead letter, or all of them, to the group for another delivery.`,
		query:       streamImpactParameters,
		idempotence: `Repeating a request for one offset fails with ~invalid_request~ once that
			dead letter is gone. Repeating ~all~ acts on the dead letters that exist at that
			time.`,
		request:  api.DeadLetterRequest{},
		response: api.DeadLetterResult{},
	}, {
		route:       "POST " + groupPath + "/dead-letters/discard",
		summary:     "Discard dead letters",
		description: "Deletes one dead letter, or all of them, without another delivery.",
		query:       streamImpactParameters,
		idempotence: `Repeating a request for one offset fails with ~invalid_request~ once that
			dead letter is gone. Repeating ~all~ acts on the dead letters that exist at that
			time.`,
		request:  api.DeadLetterRequest{},
		response: api.DeadLetterResult{},
	}},
}, {
	title: "Caches",
	introduction: `These operations manage caches. [Values and counters](#values-and-counters) have their own
		operations.`,
	operations: []operation{{
		route:   "GET " + namespacePath + "/caches",
		summary: "List caches",
		description: `Returns the namespace's caches, sorted by name, with their settings and
			sizes.`,
		query:    pageParameters,
		response: api.List[api.Cache]{},
	}, {
		route:   "POST " + namespacePath + "/caches",
		summary: "Create a cache",
		description: `Creates a cache in an existing namespace. The cache is durable unless
			~durable~ is false. It fails with ~conflict~ if the cache exists with different
			settings.`,
		idempotence: idempotentCreate,
		request:     api.CacheRequest{},
		response:    api.Cache{},
		statuses:    []int{201, 200},
	}, {
		route:       "GET " + namespacePath + "/caches/{cache}",
		summary:     "Get a cache",
		description: "Returns the cache's settings and the number of its values and counters.",
		response:    api.Cache{},
	}, {
		route:   "PATCH " + namespacePath + "/caches/{cache}",
		summary: "Change a cache's settings",
		description: `Changes the settings that the body contains and keeps the others. An
			attempt to change ~cache~, ~shards~ or ~durable~ fails with
			~conflict~.`,
		idempotence: idempotent,
		request:     api.CacheRequest{},
		response:    api.Cache{},
	}, {
		route:   "DELETE " + namespacePath + "/caches/{cache}",
		summary: "Delete a cache",
		description: `Deletes the cache with all its values and counters. Without a body that repeats the
			name, it fails with ~invalid_request~, unless it comes from ~felixctl~.`,
		request:     api.CacheDeletion{},
		query:       impactParameters,
		idempotence: idempotentDelete,
	}},
}, {
	title: "Permissions",
	introduction: `A rule (a policy) allows a subject an action on an object. A role binding (a
		grouping) gives a subject a role. A caller can grant or revoke only permissions that it
		has itself. A change that would leave the tenant without an administrator fails with
		~conflict~.`,
	operations: []operation{{
		route:   "GET /v1/whoami",
		summary: "Get your identity",
		description: `Returns the caller's tenant, principal and groups, and the rules that apply
			to it.`,
		response: api.Caller{},
	}, {
		route:       "GET " + tenantPath + "/rbac/policies",
		summary:     "List rules",
		description: "Returns the tenant's rules that the caller may view, sorted by subject.",
		query:       pageParameters,
		response:    api.List[rbac.Rule]{},
	}, {
		route:   "POST " + tenantPath + "/rbac/policies",
		summary: "Add a rule",
		description: `Allows a subject an action on an object. The standard roles cannot be
			changed. The subject's key, user or issuer must exist.`,
		idempotence: idempotentCreate,
		request:     rbac.Rule{},
		response:    rbac.Rule{},
		statuses:    []int{201, 200},
	}, {
		route:   "DELETE " + tenantPath + "/rbac/policies",
		summary: "Remove a rule",
		description: `Removes the rule that the body describes. The change also applies to
			connected clients.`,
		idempotence: idempotentDelete,
		request:     rbac.Rule{},
	}, {
		route:   "GET " + tenantPath + "/rbac/groupings",
		summary: "List role bindings",
		description: `Returns the tenant's role bindings that the caller may view, sorted by
			subject.`,
		query:    pageParameters,
		response: api.List[rbac.RoleBinding]{},
	}, {
		route:   "POST " + tenantPath + "/rbac/groupings",
		summary: "Add a role binding",
		description: `Gives the subject in ~user~ a role, such as ~role:publisher~. A binding
			that would create a cycle of roles fails with ~invalid_request~. The subject's key, user or
			issuer must exist.`,
		idempotence: idempotentCreate,
		request:     rbac.RoleBinding{},
		response:    rbac.RoleBinding{},
		statuses:    []int{201, 200},
	}, {
		route:   "DELETE " + tenantPath + "/rbac/groupings",
		summary: "Remove a role binding",
		description: `Removes the role binding that the body describes. The change also applies
			to connected clients.`,
		idempotence: idempotentDelete,
		request:     rbac.RoleBinding{},
	}, {
		route:   "GET " + tenantPath + "/rbac/why",
		summary: "Explain an access decision",
		description: `Reports whether a principal may perform an action. The response contains
			the rule that allows the action, or else a rule that would allow it. In a cluster,
			the broker first updates its catalog from a quorum, so the response confirms that a
			revocation has been committed.`,
		query: []parameter{
			{"subject", "string", `Required. The principal, such as ~key:shop~. Repeat the
				parameter to add the principal's groups.`},
			{"action", "string", "Required. The action, such as ~stream.publish~."},
			{"object", "string", "Required. The object, such as ~stream:default/default/orders~."},
		},
		response: api.AccessCheck{},
	}, {
		route:       "GET " + tenantPath + "/denylist",
		summary:     "List the denylist",
		description: `Returns the principals and groups that are denied all access to the tenant.`,
		query:       pageParameters,
		response:    api.List[api.DenylistEntry]{},
	}, {
		route:   "POST " + tenantPath + "/refresh-tokens/revoke",
		summary: "Add a subject to the denylist",
		description: `Denies a principal or group all access, whichever credential it presents.
			The subject ~*~ instead revokes all tokens that felix has issued for the tenant so
			far. Despite the name of the path, the operation is not limited to refresh tokens.`,
		idempotence: `Repeating the request is safe, except that ~*~ also revokes the tokens that
			were issued in the meantime.`,
		request:  api.DenylistEntry{},
		response: api.RevokeResult{},
	}, {
		route:       "DELETE " + tenantPath + "/denylist",
		summary:     "Remove a subject from the denylist",
		description: "Lets the principal or group in the body authenticate again.",
		idempotence: idempotentDelete,
		request:     api.DenylistEntry{},
	}, {
		route:   "GET " + tenantPath + "/audit",
		summary: "List a tenant's audit events",
		description: `Returns the tenant's administrative changes and rejected requests, oldest
			first. A page can be empty and still have a ~next_cursor~.`,
		query:    auditParameters,
		response: api.List[api.AuditEvent]{},
	}, {
		route:   "GET /v1/audit",
		summary: "List all audit events",
		description: `Returns the audit events of all tenants and of the cluster, oldest first. A
			page can be empty and still have a ~next_cursor~.`,
		query:    auditParameters,
		response: api.List[api.AuditEvent]{},
	}},
}, {
	title: "Keys and tokens",
	introduction: `An API key is a long-lived secret. A felix token is a short-lived JWT that
		felix signs. An issuer is an OpenID Connect identity provider that a tenant trusts.`,
	operations: []operation{{
		route:   "GET " + tenantPath + "/keys",
		summary: "List API keys",
		description: `Returns the names and expiry times of the tenant's API keys, without their
			secrets.`,
		query:    pageParameters,
		response: api.List[api.Key]{},
	}, {
		route:   "POST " + tenantPath + "/keys",
		summary: "Create or rotate an API key",
		description: `Creates a key, or replaces the secret of an existing key if
			~old_expires_in_seconds~ is set. Only this response contains the secret, because the
			broker stores only a hash. A new key has no permissions; grant them to the subject
			~key:NAME~. Only a key that turns authentication on, and is requested without a credential
			or the admin socket, gets the roles ~admin~ and ~operator~.`,
		idempotence: `It is not idempotent: repeating a creation fails with ~conflict~, and
			repeating a rotation generates another secret.`,
		request:  api.KeyRequest{},
		response: api.Key{},
		statuses: []int{201},
	}, {
		route:   "DELETE " + tenantPath + "/keys/{key}",
		summary: "Delete an API key",
		description: `Deletes the key and its permissions, and revokes the tokens that were
			issued for it. A key that tries to delete itself gets ~conflict~.`,
		query: []parameter{
			{"revision", "integer", "Fails with ~conflict~ unless the key has this ~revision~."},
		},
		idempotence: idempotentDelete,
	}, {
		route:   "GET " + tenantPath + "/users",
		summary: "List users",
		description: `Returns the users that can log in with a password, without
			their credentials.`,
		query:    pageParameters,
		response: api.List[api.User]{},
	}, {
		route:   "POST " + tenantPath + "/users",
		summary: "Create a user or set its password",
		description: `Stores a salted password, or imports salted credentials. Replacing a credential
			closes the user's connections. The caller must hold all permissions of the subject
			~user:NAME~. A user that turns authentication on gets roles as such a key does.`,
		idempotence: `Repeating it with a password chooses a new salt, and so closes the user's connections.`,
		request:     api.UserRequest{},
		response:    api.User{},
	}, {
		route:   "DELETE " + tenantPath + "/users/{user}",
		summary: "Delete a user",
		description: `Deletes the user with its roles, rules and quota, closes its connections, and ends
			its transactions and leases.`,
		idempotence: idempotentDelete,
	}, {
		route:   "POST " + tenantPath + "/token/exchange",
		summary: "Exchange a credential for a felix token",
		description: `Issues a felix token for the API key or identity provider token in the
			~Authorization~ header. The optional body restricts the token's permissions. A token
			for this HTTP API needs the ~audience~ ~felix-controlplane~. Only a provider's token
			also yields a refresh token. It fails with ~forbidden~ if the token would have no
			permissions.`,
		idempotence: "Repeating the request is safe and issues another token.",
		request:     api.ExchangeRequest{},
		response:    api.Tokens{},
	}, {
		route:   "POST " + tenantPath + "/token/refresh",
		summary: "Refresh a felix token",
		description: `Exchanges the refresh token in the body for a new felix token and a new
			refresh token. Both expire at the latest with the provider's token that began the login.`,
		idempotence: `If the response is lost or has the status 503, you may repeat the request
			once within 30 seconds. Any other reuse of a refresh token revokes all tokens of the same login.`,
		request:  api.RefreshRequest{},
		response: api.Tokens{},
	}, {
		route:       "GET " + tenantPath + "/idp-issuers",
		summary:     "List identity providers",
		description: "Returns the identity providers that the tenant trusts, sorted by URL.",
		query:       pageParameters,
		response:    api.List[rbac.Issuer]{},
	}, {
		route:   "POST " + tenantPath + "/idp-issuers",
		summary: "Add or replace an identity provider",
		description: `Trusts the provider, or replaces its settings. The broker first fetches the
			provider's keys. It rejects an invalid configuration with ~invalid_request~, but
			accepts a provider that is merely unreachable.`,
		idempotence: idempotentCreate,
		request:     rbac.Issuer{},
		response:    rbac.Issuer{},
		statuses:    []int{201, 200},
	}, {
		route:       "DELETE " + tenantPath + "/idp-issuers/{issuer}",
		summary:     "Remove an identity provider",
		description: "Stops trusting the provider, and deletes the permissions of its groups. Its users lose access immediately.",
		idempotence: idempotentDelete,
	}, {
		route:   "POST " + tenantPath + "/idp-issuers/{issuer}/test",
		summary: "Test an identity provider",
		description: `Fetches the provider's keys and returns their IDs. If the body contains a
			token, the response also shows the identity in that token. It fails with ~busy~ if
			the keys cannot be fetched.`,
		idempotence: idempotent,
		request:     api.IssuerTestRequest{},
		response:    api.IssuerTestResult{},
	}, {
		route:   "GET " + tenantPath + "/.well-known/jwks.json",
		summary: "Get a tenant's public keys",
		description: `Returns the JSON Web Key Set that verifies the tenant's felix tokens. It needs
			a credential, because the keys would reveal that the tenant exists.`,
		response: jsonObject{},
	}, {
		route:   "GET " + tenantPath + "/signing-keys",
		summary: "List signing keys",
		description: `Returns the IDs of the keys that verify the tenant's felix tokens, and
			marks the active key, which signs new tokens.`,
		query:    pageParameters,
		response: api.List[api.SigningKey]{},
	}, {
		route:   "POST " + tenantPath + "/signing-keys",
		summary: "Create a signing key",
		description: `Creates an inactive key, so that verifiers can fetch its public key before
			it signs a token. A tenant's first key is active immediately.`,
		idempotence: "It is not idempotent: every request creates another key.",
		response:    api.SigningKey{},
		statuses:    []int{201},
	}, {
		route:   "POST " + tenantPath + "/signing-keys/{kid}/activate",
		summary: "Activate a signing key",
		description: `Signs new tokens with this key. Tokens that other keys have signed stay
			valid.`,
		idempotence: idempotent,
		response:    api.SigningKey{},
	}, {
		route:   "DELETE " + tenantPath + "/signing-keys/{kid}",
		summary: "Delete a signing key",
		description: `Deletes the key, so that the tokens that it has signed are rejected.
			Deleting the active key fails with ~conflict~.`,
		idempotence: idempotentDelete,
	}, {
		route:   "POST /v1/cluster/rotate-secret",
		summary: "Rotate the token signing secret",
		description: `Replaces the secret from which the signing keys of all tenants are derived.
			Existing tokens stay valid until they expire, unless ~leaked~ is true. API keys are
			not affected.`,
		idempotence: "It is not idempotent: every request generates another secret.",
		request:     api.RotateSecretRequest{},
	}},
}, {
	title:        "Monitoring and settings",
	introduction: "These operations supply ~felix top~, ~felix doctor~ and the web console.",
	operations: []operation{{
		route:   "GET /v1/status",
		summary: "Get the current status",
		description: `Returns the cluster's open problems and the state of its brokers, streams
			and subscribers, limited to the objects that the caller may view. With the header
			~Accept: text/event-stream~, the response is a stream of server-sent events with
			each new status.`,
		query: []parameter{
			{"at", "string", "Returns the recorded status at this past time, in RFC 3339 format."},
			{"tenant_id", "string", "Selects the streams of this tenant."},
			{"namespace", "string", "Selects the streams of this namespace."},
			{"stream", "string", "Selects the streams with this name."},
			{"find", "string", `Selects streams and subscribers whose name contains this text,
				ignoring case.`},
			{"groups", "boolean", "If true, omits the subscribers that are not consumer groups."},
			{"sort", "string", `The order of the rows: ~name~, ~in~, ~out~, ~ack~, ~lag~ or
				~stored~.`},
			{"offset", "integer", "The number of rows to skip."},
			{"limit", "integer", `The maximum number of rows, from 0 to 10,000. The default is
				100.`},
		},
		response: health.Status{},
	}, {
		route:   "GET /v1/history",
		summary: "Get past metrics and problems",
		description: `Returns time series and past problems. A caller who may not view the
			cluster gets no time series, and only the problems of the objects that it may view.`,
		query: []parameter{
			{"from", "string", `The start, in RFC 3339 format. The default is 15 minutes before
				~to~.`},
			{"to", "string", "The end, in RFC 3339 format. The default is now."},
			{"points", "integer", "The maximum number of values in each series."},
			{"series", "string", `The comma-separated names of the series to return. The default
				is all series.`},
		},
		response: health.HistoryRange{},
	}, {
		route:       "GET /v1/problem-kinds",
		summary:     "List problem codes",
		description: "Returns every problem code with the text that ~felix explain~ prints.",
		response:    api.List[api.ProblemKind]{},
	}, {
		route:   "GET /v1/machine",
		summary: "Check the broker's host",
		description: `Runs the host checks of ~felix doctor~ on the machine of the broker that
			receives the request.`,
		response: machine.Report{},
	}, {
		route:   "POST /v1/udp-probes",
		summary: "Report a UDP connectivity test",
		description: `Tells the broker whether the caller's machine could reach it over UDP. A
			failure raises the problem ~udp-blocked~, which the broker cannot detect by itself.`,
		idempotence: idempotent,
		request:     api.UDPProbe{},
	}, {
		route:   "GET /v1/settings",
		summary: "List settings",
		description: `Returns every setting of the broker that receives the request, with its
			current value.`,
		response: api.List[api.Setting]{},
	}, {
		route:   "GET /v1/reload",
		summary: "Preview a reload",
		description: `Reports the changes that a reload of this broker would make, without
			applying them. It fails with ~config_rejected~ if the configuration is invalid.`,
		response: api.ReloadResult{},
	}, {
		route:   "POST /v1/reload",
		summary: "Reload the configuration",
		description: `Makes this broker reread its configuration file and certificates. The
			response lists the applied changes and the changes that need a restart. If the
			configuration is invalid, it fails with ~config_rejected~ and changes nothing.`,
		idempotence: idempotent,
		response:    api.ReloadResult{},
	}, {
		route:   "GET /v1/storage",
		summary: "Get the disk use",
		description: `Returns the live, reclaimable and reserved bytes of every lane on every broker,
			and the state of the latest purge that this broker has initiated. A
			broker that does not respond within 2 s is listed with an error.`,
		response: api.StorageReport{},
	}, {
		route:   "POST /v1/storage/purge",
		summary: "Purge deleted data",
		description: `Starts removing all deleted data from the disks of all brokers, and responds
			without waiting. Poll ~GET /v1/storage~ on the same broker until ~purge.state~ is
			~done~ or ~incomplete~. If ~purge~ is absent, that broker has restarted; repeat
			the request. The purge begins with a compaction pass over the compacted streams.
			While ~retention_paused~ is true, that pass removes only trimmed records, and a request
			with ~stream~ fails with ~conflict~.`,
		query: []parameter{
			{"stream", "string", "Restricts the pass by key to this stream, which must be a compacted stream."},
			{"tenant_id", "string", "The tenant of that stream. The default is ~default~."},
			{"namespace", "string", "The namespace of that stream. The default is ~default~."},
		},
		idempotence: "A repeated request replaces a purge that is still running.",
		response:    api.StorageReport{},
		statuses:    []int{202},
	}, {
		route:   "POST /v1/storage/resume-retention",
		summary: "Resume retention after a restore",
		description: `Ends the pause of retention, of compaction by key and of the expiry of Kafka offsets on
			all brokers, and confirms a lower default retention in this broker's configuration. The records beyond the
			limits of their streams are then deleted. It cannot be undone.`,
		query:       impactParameters,
		idempotence: idempotent,
		response:    api.StorageReport{},
	}, {
		route:   "GET /v1/backup",
		summary: "Download a backup",
		description: `Streams a backup in the format that ~felix backup~ unpacks into a
			directory. A failure is reported inside the stream, after the status 200 has been
			sent, so use that command instead of saving the response.`,
		query: []parameter{
			{"include_ca", "boolean", "If true, includes the certificate authority with its private key."},
			{"without_tiered", "boolean", "If true, omits the records that only the object store has."},
			{"without_passwords", "boolean", "If true, succeeds although users have passwords and the broker has no backup key."},
		},
		response: binaryBody{},
	}, {
		route:       "GET /v1/openapi.json",
		summary:     "Get the OpenAPI document",
		description: "Returns the description of this API in OpenAPI 3.1 format.",
		response:    jsonObject{},
	}},
}, {
	title: "Object storage",
	introduction: `These operations supply ~felix bucket~. On a broker without an object store, every
		POST fails with ~conflict~. A failure of the store causes ~unavailable~.`,
	operations: []operation{{
		route:   "GET /v1/bucket",
		summary: "Get the state of the bucket",
		description: `Returns the ownership of the prefix, the age of the continuous backup and the errors
			of all brokers. It sends no request to the store, and needs no quorum.`,
		response: api.Bucket{},
	}, {
		route:   "POST /v1/bucket/check",
		summary: "Test access to the bucket",
		description: `Makes this broker write, read, list and delete a small object within 8 s. It fails
			with ~conflict~ if another cluster owns the prefix.`,
		idempotence: idempotent,
		response:    api.Bucket{},
	}, {
		route:   "POST /v1/bucket/backup",
		summary: "Store a restore point",
		description: `Responds once the bucket has every write that was acknowledged before the request.
			It waits for at most an hour, and fails with ~conflict~ unless the cluster owns the prefix.`,
		idempotence: "A repeated request stores another point.",
		request:     api.BucketBackupRequest{},
		response:    api.Bucket{},
	}, {
		route:   "POST /v1/bucket/take-over",
		summary: "Take over the prefix",
		description: `Makes this cluster the owner of the prefix, which ends the backups and uploads of the
			previous owner. Without ~force~, it fails with ~conflict~ if that owner is still running, or
			if this cluster was not restored from it.`,
		idempotence: idempotent,
		request:     api.BucketTakeOverRequest{},
		response:    api.Bucket{},
	}, {
		route:   "POST /v1/bucket/release",
		summary: "Release the earlier timelines",
		description: `Allows the deletion of the backups of earlier owners, and of their tiered records that
			this cluster does not refer to. It cannot be undone.`,
		idempotence: idempotent,
		response:    api.Bucket{},
	}},
}, {
	title: "Cluster",
	introduction: `These operations supply ~felix cluster~. A node is a broker in a cluster. A
		lane is a log that many shards share, and it is the unit of replication and leadership.`,
	operations: []operation{{
		route:   "GET /v1/cluster",
		summary: "Get the state of the cluster",
		description: `Returns the nodes, lanes and faults as this broker sees them. It needs no
			quorum. A standalone broker reports itself as the only node.`,
		response: api.ClusterReport{},
	}, {
		route:   "GET /v1/cluster/lanes/{lane}",
		summary: "Get a lane",
		description: `Returns the lane's leader, replicas and shards. On a standalone broker, it
			fails with ~not_found~.`,
		response: api.LaneDetail{},
	}, {
		route:   "POST /v1/cluster/lanes/{lane}/move",
		summary: "Move the leadership of a lane",
		description: `Starts to transfer the leadership of the lane and all its shards to a node. It fails with
			~conflict~ if that is unsafe in the current state, and on a standalone broker.`,
		idempotence: idempotent,
		query:       dryRunParameters,
		request:     api.LaneMoveRequest{},
		response:    api.CommandResult{},
	}, {
		route:   "POST /v1/cluster/replication-factor",
		summary: "Set the replication factor",
		description: `Sets the number of replicas of every lane. Replicas are then added or removed in the
			background. It fails with ~conflict~ on a standalone broker.`,
		idempotence: idempotent,
		query:       dryRunParameters,
		request:     api.ReplicationFactorRequest{},
		response:    api.CommandResult{},
	}, {
		route:   "POST /v1/cluster/recover",
		summary: "Recover from a lost quorum",
		description: `Declares the nodes in ~lost~ permanently lost and continues with the
			remaining replicas. This can lose acknowledged records. Send it with ~dry_run~
			first: the response shows the offset below which each shard is intact.`,
		idempotence: `Check the state of the cluster before you repeat the request, because a
			recovery continues after the caller has disconnected.`,
		request:  api.RecoverRequest{},
		response: api.CommandResult{},
	}, {
		route:   "POST /v1/cluster/invitations",
		summary: "Invite a broker",
		description: `Creates a join token for one new broker, valid for an hour. A standalone
			broker becomes a cluster of one node. Only this response contains the token. The
			invitation exists only in the memory of this broker. It expires no later than the caller's
			credential, and is revoked if the caller loses access or the caller's API key is rotated.`,
		idempotence: "It is not idempotent: every request creates another invitation.",
		request:     api.InvitationRequest{},
		response:    api.Invitation{},
	}, {
		route:   "GET /v1/cluster/invitations/{invitation}",
		summary: "Get an invitation",
		description: `Returns the invitation's state and, once a broker has presented the token,
			that broker's name, address and key fingerprint. Any broker can respond while it
			can reach the broker that created the invitation.`,
		response: api.Invitation{},
	}, {
		route:   "PATCH /v1/cluster/invitations/{invitation}",
		summary: "Accept or decline a joining broker",
		description: `Accepts the broker that has presented the token, or declines the
			invitation. A decision that does not fit the current state is ignored, so check
			~state~ in the response.`,
		idempotence: idempotent,
		request:     api.InvitationRequest{},
		response:    api.Invitation{},
	}, {
		route:   "GET /v1/cluster/invitations",
		summary: "List invitations",
		description: `Returns the invitations of all reachable brokers, without their tokens. An
			invitation is listed until an hour after its expiry, or until its broker restarts.`,
		response: api.InvitationList{},
	}, {
		route:   "DELETE /v1/cluster/invitations/{invitation}",
		summary: "Revoke an invitation",
		description: `Makes the invitation's token unusable. It needs no quorum, but fails with
			~unavailable~ if the broker that created the invitation cannot be reached, and with
			~conflict~ if a broker has already joined with it.`,
		idempotence: idempotent,
		response:    api.Invitation{},
	}, {
		route:   "GET /v1/cluster/upgrade",
		summary: "Get the status of an upgrade",
		description: `Returns the cluster version, the release and the supported versions of each broker,
			and the next step. It needs no quorum, and also works on a standalone broker.`,
		response: api.UpgradeStatus{},
	}, {
		route:   "POST /v1/cluster/upgrade",
		summary: "Finalize an upgrade",
		description: `Raises the cluster version, after which no broker can return to a release without
			that version. It fails with ~conflict~ unless every broker is reachable and supports the
			version. A cluster completes the finalization in the background, so poll the status until
			~active_version~ has reached the requested version.`,
		idempotence: "It changes nothing if the version has been reached or is being finalized.",
		request:     api.FinalizeRequest{},
		response:    api.UpgradeStatus{},
	}, {
		route:   "GET /v1/cluster/ca",
		summary: "Get the status of the cluster's CA",
		description: `Returns the fingerprint and expiry of the certificate authority. During a
			rotation it also returns the phase and the brokers that have not completed it.`,
		response: api.CAStatus{},
	}, {
		route:   "POST /v1/cluster/rotate-ca",
		summary: "Rotate the cluster's CA",
		description: `Starts to replace the certificate authority, and returns at once. The brokers
			complete the rotation by themselves, also after restarts. It waits for every member,
			so a broker that is down must be started or removed.`,
		idempotence: "Repeating it during a rotation has no effect. Afterwards it starts another rotation.",
		response:    api.CAStatus{},
	}, {
		route:   "POST /v1/cluster/local-denylist",
		summary: "Change one broker's local denylist",
		description: `Denies a principal or group on this broker only, or removes such an entry.
			It needs no quorum, so it can lock out a leaked credential during an outage. The
			entry lasts until the broker stops.`,
		idempotence: "Repeating an addition is safe. Repeating a removal fails with ~not_found~.",
		request:     api.LocalDenyRequest{},
		response:    api.LocalDenyResult{},
	}},
}, {
	title: "Nodes and placement",
	introduction: `These operations supply ~felix cluster~, ~felix shard~ and the administration tools that the
		Felix project publishes. The response to a change of a node lists the affected ~lanes~ only if the caller has
		~node.manage~ on the whole cluster.`,
	operations: []operation{{
		route:       "GET /v1/nodes",
		summary:     "List nodes",
		description: "Returns all nodes in one page, with their client addresses and states.",
		response:    api.List[api.NodeView]{},
	}, {
		route:       "GET /v1/nodes/{node}",
		summary:     "Get a node",
		description: "Returns the node's client address, zone and state.",
		response:    api.NodeView{},
	}, {
		route:   "POST /v1/nodes/{node}/drain",
		summary: "Drain a node",
		description: `Starts to move leadership off the node, and also each replica that another
			node can take. It fails with ~conflict~ if there are fewer than three active nodes.`,
		idempotence: idempotent,
		query:       dryRunParameters,
		response:    api.NodeResult{},
	}, {
		route:       "POST /v1/nodes/{node}/undrain",
		summary:     "Undrain a node",
		description: "Returns a draining or leaving node to service.",
		idempotence: idempotent,
		query:       dryRunParameters,
		response:    api.NodeResult{},
	}, {
		route:   "POST /v1/nodes/{node}/deregister",
		summary: "Remove a node",
		description: `Starts to move the node's replicas to other nodes, and then removes the
			node permanently. It is rejected if it could lose data or a quorum.`,
		idempotence: "Repeating the request while the node is leaving changes nothing.",
		query:       dryRunParameters,
		response:    api.NodeResult{},
	}, {
		route:       "GET /v1/shard-assignments",
		summary:     "List shard assignments",
		description: "Returns the leader and the replicas of every shard of all tenants.",
		query: []parameter{
			{"leader", "string", "Returns only the shards that this node leads."},
			limitParameter,
			cursorParameter,
		},
		response: api.List[api.Assignment]{},
	}, {
		route:   "GET /v1/shard-moves",
		summary: "List shard moves",
		description: `Returns, in one page, the running moves of all tenants with their progress, and
			then up to 256 finished moves, newest first. A restart may forget finished moves.`,
		query:    []parameter{{"stream", "string", "Returns only the moves of streams and caches with this name."}},
		response: api.List[api.ShardMove]{},
	}, {
		route:   "POST /v1/shard-moves",
		summary: "Move a shard",
		description: `Starts to move one shard to another lane, and does not wait for the copy. Give
			exactly one of ~lane~, ~destination~ (a node) and ~core~ (on a standalone broker). It
			fails with ~conflict~ if the shard is moving elsewhere, or if the destination lacks the
			disk space. An in-memory shard of a cluster moves at once and loses its records.`,
		idempotence: idempotent,
		request:     api.MoveRequest{},
		response:    api.MoveResult{},
	}, {
		route:       "DELETE /v1/shard-moves/{tenant}/{namespace}/{stream}/{shard}",
		summary:     "Cancel a move",
		description: "Rolls back the running move of a shard, which stays in its lane.",
		idempotence: `It fails with ~not_moving~ if no move can be canceled, which includes a
			repeated request.`,
		query:    shardKindParameters,
		response: api.MoveResult{},
	}, {
		route:   "POST /v1/placement/abandon/{tenant}/{namespace}/{stream}/{shard}",
		summary: "Abandon a shard",
		description: `Never succeeds, because felix recovers whole lanes instead of single
			shards. It fails with ~not_stranded~ if the shard has a leader, and otherwise with
			~conflict~. Use ~felix cluster recover~.`,
		idempotence: "It changes nothing.",
		query:       shardKindParameters,
		statuses:    []int{},
	}, {
		route:   "POST /v1/placement/pause",
		summary: "Pause automatic placement",
		description: `Starts no further automatic moves of replicas and leaders. Moves in
			progress complete. It has no effect on a standalone broker.`,
		idempotence: idempotent,
		query:       dryRunParameters,
		response:    api.PlacementState{},
	}, {
		route:   "POST /v1/placement/resume",
		summary: "Resume automatic placement",
		description: `Lets the cluster move replicas and leaders automatically again. It has no
			effect on a standalone broker.`,
		idempotence: idempotent,
		query:       dryRunParameters,
		response:    api.PlacementState{},
	}},
}}
