package changelog

import (
	"slices"

	"felix/wal/record"
)

// This file lets the tests of state machines observe and control the background work of their changelog.

// Stats describes the background work of a changelog.
type Stats struct {
	CheckpointOffset     record.Offset // the last complete checkpoint includes the changes below this offset
	OldestDeletionMicros int64         // Unix time of the oldest deletion that no rewrite covers, or 0
	CommitWaiters        []CommitWaiter
	IsTracked            bool // the rewriter's scans include the changelog
	IsRewriting          bool // a full rewrite is running
	AwaitsShrink         bool
	CoreRewrites         int // the queued and running full rewrites of all changelogs of the core
}

// Stats returns the current state of the background work.
func (cl *Log) Stats() Stats {
	c, rewriter := &cl.rewrite, &cl.scheduler.rewriter
	stats := Stats{
		CheckpointOffset: cl.checkpoint.completeUpTo, OldestDeletionMicros: c.oldestDeletionMicros,
		IsTracked: slices.Contains(rewriter.tracked, cl), IsRewriting: c.running != nil,
		AwaitsShrink: cl.awaitsShrink, CoreRewrites: len(rewriter.queue) + len(rewriter.running),
	}
	for _, w := range cl.waiters[cl.firstWaiter:] {
		stats.CommitWaiters = append(stats.CommitWaiters, w.done)
	}
	return stats
}

// SetNextCheckpoint makes the next checkpoint write due when lane.Lane.AppendedBytes reaches laneBytes.
func (cl *Log) SetNextCheckpoint(laneBytes uint64) { cl.checkpoint.nextWriteAtLaneBytes = laneBytes }
