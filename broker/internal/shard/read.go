package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// maxTrackedCorruptions limits the corrupt ranges that a host tracks. Reads still report ranges
// beyond the limit.
const maxTrackedCorruptions = 100

// A corruption is a corrupt range of a lane that a read has found.
type corruption struct {
	lane *wal.Lane
	*wal.CorruptionError
}

// A corruptionList holds the corrupt ranges that a host's reads have found. It is safe for
// concurrent use.
type corruptionList struct {
	mu     sync.Mutex
	ranges []corruption // at most maxTrackedCorruptions
}

// ReadArchive implements fanout.Archive. It reads committed records that are no longer in the ring
// from the log, off the loop, and passes them to done on the loop.
func (s *Shard) ReadArchive(
	l *core.Loop, from record.Offset, wholeBatches bool, maxFrames, maxBytes int,
	done func(*core.Loop, []*fanout.Frame, error),
) {
	if s.log == nil {
		panic(fmt.Sprintf("BUG: shard: log read at offset %d of an in-memory shard that starts at %d",
			from, s.ring.Start()))
	}
	for _, r := range s.log.archiveReads {
		if r.from == from && r.wholeBatches == wholeBatches {
			r.done = append(r.done, done)
			return
		}
	}
	h, to := s.host, s.delivered
	r := &archiveRead{from: from, wholeBatches: wholeBatches, done: []func(*core.Loop, []*fanout.Frame, error){done}}
	s.log.archiveReads = append(s.log.archiveReads, r)
	h.readers.submit(bulkRead, s, func() {
		var frames []*fanout.Frame
		var err error
		// Thousands of reads may have been queued before the tenant reached the limit.
		if !h.cfg.Tenants.MemoryLimit.IsExceeded(s.tenant.Memory) {
			frames, err = s.readFrames(from, to, wholeBatches, maxFrames, maxBytes)
		}
		if h.loop.PostOffCore(core.Func(func(l *core.Loop) { s.onRead(l, r, frames, err) })) != nil {
			fanout.ReleaseAll(frames)
		}
	})
}

// An archiveRead is a log read in flight. Subscriptions at the same offset share the read and its
// frames. It is owned by the shard's loop.
type archiveRead struct {
	from         record.Offset
	wholeBatches bool
	done         []func(*core.Loop, []*fanout.Frame, error)
}

// onRead passes the result of r to every subscription that waits for it.
func (s *Shard) onRead(l *core.Loop, r *archiveRead, frames []*fanout.Frame, err error) {
	s.log.archiveReads = slices.DeleteFunc(s.log.archiveReads, func(other *archiveRead) bool { return other == r })
	for _, done := range r.done[1:] {
		for _, f := range frames {
			f.Retain(1)
		}
		done(l, slices.Clone(frames), err)
	}
	r.done[0](l, frames, err)
}

// Committed implements fanout.Archive.
func (s *Shard) Committed() record.Offset { return s.visibleEnd() }

// readFrames reads records in [from, to) from the log, at least one, and encodes them as frames. It
// blocks on the disk.
func (s *Shard) readFrames(
	from, to record.Offset, wholeBatches bool, maxFrames, maxBytes int,
) ([]*fanout.Frame, error) {
	h, log := s.host, s.log
	lane, limits := log.lane.Log(), h.fanoutState.Limits()
	reader := h.idleReaders.take(lane, log.id, from)
	memory := s.newReadReservation()
	defer memory.release()
	batches, err := reader.Read(wal.ReadLimits{
		Bytes: maxBytes, Records: maxFrames * limits.FrameRecords, To: to, BeforeLoad: memory.reserve,
	})
	if err == nil && len(batches) == 0 {
		err = lane.Err()
		if err == nil {
			err = fmt.Errorf("read lane %d: %s has no record at offset %d, although its committed end is %d",
				log.lane.ID(), s.stream.ShardName(s.index), from, to)
		}
	}
	if err != nil {
		reader.Close()
		return nil, s.readError(from, err)
	}
	left := 0
	for i := range batches {
		left += len(batches[i].Records)
	}
	if wholeBatches {
		limits.FrameRecords = 1 // gives each batch its own frame
	}
	p := fanout.NewFrameBuilder(h.fanoutState.SlabPool(), s.tenant.Memory, limits)
	for i := range batches {
		b := &batches[i]
		_, attributed := b.Extension(wal.ExtAttributes)
		if p.FrameCount() >= maxFrames && !p.CanExtendFrame(b.Base, len(b.Records), b.Count, attributed) {
			reader.Seek(b.Base)
			break
		}
		publisher := ""
		if wholeBatches {
			name, _ := b.Extension(wal.ExtPublisher)
			publisher = string(name)
		}
		p.Add(b.Base, b.Records, b.Count, b.Time, publisher, attributed, left)
		left -= len(b.Records)
	}
	h.idleReaders.putOffCore(lane, log.id, reader)
	return p.TakeFrames(), nil
}

