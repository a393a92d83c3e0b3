package queue

import (
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/core/poison"
	"felix/wal/record"
)

const (
	// leaseCheckInterval is the minimum time between two checks for expired leases. A check visits
	// all records that a group has in flight.
	leaseCheckInterval = 10 * time.Millisecond
	// groupRetryInterval is the delay before the shard retries background work, such as
	// dead-lettering, that the changelog rejected.
	groupRetryInterval = 500 * time.Millisecond
	// groupChangeBytes is the maximum size of a group change, excluding the group name and any
	// lists.
	groupChangeBytes = 80
	// admissionRecordBytes is the maximum size that one record adds to the changes of an admission.
	admissionRecordBytes = 48
)

// A store holds the persistent state of a shard's groups and appends their changes to the changelog. It also has the
// clock of the deadlines, and the timer by which any part asks for a run of consumerGroups.expireLeases. quota.go
// has its checks of limits and quotas.
type store struct {
	*queuestate.State
	service   *service
	shard     *shard.Shard
	changelog *changelog.Log

	expiryTimer    core.Timer
	timerDueMicros int64            // when expiryTimer fires, on the clock of nowMicros
	onTimer        func(*core.Loop) // the callback of expiryTimer
}

// newStore returns an empty store for s, whose timer calls onTimer.
func newStore(sv *service, s *shard.Shard, onTimer func(*core.Loop)) *store {
	st := &store{
		State:   queuestate.New(uint16(min(sv.limits.Load().MaxAttempts, math.MaxUint16))),
		service: sv, shard: s, changelog: s.Changelog(), onTimer: onTimer,
	}
	st.OnGroupCountChanged = st.countGroup
	st.CountRecords = func(from, to record.Offset) uint64 { return s.Log().LostRecordsBetween(from, to) }
	return st
}

func (st *store) limits() *Limits     { return st.service.limits.Load() }
func (st *store) counters() *Counters { return &st.service.counters }

// isActive reports whether this broker serves the shard and st is still its current state. Only then
// may timers and waiting polls change the groups.
func (st *store) isActive() bool {
	current := groupsOf(st.shard)
	return !st.shard.Closed() && st.shard.ServedLocally() && current != nil && current.store == st
}

// startOffset returns the offset of the shard's oldest record.
func (st *store) startOffset() record.Offset {
	start, _ := st.shard.Bounds()
	return start
}

// endOffset returns the end of the records that polls may receive.
func (st *store) endOffset() record.Offset {
	_, end := st.shard.Bounds()
	return end
}

// gapsEnd returns an offset from which on every offset of s has a record that groups may receive. Below it, compaction
// by key may have removed records, and transactions may have left hidden offsets.
func gapsEnd(s *shard.Shard) record.Offset {
	return max(s.HistoryEnd(), min(s.Transactions().HiddenEnd(), s.VisibleEnd()))
}

// skipHidden returns the end of the stable offsets at from that are known to be hidden, or from if there are none.
func (st *store) skipHidden(from record.Offset) record.Offset {
	return max(from, min(st.shard.Transactions().SkipHidden(from), st.endOffset()))
}

// orNew returns g. If g is nil, it returns a group at the oldest record, which exists only after its first change.
func (st *store) orNew(g *queuestate.Group, name string) *queuestate.Group {
	if g == nil {
		return st.NewGroup(name, st.startOffset())
	}
	return g
}

// nextOffsetOf returns the offset of the next new record for g, which is nil if the group does not exist yet.
func (st *store) nextOffsetOf(g *queuestate.Group) record.Offset {
	if g == nil {
		return st.startOffset()
	}
	return g.NextOffset
}

// maxInFlight returns the in-flight limit of g: the lower of the group's and the broker's limit.
func (st *store) maxInFlight(g *queuestate.Group) int {
	limit := st.limits().MaxInFlight
	if own := int(g.Config.MaxInFlight); own > 0 {
		limit = min(limit, own)
	}
	return limit
}

// isOrdered reports whether g delivers the records of each key, or of the whole shard, one at a time.
func (st *store) isOrdered(g *queuestate.Group) bool {
	return g.Config.Ordering == queuestate.OrderingKey || st.maxInFlight(g) == 1
}

// restartableLeaseMillis returns queuestate.Claim.LeaseMillis for a lease of g with the given duration.
func (st *store) restartableLeaseMillis(g *queuestate.Group, d time.Duration) uint32 {
	if !st.isOrdered(g) {
		return 0
	}
	return uint32(min(d.Milliseconds()+1, math.MaxUint32))
}

// needsAttributes reports whether the keys or the delivery times of records matter to g.
func (st *store) needsAttributes(g *queuestate.Group) bool {
	return g.Config.Ordering == queuestate.OrderingKey || st.shard.HasDelays()
}

