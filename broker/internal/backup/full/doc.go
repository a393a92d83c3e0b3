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
// A restore ignores the data that the last snapshot of a file does not list. Trims, rewrites, compaction,
// defragmentation, tiering, shard moves and transactions therefore need no special treatment. After a failure, the next
// attempt keeps the records that were sent.
//
// A backup has the local records and the directory of a tiered shard, but none of its objects.
//
// # Upgrades
//
// The algorithm is the same at every cluster version. Release 0.1.0-rc.1 restores its output, because a backfill
// ignores unlisted data too. A broker of that release cannot take part in a cut, so Send fails while such a broker
// leads a lane. That broker can take the backup itself, for which the other brokers still serve its requests.
package full
