// Package full implements `felix backup`. A broker sends the frames of package backup with Source.Send, and the
// receiver stores them in a directory with Save. Both run on the caller's goroutine.
//
// # Algorithm
//
// The receiver sets the pace, so a backup can take hours. It therefore pins data only at its end (copy.go):
//
//  1. It copies the records of one lane after another, and ignores those that disappear meanwhile. It repeats this
//     for the new records until few are left.
//  2. It takes a consistent cut of all lanes and the catalog; see package cut.
//  3. It sends the snapshot slots of the cut, the records that the files still lack, and the snapshots.
//  4. It releases the cut, sends the records that only the object store has (tiered.go), and ends with the catalog.
//
// A restore ignores the data that the last snapshot of a file does not list. Trims, rewrites, compaction,
// defragmentation, uploads, shard moves and transactions therefore need no special treatment. After a failure, the next
// attempt keeps the records that were sent.
//
// # Tiered shards
//
// Step 4 follows the directories of the cut, and sends the batches of the objects as ordinary data frames. Another
// snapshot then describes each tiered shard as one that has never been uploaded. The restored broker therefore needs no
// bucket, and uploads the records again once it owns one. The shard also loses its snapshot of transactions, and
// rebuilds that state from the markers among its records.
//
// The step holds the roots of the directories, one list of each level, and about 8 MiB of blocks. It needs no pins,
// because the sweeper keeps an object for backup_retention after its last use. An unreadable object fails the backup.
// backup.Options.WithoutTiered skips the step, and the backup then refers to the objects without protecting them.
package full
