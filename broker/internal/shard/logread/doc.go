// Package logread reads the committed records of a shard's local replica, from its ring or from its log, and
// admits these reads to the disk. Recovery and the copying of logs for replicas and moves use package wal directly.
//
//	Log        the handle of a shard's records or changelog; converts errors and records corruption
//	Cursor     yields borrowed batches from frames of the ring or from the log
//	Scheduler  gives out the turns of one core, and keeps suspended cursors
//
// The readers in this package are pages of copied records (page.go), frames for lagging subscriptions (replay.go),
// backlogs of consumer groups (readahead.go), long polls of many shards (fetch.go) and searches by timestamp
// (timestamps.go). Packages cache, queue and changelog have their own.
//
// # Adding a reader
//
// A new kind of reader belongs in the package that uses its result, and needs no change here. It gets its Log
// from Shard.Log. If copies of the records will do, it calls Log.Read. Otherwise it takes a turn for each step:
//
//	log.Submit(logread.Bulk, func() { // or Log.Acquire, if the goroutine may block
//		c := log.Open(from)
//		defer c.Close()
//		err := c.Load(wal.ReadLimits{Bytes: stepBytes, To: end})
//		for batch := range c.Batches {
//			// Use or copy the batch.
//		}
//		// Post the result or err to the loop. Call c.Suspend if a step at c.Offset will follow.
//	})
//
// Log.Open requires a durable shard, whose bounds Log.Contents returns.
//
// For recent records, a reader borrows frames on the loop with Source.ReadFrames and passes them to OpenFrames. A new
// place to read from, besides the ring and the lane, belongs in Cursor.Load.
//
// # Admission
//
// A reader asks only for a turn. Each Class of each core has a fair.Semaphore, whose owners are the tenants. The
// size of a read is known only after the index has been read, so Cursor.Load itself reserves large buffers in the
// broker's Budget.
//
// # Compressed batches
//
// Cursor.Load decodes compressed batches, so readers see plain records unless they set Cursor.KeepCompressed. The limits
// of a read and its reservation in the Budget apply to the decoded size. The readers of a core share the result through
// a cache (decode_cache.go), so a batch is decompressed once although many readers take it in small pieces.
//
// # Compacted shards
//
// Below the start of the live log, Cursor.Load reads the shard's history (history.go). Every offset that a successful
// Load passes without a record was removed by compaction or is hidden. Trimmed and corrupt records are always errors.
//
// # Tiered shards
//
// Below the start of a tiered shard's live log, Cursor.Load reads a block from the broker's tiercache.Cache (tier.go). It
// never waits for the object store. If the block is not cached, Load requests it and fails with model.ErrTierUnavailable.
// The reader then releases its turn, waits, and reads again (tier_wait.go). A goroutine uses AwaitTier for this, and an event
// loop uses Log.AfterMiss. A Fetch treats such a shard as empty meanwhile (fetch_tier.go). A missing or corrupt object
// causes model.ErrTierLost. Counts and times for monitoring need no request (tier_directory.go).
// Uploaded records whose local copies are corrupt are read in the same way (tier_corruption.go).
//
// # Transactions
//
// Cursor.Load stops at the last stable offset, and omits markers and aborted batches before it decodes anything
// (transactions.go). It passes recent hidden offsets without a read, even if they have been trimmed. For older ones, it
// reads a limited number of batches, and may then return without a record. Only a Fetch and a TimestampSearch, which
// serve Kafka clients, see all batches.
//
// # Threading
//
// Log, Scheduler and Budget are safe for concurrent use. A Cursor or a Fetch belongs to one goroutine. Replays and
// Fetches are parts of a shard and belong to its loop.
//
// # Fetches
//
// A Fetch reads many shards for a client that pulls records, such as a Kafka consumer. It posts one task to
// each core that owns some of them. The task borrows frames from the rings, which keep recent records while
// fetches read near the end of their shards. If there are too few records, the task adds the fetch to
// each shard's Fetches. The shard reports new frames to them, and a deletion, a step-down or a move wakes
// them. For a shard without waiters, this costs one comparison per flush.
//
// The parts of a session (fetch_session.go) stay in their shards' Fetches between requests. A shard adds its part to
// the session's set of changed parts, so a round visits neither idle shards nor cores that have only idle shards.
//
// The fetching goroutine reads older records from the log. These reads end with a whole batch and use pooled
// buffers, so catching up on many shards loads each batch once. Only a batch that exceeds the client's limit
// leaves a suspended cursor.
//
// # Invariants
//
//  1. A goroutine has at most one turn, and holds a part of the Budget only during that turn. It releases that
//     part before it waits for a larger one. Reads therefore cannot deadlock.
//  2. No turn lasts while the broker waits for a client or for the object store.
//  3. One tenant can take neither all turns of a class nor all turns to exceed the Budget.
//  4. A submitted job has no goroutine until it has a turn.
package logread
