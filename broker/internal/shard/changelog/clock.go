package changelog

import (
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// clockSaveInterval is the age at which a write to a changelog also renews SlotClock. After a restart of all
// brokers, the clock resumes at most this long before the last write.
const clockSaveInterval = 5 * time.Second

// clockSlotBytes is the most space that a write of SlotClock needs. A clockAnchor has four varints.
const clockSlotBytes = wal.MaxBatchOverheadBytes + 4*binary.MaxVarintLen64

// A deadlineClock is the clock of a changelog's TTLs, leases and retry delays. See "Time" in the package comment.
type deadlineClock struct {
	anchor       clockAnchor // the latest value of SlotClock, or zero
	offsetMicros int64       // the clock's time minus Scheduler.monotonicUnixMicros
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
func (cl *Log) NowMicros(l *core.Loop) int64 {
	return cl.scheduler.monotonicUnixMicros(l) + cl.ClockOffsetMicros(l)
}

// ClockOffsetMicros returns the time on the changelog's deadlineClock minus the core's Unix time. It is constant
// while this broker serves the shard.
func (cl *Log) ClockOffsetMicros(l *core.Loop) int64 {
	c, sc := &cl.clock, cl.scheduler
	if !c.isRunning && c.anchor.micros != 0 {
		c.offsetMicros = c.anchor.micros + sc.minAgeMicros(l, c.anchor.Reading) - sc.monotonicUnixMicros(l)
	}
	c.isRunning = true
	return c.offsetMicros
}

// minAgeMicros returns the time that has certainly passed since a leader took the reading r.
func (sc *Scheduler) minAgeMicros(l *core.Loop, r clocks.Reading) int64 {
	age, isKnown := sc.cfg.Clocks.MinAgeMicros(r, l.Now())
	switch {
	case isKnown:
		return age
	case sc.cfg.ClockUnreliable.Load() || r.WallMicros == 0:
		return 0
	case sc.cfg.HasOnlyLocalTimes(): // the broker can measure its downtime only with its own clock
		return max(sc.monotonicUnixMicros(l)-r.WallMicros, 0)
	}
	return max(sc.core.AppendMicros(l)-r.WallMicros-clocks.MaxSkew.Microseconds(), 0)
}

// takeOverClock continues the previous leader's clock. It saves the clock at once, because the next leader may
// never have heard from the previous leader.
func (cl *Log) takeOverClock(l *core.Loop) {
	cl.clock = deadlineClock{anchor: cl.clock.anchor, version: cl.clock.version}
	if cl.clock.anchor.micros != 0 && !cl.failed {
		_ = cl.saveClockIfDue(l) // the next batch retries
		l.WakeOffCore()          // the next pass commits the lane
	}
}

// saveClockIfDue writes SlotClock if the changelog may have deadlines, and this leader has not written the slot
// recently. It returns the lane's errors, except for a full disk, which must not block deletes and settlements.
func (cl *Log) saveClockIfDue(l *core.Loop) error {
	c, sc := &cl.clock, cl.scheduler
	uptime := l.Now().Microseconds()
	isRecent := uptime-c.anchor.UptimeMicros < clockSaveInterval.Microseconds()
	if c.isSaved && isRecent {
		return nil
	}
	if !slices.ContainsFunc(cl.stateMachines[:], func(m StateMachine) bool { return m != nil && m.HasDeadlines() }) {
		return nil
	}
	anchor := clockAnchor{cl.NowMicros(l), clocks.Reading{ProcessID: sc.cfg.Clocks.ProcessID(), UptimeMicros: uptime}}
	if !sc.cfg.ClockUnreliable.Load() {
		// The two times differ after a step of the wall clock. The later time cannot overstate the anchor's age.
		anchor.WallMicros = max(sc.core.AppendMicros(l), sc.monotonicUnixMicros(l))
	}
	if !c.isSaved {
		stored, _ := cl.lane.StoredSlotOffset(cl.id, model.SlotClock)
		c.version = max(c.version, stored)
	}
	slot := wal.Batch{
		Kind: wal.KindSnapshotSlot, Slot: model.SlotClock, Shard: cl.id, Base: record.Offset(c.version + 1),
		Records: anchor.encode(), ReservedBytes: cl.reserved.clockBytes,
	}
	_, err := cl.lane.Log().Append(&slot, wal.None, cl.writer.Token(lane.TokenNoWaiter))
	if err == nil {
		cl.reserved.consumeClockShare()
		c.anchor = anchor
		c.isSaved = true
		c.version++
	} else if errors.Is(err, wal.ErrDiskFull) || errors.Is(err, wal.ErrBusy) && cl.lane.Log().DiskFullOffCore() {
		return nil // the next batch retries
	}
	return err
}

// StartClockAfter makes the clocks start no earlier than the Unix time of a write that a lane has recovered.
func (sc *Scheduler) StartClockAfter(micros int64) {
	sc.lastWriteMicros = max(sc.lastWriteMicros, micros)
}

// monotonicUnixMicros returns the Unix time in microseconds that drives the deadlineClock of each
// changelog. This clock starts at the wall clock time, or at the time of the last write to the core's
// lanes if that is later. It then advances with the monotonic clock, so a wall clock jump expires
// nothing early while the broker runs.
func (sc *Scheduler) monotonicUnixMicros(l *core.Loop) int64 {
	if sc.monotonicClockBaseMicros == 0 {
		sc.monotonicClockBaseMicros = max(sc.core.AppendMicros(l), sc.lastWriteMicros) - l.Now().Microseconds()
	}
	return sc.monotonicClockBaseMicros + l.Now().Microseconds()
}
