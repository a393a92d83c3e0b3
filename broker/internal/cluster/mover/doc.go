// Package mover carries out the shard moves that the catalog lists. A Mover runs on every broker, standalone
// or in a cluster. Package shard provides the fence and the switch, and package catalog records the outcome.
//
// # Steps of a move
//
//	start     catalog       records the move with a new generation
//	copy      destination   fetches the shard's batches from the source, at a limited rate
//	catch up  destination   fetches the batches that have arrived meanwhile, until few are left
//	fence     source        stops the shard with a replicated write; the destination fetches the rest
//	switch    catalog       assigns the shard to the destination; every broker replaces its Shard
//	delete    source        deletes the old copy
//
// "Destination" and "source" are the current leaders of the two lanes. The progress of a move is the
// content of the destination lane, so a new leader or a restarted broker simply continues. copy.go has the
// destination's side, and source.go serves its requests.
//
// # Rollback
//
// The catalog ends a move either by the switch or by a rollback, never both. After a rollback the source
// serves again and the destination deletes the copy. The destination rolls a move back if the copy is
// impossible, makes no progress for stallTimeout, or cannot catch up. The source rolls it back if it gets no
// request for stallTimeout, or has been fenced for fenceTimeout.
//
// A fenced shard stays unavailable while the catalog has no quorum, because no broker can then know
// whether the switch has happened.
//
// # Threading and limits
//
// Run starts a goroutine for each move whose destination this broker leads, at most catalog.MaxMoves.
// Each holds about 2 MiB, or one larger batch. Together they copy at most Config.BytesPerSec, not counting
// the catch-up, which must keep pace with the publishers.
package mover
