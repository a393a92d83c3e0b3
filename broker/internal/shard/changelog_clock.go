package shard

import (
	"errors"
	"slices"
	"time"

	"felix/broker/internal/changelog"
	"felix/broker/internal/clocks"
	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// clockSaveInterval is the age at which a write to a changelog also renews SlotClock. After a restart of all
// brokers, the clock resumes at most this long before the last write.
const clockSaveInterval = 5 * time.Second

// A deadlineClock is the clock of a changelog's TTLs, leases and retry delays. See "Time" in the package comment.
type deadlineClock struct {
	anchor       clockAnchor // the latest value of SlotClock, or zero
	offsetMicros int64       // the clock's time minus Host.monotonicUnixMicros
	isRunning    bool        // offsetMicros is valid
	isSaved      bool        // this broker has written anchor since it started the clock
	// version is the offset of this broker's last write of SlotClock. Moves and Raft snapshots detect a new value by
	// its offset, so the offset must increase even if the changelog has not changed.
	version uint64
}

// A clockAnchor relates a deadlineClock to the clocks of a leader. It is stored as an unsigned varint
// followed by the reading.
type clockAnchor struct {
	micros int64 // the time of the deadlineClock at the moment of the reading
	clocks.Reading
}

func (a clockAnchor) encode() []byte { return a.Append(record.AppendUvarints(nil, uint64(a.micros))) }

// restore applies a value of SlotClock.
func (c *deadlineClock) restore(value []byte) {
	d := record.NewDecoder(value)
	*c = deadlineClock{anchor: clockAnchor{int64(d.Uvarint()), clocks.Decode(&d)}}
}

// NowMicros returns the time on the changelog's deadlineClock.
func (cl *ChangelogLog) NowMicros(l *core.Loop) int64 {
	return cl.host.monotonicUnixMicros(l) + cl.ClockOffsetMicros(l)
}

// ClockOffsetMicros returns the time on the changelog's deadlineClock minus the host's Unix time. It is constant
// while this broker serves the shard.
func (cl *ChangelogLog) ClockOffsetMicros(l *core.Loop) int64 {
	c, h := &cl.clock, cl.host
	if !c.isRunning && c.anchor.micros != 0 {
		c.offsetMicros = c.anchor.micros + h.minAgeMicros(l, c.anchor.Reading) - h.monotonicUnixMicros(l)
	}
	c.isRunning = true
	return c.offsetMicros
}

// minAgeMicros returns the time that has certainly passed since a leader took the reading r.
func (h *Host) minAgeMicros(l *core.Loop, r clocks.Reading) int64 {
	age, isKnown := h.cfg.Clocks.MinAgeMicros(r, l.Now())
	switch {
	case isKnown:
		return age
	case h.clockUnreliable.Load() || r.WallMicros == 0:
		return 0
	case h.peers == nil: // a standalone broker can measure its downtime only with its own clock
		return max(h.monotonicUnixMicros(l)-r.WallMicros, 0)
	}
	return max(h.AppendMicros(l)-r.WallMicros-clocks.MaxSkew.Microseconds(), 0)
}

// takeOverClock continues the previous leader's clock. It saves the clock at once, because the next leader may
// never have heard from the previous leader.
func (cl *ChangelogLog) takeOverClock(l *core.Loop) {
	cl.clock = deadlineClock{anchor: cl.clock.anchor, version: cl.clock.version}
	if cl.clock.anchor.micros != 0 && !cl.failed {
		_ = cl.saveClockIfDue(l) // the next batch retries
		cl.host.scheduleCommit(l)
	}
}

// saveClockIfDue writes SlotClock if the changelog may have deadlines, and this leader has not written the slot
// recently. It returns the lane's errors, except for a full disk, which must not block deletes and settlements.
func (cl *ChangelogLog) saveClockIfDue(l *core.Loop) error {
	c, h, s := &cl.clock, cl.host, cl.shard
	uptime := l.Now().Microseconds()
	if c.isSaved && (uptime-c.anchor.UptimeMicros < clockSaveInterval.Microseconds() || cl.lane.Log().CompactionPaused()) {
		return nil
	}
	if !slices.ContainsFunc(cl.stateMachines[:], func(m changelog.StateMachine) bool { return m != nil && m.HasDeadlines() }) {
		return nil
	}
	anchor := clockAnchor{cl.NowMicros(l), clocks.Reading{ProcessID: h.cfg.Clocks.ProcessID(), UptimeMicros: uptime}}
	if !h.clockUnreliable.Load() {
		// The two times differ after a step of the wall clock. The later time cannot overstate the anchor's age.
		anchor.WallMicros = max(h.AppendMicros(l), h.monotonicUnixMicros(l))
	}
	ln := cl.lane
	if !c.isSaved {
		stored, _ := ln.StoredSlotOffset(cl.id, model.SlotClock)
		c.version = max(c.version, stored)
	}
	ln.changelogBatch = wal.Batch{ // ln.batch may hold the records of a commit
		Kind: wal.KindSnapshotSlot, Slot: model.SlotClock, Shard: cl.id, Base: record.Offset(c.version + 1), Records: anchor.encode(),
	}
	_, err := ln.Log().Append(&ln.changelogBatch, wal.None, s.log.writer.Token(lane.TokenNoWaiter))
	if err == nil {
		c.anchor = anchor
		c.isSaved = true
		c.version++
	} else if errors.Is(err, wal.ErrDiskFull) {
		return nil // the next batch retries
	}
	return err
}

// firstInMemoryVersion returns the version at which an empty in-memory cache starts. It is based on the wall clock,
// so that a restart reuses no version. Each leader epoch adds the time by which the previous leader's clock can
// have been ahead, so that versions also increase across leaders.
func (s *Shard) firstInMemoryVersion() record.Offset {
	micros := s.host.AppendMicros(s.host.loop)
	if ln := s.lane(); ln != nil {
		epoch := s.LeaderEpoch(ln.Term())
		micros += int64(epoch-min(s.creationTerm, epoch)) * clocks.MaxSkew.Microseconds()
	}
	return record.Offset(micros)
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
