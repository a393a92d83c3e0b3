package api

import "time"

// CatalogLane is the ID of the lane that replicates the catalog, which is the cluster's metadata.
const CatalogLane = 1 << 20

// A ClusterReport is the state of a cluster as one node sees it. It is the response of GET /v1/cluster.
type ClusterReport struct {
	Cluster         string `json:"cluster"`  // cluster ID; empty for a standalone broker
	Self            string `json:"self"`     // name of the responding node
	Revision        uint64 `json:"revision"` // catalog revision that the node has applied
	Version         int    `json:"version"`  // active cluster version
	PlacementPaused bool   `json:"paused"`   // automatic placement of replicas and leaders is paused
	// ReplicationFactor is the configured number of replicas of each lane: 3 or 5, or 1 for a standalone
	// broker. A lane has fewer replicas while the cluster has fewer nodes.
	ReplicationFactor int `json:"replication_factor"`
	// Stable is set if every node is reachable and up to date, every lane is healthy and led by its
	// preferred leader, and no placement change is pending.
	Stable bool `json:"stable"`
	// NextPlacementChange describes the next placement change, if any.
	NextPlacementChange string       `json:"next_step,omitempty"`
	Nodes               []NodeReport `json:"nodes"`
	Lanes               []LaneReport `json:"lanes"`
	// Faults describes each current fault and its remedy, for operators.
	Faults []string `json:"faults"`
}

// A NodeReport describes one member of a cluster.
type NodeReport struct {
	Name string `json:"name"`
	// State is "joining", "active", "draining" or "leaving".
	State      string `json:"state"`
	Zone       string `json:"zone,omitempty"`
	PeerAddr   string `json:"peer_addr"`         // address for other nodes
	ClientAddr string `json:"client_addr"`       // address for clients
	Version    int    `json:"version,omitempty"` // newest cluster version that the node supports
	// UnreachableMillis is how long the node has been unreachable, or zero if it is reachable.
	UnreachableMillis int64 `json:"unreachable_ms"`
	LeaderCount       int   `json:"leader_count"`  // number of data lanes that the node leads
	ReplicaCount      int   `json:"replica_count"` // number of data lanes with a replica on the node
	// IneligibleReason explains why the node currently accepts no leadership or no new replicas.
	IneligibleReason string `json:"note,omitempty"`
}

// Values of [LaneReport.Health], from the most to the least severe.
const (
	LaneLeaderless      = "leaderless"       // the lane has no leader and serves no requests
	LaneStalled         = "stalled"          // a replica cannot fetch missing records, or its disk is full
	LaneUnderReplicated = "under_replicated" // fewer replicas are in sync than the cluster could provide
	LaneLagging         = "lagging"          // a replica lags by more than 1,000 log entries
	LaneMoving          = "moving"           // a replica is being added or moved
	LaneHealthy         = "ok"
)

// A LaneReport describes one lane. A lane is a log that several shards share. Each lane is
// replicated by its own Raft group.
type LaneReport struct {
	ID     uint64 `json:"id"`
	Name   string `json:"name"`   // the ID in decimal, or "catalog"
	Health string `json:"health"` // "leaderless", "stalled", "under_replicated", "lagging", "moving" or "ok"
	Leader string `json:"leader"` // name of the leading node; empty if there is no leader
	// PreferredLeader is the node that should lead the lane. It is set only if it differs from Leader.
	PreferredLeader string          `json:"preferred_leader,omitempty"`
	Term            uint64          `json:"term"`   // Raft term of the leader
	CommitIndex     uint64          `json:"commit"` // index of the last entry that the leader has applied
	Shards          int             `json:"shards"` // number of shards in the lane
	Replicas        []ReplicaReport `json:"replicas"`
	// Retiring is set for a surplus lane, which gets no new shards and is removed once it is empty.
	Retiring bool `json:"retiring,omitempty"`
}

// Values of [ReplicaReport.State].
const (
	ReplicaInSync      = "in_sync"     // the replica has all the lane's records
	ReplicaCatchingUp  = "catching_up" // the replica is fetching records that it is missing
	ReplicaUncertain   = "uncertain"   // the replica may have lost entries that it acknowledged
	ReplicaStalled     = "stalled"     // the replica is missing records and cannot fetch them
	ReplicaDiskFull    = "full"        // the replica's disk is full
	ReplicaFailed      = "failed"      // the replica has stopped after an error, or is being replaced
	ReplicaUnreachable = "unreachable" // the replica's node is unreachable
)

