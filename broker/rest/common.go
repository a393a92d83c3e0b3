package rest

import "felix/broker/rbac"

// This file has the values that several operations share. Its name sorts before the files with the operations, so that
// Go initializes the operations, and adds them to their sections, in the order of their declarations.

// sections lists the documented sections in the order of the reference.
var sections = []*section{
	tenants, streams, records, jobs, cacheEntries, clients, transactions, subscriptions, groups, caches,
	permissions, keys, monitoring, bucket, cluster, nodes,
}

var (
	undocumented = &section{}

	tenants = &section{
		title: "Tenants and namespaces",
		introduction: `A tenant owns namespaces, permissions and a quota. A namespace groups streams
		and caches.`,
	}
	streams = &section{
		title:        "Streams",
		introduction: "These operations manage streams and show their subscribers.",
	}
	records = &section{
		title: "Records",
		introduction: `These operations serve people and scripts that inspect a stream or publish an
		occasional record. Applications should use a client library, which batches and
		deduplicates.`,
	}
	jobs = &section{
		title: "Jobs",
		introduction: `These operations consume a work queue through any broker. A receipt fails with
			~conflict~ once its
		job was finished or delivered again.`,
	}
	cacheEntries = &section{
		title: "Values and counters",
		introduction: `These operations use an existing cache through any broker. A permission on the key or on a prefix
		suffices. Reading a missing key fails with ~not_found~ and the reason ~key_not_found~.
		Each operation also takes the key from the query, as in ~.../values?key=KEY~ and
			~.../counters?key=KEY~. Use that
		form for arbitrary keys, because a path cannot carry the keys ~.~, ~..~ and ~/~, or the empty key.`,
	}
	clients = &section{
		title:        "Clients",
		introduction: "These operations show and limit single clients.",
	}
	transactions = &section{
		title: "Transactions",
		introduction: `Any broker responds for the whole cluster. An ID of the Go client needs the permission on the
		whole namespace.`,
	}
	subscriptions = &section{
		title: "Named subscriptions",
		introduction: `The broker stores the position of a named subscription in each shard of a durable
		stream. For an in-memory stream, these operations fail with ~invalid_request~. A change is
		applied to each shard separately, so it can fail with ~incomplete~.`,
	}
	groups = &section{
		title: "Consumer groups",
		introduction: `Consumer groups exist only on durable streams. For an in-memory stream, these
		operations fail with ~invalid_request~. A change is applied to each shard separately, so
		it can fail with ~incomplete~. Kafka consumer groups are listed as ~kafka:ID~, also for an
		in-memory stream. They can be listed, read and moved, and the other operations reject them.`,
	}
	caches = &section{
		title: "Caches",
		introduction: `These operations manage caches. [Values and counters](#values-and-counters) have their own
		operations.`,
	}
	permissions = &section{
		title: "Permissions",
		introduction: `A rule (a policy) allows a subject an action on an object. A role binding (a
		grouping) gives a subject a role. A caller can grant or revoke only permissions that it
		has itself. A change that would leave the tenant without an administrator fails with
		~conflict~.`,
	}
	keys = &section{
		title: "Keys and tokens",
		introduction: `An API key is a long-lived secret. A felix token is a short-lived JWT that
		felix signs. An issuer is an OpenID Connect identity provider that a tenant trusts.`,
	}
	monitoring = &section{
		title:        "Monitoring and settings",
		introduction: "These operations supply ~felix top~, ~felix doctor~ and the web console.",
	}
	bucket = &section{
		title: "Object storage",
		introduction: `These operations supply ~felix bucket~. On a broker without an object store, every
		POST fails with ~conflict~. A failure of the store causes ~unavailable~.`,
	}
	cluster = &section{
		title: "Cluster",
		introduction: `These operations supply ~felix cluster~. A node is a broker in a cluster. A
		lane is a log that many shards share, and it is the unit of replication and leadership.`,
	}
	nodes = &section{
		title: "Nodes and placement",
		introduction: `These operations supply ~felix cluster~, ~felix shard~ and the administration tools that the
		Felix project publishes. The response to a change of a node lists the affected ~lanes~ only if the caller has
		~node.manage~ on the whole cluster.`,
	}
)

// The requirements of routes that need no permission.
var (
	public    = rbac.Requirement{Public: true}
	anyCaller = rbac.Requirement{ObjectKind: "cluster"}
)

// on requires all the actions on the object of the given kind that the path names.
func on(kind string, actions rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: actions, ObjectKind: kind}
}

// anyIn requires one of the actions on that object or on an object inside it.
func anyIn(kind string, actions rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: actions, ObjectKind: kind, AnyActionSuffices: true}
}

// onCacheKey requires all the actions on the key in the path.
func onCacheKey(actions rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: actions, ObjectKind: "cache", HasCacheKey: true}
}

// orOperator also admits the operators of the cluster.
func orOperator(need rbac.Requirement) rbac.Requirement {
	need.AllowOperator = true
	return need
}

const (
	tenantPath    = "/v1/tenants/{tenant}"
	namespacePath = tenantPath + "/namespaces/{namespace}"
	streamPath    = namespacePath + "/streams/{stream}"
	groupPath     = streamPath + "/groups/{group}"
	cachePath     = namespacePath + "/caches/{cache}"
	valuePath     = cachePath + "/values/{cache_key}"
	counterPath   = cachePath + "/counters/{cache_key}"
)

// Common values of Route.Idempotence.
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

// Parameters that several operations share.
var (
	limitParameter = Parameter{"limit", "integer",
		"The maximum number of items, from 1 to 10,000. The default is 1,000."}
	cursorParameter = Parameter{"cursor", "string", "The ~next_cursor~ of the previous page."}

	incarnationParameter = Parameter{"incarnation", "integer",
		"Fails with ~conflict~ unless the stream has this incarnation, which changes when the stream is recreated. " +
			"The response header ~Felix-Incarnation~ of a request for the stream has the current value."}

	pageParameters  = []Parameter{limitParameter, cursorParameter}
	auditParameters = []Parameter{
		{"since", "string", "Starts at this time, in RFC 3339 format."}, limitParameter, cursorParameter,
	}
	subscriptionParameters = []Parameter{
		{"dropping", "boolean", "If true, returns only subscriptions that have dropped records."},
		{"limit", "integer", "The maximum number of items, from 1 to 1,000. The default is 1,000."},
		cursorParameter,
	}
	dryRunParameters = []Parameter{
		{"dry_run", "boolean", "If true, reports the effect without changing anything."},
	}
	shardKindParameters = []Parameter{
		{"kind", "string", "The value ~cache~ means that the path names a cache instead of a stream."},
	}
	connectionParameters = []Parameter{
		{"principal", "string", "Returns only the connections of this principal."},
		{"limit", "integer", "The maximum number of items, from 1 to 1,000. The default is 1,000."},
		cursorParameter,
	}
	ifMatchHeader = Parameter{"If-Match", "string", "The ~ETag~ that the value must have."}

	// An operation with impactParameters can respond with an api.Impact.
	impactParameters = []Parameter{
		{"dry_run", "boolean", "If true, changes nothing and responds with status 202 and the losses."},
		{"confirm", "string", "A token from the dry run. The request fails with ~conflict~ if it would lose more."},
	}
	streamImpactParameters = append([]Parameter{incarnationParameter}, impactParameters...)
)
