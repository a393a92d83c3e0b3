package rest

import (
	"felix/broker/api"
	"felix/broker/rbac"
)

// The operations of the section "Object storage".
var (
	GetBucket = bucket.add[None, api.Bucket](Route{
		Pattern: "GET /v1/bucket",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "Get the state of the bucket",
		Description: `Returns the ownership of the prefix, the age of the continuous backup and the errors
			of all brokers. It sends no request to the store, and needs no quorum.`,
	})
	CheckBucket = bucket.add[None, api.Bucket](Route{
		Pattern: "POST /v1/bucket/check",
		Needs:   on("cluster", rbac.NodeManage),
		Traits:  NeedsNoQuorum,
		Summary: "Test access to the bucket",
		Description: `Makes this broker write, read, list and delete a small object within 8 s. It fails
			with ~conflict~ if another cluster owns the prefix.`,
		Idempotence: idempotent,
	})
	BackUpToBucket = bucket.add[api.BucketBackupRequest, api.Bucket](Route{
		Pattern:     "POST /v1/bucket/backup",
		Needs:       on("cluster", rbac.NodeManage),
		Traits:      HasOptionalBody,
		AuditAction: "back_up_to_bucket",
		Summary:     "Store a restore point",
		Description: `Responds once the bucket has every write that was acknowledged before the request.
			It waits for at most an hour, and fails with ~conflict~ unless the cluster owns the prefix.`,
		Idempotence: "A repeated request stores another point.",
	})
	TakeOverBucket = bucket.add[api.BucketTakeOverRequest, api.Bucket](Route{
		Pattern: "POST /v1/bucket/take-over",
		Needs:   on("cluster", rbac.ClusterManage),
		Traits:  HasOptionalBody,
		Summary: "Take over the prefix",
		Description: `Makes this cluster the owner of the prefix, which ends the backups and uploads of the
			previous owner. Without ~force~, it fails with ~conflict~ if that owner is still running, or
			if this cluster was not restored from it.`,
		Idempotence: idempotent,
	})
	ReleaseBucket = bucket.add[None, api.Bucket](Route{
		Pattern: "POST /v1/bucket/release",
		Needs:   on("cluster", rbac.ClusterManage),
		Summary: "Release the earlier timelines",
		Description: `Allows the deletion of the backups of earlier owners, and of their tiered records that
			this cluster does not refer to. It cannot be undone.`,
		Idempotence: idempotent,
	})
)