// A ReplicaReport describes one replica of a lane.
type ReplicaReport struct {
	Node           string `json:"node"`
	Role           string `json:"role"`            // "voter", "learner" or "leaving"
	State          string `json:"state"`           // "in_sync", "catching_up", "uncertain", "stalled", "full", "failed" or "unreachable"
	LastEntry      uint64 `json:"last_entry"`      // index of the replica's last log entry
	LagEntries     uint64 `json:"lag_entries"`     // number of entries by which it trails the leader
	MissingRecords uint64 `json:"missing_records"` // number of records that it still has to fetch
}

// A LaneDetail describes a lane and lists its shards. It is the response of
// GET /v1/cluster/lanes/{lane}.
type LaneDetail struct {
	LaneReport
	HostedShards []LaneShard `json:"hosted_shards"`
	// SourceNode is set by a recovery and names the node whose log the lane continues from. It is empty
	// if the lane restarts with an empty log.
	SourceNode string `json:"source_node,omitempty"`
}

// A LaneShard names a shard that is stored in a lane.
type LaneShard struct {
	Name string `json:"name"`
	// IntactBelowOffset is set by a recovery. Acknowledged records at this offset or above may have been lost.
	IntactBelowOffset *uint64 `json:"intact_below,omitempty"`
	// LosesGroupState is set by a recovery if consumer groups may also lose older positions and dead letters.
	LosesGroupState bool `json:"loses_group_state,omitempty"`
}

// A RecoverRequest recovers a cluster from the permanent loss of a quorum. It is the body of POST /v1/cluster/recover.
type RecoverRequest struct {
	LostNodes []string `json:"lost,omitempty"`    // the nodes that are permanently lost
	DryRun    bool     `json:"dry_run,omitempty"` // report the effect without changing anything
}

// A LaneMoveRequest is the body of POST /v1/cluster/lanes/{lane}/move.
type LaneMoveRequest struct {
	Node string `json:"node"` // the node that is to lead the lane
}

// A ReplicationFactorRequest is the body of POST /v1/cluster/replication-factor.
type ReplicationFactorRequest struct {
	ReplicationFactor int `json:"replication_factor"` // the number of replicas of every lane, 3 or 5
}

// A CommandResult describes the effect of a change of the cluster's membership or placement, or of a recovery.
type CommandResult struct {
	// Description describes the change. It is empty if the cluster was already in the requested state.
	Description string `json:"step"`
	DryRun      bool   `json:"dry_run"`
	// Lanes lists the affected lanes, in their state before the command.
	Lanes []LaneDetail `json:"lanes"`
	// Transactions is set by a recovery, and names the transactions of which it may keep only a part.
	Transactions []TornTransactions `json:"transactions,omitempty"`
	// TransactionsNotice is set by a recovery if Transactions may be incomplete, and gives the reason.
	TransactionsNotice string `json:"transactions_notice,omitempty"`
	// PausesRetention is set by a recovery of the catalog, which may bring back earlier settings of streams. Retention
	// and compaction by key then wait for POST /v1/storage/resume-retention.
	PausesRetention bool `json:"pauses_retention,omitempty"`
	// EndedTimeline is the timeline in the object store that a recovery ends. Its restore points and tiered objects
	// stay until POST /v1/bucket/release.
	EndedTimeline string `json:"ended_timeline,omitempty"`
}

// TornTransactions names the transactions of one transactional ID of which a recovery may keep only a part.
type TornTransactions struct {
	Tenant    string `json:"tenant_id"`           // empty if the ID is unknown
	Namespace string `json:"namespace"`           // empty if the ID is unknown
	ID        string `json:"id"`                  // the transactional ID, or empty if no surviving log has it
	Native    bool   `json:"native,omitempty"`    // the broker has issued the ID to a Go client
	Principal string `json:"principal,omitempty"` // the client, if it is known
	First     uint64 `json:"first_number"`        // lowest number of the transactions
	Last      uint64 `json:"last_number"`         // highest number of the transactions
	// Participants describes up to 100 shards and groups that the transactions are known to have used, and what
	// survives in each.
	Participants []string `json:"participants,omitempty"`
}

// An InvitationState is the stage that an [Invitation] has reached.
type InvitationState string

