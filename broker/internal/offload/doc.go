// Package offload uploads the records of tiered shards to the object store, and drops their local copies. Package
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
// Each host offers its shards once a second. The goroutine of Run owns their state, decides what is due (plan.go) and
// drops local copies. It never waits for the store. Work that does is a task (task.go). A shard has one task at a time,
// which uploads at most one object. Tenants take turns at a few slots, each of which holds one object in memory.
// That memory is charged to the process as flow.MemoryCleaner.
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
// # A filling disk
//
// Each broker derives a pressure from its free space (pressure.go), and sends it in its heartbeats. A lane's leader acts
// on the highest pressure among the replicas. With every offer of a shard, it drops that share of the uploaded
// local copies, whatever the stream's limits are. Equal shares of all shards end at about the same place in the lane, so
// they free whole segments. Under high pressure, the shards with the most pending bytes also upload early.
//
// After an outage has filled the disk, a drop needs a commit first, but consumer groups may have used up the lane's last
// segment. The lanes of leaders and followers therefore need wal.Options.KeepsHeadroom.
//
// Uploads and drops pause while a backup, a repair or a move is copying the shard, unless there is pressure. The records
// within the deduplication window of a shard with message IDs always stay on the disks.
//
// # Invariants
//
//  1. A local copy is dropped only below the committed Bounds.End, and only while Bucket.MayDropLocal allows it.
//  2. A local copy is dropped only if its object has just been uploaded or found (verify.go). The exception is pressure
//     during an outage, for objects that this timeline has uploaded or once found. It does not apply to a shard in
//     which this leader has found an object to be lost.
//  3. The commit of an object begins within half of Settings.Grace after its upload began.
//  4. Readers are never told that a record was trimmed because of this package.
//
// # Failures
//
// A failed task is repeated after a pause, and Status reports its error. A lost object of this timeline whose records
// are all local is replaced under a new key. After any other loss, or if the directory is unreadable, the shard keeps its
// local copies. It uploads them again once they are all that it retains, which an operator can bring about with a trim.
//
// A standalone broker writes a directory that the scrubber has found corrupt again from memory, and drops corrupt local
// copies. Pending records that are corrupt beyond repair are recorded as lost, and reading them stays an error.
package offload