// scansLog reports whether g must examine each record before it may deliver it.
func (st *store) scansLog(g *queuestate.Group) bool {
	return st.needsAttributes(g) || g.NextOffset < gapsEnd(st.shard)
}

// copyWasMoved reports whether the record in flight at offset o has a copy in the changelog that is
// not at copyOffset. A failed read of copyOffset then does not mean that the record is lost.
func copyWasMoved(g *queuestate.Group, o, copyOffset record.Offset) bool {
	claim, _ := g.Claim(o)
	return claim.ChangelogCopyOffset != 0 && claim.ChangelogCopyOffset != copyOffset
}

// readyCount returns the number of records in flight that a poll could receive.
func readyCount(g *queuestate.Group) int {
	return g.AvailableCount(g.NextOffset, math.MaxInt, true)
}

// nowMicros returns the current time on the clock of lease deadlines.
func (st *store) nowMicros(l *core.Loop) int64 { return st.changelog.NowMicros(l) }

// scheduleExpiry ensures that expireLeases runs no later than at, a time on the changelog's
// deadlineClock. It does nothing if at is 0.
func (st *store) scheduleExpiry(l *core.Loop, at int64) {
	if at == 0 || st.expiryTimer.Armed() && st.timerDueMicros <= at {
		return
	}
	st.timerDueMicros = at
	l.Arm(&st.expiryTimer, time.Duration(at-st.nowMicros(l))*time.Microsecond, st.onTimer)
}

// scheduleExpiryIn ensures that expireLeases runs after the given delay or earlier.
func (st *store) scheduleExpiryIn(l *core.Loop, delay time.Duration) {
	st.scheduleExpiry(l, st.nowMicros(l)+delay.Microseconds())
}

// changeBuffer returns an empty buffer for encoding one change. All groups of the core share its memory.
func (st *store) changeBuffer() []byte { return st.service.changeBuf[:0] }

// appendChange appends a change of g to the changelog, applies it, and returns its offset. It keeps
// the memory of change for reuse.
func (st *store) appendChange(l *core.Loop, g *queuestate.Group, change []byte) record.Offset {
	st.service.changeBuf = nil
	if cap(change) <= model.MaxScratchBytes {
		st.service.changeBuf = change
	}
	groups := len(st.Groups())
	at := st.changelog.Append(l, changelog.KindGroup, g.Partition, change)
	poison.Fill(change)
	if len(st.Groups()) != groups {
		st.shard.UpdateUsage() // the next new group may be on another shard
	}
	return at
}

// appendWithoutSync is like appendChange, for a lease that a crash may lose.
func (st *store) appendWithoutSync(l *core.Loop, g *queuestate.Group, change []byte) record.Offset {
	st.service.changeBuf = change
	at := st.changelog.AppendWithoutSync(l, changelog.KindGroup, g.Partition, change)
	poison.Fill(change)
	return at
}

// changeWriter returns a function that appends changes of groups. The changes reach the lane in one batch, because
// the changelog is flushed only when space is reserved and at the end of a loop pass.
func (st *store) changeWriter(l *core.Loop) queuestate.WriteFunc {
	return func(partition int, change []byte) {
		st.changelog.Append(l, changelog.KindGroup, partition, change)
	}
}

// reserveForAdmission reserves log space for changes that affect the given number of records. It returns Pending on
// success. Otherwise it schedules another attempt.
func (st *store) reserveForAdmission(l *core.Loop, g *queuestate.Group, records int) model.Outcome {
	// In the worst case every record needs a change of its own.
	bytes := groupChangeBytes + len(g.Name) + records*(admissionRecordBytes+len(g.Name))
	o := st.changelog.ReserveForBackgroundWork(l, bytes, true)
	if o != model.Pending {
		st.scheduleExpiryIn(l, leaseCheckInterval)
	}
	return o
}

// dropAllDeferred deletes all deferred records of g, ahead of a seek or of the group's deletion.
func (st *store) dropAllDeferred(l *core.Loop, g *queuestate.Group) {
	g.DropDeferred(0, math.MaxUint64, st.changeWriter(l))
}

// dropBytes returns the maximum size of the changes that delete deferred records of the named group.
func (st *store) dropBytes(name string) int {
	if g := st.Group(name); g == nil || !g.HasWaitingRecords() {
		return 0
	}
	return queuestate.Partitions * (groupChangeBytes + len(name))
}

// syncDroppedPins must precede a change that drops the pins of g. Their markers will find nothing to do, so a power
// failure must not bring the pins back.
func (st *store) syncDroppedPins(g *queuestate.Group) {
	if g.HasPins() {
		st.changelog.RequireFsync()
	}
}