// The operations of the section "Cluster".
var (
	GetCluster = cluster.add[None, api.ClusterReport](Route{
		Pattern: "GET /v1/cluster",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "Get the state of the cluster",
		Description: `Returns the nodes, lanes and faults as this broker sees them. It needs no
			quorum. A standalone broker reports itself as the only node.`,
	})
	GetLane = cluster.add[None, api.LaneDetail](Route{
		Pattern: "GET /v1/cluster/lanes/{lane}",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "Get a lane",
		Description: `Returns the lane's leader, replicas and shards. On a standalone broker, it
			fails with ~not_found~.`,
	})
	MoveLane = cluster.add[api.LaneMoveRequest, api.CommandResult](Route{
		Pattern: "POST /v1/cluster/lanes/{lane}/move",
		Needs:   on("cluster", rbac.NodeManage),
		Summary: "Move the leadership of a lane",
		Description: `Starts to transfer the leadership of the lane and all its shards to a node. It fails with
			~conflict~ if that is unsafe in the current state, and on a standalone broker.`,
		Idempotence: idempotent,
		Query:       dryRunParameters,
	})
	SetReplicationFactor = cluster.add[api.ReplicationFactorRequest, api.CommandResult](Route{
		Pattern: "POST /v1/cluster/replication-factor",
		Needs:   on("cluster", rbac.NodeManage),
		Summary: "Set the replication factor",
		Description: `Sets the number of replicas of every lane. Replicas are then added or removed in the
			background. It fails with ~conflict~ on a standalone broker.`,
		Idempotence: idempotent,
		Query:       dryRunParameters,
	})
	RecoverCluster = cluster.add[api.RecoverRequest, api.CommandResult](Route{
		Pattern:     "POST /v1/cluster/recover",
		Needs:       on("cluster", rbac.ClusterManage),
		Traits:      NeedsNoQuorum | ServesRecovery,
		AuditAction: "recover_cluster",
		Summary:     "Recover from a lost quorum",
		Description: `Declares the nodes in ~lost~ permanently lost and continues with the
			remaining replicas. This can lose acknowledged records. Send it with ~dry_run~
			first: the response shows the offset below which each shard is intact.`,
		Idempotence: `Check the state of the cluster before you repeat the request, because a
			recovery continues after the caller has disconnected.`,
	})
	CreateInvitation = cluster.add[api.InvitationRequest, api.Invitation](Route{
		Pattern:     "POST /v1/cluster/invitations",
		Needs:       on("cluster", rbac.ClusterManage), // A new broker can read every record.
		Traits:      NeedsNoQuorum,
		AuditAction: "invite",
		Summary:     "Invite a broker",
		Description: `Creates a join token for one new broker, valid for an hour. A standalone
			broker becomes a cluster of one node. Only this response contains the token. The
			invitation exists only in the memory of this broker. It expires no later than the caller's
			credential, and is revoked if the caller loses access or the caller's API key is rotated.`,
		Idempotence: "It is not idempotent: every request creates another invitation.",
	})
	GetInvitation = cluster.add[None, api.Invitation](Route{
		Pattern: "GET /v1/cluster/invitations/{invitation}",
		Needs:   on("cluster", rbac.ClusterManage),
		Summary: "Get an invitation",
		Description: `Returns the invitation's state and, once a broker has presented the token,
			that broker's name, address and key fingerprint. Any broker can respond while it
			can reach the broker that created the invitation.`,
	})
	DecideInvitation = cluster.add[api.InvitationRequest, api.Invitation](Route{
		Pattern:     "PATCH /v1/cluster/invitations/{invitation}",
		Needs:       on("cluster", rbac.ClusterManage),
		Traits:      NeedsNoQuorum,
		AuditAction: "decide_invitation",
		Summary:     "Accept or decline a joining broker",
		Description: `Accepts the broker that has presented the token, or declines the
			invitation. A decision that does not fit the current state is ignored, so check
			~state~ in the response.`,
		Idempotence: idempotent,
	})
	ListInvitations = cluster.add[None, api.InvitationList](Route{
		Pattern: "GET /v1/cluster/invitations",
		Needs:   on("cluster", rbac.ClusterManage),
		Summary: "List invitations",
		Description: `Returns the invitations of all reachable brokers, without their tokens. An
			invitation is listed until an hour after its expiry, or until its broker restarts.`,
	})
	RevokeInvitation = cluster.add[None, api.Invitation](Route{
		Pattern:     "DELETE /v1/cluster/invitations/{invitation}",
		Needs:       on("cluster", rbac.ClusterManage),
		Traits:      NeedsNoQuorum,
		AuditAction: "revoke_invitation",
		Summary:     "Revoke an invitation",
		Description: `Makes the invitation's token unusable. It needs no quorum, but fails with
			~unavailable~ if the broker that created the invitation cannot be reached, and with
			~conflict~ if a broker has already joined with it.`,
		Idempotence: idempotent,
	})
	GetUpgrade = cluster.add[None, api.UpgradeStatus](Route{
		Pattern: "GET /v1/cluster/upgrade",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "Get the status of an upgrade",
		Description: `Returns the cluster version, the release and the supported versions of each broker,
			and the next step. It needs no quorum, and also works on a standalone broker.`,
	})
	FinalizeUpgrade = cluster.add[api.FinalizeRequest, api.UpgradeStatus](Route{
		Pattern: "POST /v1/cluster/upgrade",
		Needs:   on("cluster", rbac.ClusterManage),
		Summary: "Finalize an upgrade",
		Description: `Raises the cluster version, after which no broker can return to a release without
			that version. It fails with ~conflict~ unless every broker is reachable and supports the
			version. A cluster completes the finalization in the background, so poll the status until
			~active_version~ has reached the requested version.`,
		Idempotence: "It changes nothing if the version has been reached or is being finalized.",
	})
	GetCA = cluster.add[None, api.CAStatus](Route{
		Pattern: "GET /v1/cluster/ca",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "Get the status of the cluster's CA",
		Description: `Returns the fingerprint and expiry of the certificate authority. During a
			rotation it also returns the phase and the brokers that have not completed it.`,
	})
	RotateCA = cluster.add[None, api.CAStatus](Route{
		Pattern:     "POST /v1/cluster/rotate-ca",
		Needs:       on("cluster", rbac.ClusterManage),
		AuditAction: "rotate_ca",
		Summary:     "Rotate the cluster's CA",
		Description: `Starts to replace the certificate authority, and returns at once. The brokers
			complete the rotation by themselves, also after restarts. It waits for every member,
			so a broker that is down must be started or removed.`,
		Idempotence: "Repeating it during a rotation has no effect. Afterwards it starts another rotation.",
	})
	ChangeLocalDenylist = cluster.add[api.LocalDenyRequest, api.LocalDenyResult](Route{
		Pattern:     "POST /v1/cluster/local-denylist",
		Needs:       on("cluster", rbac.ClusterManage),
		Traits:      NeedsNoQuorum,
		AuditAction: "deny_locally",
		Summary:     "Change one broker's local denylist",
		Description: `Denies a principal or group on this broker only, or removes such an entry.
			It needs no quorum, so it can lock out a leaked credential during an outage. The
			entry lasts until the broker stops.`,
		Idempotence: "Repeating an addition is safe. Repeating a removal fails with ~not_found~.",
	})
)

