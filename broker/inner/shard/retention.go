package shard

import (
	"cmp"
	"time"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// retentionInterval is how often shards with a bound on age look for records beyond it.
const retentionInterval = time.Second

// needsRetentionCheck reports whether retention has to check s every retentionInterval: its stream bounds the age of records and it holds
// some, or it has a log with any bound.
func (s *Shard) needsRetentionCheck() bool {
	if s.log != nil { // of a cache, which only compaction makes shorter, start and appended stay 0
		return !s.deleted && s.ServedLocally() && s.log.start < s.appended &&
			(s.logRetention() != (wal.Retention{}) || s.settledGroups() != "")
	}
	return s.stream.settings.Load().Retention.MaxAge > 0 && s.ring.Memory() > 0
}

// settledGroups names the groups that free what they have finished.
func (s *Shard) settledGroups() string { return s.stream.settings.Load().Retention.SettledGroups }

// logRetention returns what bounds a durable shard.
func (s *Shard) logRetention() wal.Retention {
	r, defaults := s.stream.settings.Load().Retention, &s.host.limits.Load().retention
	return wal.Retention{
		MaxAge: cmp.Or(r.MaxAge, defaults.MaxAge), MaxBytes: cmp.Or(r.MaxSizeBytes, defaults.MaxSizeBytes),
	}
}

// trackRetention has retention check s every retentionInterval, while ages says so.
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

func (h *Host) checkRetention(l *core.Loop) {
	now, kept := h.appendMicros(l), h.retentionShards[:0]
	var logs []retentionCheck
	for _, s := range h.retentionShards {
		if s.log == nil {
			s.ring.Trim(now)
		}
		if !s.needsRetentionCheck() {
			s.retentionTracked = false
			continue
		}
		kept = append(kept, s)
		if s.log != nil && !h.checkingRetention {
			logs = append(logs, retentionCheck{shard: s, retention: s.logRetention()})
			if h.clockSuspect {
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

// A retentionCheck is a shard whose retention is being checked.
type retentionCheck struct {
	shard     *Shard
	retention wal.Retention
	start     record.Offset // the answer
}

// applyLogRetention applies the retention of durable shards. The lane is asked off the loop, since its index may be on disk;
// one check runs at a time.
func (h *Host) applyLogRetention(list []retentionCheck, nowMicros int64) {
	h.checkingRetention = true
	h.readers.submit(func() {
		now := time.UnixMicro(nowMicros)
		for i := range list {
			r := &list[i]
			// An error leaves the start at 0, below any: the next look comes in about a second.
			r.start, _ = r.shard.log.lane.Log().RetentionStartOffCore(r.shard.log.id, r.retention, now)
		}
		_ = h.loop.PostOffCore(core.Func(func(l *core.Loop) {
			h.checkingRetention = false
			for _, r := range list {
				_ = r.shard.setStart(l, max(r.start, r.shard.settledOffset()), wal.Periodic) // the next look comes in about a second
			}
		}))
	})
}
