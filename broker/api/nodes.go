package api

// The types in this file belong to the routes that the published FLX1 tools use. Those tools place
// individual shards, whereas felix moves a shard together with all other shards in its lane.

// A Node describes a broker. It is the response of POST /v1/nodes/{node}/drain and
// POST /v1/nodes/{node}/deregister.
type Node struct {
	NodeID string `json:"node_id"`
	Spec   struct {
		ClientAddr string `json:"client_addr"`
		Zone       string `json:"zone,omitempty"`
		Region     string `json:"region"`
	} `json:"spec"`
	Status struct {
		// Lifecycle is a value of [NodeReport.State], "down" or "removed".
		Lifecycle string `json:"lifecycle"`
	} `json:"status"`
}

// A NodeView describes a broker and whether it can be assigned shards. It is the response of
// GET /v1/nodes.
type NodeView struct {
	Node      Node `json:"node"`
	Placement struct {
		Eligible           bool  `json:"eligible"`         // the node is active and reachable
		HeartbeatAgeMillis int64 `json:"heartbeat_age_ms"` // zero while the node is reachable
	} `json:"placement"`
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
	Lane       *uint64  `json:"lane,omitempty"` // nil on a standalone broker
	State      string   `json:"state"`          // "active", or the [LaneReport.Health] of an unhealthy lane
}

// A MoveRequest moves the leadership of a shard, and so of its whole lane, to another node
// (POST /v1/shard-moves).
type MoveRequest struct {
	TenantID    string `json:"tenant_id"`
	Namespace   string `json:"namespace"`
	Stream      string `json:"stream"` // name of the stream or cache
	Shard       uint32 `json:"shard"`
	Kind        string `json:"kind"`        // "cache" for a cache; any other value means a stream
	Destination string `json:"destination"` // node name
	DryRun      bool   `json:"dry_run"`     // report the effect without changing anything
}

// A MoveResult is the response to a [MoveRequest], or to the cancellation of a move.
type MoveResult struct {
	Assignment  Assignment `json:"assignment"`
	Description string     `json:"step"` // describes the change
	DryRun      bool       `json:"dry_run"`
	// ZonesBefore and ZonesAfter are the zones of the lane's replicas before and after the move. They are
	// set only if the destination has a zone and needs a new replica.
	ZonesBefore []string `json:"zones_before,omitempty"`
	ZonesAfter  []string `json:"zones_after,omitempty"`
	// LaneShards lists all shards that move, because they share the lane.
	LaneShards []LaneShard `json:"lane_shards,omitempty"`
}

// PlacementState is the response of POST /v1/placement/pause and POST /v1/placement/resume.
type PlacementState struct {
	Paused bool `json:"paused"` // the cluster starts no moves on its own
}