// logRemovalErr returns fanout.ErrDeleted if the stream was deleted, ErrNotLeader if the shard has moved, and
// otherwise nil. In the first two cases the lane may delete the log at any time, which then looks empty. A read
// must therefore call this method after it has consulted the lane. Any goroutine may call it.
func (s *Shard) logRemovalErr() error {
	switch {
	case s.stream.Deleted():
		return fanout.ErrDeleted
	case s.successor.Load() != nil:
		return model.ErrNotLeader
	}
	return nil
}

// readError converts the lane's error for a read at the given offset into the error for the caller.
// It also records any corruption.
func (s *Shard) readError(from record.Offset, err error) error {
	if removed := s.logRemovalErr(); removed != nil {
		return removed
	}
	if trimmed, ok := errors.AsType[*wal.TrimmedError](err); ok {
		return &fanout.CursorError{Reason: record.CursorTooOld, Requested: from, Available: trimmed.Start}
	}
	if found, ok := errors.AsType[*wal.CorruptionError](err); ok {
		found.NoTrim = s.stream.Config.Kind == model.KindCache
		return s.log.lane.corruptionError(found, s.stream.ShardName(s.index))
	}
	return err
}

// corruptionError returns the error for a read that found corruption in the named log. If another
// replica may still have the records, it triggers a repair and returns a retryable error. Otherwise
// it returns found, which callers treat as permanent loss.
func (ln *Lane) corruptionError(found *wal.CorruptionError, name string) error {
	if peers := ln.host.peersOffCore.Load(); peers != nil && !ln.IsUnrecoverable() {
		(*peers).NotifyChanged()
		return fmt.Errorf("%s: offsets [%d, %d) are corrupt on this broker and are being repaired from another replica; retry",
			name, found.From, found.To)
	}
	ln.host.corruptions.add(ln.Log(), found, name)
	return found
}

// add sets the log's name in found, and tracks the corrupt range unless it overlaps a
// known range.
func (r *corruptionList) add(lane *wal.Lane, found *wal.CorruptionError, name string) {
	found.ShardName = name
	r.mu.Lock()
	defer r.mu.Unlock()
	known := slices.ContainsFunc(r.ranges, func(d corruption) bool {
		return d.Shard == found.Shard && d.From < found.To && found.From < d.To
	})
	if !known && found.From < found.To && len(r.ranges) < maxTrackedCorruptions {
		r.ranges = append(r.ranges, corruption{lane, found})
	}
}

// CorruptionOffCore returns the corrupt ranges that reads have found and that have not been trimmed
// or deleted since. Any goroutine may call it.
func (h *Host) CorruptionOffCore() (list []*wal.CorruptionError) {
	r := &h.corruptions
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ranges = slices.DeleteFunc(r.ranges, func(d corruption) bool {
		start, _, known := d.lane.RangeOffCore(d.Shard)
		return !known || start >= d.To
	})
	for _, d := range r.ranges {
		list = append(list, d.CorruptionError)
	}
	return list
}

// MaxReadBytes and MaxReadRecords limit the size of a page that ReadOffCore returns.
const (
	MaxReadBytes   = 4 << 20
	MaxReadRecords = 10000
)

// ReadOffCore reads a page of committed records in [from, end), where an end of 0 means no limit.
// next is the offset at which the following page starts. The page has at most maxRecords and maxBytes,
// which default to and are capped at MaxReadRecords and MaxReadBytes. It has at least one record if
// the range is not empty. ReadOffCore does not wait for new records, but it blocks on the disk or the
// shard's leader, and must not be called on an event loop. ctx limits the wait for the leader.
//
// It returns a *fanout.CursorError if from is below the shard's start or beyond its high watermark.
// Other errors are fanout.ErrDeleted, a *wal.CorruptionError or a read error.
func (s *Shard) ReadOffCore(
	ctx context.Context, from, end record.Offset, maxRecords, maxBytes int,
) (page []model.Record, next record.Offset, err error) {
	if s.ServedLocally() {
		page, next, err = s.readLocal(from, end, maxRecords, maxBytes)
		if !errors.Is(err, model.ErrNotLeader) {
			return page, next, err
		}
	}
	resp, err := s.callLeader(ctx,
		RPCRequest{Method: rpcRead, From: from, To: end, MaxRecords: maxRecords, MaxBytes: maxBytes})
	return resp.Page, resp.Offset, err
}

// FirstAppendTimeOffCore returns the append time of the first retained record in [from, end), in UTC. It returns the
// zero time if the range is empty or cannot be read. It blocks like ReadOffCore, but a remote leader
// does not send the record, which may be large.
func (s *Shard) FirstAppendTimeOffCore(ctx context.Context, from, end record.Offset) time.Time {
	if from >= end {
		return time.Time{}
	}
	resp, err := s.callLeader(ctx, RPCRequest{Method: rpcRead, From: from, To: end, MaxRecords: 1, MaxBytes: 1, TimesOnly: true})
	if trimmed, ok := errors.AsType[*fanout.CursorError](err); ok && trimmed.Available > from {
		return s.FirstAppendTimeOffCore(ctx, trimmed.Available, end)
	}
	if err != nil || len(resp.Page) == 0 {
		return time.Time{}
	}
	return time.UnixMicro(resp.Page[0].AppendMicros).UTC()
}

