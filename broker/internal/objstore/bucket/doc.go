// Package bucket defines how a cluster uses an object store: the keys of its objects, and the ownership of its prefix.
// This comment also gives the design that the following packages share.
//
//	objstore            put, get, list and delete on S3, Azure Blob Storage or a directory
//	objstore/tier       the objects and the directory of a tiered shard
//	objstore/tiercache  reads tiered records for package logread
//	backup              the frames of all backups, and the manifests and objects of the continuous backup
//	backup/full         sends and saves the output of `felix backup`
//	backup/continuous   runs the continuous backup
//	backup/restore      creates a data directory from a directory or from the bucket
//	backup/sweeper      deletes the objects that nothing refers to, and scrubs the tiered objects
//	reclaim/tiering     uploads tiered shards, and applies their local retention
//
// The continuous backup and tiering are independent. A tiered record is uploaded twice, but no object is ever rewritten.
//
// # Keys
//
//	claims/TIMELINE                             marks the owner of the prefix
//	data/TIMELINE/points/SEQUENCE-TIME-RANDOM   the manifest of a restore point; the key may end with -incomplete
//	data/TIMELINE/catalogs/RANDOM               a snapshot of the catalog, which consecutive points can share
//	data/TIMELINE/lanes/LANE/RUN/NUMBER         backup frames
//	data/TIMELINE/tier/STREAM/SHARD/RANDOM      records of a tiered shard, or a page of its directory
//	data/TIMELINE/garbage/RANDOM                tiered objects that only older restore points can refer to
//	data/TIMELINE/corrupt/STREAM/SHARD/RANDOM   reports a tiered object as corrupt
//	data/TIMELINE/corrupt/lanes/LANE/RUN-NUMBER the same for backup frames
//	data/TIMELINE/corrupt/catalogs/RANDOM       the same for a snapshot of the catalog
//	data/TIMELINE/scrub/STREAM-SHARD-FROM-TO    the position of the scrubber of tiered objects
//	probes/RANDOM                               tests access, and reads the store's clock
//
// # Timelines
//
// A timeline is the history of one cluster, as in PostgreSQL. The catalog stores the cluster's timeline, and the greatest
// claim owns the prefix. A new cluster claims only a prefix without claims or data. Every broker confirms the ownership
// periodically, and writes only while its confirmation is recent. Two clusters that claim at the same time write under
// different keys until one of them notices, so no conditional write is needed.
//
// A restored cluster has no timeline. It reads tiered records and writes nothing, so a drill cannot harm production.
// `felix bucket take-over` starts the next timeline. The objects of earlier timelines are kept until `felix bucket release`.
// A cluster also starts the next timeline when a lane has lost entries that its backup has (Bucket.EndTimeline).
// A forced recovery always does so, in its own entry of the catalog, because the lost brokers may have stored more.
//
// The catalog's leader makes the first claim in three steps, which it resumes after a crash: it commits a pending timeline,
// stores the claim, and commits the result. A standalone broker waits until it has data, because an empty broker may still
// join a cluster. A rebuilt catalog has no timeline, and so needs a forced take-over, which keeps the old points.
// A copy of a data directory has the original's timeline, and must never run with the same URL.
//
// An outage leaves the last result of a confirmation in place. State lists all cases. A broker that may not write also
// drops no local copy. A restore and a take-over also find the timelines that have lost their claims.
//
// # Continuous backup
//
// The catalog's leader runs a round about every 8 s:
//
//  1. The leaders pin snapshots of their lanes at a consistent cut; see package cut. A pin keeps the snapshot's
//     data readable, without pausing trims, rewrites or compaction.
//  2. Each leader uploads the frames that the previous point lacks, followed by the snapshot.
//  3. The catalog's leader uploads the catalog if it has changed, and then the manifest.
//
// A lane's objects form a chain, whose concatenated frames are a lane file of `felix backup`. A chain starts with a base,
// which has all of the lane's local data. It consists of a few runs, each of which has one writer and numbered objects, so
// a manifest stays small and a restore can download in parallel. A new base is uploaded beside the old chain.
//
// # Tiering
//
// A shard's leader uploads committed records below the last stable offset as an object, commits a new directory in a
// snapshot slot, and only then may trim the live log. The bounds are those of package history, so replication, moves and
// backups need no other mechanism. Older entries of the directory move into pages in the bucket, which bounds the slot's
// size. A stream cannot be both tiered and compacted by key.
//
// # Invariants
//
//  1. No event loop and no publish waits for the store. No turn of package logread is held during a request.
//  2. Objects are immutable and checksummed. A key never gets two different contents.
//  3. An object counts only once a committed directory or a manifest refers to it. A deposed leader leaves only orphans.
//  4. Only the sweeper deletes data. It keeps every object that a directory or a retained point refers to, and every
//     object younger than Settings.Grace. No writer commits a reference to an object older than half of that time.
//  5. The newest complete point never expires.
//  6. A failed read is an error. It never counts as absent, trimmed or compacted data.
//  7. A copy of retained records is given up only after another copy has been checked. Packages tiering and sweeper
//     state the checks.
package bucket
