// Package cluster gives every broker a LocalNode, through which its features see the nodes and lanes. In a cluster,
// the broker also runs a Node, which exchanges heartbeats with the other nodes, runs the replicas that the layout
// assigns to it, and repairs their missing records.
//
// Consensus is in package replicate, placement decisions are in replicate/placement, and serving is in
// broker/internal/shard. The caller supplies the network, the clocks and the file system, so the
// simulator in broker/internal/tests/sim runs the production code. Start reading at Node.reconcile.
// stepdown.go decides when a leader transfers leadership.
//
// # The local node
//
// A standalone broker can bootstrap a cluster while it runs, so no feature asks whether the broker is standalone, and
// none holds a Node. Each method of a LocalNode has an answer for both cases instead. A standalone broker is a cluster
// of one node that leads everything, but it has no Node, no Raft group and no goroutine of this package. Its LocalNode
// switches to the Node at the moment at which the catalog publishes a layout, and keeps its ID.
//
//	local.go          the nodes, and calls to several of them
//	local_lanes.go    the lanes, their leaders and their logs
//	local_clients.go  the addresses for native clients; kafka.go has those for Kafka clients
//	local_admin.go    the operator's reports and commands
//	local_status.go   faults and metrics
//	topology.go       the input of the balancer
//
// # Parts
//
// A Node itself tracks its peers, leaders and faults. Node.createParts connects the parts that do the other work:
//
//	part             file                 responsibility
//	route.Endpoint   rpc.go               calls to and from other nodes
//	transferTracker  transfers.go         shares the progress of slow links, which prolongs deadlines
//	shardDirectory   node.go              finds the targets of forwarded requests
//	catalogFollower  catalog.go           keeps the local catalog up to date
//	replicaManager   replicas.go          runs the local replicas, and records their state in the replicaTable
//	laneFiles        lane_files.go        opens, inspects and marks the logs on disk
//	deletionGuard    kept.go              sets data aside that may be the last copy
//	repairer         repair.go            fetches missing records
//	copyFinder       surviving_copies.go  lists and reads the copies of a shard on all nodes
//	copySettler      source_copies.go     releases and completes the copies that moves have left
//	prober           prober.go            finds the nodes that are much slower than their peers
//	recoverer        recovery.go          restores lanes that have permanently lost their quorum
//
// # Threading
//
// A Node's methods may be called from any goroutine except an event loop, unless they implement an
// interface that allows it. The Node has six workers, each woken by events and by a timer:
//
//	worker          file          task                                              blocks on
//	reconcile       reconcile.go  sets each lane's desired state; sends heartbeats  event loops
//	syncReplicas    replicas.go   opens, creates and deletes replicas               disk
//	repairReplicas  repair.go     fetches missing records by shard and offset       disk, peers
//	followCatalog   catalog.go    applies catalog entries, local or fetched         disk, peers
//	runPlacement    placement.go  commits placement steps, on the catalog's leader  quorum
//	settleCopies    (see Moves)   releases and restores from the sources of moves   peers, quorum
//
// A publish never waits for a worker, except for reconcile after a change of leader, and never
// needs a quorum of the catalog's lane, unless the node is returning. The Node runs catalog.Freshness,
// which defines that state, and reports the heartbeats of the other nodes to it.
//
// # Moves
//
// A move commits with a quorum of the destination lane, but the deletion of its source reaches every replica of
// the source lane. The source's leader therefore first asks every replica of the destination whether it has the
// whole copy and knows of the switch (source_copies.go). A retiring lane is not removed before that.
//
// After a recovery, a source copy may be the only copy (surviving_copies.go). If the surviving log of the
// destination lists records that no replica has, the repair fetches them from a source copy. If that log ends
// before the copy did, its leader appends the rest before it serves the shard. Node.IntactOffsets predicts both.
//
// # Read replicas
//
// A follower with a zone decides for itself whether it may serve reads, and reports that in its heartbeats
// (read_replicas.go). It must be an in-sync voter on a node that may lead, and must keep up with the log index and the
// catalog revision in the heartbeats that it receives. A follower that is cut off therefore stops without being told.
//
// # Calls between nodes
//
// Every call is a route.Method. rpc.go has those of this package, and Config.Handlers has the handlers of the others.
//
// # Formats
//
// A frame starts with its kind. Numbers are unsigned varints, and "bytes" is a length followed by data.
// Other kinds belong to package route. The files in testdata pin these frames:
//
//	3 heartbeat     a clocks.Reading; bytes: NodeStatus as JSON, empty if unchanged;
//	                bytes: gossip; rest: changed peer addresses as JSON, or nothing
//	6 probe         the sender's monotonic time in nanoseconds; flags(the sender needs the full rate)
//	7 its response  the time from the probe; a probe.Report
//
// # Invariants
//
//  1. The files of a replica are deleted only if the catalog has dropped the replica, or has replaced it
//     with a newer replica while another node serves the lane. A replica whose committed entries
//     conflict with a leader's is marked on disk and never deleted; see lane_files.go. A replica or the copy of a
//     moved shard is set aside instead if it may have records that the cluster has lost; see kept.go.
//  2. A replica that has lost acknowledged entries is marked on disk and never rejoins its Raft group.
//  3. If several processes present the same node's key, at most one is admitted at a time.
//  4. A node whose clock differs from the majority's by more than clocks.MaxOffset leads no lane. A node
//     that cannot tell whether its clock is right suspends expiry.
//
// # Limits
//
// A node counts as down after unreachableAfter without a heartbeat. Package route has the limits of calls.
//
// # Decisions
//
//   - Nodes learn the current leaders from heartbeats, not from the catalog, so a failover needs no
//     catalog write.
//   - A node without a replica of the catalog's lane fetches the entries from its peers. So does a node
//     whose replica has failed, which is how it learns of the replacement.
//   - An in-memory shard is served by its lane's leader, like a durable shard. It loses its records on
//     every leader change.
package cluster