// readLocal is like ReadOffCore, but always reads the local replica.
func (s *Shard) readLocal(
	from, end record.Offset, maxRecords, maxBytes int,
) (page []model.Record, next record.Offset, err error) {
	if maxRecords <= 0 || maxRecords > MaxReadRecords {
		maxRecords = MaxReadRecords
	}
	if maxBytes <= 0 || maxBytes > MaxReadBytes {
		maxBytes = MaxReadBytes
	}
	if s.log == nil {
		return s.readRing(from, end, maxRecords, maxBytes)
	}
	records := uint64(maxRecords)
	if end > from {
		records = min(records, uint64(end-from))
	}
	release := s.host.readers.acquireOffCore(classFor(records, bulkRead), s)
	defer release()
	return s.readPage(from, end, maxRecords, maxBytes)
}

// readPage implements readLocal for a durable shard. The caller has a turn in the read pool.
func (s *Shard) readPage(
	from, end record.Offset, maxRecords, maxBytes int,
) (page []model.Record, next record.Offset, err error) {
	lane := s.log.lane.Log()
	start, visible, _ := lane.RangeOffCore(s.log.id)
	if err := s.logRemovalErr(); err != nil {
		return nil, from, err
	}
	// The lane learns the first offset with the first write.
	start = max(start, s.stream.FirstOffset())
	visible = max(visible, start)
	switch {
	case from < start:
		return nil, from, &fanout.CursorError{Reason: record.CursorTooOld, Requested: from, Available: start}
	case from > visible:
		return nil, from, &fanout.CursorError{Reason: record.CursorInFuture, Requested: from, Available: visible}
	}
	if end == 0 || end > visible {
		end = visible
	}
	if from >= end {
		return nil, from, nil
	}
	reader := s.host.idleReaders.take(lane, s.log.id, from)
	defer func() {
		// A lookup of one record is rarely continued, and must not evict the readers of scans.
		if err == nil && maxRecords > 1 && end > from+1 && next < visible {
			s.host.idleReaders.putOffCore(lane, s.log.id, reader)
		} else {
			reader.Close()
		}
	}()
	memory := s.newReadReservation()
	defer memory.release()
	loadedBytes := 0
	beforeLoad := func(bytes int) {
		loadedBytes = max(loadedBytes, bytes)
		memory.reserve(bytes)
	}
	batches, err := reader.Read(wal.ReadLimits{Bytes: maxBytes, Records: maxRecords, To: end, BeforeLoad: beforeLoad})
	if err != nil {
		return nil, from, s.readError(from, err)
	}
	recordCount := 0
	for i := range batches {
		recordCount += int(batches[i].Count)
	}
	page = slices.Grow(page, recordCount)
	keyBytes := 0 // each record repeats the key of its batch when the page is encoded
	for i := range batches {
		b := &batches[i]
		rest := slices.Clone(b.Records)
		key, _ := b.Extension(wal.ExtKey)
		key = slices.Clone(key)
		publisherBytes, _ := b.Extension(wal.ExtPublisher)
		publisher := string(publisherBytes)
		_, attributed := b.Extension(wal.ExtAttributes)
		for o := b.Base; o < b.End(); o++ {
			keyBytes += len(key)
			if keyBytes > MaxReadBytes {
				return page, o, nil
			}
			var payload []byte
			payload, rest = record.Next(rest)
			page = append(page, model.Record{
				Offset: o, Payload: payload, HasAttributes: attributed, AppendMicros: b.Time,
				Key: key, Publisher: publisher, LoadedBytes: loadedBytes,
			})
			loadedBytes = 0
		}
	}
	return page, reader.Offset(), nil
}

// OffsetForTimeOffCore returns the offset of the first committed record appended at or after
// micros, a Unix time in microseconds. ok is false if there is no such record yet. It blocks on the
// disk or the shard's leader, and must not be called on an event loop. ctx limits the wait for the leader.
func (s *Shard) OffsetForTimeOffCore(ctx context.Context, micros int64) (offset record.Offset, ok bool, err error) {
	if s.ServedLocally() {
		offset, ok, err = s.localOffsetForTime(micros)
		if !errors.Is(err, model.ErrNotLeader) {
			return offset, ok, err
		}
	}
	resp, err := s.callLeader(ctx, RPCRequest{Method: rpcOffsetForTime, TimeMicros: micros})
	return resp.Offset, resp.Found, err
}

// localOffsetForTime is like OffsetForTimeOffCore, but always reads the local replica.
func (s *Shard) localOffsetForTime(micros int64) (offset record.Offset, ok bool, err error) {
	if s.log == nil {
		return s.ringOffsetForTime(micros)
	}
	release := s.host.readers.acquireOffCore(smallRead, s)
	defer release()
	lane := s.log.lane.Log()
	offset, err = lane.OffsetForTimeOffCore(s.log.id, micros)
	_, end, _ := lane.RangeOffCore(s.log.id)
	if removed := s.logRemovalErr(); removed != nil {
		return 0, false, removed
	}
	if errors.Is(err, wal.ErrUnknownShard) {
		return 0, false, nil
	}
	if err != nil {
		return 0, false, err
	}
	return offset, offset < end, nil
}