// The operations of the section "Nodes and placement".
var (
	ListNodes = nodes.add[None, api.List[api.NodeView]](Route{
		Pattern:     "GET /v1/nodes",
		Needs:       on("cluster", rbac.NodeView),
		Traits:      ShowsStatus,
		Summary:     "List nodes",
		Description: "Returns all nodes in one page, with their client addresses and states.",
	})
	GetNode = nodes.add[None, api.NodeView](Route{
		Pattern:     "GET /v1/nodes/{node}",
		Needs:       on("node", rbac.NodeView),
		Traits:      ShowsStatus,
		Summary:     "Get a node",
		Description: "Returns the node's client address, zone and state.",
	})
	DrainNode = nodes.add[None, api.NodeResult](Route{
		Pattern: "POST /v1/nodes/{node}/drain",
		Needs:   on("node", rbac.NodeManage),
		Summary: "Drain a node",
		Description: `Starts to move leadership off the node, and also each replica that another
			node can take. It fails with ~conflict~ if there are fewer than three active nodes.`,
		Idempotence: idempotent,
		Query:       dryRunParameters,
	})
	UndrainNode = nodes.add[None, api.NodeResult](Route{
		Pattern:     "POST /v1/nodes/{node}/undrain",
		Needs:       on("cluster", rbac.NodeManage),
		Summary:     "Undrain a node",
		Description: "Returns a draining or leaving node to service.",
		Idempotence: idempotent,
		Query:       dryRunParameters,
	})
	RemoveNode = nodes.add[None, api.NodeResult](Route{
		Pattern: "POST /v1/nodes/{node}/deregister",
		Needs:   on("node", rbac.NodeManage),
		Summary: "Remove a node",
		Description: `Starts to move the node's replicas to other nodes, and then removes the
			node permanently. It is rejected if it could lose data or a quorum.`,
		Idempotence: "Repeating the request while the node is leaving changes nothing.",
		Query:       dryRunParameters,
	})
	ListAssignments = nodes.add[None, api.List[api.Assignment]](Route{
		Pattern:     "GET /v1/shard-assignments",
		Needs:       on("cluster", rbac.NodeView),
		Traits:      ShowsStatus,
		Summary:     "List shard assignments",
		Description: "Returns the leader and the replicas of every shard of all tenants.",
		Query: []Parameter{
			{"leader", "string", "Returns only the shards that this node leads."},
			limitParameter,
			cursorParameter,
		},
	})
	ListMoves = nodes.add[None, api.List[api.ShardMove]](Route{
		Pattern: "GET /v1/shard-moves",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "List shard moves",
		Description: `Returns, in one page, the running moves of all tenants with their progress, and
			then up to 256 finished moves, newest first. A restart may forget finished moves.`,
		Query: []Parameter{{"stream", "string", "Returns only the moves of streams and caches with this name."}},
	})
	MoveShard = nodes.add[api.MoveRequest, api.MoveResult](Route{
		Pattern: "POST /v1/shard-moves",
		Needs:   on("cluster", rbac.NodeManage),
		Summary: "Move a shard",
		Description: `Starts to move one shard to another lane, and does not wait for the copy. Give
			exactly one of ~lane~, ~destination~ (a node) and ~core~ (on a standalone broker). It
			fails with ~conflict~ if the shard is moving elsewhere, or if the destination lacks the
			disk space. An in-memory shard of a cluster moves at once and loses its records.`,
		Idempotence: idempotent,
	})
	CancelMove = nodes.add[None, api.MoveResult](Route{
		Pattern:     "DELETE /v1/shard-moves/{tenant}/{namespace}/{stream}/{shard}",
		Needs:       on("cluster", rbac.NodeManage),
		Summary:     "Cancel a move",
		Description: "Rolls back the running move of a shard, which stays in its lane.",
		Idempotence: `It fails with ~not_moving~ if no move can be canceled, which includes a
			repeated request.`,
		Query: shardKindParameters,
	})
	AbandonShard = nodes.add[None, None](Route{
		Pattern: "POST /v1/placement/abandon/{tenant}/{namespace}/{stream}/{shard}",
		Needs:   on("cluster", rbac.NodeManage),
		Traits:  NeedsNoQuorum,
		Summary: "Abandon a shard",
		Description: `Never succeeds, because felix recovers whole lanes instead of single
			shards. It fails with ~not_stranded~ if the shard has a leader, and otherwise with
			~conflict~. Use ~felix cluster recover~.`,
		Idempotence: "It changes nothing.",
		Query:       shardKindParameters,
		Statuses:    []int{},
	})
	PausePlacement = nodes.add[None, api.PlacementState](Route{
		Pattern: "POST /v1/placement/pause",
		Needs:   on("cluster", rbac.NodeManage),
		Summary: "Pause automatic placement",
		Description: `Starts no further automatic moves of replicas and leaders. Moves in
			progress complete. It has no effect on a standalone broker.`,
		Idempotence: idempotent,
		Query:       dryRunParameters,
	})
	ResumePlacement = nodes.add[None, api.PlacementState](Route{
		Pattern: "POST /v1/placement/resume",
		Needs:   on("cluster", rbac.NodeManage),
		Summary: "Resume automatic placement",
		Description: `Lets the cluster move replicas and leaders automatically again. It has no
			effect on a standalone broker.`,
		Idempotence: idempotent,
		Query:       dryRunParameters,
	})
)
