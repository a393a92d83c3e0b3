package compaction

import (
	"errors"
	"time"

	"felix/broker/internal/shard"
)

// These durations separate a stall from the ordinary interruptions of a pass.
const (
	// maxFailingTime outlasts an election and the repair of a corrupt range.
	maxFailingTime = 30 * time.Second
	// maxPausedTime outlasts an ordinary backup or move.
	maxPausedTime = time.Hour
	// maxOverdueTime lets a new leader, or a stream with a new policy, catch up with the maximum lag.
	maxOverdueTime = time.Minute
)

// failureLogsPerMinute limits the log lines of all shards, because a full disk makes all of them fail.
const failureLogsPerMinute = 10

// A Status describes the outstanding work of a shard. It is zero if there is none.
type Status struct {
	DueFor    time.Duration // since the work became due on this broker
	IsRunning bool
	// IsOverdue is set if a record that may be compacted has missed the deadline of the stream's maximum lag.
	IsOverdue bool
	Err       error // of the last attempt
	// ErrFor is the time from the first to the last of the consecutive attempts that failed, or that were paused.
	ErrFor time.Duration
}

// IsPaused reports whether the last attempt had to wait for a copy of the shard.
func (s Status) IsPaused() bool { return isPause(s.Err) }

// IsStalled reports whether the shard needs the attention of an operator.
func (s Status) IsStalled() bool {
	limit := maxFailingTime
	if s.IsPaused() {
		limit = maxPausedTime
	}
	return s.ErrFor >= limit || s.IsOverdue && s.DueFor >= maxOverdueTime
}

func isPause(err error) bool { return errors.Is(err, shard.ErrHistoryPaused) }

// An errorStreak describes the consecutive attempts of a shard that have all failed, or have all been paused.
type errorStreak struct {
	err             error
	firstAt, lastAt time.Duration
	isLogged        bool
}

func (s *errorStreak) add(now time.Duration, err error) {
	if s.err == nil || isPause(s.err) != isPause(err) {
		*s = errorStreak{firstAt: now}
	}
	s.err = err
	s.lastAt = now
}

// Status returns the status of a shard that this broker serves. It does not block.
func (c *Cleaner) Status(s *shard.Shard) Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	t := c.tasks[s]
	if t == nil {
		return Status{}
	}
	return Status{
		DueFor: c.config.Elapsed() - t.dueAt, IsRunning: t.isRunning, IsOverdue: t.isOverdue,
		Err: t.streak.err, ErrFor: t.streak.lastAt - t.streak.firstAt,
	}
}

// updateOverdue sets Status.IsOverdue from the current plan of the task's shard.
func (c *Cleaner) updateOverdue(t *task, p *plan) {
	deadline := p.passStartAge() + p.settings.MaxLag/2
	isOverdue := p.settings.MaxLag > 0 && p.dirtyFrom < p.dirtyTo && p.hasDirtyRecordOlderThan(deadline)
	c.mu.Lock()
	defer c.mu.Unlock()
	t.isOverdue = isOverdue
}

func (c *Cleaner) logFailure(s *shard.Shard, err error) {
	stream := &s.Stream().Config
	c.config.Log.Warn("compaction: a pass failed and will be retried; `felix doctor` reports it if it persists",
		"tenant", stream.Tenant, "namespace", stream.Namespace, "stream", stream.Name, "shard", s.Index(), "error", err)
}

// EmitMetrics passes the name and the value of each counter to emit.
func (c *Counters) EmitMetrics(emit func(series string, value float64)) {
	emit("felix_cleaner_passes_total", float64(c.Passes.Load()))
	emit("felix_cleaner_failures_total", float64(c.Failures.Load()))
	emit("felix_cleaner_read_bytes_total", float64(c.ReadBytes.Load()))
	emit("felix_cleaner_written_bytes_total", float64(c.WrittenBytes.Load()))
	emit("felix_cleaner_removed_records_total", float64(c.RemovedRecords.Load()))
}
