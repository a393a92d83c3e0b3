// Package placement decides which nodes hold the replicas of each lane and which node leads it.
//
// It defines the Layout, which the catalog stores, and the rules that change it. The leader of the
// catalog's lane calls NextBatch and commits the resulting Step. The leader of each lane then changes its
// Raft group to match the layout. Start reading at NextStep; the operator commands are in commands.go.
// rotation.go has the phases in which a cluster replaces its certificate authority.
//
// # Threading
//
// The package uses no network, disk or clock. NextStep and the commands are pure functions of a
// View, and may be called from any goroutine.
//
// # Moving a replica
//
//	step     change to the layout                           effect
//	add      a learner names the voter that it replaces     the new node fetches the records
//	promote  the learner is in sync and becomes a voter;    the lane's leader swaps the two
//	         the old voter gets RoleLeaving                 replicas through joint consensus
//	finish   the lane's log has the new configuration;      the old node deletes the files
//	         the old replica leaves the layout
//
// Each step is one catalog entry, so a new leader of the catalog's lane can continue the move. A move
// is cancelled if its target node is unreachable or makes no progress. Pausing placement prevents new
// automatic moves but lets running moves finish.
//
// # Changing the replication factor
//
// The factor is 3 or 5, and applies to all lanes, including the catalog's lane (factor.go). A lane grows
// by adding two learners, one at a time, and promoting both once they are in sync. It shrinks by dropping
// two voters once the other three are in sync. Both changes use joint consensus. With factor 5 and four
// nodes, lanes have three replicas: a fourth voter would tolerate no further failure, and a node that held
// only learners could lead no lane.
//
// # Number of lanes
//
// Placement adds lanes until there is one for each core of the active nodes. In a cluster of one or
// two nodes, one node leads all lanes, and only its cores count. If nodes were removed or restarted
// with fewer cores, and there are more than 1.5 lanes per core, the surplus lanes are marked as
// retiring. Shard moves empty them, and each empty lane is then removed (lanes.go). If cores are
// added in the meantime, retiring lanes are taken back before new lanes are created.
//
// # Formats
//
// A Step is stored as JSON in the catalog journal, and a NodeStatus is sent as JSON in
// heartbeats. The files in testdata pin both.
//
// # Invariants
//
//  1. The desired configuration of a lane has one, three or five voters. In a cluster of two nodes, the
//     second replica is a learner.
//  2. A replica stays in the layout until it has left the lane's Raft configuration. Its ID is never
//     reused in that lane.
//  3. A node backfills one new replica at a time, and gets none while its disk is over 80 % full. The replicas of
//     lanes without shards of users do not count, because they usually have little to copy.
//  4. The replicas of an unreachable node are rebuilt elsewhere after ReplaceUnreachableAfter, and only while no
//     more nodes are unreachable than a lane tolerates.
//  5. NextStep converges: every balancing step strictly improves the distribution of zones, replicas or
//     leaders.
//  6. The ID of a lane is never reused. A lane that restarts empty gets a higher offset generation
//     than any lane has ever had, because its shards may have come from other lanes.
//
// # Limits
//
// A cluster has at most MaxNodes nodes at a time, and 65,535 over its lifetime. Placement stops
// adding lanes at maxLanes.
package placement
