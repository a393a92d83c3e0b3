// Package cache implements the key-value state of shards: the values, counters and watches of caches, and the keys that
// the commits of a durable stream write. The state is derived from the shard's changelog.
//
// # Where to look
//
//	requests and their execution   request.go, serve.go
//	requests to other nodes        forward.go
//	expiry, memory and rewrites    store.go
//	commits                        commit.go
//	watches                        watch.go, watch_tree.go
//	caches of internal components  exclusive.go
//
// # Threading
//
// Register adds the package to a host. Each shard with a changelog then has a store as its shard.Attachment, which
// belongs to the shard's loop. Functions that end in OffCore, and ExclusiveCache, are for other goroutines.
//
// # Design
//
// Cache entries and the state written by commits are held in a cachestate.Store. A commit is a pair of
// batches in one commit group: first the changes, then the records.
//
// Key writes, commits and conditional publishes can be idempotent. The result of such a write is
// stored in the changelog, in the same batch as its effects, so a retry changes nothing and gets the
// same response. A writer has one write in flight at a time, so only its last result is kept.
//
// A watch is registered at the commit offset of a cache's changelog. A committed change finds its
// watches in one walk of a radix tree, is encoded once per EventEncoder, and is delivered at the end
// of the loop pass. A watch's initial values or history are read by the receiving goroutine and do not
// count against the limit of its queue.
//
// # Invariants
//
//  1. A response is sent only after all state that it depends on is committed.
//  2. In a cluster, a successful read of a durable shard also waits until a quorum has confirmed the leader.
package cache