// The states of an invitation.
const (
	InvitationOpen     InvitationState = "open"     // no broker has presented the token yet
	InvitationPending  InvitationState = "pending"  // a broker is waiting for an operator's approval
	InvitationAccepted InvitationState = "accepted" // the broker may join
	InvitationDeclined InvitationState = "declined" // the invitation can no longer be used
	InvitationJoined   InvitationState = "joined"   // the broker is a member of the cluster
	InvitationExpired  InvitationState = "expired"  // no broker has joined in time
	// InvitationRevoked means that an operator has revoked the invitation, that its creator has lost
	// access, or that the cluster's CA was rotated.
	InvitationRevoked InvitationState = "revoked"
)

// An Invitation allows one broker to join a cluster. It is the response of /v1/cluster/invitations.
type Invitation struct {
	ID string `json:"id"`
	// Token is the secret join token. It is returned only by the request that creates the invitation.
	Token   string          `json:"token,omitempty"`
	State   InvitationState `json:"state"`
	Expires time.Time       `json:"expires"`
	// Addr is the address to which the new broker sends its join request.
	Addr string `json:"addr"`
	// CAFingerprint is the fingerprint of the cluster's certificate authority.
	CAFingerprint string `json:"ca_fingerprint"`
	// Broker is the name of the broker that has issued the invitation.
	Broker string `json:"broker"`
	// Creator is the principal that has requested the invitation. It is empty if the broker did not
	// require authentication.
	Creator string `json:"creator,omitempty"`
	// CreatorTenant is the tenant of that principal.
	CreatorTenant string `json:"creator_tenant,omitempty"`

	JoinerName           string `json:"name,omitempty"`  // node name of the joining broker
	JoinerAddr           string `json:"from,omitempty"`  // network address of the joining broker
	JoinerKeyFingerprint string `json:"key,omitempty"`   // fingerprint of the joining broker's public key
	Error                string `json:"error,omitempty"` // why the broker cannot join
}

// An InvitationList is the response of GET /v1/cluster/invitations.
type InvitationList struct {
	// Items holds the invitations of all brokers that have responded, ordered by expiry.
	Items []Invitation `json:"items"`
	// Unreachable names the brokers that have not responded, and whose invitations are missing.
	Unreachable []string `json:"unreachable,omitempty"`
}

// CAPhaseDone is the [CAStatus.Phase] when no rotation is in progress.
const CAPhaseDone = "done"

// A CAStatus describes the cluster's certificate authority (CA) and its rotation. It is the response
// of GET /v1/cluster/ca and POST /v1/cluster/rotate-ca.
type CAStatus struct {
	// Phase is "trust", "reissue" or "retire" during a rotation, and otherwise "done".
	Phase string `json:"phase"`
	// Fingerprint identifies the newest CA, which is the new CA during a rotation.
	Fingerprint string `json:"fingerprint"`
	// Expires is the time after which clients reject that CA.
	Expires time.Time `json:"expires"`
	// WaitingFor lists the brokers that have not completed the current phase.
	WaitingFor []AwaitedBroker `json:"waiting_for,omitempty"`
	// KnownToRemoved names the removed brokers that may have the key of the newest CA.
	KnownToRemoved []string `json:"known_to_removed,omitempty"`
}

// An AwaitedBroker is a broker for which a rotation of the CA is waiting.
type AwaitedBroker struct {
	Name string `json:"name"` // name of the broker
	// Obstacle explains why the broker cannot complete the phase, and the remedy. It is empty if no
	// obstacle is known.
	Obstacle string `json:"obstacle,omitempty"`
}

// An InvitationRequest creates an [Invitation] (POST), or accepts or declines one (PATCH).
type InvitationRequest struct {
	// AutoApprove, in a POST, lets the broker join without an operator's approval.
	AutoApprove bool `json:"auto,omitempty"`
	// State, in a PATCH, is [InvitationAccepted] or [InvitationDeclined].
	State InvitationState `json:"state,omitempty"`
}

// A LocalDenyRequest changes the local denylist of one broker (POST /v1/cluster/local-denylist). Unlike
// a [DenylistEntry], the change needs no quorum, and it lasts only until the broker stops.
type LocalDenyRequest struct {
	Tenant  string `json:"tenant_id"`
	Subject string `json:"subject"` // principal or group
	Denied  bool   `json:"denied"`  // true adds the subject, and false removes it
}

// A LocalDenyResult is the response to a [LocalDenyRequest].
type LocalDenyResult struct {
	LocalDenyRequest
	// UnknownKey is set if the denied subject names an API key that is not in this broker's catalog.
	UnknownKey bool `json:"unknown_key,omitempty"`
}
