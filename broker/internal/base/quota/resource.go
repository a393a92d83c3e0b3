package quota

// A Resource is something whose use by a tenant is limited.
type Resource uint8

// The resources.
const (
	Connections     Resource = iota // clients
	Subscriptions                   // subscriptions and cache watches
	Groups                          // consumer groups
	RecordsInFlight                 // records that consumer groups have delivered and not settled
	Keys                            // keys of caches, counters and keyed state
	StateMemory                     // the tenant's share of the memory for state
	Memory                          // the tenant's share of the memory for connections
	TCPConnections                  // the tenant's share of the broker's TCP connections

	Namespaces         // namespaces
	Streams            // streams and caches
	Shards             // shards of streams and caches
	AutoCreatedStreams // streams and caches that were created on first use
	CatalogChanges     // requests to change the catalog, per second
	CatalogText        // the tenant's share of the bytes for display names and other text
	AccessControl      // the number and size of rules, keys, issuers and denylist entries

	PublishRate  // bytes and records published per second; package service enforces it and sets the limit in bytes
	DeliveryRate // bytes delivered per second; package service holds the limit
	StoredBytes  // bytes on disk; the usage covers only Kafka groups, and package service adds the shards
	HTTPReads    // concurrent GET requests

	GroupWriteRate  // bytes that Kafka groups write per second; see Tenant.GroupWriteDelay
	DeadLetterBytes // dead letters of all local replicas; see Tenant.AllowsGroupStorage

	TransactionalIDs // the IDs that this broker coordinates, each of which has at most one open transaction

	// ResourceCount is the number of resources.
	ResourceCount
)

var resourceNames = [ResourceCount]string{
	Connections:     "connections",
	Subscriptions:   "subscriptions",
	Groups:          "groups",
	RecordsInFlight: "records_in_flight",
	Keys:            "keys",
	StateMemory:     "state_memory",
	Memory:          "memory",
	TCPConnections:  "tcp_connections",

	Namespaces:         "namespaces",
	Streams:            "streams",
	Shards:             "shards",
	AutoCreatedStreams: "auto_created_streams",
	CatalogChanges:     "catalog_changes_per_sec",
	CatalogText:        "catalog_text",
	AccessControl:      "access_control",

	PublishRate:  "publish_rate",
	DeliveryRate: "delivery_rate",
	StoredBytes:  "stored_bytes",
	HTTPReads:    "http_reads",

	GroupWriteRate:  "group_write_rate",
	DeadLetterBytes: "dead_letter_bytes",

	TransactionalIDs: "transactional_ids",
}

// String returns the name of the resource in errors, problems and metrics.
func (r Resource) String() string { return resourceNames[r] }
