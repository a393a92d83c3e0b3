package shard

import (
	"math"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// retentionInterval is how often a host applies the retention limits of its shards.
const retentionInterval = time.Second

// Retention by age waits for a RetrySaver as long as the maximum age, within these limits. The minimum outlasts a
// default lease. A record can expire during the wait for earlier records, so it is deleted at most two waits late.
const minRetryWait, maxRetryWait = time.Minute, 5 * time.Minute

// ConfiguredRetention returns the default limits in the broker's configuration. Any goroutine may call it.
func (h *Host) ConfiguredRetention() model.Retention { return h.limits.Load().retention }

// DefaultRetention returns the default limits that are in effect for durable shards. They are never below
// Host.AcceptedRetention. Any goroutine may call it.
func (h *Host) DefaultRetention() model.Retention {
	if accepted := h.AcceptedRetention.Load(); accepted != nil {
		return h.ConfiguredRetention().Longest(*accepted)
	}
	return h.ConfiguredRetention()
}

// Retention returns the shard's effective limits. Any goroutine may call it.
func (s *Shard) Retention() wal.Retention {
	return s.stream.RetentionWith(s.stream.settings.Load(), s.host.DefaultRetention())
}

// RetentionWith returns the limits that the stream has with the given settings. The defaults apply only to a durable
// stream.
func (s *Stream) RetentionWith(settings *model.Settings, defaults model.Retention) wal.Retention {
	if settings.Compaction.Policy == model.CleanupCompact {
		return wal.Retention{}
	}
	if !s.Config.Durable {
		defaults = model.Retention{}
	}
	return settings.Retention.Effective(defaults)
}

// IsRetentionPaused reports whether the shard keeps the records that its limits or its cleanup policy would remove. An
// in-memory shard is never paused, because it has no restored records. Any goroutine may call it.
func (s *Shard) IsRetentionPaused() bool {
	return s.stream.Config.Durable && s.host.IsRetentionPaused.Load()
}

// A retentionChecker periodically applies the retention limits of a host's shards. It is owned by the host's loop.
type retentionChecker struct {
	host       *Host
	shards     []*Shard // shards for which needsPeriodicCheck was true
	timer      core.Timer
	checkFn    func(*core.Loop)
	isTrimming bool // trimLogs is in progress
}

// needsPeriodicCheck reports whether the checker has work for s. It also frees the rings of durable shards.
func (c *retentionChecker) needsPeriodicCheck(s *Shard) bool {
	log := s.log
	if log == nil {
		return c.needsRetentionCheck(s)
	}
	return s.transactions.NeedsCheck(max(log.startOffset, s.HistoryEnd(), log.LiveStart())) ||
		s.ring.MemoryBytes() > 0 || c.needsRetentionCheck(s) || log.needsCompaction() || log.needsTiering()
}

// needsRetentionCheck reports whether s needs periodic retention checks. A non-empty durable shard
// needs them if it has any retention limit, and a non-empty in-memory shard if it has an age limit.
// The same checks expire message IDs and advance the marks of growths.
func (c *retentionChecker) needsRetentionCheck(s *Shard) bool {
	if s.ids.Table != nil || s.growth.NeedsCheck() {
		return s.ServedLocally()
	}
	// false for a cache, whose start and appended stay 0; compaction trims it
	if s.log != nil {
		// The configured default counts, so that retention starts as soon as that default is accepted.
		settings := s.stream.settings.Load()
		return !s.deleted && s.ServedLocally() && s.log.startOffset < s.appended &&
			(s.stream.RetentionWith(settings, s.host.ConfiguredRetention()) != (wal.Retention{}) ||
				settings.Retention.SettledGroups != "")
	}
	return s.Retention().MaxAge > 0 && s.ring.MemoryBytes() > 0
}

// apply applies r to an in-memory shard immediately, and schedules the periodic check for any shard.
func (c *retentionChecker) apply(l *core.Loop, s *Shard, r model.Retention) {
	if s.log != nil {
		c.track(l, s)
		return
	}
	s.ring.SetRetention(r.MaxSizeBytes, r.MaxAge.Microseconds())
	if s.ring.MemoryBytes() > 0 {
		s.ring.Trim(c.host.AppendMicros(l))
		c.track(l, s)
	}
}

// track adds s to the periodic check if it needs one. It stays there while needsPeriodicCheck is true.
func (c *retentionChecker) track(l *core.Loop, s *Shard) {
	if c.add(s) {
		c.schedule(l)
	}
}

// add is the part of track that may run before the loop starts. If it returns true, schedule must follow.
func (c *retentionChecker) add(s *Shard) bool {
	if s.retentionTracked || !c.needsPeriodicCheck(s) {
		return false
	}
	s.retentionTracked = true
	c.shards = append(c.shards, s)
	return true
}

func (c *retentionChecker) schedule(l *core.Loop) {
	if len(c.shards) > 0 && !c.timer.Armed() {
		l.Arm(&c.timer, retentionInterval, c.checkFn)
	}
}

// check is the timer callback that applies retention to all tracked shards.
func (c *retentionChecker) check(l *core.Loop) {
	now, kept := c.host.AppendMicros(l), c.shards[:0]
	var logs []retentionCheck
	for _, s := range c.shards {
		if s.log == nil {
			s.ring.Trim(now)
		} else {
			s.log.tail.trim(l)
		}
		s.ids.Expire(l)
		s.growth.Advance(l)
		s.transactions.Check(l, s.Lane().SilenceOffCore)
		if !c.needsPeriodicCheck(s) {
			s.retentionTracked = false
			continue
		}
		kept = append(kept, s)
		if s.log != nil && !c.needsRetentionCheck(s) {
			s.log.expiredEnd = 0 // the limits may have been removed
			s.log.retryWait = retryWait{}
		}
		// A paused shard stays tracked, so its retention continues as soon as the pause ends.
		if s.log != nil && !c.isTrimming && c.needsRetentionCheck(s) && !s.IsRetentionPaused() {
			retention := s.Retention()
			if s.log.expiresOnlyByAge() {
				retention.MaxBytes = 0
			}
			if retention.MaxAge > 0 && s.ids.Table != nil {
				retention.MaxAge = max(retention.MaxAge, s.ids.Lifetime()) // the IDs are restored from the records
			}
			if retention.MaxAge > 0 {
				allowance := s.host.SkewAllowance(retention.MaxAge, l.Now()-s.log.servedSince)
				retention.MaxAge += min(allowance, math.MaxInt64-retention.MaxAge)
			}
			logs = append(logs, retentionCheck{shard: s, retention: retention})
			if c.host.clockUnreliable.Load() {
				logs[len(logs)-1].retention.MaxAge = 0
			}
		}
	}
	if !c.host.HasOutdatedSettings.Load() && len(logs) > 0 {
		c.trimLogs(logs, now)
	}
	clear(c.shards[len(kept):])
	c.shards = kept
	for id := range numServices {
		if maintain := c.host.service(id).Maintain; maintain != nil {
			maintain(l)
		}
	}
	if len(kept) > 0 {
		l.Arm(&c.timer, retentionInterval, c.checkFn)
	}
}

// A retentionCheck is the input and result of trimLogs for one shard.
type retentionCheck struct {
	shard     *Shard
	retention wal.Retention
	start     record.Offset // the result: the oldest offset to keep
	sizeStart record.Offset // the same for the size limit alone
}

// trimLogs trims durable shards to their retention limits. It computes the new start
// offsets off the loop, because the lane's index may be on disk. Only one call is in progress at a
// time.
func (c *retentionChecker) trimLogs(list []retentionCheck, nowMicros int64) {
	c.isTrimming = true
	c.host.reads.Submit(func() {
		now := time.UnixMicro(nowMicros)
		for i := range list {
			r := &list[i]
			// An error leaves the start at 0, which trims nothing. The next check retries.
			r.start, _ = r.shard.Log().RetentionStart(r.retention, now)
			if r.retention.MaxAge == 0 {
				r.sizeStart = r.start
			} else if r.retention.MaxBytes > 0 {
				r.sizeStart, _ = r.shard.Log().RetentionStart(wal.Retention{MaxBytes: r.retention.MaxBytes}, now)
			}
		}
		_ = c.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
			c.isTrimming = false
			for _, r := range list {
				r.shard.log.expiredEnd = r.start
				start := max(r.shard.log.awaitRetries(l, r), min(settledOffset(r.shard), r.shard.ids.Table.Floor()))
				start = r.shard.log.limitRetention(start)
				_ = r.shard.log.advanceStartOffset(l, start, wal.Periodic) // the next check retries
			}
		}))
	})
}

