// Package tiercache reads the nodes of package tier from the object store, for all readers of a broker. It limits their
// memory, shares it between tenants, and reads ahead.
//
// # Threading
//
// A Cache is safe for concurrent use, and its lookups never block. On a miss, a lookup starts a request and returns a
// *PendingError. The caller releases whatever other readers need, waits, and repeats the lookup. Each request has a
// goroutine. Results are immutable and garbage collected, so they stay valid after their eviction.
//
// # States of a node
//
//	queued    waits for memory or for a request
//	loading   its request is in flight
//	unread    is protected from eviction for one or two seconds, so that its reader finds it
//	active    has been read, and is evicted in the order of last use
//	inRun     is active, and is the current block of a sequential reader
//	finished  its reader has continued with the next block, so it is evicted before any active node
//	failed    returns its error at least once and for at least a second, which paces retries
//
// # Fairness
//
// A tenant holds its loading and unread nodes. It may hold only as much memory, and as many requests, as remain for the
// others: one tenant gets half, and two get a third each. This is the dynamic threshold of Choudhury and Hahne (1998).
// The waiting tenant that holds the least memory goes first. Hanging requests of one tenant therefore never fill the cache.
//
// # Read-ahead
//
// A lookup of a block that follows a recently returned block continues a run, so readers need no state. The cache reads
// ahead by half of the bytes that the run has passed. A reader that stops has thus caused at most 1.5 times the bytes of
// the blocks that it has seen. Passed bytes count less with every second, so that a slow reader does not fetch blocks that
// would expire unread. Read-ahead never queues, and leaves a part of the tenant's share to its waiting readers. It also
// leaves memory for the blocks of a list that has not arrived, so distant blocks never displace the next ones. It
// shrinks as readers are added. With more concurrent readers than the cache has blocks, blocks are fetched repeatedly.
//
// # Invariants
//
//  1. Nodes are charged before their request starts, and the charges never exceed the limit. A block that is larger than
//     7/16 of the limit is charged as that part, because it could otherwise never be read.
//  2. Concurrent lookups of a node share one request.
//  3. A node that has had no lookup for five seconds is freed, and its request is cancelled. An empty cache has no timer
//     and no goroutine.
//  4. The reader that has requested a block finds it while it is unread, even if the lists above it have been evicted.
//     Peek does not end that state. Readers therefore make progress in a cache of any size.
package tiercache
