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

	resourceCount
)

var resourceNames = [resourceCount]string{
	Connections:     "connections",
	Subscriptions:   "subscriptions",
	Groups:          "groups",
	RecordsInFlight: "records_in_flight",
	Keys:            "keys",
	StateMemory:     "state_memory",
	Memory:          "memory",
}

// String returns the name of the resource in errors, problems and metrics.
func (r Resource) String() string { return resourceNames[r] }
