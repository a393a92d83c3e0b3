// Package catalog is what a broker knows to have: tenants, namespaces, streams and caches with their settings, who may
// do what with them, the lanes of its log, and which lane holds which shard.
//
// Shards themselves are package replicate's, which knows nothing of a catalog. The journal's file is the caller's.
//
// # Threads
//
// A Catalog may be used from any goroutine. Changes take its lock, which the journal's disk may hold for long; Resolve
// and EachStream, which publishes and subscriptions use, read the directory without one. ViewAccess, by which rights
// are compiled, waits for no disk.
//
// # A change
//
//	decide   decide.go    checks a command against the present state, returns an entry; only reads
//	write    journal.go   the journal makes the entry durable
//	apply    state.go     changes the State, and is all that does
//	         access.go    who may do what, and quotas: package rights decides and applies
//	         audit.go     the event of an entry waits for the audit stream, one of the broker's own (internal.go)
//	open     catalog.go   makes the shards of a created stream; Close ends those of deleted ones, on their loops
//
// A start is the last two: Replay applies what the journal holds, the caller opens State.Lanes, New opens the streams
// and has replicate.Recover give their shards what the lanes hold. Whoever applies the same entries has the same State.
//
// # In a cluster
//
// The entries are the records of a shard in a lane of its own (cluster.go). Any node plans a change on what it has, and
// appends it on the condition that nothing came between. Every node applies what is committed to its own journal, so it
// starts and reads without a majority. The event for the audit is a part of the entry: no change waits for two lanes.
//
// Every command begins with a read barrier (RequireQuorum). Without a quorum it fails with
// ErrNoQuorum, even if the local state says that there is nothing to do or that it must fail.
//
// # Invariants
//
//  1. A command that fails changes nothing; one that finds things as it wants them has no entry.
//  2. Each entry has a revision of its own, above all before it. Applying one again changes nothing. An entry whose
//     writing failed may be there after a restart, as if done then; its revision is not used again.
//  3. The revision that created a stream is its id, so that no id is used twice, nor one that is found in a lane.
//  4. A lane deletes a shard only because an entry deleted its stream. What no entry names is left alone and reported
//     (Orphans).
//  5. A start needs exactly the lanes of SetLanes, each with its own log. Their number stays, whatever the number of
//     cores. One that begins anew after a loss keeps its id, its shards and the ids of the logs that it had.
//
// # Limits
//
// Config names them: tenants, namespaces, streams, shards of all streams, streams created on first use. Names have 1 to
// 128 bytes, lists 10,000 entries a page, 65,536 deleted names are remembered. limits.go limits each
// text field, all such text together, and the access state of one tenant and of all, in bytes.
// A journal that is a Compactor is offered a snapshot whenever it has grown enough.
//
// # Decisions
//
// What Ensure creates in memory is not written, nor are its tenant and namespace: a restart has nothing of it. The
// first command that creates one of them by name is. Deleted names are remembered, so that clients that ask every few
// seconds do not bring a stream back: only an explicit create does.
//
// The shards of a durable stream are dealt to the cores that have lanes, from one that the stream's id decides, and to
// the lane there that has the fewest.
//
// The directory is one concurrent map by a hash of the three names, whose entries are compared with the names: a lookup
// takes 21 ns with 1 or 10,000 streams and builds no key (BenchmarkResolve, 2 vCPU EPYC).
//
// Each stream and cache has an origin (origin.go): a random incarnation, and a base that keeps its offsets or versions
// apart from those of earlier ones with the same name. The tombstone of a deleted name holds the next base.
//
// A cache is a stream of the kind KindCache, with the same life, journal and limits. Only its names are apart: a cache
// and a stream may have the same one. Catalog.Caches gives the methods that are about streams for caches.
//
// Start reading at state.go.
package catalog
