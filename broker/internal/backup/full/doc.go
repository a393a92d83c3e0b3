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
//  3. It sends the snapshot slots of the cut, the records that the files still lack, the snapshots and the catalog.
//
// A restore ignores the data that the last snapshot of a file does not list. Trims, compaction, tiering, shard moves
// and transactions therefore need no special treatment. After a failure, the next attempt keeps the records that were
// sent.
//
// A backup has the local records and the directory of a tiered shard, but none of its objects.
//
// # Earlier cluster versions
//
// Before compat.ConsistentCuts, other brokers cannot pin their lanes for a backup. The files legacy*.go then copy one
// lane after another and the catalog last, and repeat a lane if a concurrent change has made the copy inconsistent. The
// result is consistent for each lane and each transaction, but is not a cut. These files can be deleted once
// compat.Supported excludes such versions.
package full
