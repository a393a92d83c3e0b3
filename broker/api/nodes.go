package api

// The types in this file belong to the routes that the published FLX1 tools use.

// A Node describes a broker.
type Node struct {
	NodeID string     `json:"node_id"`
	Spec   NodeSpec   `json:"spec"`
	Status NodeStatus `json:"status"`
}

// A NodeResult describes a broker after a change, and that change. It is the response of POST /v1/nodes/{node}/drain,
// .../undrain and .../deregister.
type NodeResult struct {
	Node
	CommandResult
}

// A NodeView describes a broker and whether it can be assigned shards. It is the response of
// GET /v1/nodes.
type NodeView struct {
	Node      Node          `json:"node"`
	Placement NodePlacement `json:"placement"`
}

// A NodeSpec holds the address and location of a [Node].
type NodeSpec struct {
	ClientAddr string `json:"client_addr"`
	Zone       string `json:"zone,omitempty"`
	Region     string `json:"region"`
}

// A NodeStatus holds the state of a [Node].
type NodeStatus struct {
	// Lifecycle is a value of [NodeReport.State], "down" or "removed".
	Lifecycle string `json:"lifecycle"`
}

// A NodePlacement reports whether a [Node] can be assigned shards.
type NodePlacement struct {
	Eligible           bool  `json:"eligible"`         // the node is active and reachable
	HeartbeatAgeMillis int64 `json:"heartbeat_age_ms"` // zero while the node is reachable
}

// An Assignment lists the leader and the replicas of a shard. It is an item of
// GET /v1/shard-assignments.
type Assignment struct {
	TenantID   string   `json:"tenant_id"`
	Namespace  string   `json:"namespace"`
	Stream     string   `json:"stream"` // name of the stream or cache
	Kind       string   `json:"kind"`   // "stream" or "cache"
	Shard      uint32   `json:"shard"`
	Leader     string   `json:"leader"`         // node name; empty if the shard has no leader
	Replicas   []string `json:"replicas"`       // node names, including the leader
	Generation uint64   `json:"generation"`     // increases when the leader changes
	Lane       *uint64  `json:"lane,omitempty"` // nil for an in-memory shard of a standalone broker
	Core       *uint32  `json:"core,omitempty"` // the core that serves the shard; nil in a cluster
	State      string   `json:"state"`          // "active", or the [LaneReport.Health] of an unhealthy lane
}

// PlacementState is the response of POST /v1/placement/pause and POST /v1/placement/resume.
type PlacementState struct {
	Paused bool `json:"paused"` // the cluster starts no moves on its own
	CommandResult
}
