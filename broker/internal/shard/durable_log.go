package shard

import (
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A DurableLog is the part of a shard that only a durable shard has: its log in a lane, and the history that
// compaction by key or tiering makes of that log. It is owned by the shard's loop. The fields shard, lane and id never
// change, so any goroutine may read them.
type DurableLog struct {
	shard *Shard
	lane  *Lane
	id    uint64 // the shard's ID in the lane; see StorageID

	writer lane.Writer

	startOffset   record.Offset // oldest retained offset
	historyEnd    record.Offset // the latest value of model.SlotHistoryEnd, or 0
	liveStart     record.Offset // the offset to which the live log has been trimmed
	expiredEnd    record.Offset // where the last retention check would have trimmed to without any hold
	requestedTrim record.Offset // see ShardStats.RequestedTrim
	durableOffset record.Offset // end of the records that the lane has reported as durable
	awaitingDisk  appendQueue   // appends that wait for the lane, in response order
	servedSince   time.Duration // loop time at which this broker last began to serve the shard

	tail    logTail
	replays logread.Replays

	retryWait retryWait

	lastFollowerRead   time.Duration // loop time of the last ZoneReader.Admit
	hasFollowerReaders bool          // the shard is in lane.followerReads

	failed            bool // a write failed; no further record becomes durable before a restart
	hasCleanedLog     bool
	isTiered          bool // see history.Bounds
	blockedByBusyLane bool // the shard is in lane.blockedShards

	snapshotters

	history      logread.HistoryCache
	readAhead    logread.ReadAhead
	oldestRecord atomic.Pointer[oldestRecord] // for ContentsOffCore
	overrun      atomic.Pointer[Overrun]
}

func newDurableLog(s *Shard, ln *Lane, id uint64) *DurableLog {
	log := &DurableLog{shard: s, lane: ln, id: id, tail: logTail{shard: s}}
	log.writer = lane.Writer{Lane: ln.Lane, ID: id, Records: log}
	return log
}

// writeSlot writes value to one of the shard's snapshot slots. See wal.SnapshotSlot for offset.
func (log *DurableLog) writeSlot(slot uint8, offset record.Offset, value []byte, mode wal.Mode) error {
	return log.writer.WriteSlot(log.id, slot, offset, value, mode)
}

// writeFirstOffset writes the shard's first offset to the lane. It must precede the shard's first write,
// because a lane assumes that an unknown shard starts at 0. It returns the errors of
// wal.Lane.SetStart.
func (log *DurableLog) writeFirstOffset() error {
	first := log.shard.stream.FirstOffset()
	if first == 0 || log.shard.appended != first {
		return nil
	}
	ln := log.lane
	end, _ := ln.Log().End(log.id)
	if end >= first {
		return nil
	}
	return log.writer.SetStart(log.id, first, wal.None)
}

// setBounds sets the offset range of a durable shard to that of its live log, [start, end), and its history.
func (log *DurableLog) setBounds(start, end record.Offset) {
	stored := log.lane.Log()
	_, _, log.hasCleanedLog = stored.RangeOffCore(log.id | model.CleanedLogIDBit)
	log.historyEnd = 0
	log.liveStart = start
	bounds := history.ReadBounds(stored, log.id)
	log.isTiered = bounds.IsTiered
	if bounds.Exists {
		start, log.historyEnd = bounds.Start, bounds.End
	}
	first := log.shard.stream.FirstOffset()
	log.startOffset = max(start, first)
	log.resetWatermarks(max(end, first))
}

// resetWatermarks sets all watermarks of a durable shard to end, which must be committed. Delivery stays at the
// last stable offset.
func (log *DurableLog) resetWatermarks(end record.Offset) {
	log.shard.watermarks, log.durableOffset = watermarks{end, end, end}, end
	log.shard.delivered = log.shard.VisibleEnd()
}

// advanceStartOffset advances the oldest retained offset to start, but not beyond the delivered offset. If it
// returns an error, such as wal.ErrBusy, nothing has changed.
func (log *DurableLog) advanceStartOffset(l *core.Loop, start record.Offset, mode wal.Mode) error {
	s := log.shard
	start = min(start, s.delivered)
	if s.deleted || start <= log.startOffset {
		return nil
	}
	if !s.ServedLocally() {
		return model.ErrNotLeader
	}
	if !log.saveBeforeTrim(start) {
		return wal.ErrBusy
	}
	if err := log.writeStart(start, mode); err != nil {
		return err
	}
	log.startOffset = start
	s.host.retention.track(l, s)
	s.fetches.NotifyTrimmed()
	s.notify(l, StartAdvanced)
	s.host.scheduleCommit(l)
	return nil
}

// saveBeforeTrim saves the state that must outlive the records below start. It returns false if the lane is busy.
func (log *DurableLog) saveBeforeTrim(start record.Offset) bool {
	for _, snapshotter := range log.allSnapshotters() {
		if !snapshotter.SaveBeforeTrim(start) {
			return false
		}
	}
	return true
}

// close deletes the log of a deleted stream. Appends that wait for the disk fail with
// StreamDeleted.
func (log *DurableLog) close(l *core.Loop) {
	for log.awaitingDisk.length > 0 {
		log.awaitingDisk.pop().finish(l, model.StreamDeleted)
	}
	if log.lane.Role() > lane.Leading {
		return // only the leader writes the deletion
	}
	log.lane.pendingDeletes = append(log.lane.pendingDeletes, log.shard)
	log.lane.deleteShards(l)
	log.lane.host.scheduleCommit(l)
}
