// Package restore creates the data directory of a standalone broker from a backup. It runs without a broker.
//
// OpenDirectory reads the output of `felix backup`, and OpenPoint reads a point of the continuous backup. Both return a
// Backup, which has a catalog, and a snapshot and a source of frames for each lane. A lane is restored like a new replica: it
// installs the snapshot, and backfills the data that the snapshot lists.
//
// # Interruptions
//
// Before it writes a lane, a restore stores its progress in the data directory, which no broker then opens. The
// progress has a fingerprint of the backup, and for each lane the number of objects whose live data is durable. A
// later attempt with the same fingerprint continues from there. It downloads again only the catalog, the last object
// of each lane, and the objects that were in flight or not yet counted. The lane's own missing ranges show which data
// is still needed.
//
// "The newest point" and "20 minutes ago" select another point each time. The progress therefore also has the request,
// and a repeated request selects the point of the first attempt; see Target.InterruptedAt. A restore of another backup
// is rejected, unless the earlier backup has proved faulty. It then starts with empty lanes.
//
// # Invariants
//
//  1. The catalog is written last, so no broker can start on partly restored lanes. All lanes come from one backup.
//  2. Only live data is written. A chain also has records that were trimmed later, earlier values of slots, and copies of
//     shards that the catalog does not use. These are downloaded and verified, but need no disk space.
//  3. A verification and a restore apply the same checks to the lanes. Both fail if a listed record or slot is absent.
//  4. An unreadable point is an error. Only the operator selects an older point, or an incomplete point.
//  5. A verification downloads the tiered objects and compares their checksums. A restore only compares them with
//     listings. A missing object does not prevent a restore, because all other data is still useful.
//     Backup.MissingRecords counts every retained record that the backup lacks, for whatever reason.
//  6. Only the functions in report.go write to the object store. They store marks, with which a verification tells the
//     running cluster about corrupt objects.
//
// # Limits
//
// Lanes are restored one after another, with parallelRequests objects in flight or in memory. The snapshots and the roots of
// the tier directories stay in memory, as they do in a broker.
package restore
