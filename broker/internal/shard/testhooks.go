package shard

import (
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file lets the tests of attached services cause events that otherwise need a cluster or exact timing. The
// functions run on the shard's loop.

// SetServedForTest makes a durable shard of a standalone broker act as if its lane had joined a cluster, and as if
// this broker did or did not lead that lane. It lets services test their forwarding without Raft.
func SetServedForTest(s *Shard, isServed bool) {
	s.raftLane.Store(s.log.lane)
	s.notServing.Store(!isServed)
}

// UnloadForTest discards the state that s has derived from its log, as a Raft snapshot does.
func UnloadForTest(l *core.Loop, s *Shard) { s.unload(l) }

// CloseForTest closes the shard of a deleted stream within the current task.
func CloseForTest(l *core.Loop, s *Shard) { s.close(l) }

// TrimForTest advances the start of the log of s, as retention does. It does nothing while the lane is busy.
func TrimForTest(l *core.Loop, s *Shard, start record.Offset) {
	_ = s.log.advanceStartOffset(l, start, wal.Periodic)
}

// SkipCheckpointsForTest makes the changelogs of ln close without a final checkpoint.
func SkipCheckpointsForTest(ln *Lane) { clear(ln.shardsWithChangelog) }

// RestartServingForTest starts a new serving period, as a lost and regained leadership does.
func RestartServingForTest(l *core.Loop, s *Shard) {
	s.notServing.Store(true)
	s.startServing(l)
}
