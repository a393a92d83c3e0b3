// Package fullbackup implements `felix backup`. A broker sends the frames of package backup with Source.Send, and the
// receiver stores them in a directory with Save. Both run on the caller's goroutine.
//
// The receiver sets the pace, so a backup can take hours. It therefore pins no data. It copies one lane after another and the
// catalog last, and repeats a lane if a concurrent change has made the copy inconsistent:
//
//	lane.go     trims, compaction and local retention
//	moves.go    shard moves
//	history.go  compaction by key in streams that have gained shards
//	cut.go      transactions
//
// # Tiered streams
//
// A backup has the local records and the directory of a tiered shard, but none of its objects. If local retention removes
// records before they are copied, the copied directory may not cover them. The backup then keeps the lane's file, and adds
// only the difference to a new snapshot, so the attempts become shorter.
package fullbackup
