// Package catalog stores a broker's metadata: tenants, namespaces, streams and caches with their
// settings, permissions and quotas, the lanes of the write-ahead log, and the assignment of shards
// to lanes. It also maintains the audit trail.
//
// Package shard implements the shards and does not depend on the catalog. The caller provides the
// journal file (see package datadir).
//
// # Parts
//
// The Catalog owns the State and its locks, and executes and replicates commands. Its fields have the other subjects:
//
//	Streams, Caches  lookups and changes by name             directory.go, commands.go
//	Access           permissions and credentials             access.go
//	Audit            the audit trail                         audit.go
//	Bucket           the timeline in the object store        bucket.go
//	Journal          appends to the journal, and snapshots   journal.go
//	Lanes            the assignment of shards to lanes       lanes.go, assignment.go
//	Moves            moves of shards between lanes           moves*.go
//	Quotas           quotas, limits and rates of changes     quota.go, limits.go
//	Freshness        whether requests may rely on the state  freshness.go
//
// # Threading
//
// A Catalog is safe for concurrent use. Commands hold its mutex while the journal writes to disk,
// which can take a long time, so no reader takes that mutex. Directory.Resolve and Each read a lock-free
// name index. Access.Tenant and the listing methods take locks that are never held during I/O.
//
// Commands queue for the mutex by tenant, and tenants take turns. Revocations go first. A tenant's
// access state is an immutable snapshot: Access.Change checks a change against it and measures its
// size without a lock, and under the mutex only confirms that the snapshot is still current.
//
// # Life of a change
//
//	plan     commands.go  validate the command against the current state and build an entry
//	write    journal.go   make the entry durable
//	apply    state.go     update the State
//	         access.go    permissions and quotas, which package rbac validates and applies
//	         audit.go     buffer the entry's audit event for an internal stream (internal.go)
//	open     catalog.go   create the shards of a new stream, and close those of deleted streams
//
// Startup repeats the last two steps. Replay applies the journal, the caller opens State.Lanes, and
// New opens the streams and calls shard.Recover to load their shards from the lanes. Applying the
// same entries always yields the same State.
//
// A move of a shard takes two entries, which start and end it (moves.go). Deleting the stream or recovering
// one of the two lanes after a loss also ends the move.
//
// # Clusters
//
// In a cluster, entries are the records of a shard in a dedicated lane (cluster.go). Any node can
// validate a command against its local state and append the entry, on the condition that no other
// entry was appended in the meantime. Every node writes committed entries to its own journal, so it
// can start and serve reads without a quorum. The audit event is part of the entry, so no change
// has to wait for two lanes.
//
// Every command begins with a read barrier (RequireQuorum). Without a quorum it fails with
// ErrNoQuorum, even if the local state suggests that the command is a no-op or invalid. Freshness decides
// whether other requests may rely on the local state (freshness.go).
//
// # Format
//
// An entry is a JSON object with explicit snake_case keys (see the type entry). The same encoding
// is used in the journal, in backups, in the catalog lane, and in the stream descriptions from which
// Rebuild recovers a lost journal. Decoding rejects unknown keys and ops, except within the key "optional".
// testdata has a golden file for every op. A new op, key or value needs a new cluster version and a gate (version.go).
//
// # Invariants
//
//  1. A failed command does not change the running catalog. A command that finds the requested
//     state already in place writes no entry.
//  2. Every entry has a higher revision than all earlier entries, and applying an entry again has
//     no effect. An entry whose write failed may still be replayed after a restart, so its revision
//     is never reused.
//  3. A stream's ID is the revision that created it. IDs are never reused, including IDs that are
//     found only in a lane.
//  4. A lane deletes a shard only because an entry deleted its stream. Shards of unknown streams are
//     left untouched and reported in Catalog.OrphanShards.
//  5. Startup requires exactly the lanes recorded by Lanes.Set, each with its recorded log. A
//     retiring lane gets no new shards, only an empty retiring lane is removed, and a lane ID is
//     never reused. A lane that is recreated after a loss keeps its ID, its shards and the IDs of
//     its earlier logs, and gets a higher offset generation than any lane has ever had.
//
// # Limits
//
// Config limits the number of tenants, namespaces, streams, shards and auto-created streams. A name
// has 1 to 128 bytes, or 249 for a stream. A page has at most 10,000 items, and 65,536 deleted names
// are remembered.
// limits.go sets byte limits on each text field, on all such text together, and on the access state
// of one tenant and of all tenants. A journal that implements Snapshotter receives a snapshot
// whenever it reports that one is due. On a standalone broker, other commands run while the
// snapshot is encoded and written.
//
// While there is more than one tenant, each tenant gets only a fair share of these limits (see package
// quota). quota.go enforces the shares, the tenants' quotas, and their rates of changes.
//
// # Decisions
//
// On a standalone broker, an auto-created in-memory stream is not written to the journal, and
// neither are its auto-created tenant and namespace, so they disappear on restart. Creating such an
// object explicitly makes it permanent. Deleted names are remembered as tombstones, so that clients
// that retry every few seconds do not auto-create a deleted stream again. Only an explicit create
// or a Kafka client (EnsureTopic) brings it back.
//
// The shards of a durable stream are distributed over the cores that have lanes, starting at a core
// derived from the stream's ID. On each core, a shard goes to the lane with the fewest shards
// that is not retiring.
//
// The name index is a single concurrent map, keyed by a hash of the tenant, namespace and stream
// names. A lookup compares the names of the candidates and does not build a key. It takes 21 ns with
// either 1 or 10,000 streams (BenchmarkResolve, 2 vCPU EPYC).
//
// Each stream and cache has an origin (origin.go): a random incarnation, and a base that keeps its
// offsets or versions distinct from those of earlier objects with the same name. The tombstone of a
// deleted name holds the next base, and the next epoch, by which Kafka clients order the histories of a name.
//
// A patch can add shards to a stream (grow.go). The catalog remembers the initial count, so that a
// repeated create and publishes that were routed by an earlier count stay valid. It also
// remembers the counts and times of the latest growths, from which key-ordered groups derive the former
// shards of a key. No patch makes a stream both grown and compacted by key, but a replay accepts such a stream.
//
// After a restore, retention and compaction by key are paused (retention.go). The hosts learn of the pause before they
// get their first shard, so nothing is deleted during a start. The same pause follows Rebuild, and any other event in
// which the catalog may have lost changes (rollback.go).
//
// A cache is a stream of kind KindCache, with the same lifecycle, journal entries and limits. Caches
// have a separate name table, so a cache and a stream may have the same name. Catalog.Streams and
// Catalog.Caches are the directories of the two tables.
//
// Start reading at state.go.
package catalog
