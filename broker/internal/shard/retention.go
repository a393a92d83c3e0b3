package shard

import (
	"math"
	"time"

	"felix/broker/internal/clocks"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// retentionInterval is how often a host applies the retention limits of its shards.
const retentionInterval = time.Second

// needsRetentionCheck reports whether s needs periodic retention checks. A non-empty durable shard
// needs them if it has any retention limit, and a non-empty in-memory shard if it has an age limit.
// The same checks expire message IDs and advance the marks of growths.
func (s *Shard) needsRetentionCheck() bool {
	if s.ids.Table != nil || s.growth.NeedsCheck() {
		return s.ServedLocally()
	}
	// false for a cache, whose start and appended stay 0; compaction trims it
	if s.log != nil {
		return !s.deleted && s.ServedLocally() && s.log.startOffset < s.appended &&
			(s.logRetention() != (wal.Retention{}) || s.settledGroups() != "")
	}
	return s.stream.settings.Load().Retention.Effective(model.Retention{}).MaxAge > 0 && s.ring.MemoryBytes() > 0
}

// settledGroups returns the stream's current Retention.SettledGroups.
func (s *Shard) settledGroups() string { return s.stream.settings.Load().Retention.SettledGroups }

// MaxAge returns the age at which retention deletes the records of a durable shard, or 0 if it has no such
// limit. Any goroutine may call it.
func (s *Shard) MaxAge() time.Duration { return s.logRetention().MaxAge }

// DefaultRetention returns the broker's current default limits for durable shards. Any goroutine may call it.
func (h *Host) DefaultRetention() model.Retention { return h.limits.Load().retention }

// logRetention returns the retention limits of a durable shard, with the host's defaults applied.
func (s *Shard) logRetention() wal.Retention {
	return s.stream.settings.Load().Retention.Effective(s.host.DefaultRetention())
}

// trackRetention adds s to the periodic retention check if it needs one. It stays there while
// needsRetentionCheck is true.
func (h *Host) trackRetention(l *core.Loop, s *Shard) {
	if s.retentionTracked || !s.needsRetentionCheck() {
		return
	}
	s.retentionTracked = true
	h.retentionShards = append(h.retentionShards, s)
	if !h.retentionTimer.Armed() {
		l.Arm(&h.retentionTimer, retentionInterval, h.checkRetentionFn)
	}
}

// checkRetention is the timer callback that applies retention to all tracked shards.
func (h *Host) checkRetention(l *core.Loop) {
	now, kept := h.AppendMicros(l), h.retentionShards[:0]
	var logs []retentionCheck
	for _, s := range h.retentionShards {
		if s.log == nil {
			s.ring.Trim(now)
		}
		s.ids.Expire(l)
		s.growth.Advance(l)
		if !s.needsRetentionCheck() {
			s.retentionTracked = false
			continue
		}
		kept = append(kept, s)
		if s.log != nil && !h.checkingRetention {
			retention := s.logRetention()
			if retention.MaxAge > 0 && s.ids.Table != nil {
				retention.MaxAge = max(retention.MaxAge, s.ids.Lifetime()) // the IDs are restored from the records
			}
			if retention.MaxAge > 0 {
				allowance := s.SkewAllowance(retention.MaxAge, l.Now()-s.log.servedSince)
				retention.MaxAge += min(allowance, math.MaxInt64-retention.MaxAge)
			}
			logs = append(logs, retentionCheck{shard: s, retention: retention})
			if h.clockUnreliable.Load() {
				logs[len(logs)-1].retention.MaxAge = 0
			}
		}
	}
	if len(logs) > 0 {
		h.applyLogRetention(logs, now)
	}
	clear(h.retentionShards[len(kept):])
	h.retentionShards = kept
	if len(kept) > 0 {
		l.Arm(&h.retentionTimer, retentionInterval, h.checkRetentionFn)
	}
}

// A retentionCheck is the input and result of applyLogRetention for one shard.
type retentionCheck struct {
	shard     *Shard
	retention wal.Retention
	start     record.Offset // the result: the oldest offset to keep
}

// applyLogRetention trims durable shards to their retention limits. It computes the new start
// offsets off the loop, because the lane's index may be on disk. Only one call is in progress at a
// time.
func (h *Host) applyLogRetention(list []retentionCheck, nowMicros int64) {
	h.checkingRetention = true
	h.reads.Submit(func() {
		now := time.UnixMicro(nowMicros)
		for i := range list {
			r := &list[i]
			// An error leaves the start at 0, which trims nothing. The next check retries.
			r.start, _ = r.shard.log.lane.Log().RetentionStartOffCore(r.shard.log.id, r.retention, now)
		}
		_ = h.loop.PostOffCore(core.Func(func(l *core.Loop) {
			h.checkingRetention = false
			for _, r := range list {
				start := max(r.start, min(settledOffset(r.shard), r.shard.ids.Table.Floor()))
				_ = r.shard.advanceStartOffset(l, start, wal.Periodic) // the next check retries
			}
		}))
	})
}

// SkewAllowance returns the time that a leader must add to maxAge before it compares the age of a stored wall-clock
// timestamp with it, because an earlier leader's clock may have been behind. heldFor is how long the caller has
// had the data of earlier leaders. Once that exceeds maxAge, all such data is old enough. Any goroutine may call it.
func (s *Shard) SkewAllowance(maxAge, heldFor time.Duration) time.Duration {
	if heldFor > maxAge || s.host.peersOffCore.Load() == nil {
		return 0
	}
	return clocks.MaxSkew
}

// HasReliableClockOffCore reports whether this broker may delete data because of its age on the wall clock.
func (s *Shard) HasReliableClockOffCore() bool { return !s.host.clockUnreliable.Load() }
