// Package restore creates the data directory of a standalone broker from a backup. It runs without a broker.
//
// OpenDirectory reads the output of `felix backup`, and OpenPoint reads a point of the continuous backup. Both return a
// Backup, which has a catalog, and a snapshot and a source of frames for each lane. A lane is restored like a new replica: it
// installs the snapshot, and backfills the data that the snapshot lists.
//
// # Invariants
//
//  1. The catalog is written last, so no broker can start on partly restored lanes. A failed restore removes its files.
//  2. Only live data is written. A chain also has records that were trimmed later, earlier values of slots, and copies of
//     shards that the catalog does not use. These are downloaded and verified, but need no disk space.
//  3. A verification and a restore apply the same checks. Both fail if a listed record or slot is absent.
//  4. An unreadable point is an error. Only the operator selects an older point.
//  5. Tiered records are not downloaded. Their objects are compared with listings. A missing object does not prevent a
//     restore, because all other data is still useful.
//  6. The package never writes to the object store.
//
// # Limits
//
// Lanes are restored one after another, with parallelRequests objects in flight or in memory. The snapshots and the roots of
// the tier directories stay in memory, as they do in a broker.
package restore