// A RetrySaver is an Attachment that saves the records that it must deliver again from retention by age.
type RetrySaver interface {
	// SaveRetries starts to copy such records among the expired records [from, to). It returns the offset of the first
	// record that is not safe yet, or to. It runs on the shard's loop.
	SaveRetries(l *core.Loop, from, to record.Offset) record.Offset
}

// A retryWait is the current wait of retention by age for a RetrySaver.
type retryWait struct {
	from, to  record.Offset // the awaited records; retention has stopped waiting for those below from
	startedAt time.Duration // loop time
}

// awaitRetries returns the part of r.start that the shard's RetrySaver allows. The size limit never waits.
func (log *DurableLog) awaitRetries(l *core.Loop, r retentionCheck) record.Offset {
	w := &log.retryWait
	saver, ok := log.shard.Attachments[GroupService].(RetrySaver)
	if !ok || r.start <= max(log.startOffset, r.sizeStart) {
		*w = retryWait{}
		return r.start
	}
	if w.startedAt < log.servedSince || w.to > r.start {
		*w = retryWait{} // The wait belongs to an earlier term or to a shorter retention.
	}
	if l.Now()-w.startedAt >= min(max(r.retention.MaxAge, minRetryWait), maxRetryWait) {
		w.from = w.to
	}
	first := saver.SaveRetries(l, max(log.startOffset, r.sizeStart, w.from), r.start)
	if first >= w.to {
		w.to, w.startedAt = r.start, l.Now()
	}
	return first
}

// SkewAllowance returns the time that a leader must add to maxAge before it compares the age of a stored wall-clock
// timestamp with it, because an earlier leader's clock may have been behind. heldFor is how long the caller has
// had the data of earlier leaders. Once that exceeds maxAge, all such data is old enough. Any goroutine may call it.
func (h *Host) SkewAllowance(maxAge, heldFor time.Duration) time.Duration {
	if heldFor > maxAge || h.peersOffCore.Load() == nil && !h.WasRestored.Load() {
		return 0
	}
	return clocks.MaxSkew
}

// HasReliableClockOffCore reports whether this broker may delete data because of its age on the wall clock.
func (h *Host) HasReliableClockOffCore() bool { return !h.clockUnreliable.Load() }
