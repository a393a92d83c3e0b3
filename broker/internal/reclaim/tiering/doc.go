// Package tiering uploads the records of tiered shards to the object store, and drops their local copies. Package
// bucket gives the overall design, package tier the formats, and package history the bounds. One Offloader runs on every
// broker that has a store.
//
//	Bounds.Start        Bounds.LiveStart      Bounds.End         the shard's end
//	     | only in the store   | in both places      | pending          |
//
// Only a shard's leader acts, and its results are ordinary writes to the lane. Retention and trims advance Bounds.Start
// in package shard, without this package and without the store.
//
// # Threading
//
// Each host offers its shards once a second (see package worker). The goroutine of Run owns their state, decides what
// is due (plan.go) and drops local copies. It never waits for the store. Work that does is a task (task.go). A shard
// has at most one task that uploads an object or changes the directory, and one that only reads. Tenants take turns at
// a few slots for each kind, so a hanging upload delays no drop. The buffers of the tasks are charged to the process as
// flow.MemoryCleaner.
//
// # Uploads
//
// Pending records below the last stable offset are uploaded when they reach Settings.TierObjectBytes or
// Settings.TierUploadAfter. A smaller local limit of the stream replaces these values, down to 1 MiB and one minute.
// Those minimums keep a tenant from causing a request for each record.
//
// A trim can overtake an upload. The object is still committed if any of its records is retained, so a short retention
// cannot starve the uploads. Retention deletes the records without a local copy by whole objects.
//
// # Drops
//
// A local copy may be the last good copy, whatever has happened to its object since the upload. A check (verify.go)
// therefore downloads the due blocks, their index and the pages above it just before each drop. A check that has taken
// long reads the pages and indexes once more. Without a successful check nothing is dropped, even if a disk is full.
//
// Local limits normally drop whole blocks, so each block is downloaded once. If the end of the due records rests inside
// a block, that block is split once, which costs a second download. A shard can thus exceed its local limits by a
// block.
//
// # Repairs
//
// In this package, corruption includes the absence of an object. These events make a range of local copies a suspect
// (suspects.go):
//
//   - A check or a reader finds a missing or corrupt node.
//   - An audit, which compares the directory with a listing, misses an object. A shard is audited by each new leader,
//     in each new timeline, after any other finding, and when the sweeper calls Repair.
//   - The sweeper has confirmed a mark in the bucket.
//   - An operator requests a base, which makes all local copies suspects.
//
// Suspects are not stored, because a check precedes every drop. Records without a local copy depend on the sweeper,
// which keeps the restore points that have them. The broker therefore stores a mark in the bucket (marks.go) for each
// node that a reader has failed to read, and for each corrupt node that is only partly local.
//
// A repair (repair.go) starts at once, also during a move and after tiering was switched off. It downloads
// the suspect, and replaces the first corrupt node under a new key. Records that are corrupt or absent in the live log
// come from the intact blocks of the old object. Records that neither has keep their reference to the old node; see
// "Repairs" in package tier. The new object is read back before its commit. The local copies of a corrupt node stay
// until then. The pause after a failed repair doubles up to a limit that grows with the size of the object.
//
// # A filling disk
//
// Each broker derives a pressure from its free space (pressure.go), and sends it in its heartbeats. A lane's leader acts
// on the highest pressure among the replicas. With every offer of a shard, it drops that share of the uploaded
// local copies, rounded up to a block, whatever the stream's limits are. Equal shares of all shards end at about the
// same place in the lane, so they free whole segments. Under high pressure, the shards with the most pending bytes also
// upload early.
//
// After an outage has filled the disk, a drop needs a commit first, but consumer groups may have used up the lane's last
// segment. The lanes of leaders and followers therefore need wal.Options.KeepsHeadroom.
//
// Uploads and drops pause while a move is copying the shard, unless there is pressure. The records within the
// deduplication window of a shard with message IDs always stay on the disks.
//
// # Invariants
//
//  1. A local copy is dropped only below the committed Bounds.End, and only while the cluster owns the prefix.
//  2. A local copy is dropped only within two seconds after this leader has read its block from the store. If that
//     block records a loss, no replica can read the local copy either.
//  3. The commit of an object begins within half of Settings.Grace after its upload began.
//  4. Readers are never told that a record was trimmed because of this package.
//
// # Failures
//
// A failed task is repeated after a pause, and Status reports its error. If the directory is unreadable, the shard
// keeps its local copies. It uploads them again once they are all that it retains, which an operator can bring about
// with a trim.
//
// A standalone broker writes a directory that the scrubber has found corrupt again from memory, and drops corrupt local
// copies. Pending records that are corrupt beyond repair are recorded as lost, and reading them stays an error.
package tiering
