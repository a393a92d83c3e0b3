// Package cluster is one broker's part in a cluster: what it tells the others and knows of them, which copies it runs,
// and how they become whole.
//
// It leaves agreeing to replicate, serving to replicate, deciding to replicate/placement, and sockets,
// certificates and files to its caller, so that a simulation runs it as it is.
//
// # Threading
//
// A Node may be used from any goroutine but a loop's. It has five of its own, each woken by news and by time:
//
//	steer    steer.go    gives the lanes their orders, and tells the other nodes where they stand   waits for loops
//	keep     copies.go   opens, founds and deletes the copies that the layout names                 for the disk
//	heal     heal.go     fetches what copies lack, by shard and offset                              for disk and peers
//	follow   follow.go   applies the entries of the catalog, from its own copy or another node      for disk and peers
//	place    place.go    where it leads the catalog's lane: the next step of placement              for the majority
//
// No publish waits for any of them, but for steer when its lane has a new leader. None needs the catalog's majority.
//
// # Invariants
//
//  1. Files of a copy are deleted because the catalog has dropped it, or has named a newer one while another node
//     serves the lane. Nothing else deletes them. A replica whose committed entries conflict with a leader's is
//     marked on the disk and never deleted (tail.go).
//  2. A copy that has lost what it answered for is marked on the disk, and takes no part again.
//  3. Of the processes that show one node's key, one is heard at a time.
//  4. A node whose clock is more than maxClockOffset from the majority's leads nothing. One that cannot tell lets
//     nothing expire.
//
// # Limits
//
// maxConcurrentRPCs calls of other nodes are answered at a time, each within rpcTimeout. A node is away after unreachableAfter.
//
// # Decisions
//
//   - Who leads is told from node to node and is no entry of the catalog: a failover writes nothing there.
//   - Nodes without a copy of the catalog's lane fetch its entries. So does one whose copy has failed, which learns
//     that way of the copy that takes its place.
//   - A shard in memory is served by the leader of a lane, as a durable one is, and begins empty with the next one.
//
// Start reading at Node.reconcile.
package cluster
