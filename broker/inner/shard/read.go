package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

const (
	// readerGoroutines bounds the goroutines of a host that read its lanes. They wait for the disk in the loop's place.
	readerGoroutines = 2
	// maxIdleReaders bounds the readers kept between the reads of subscriptions that catch up: each holds about 600 KiB
	// and a segment, and saves finding its place again.
	maxIdleReaders = 16
	// readerIdleTimeout is how long one is kept.
	readerIdleTimeout = time.Second
)

// readPool is the pool of goroutines that read a host's lanes, with the readers it keeps for the next read. Its lock is
// taken once per read, never by a publish. Goroutines start with work and end without it.
type readPool struct {
	mu          sync.Mutex
	queue       []func() // Bound: one read per subscription and one look for retention
	running     int      // at most readerGoroutines
	closed      bool
	idle        []idleReader // at most maxIdleReaders
	round       uint64       // of expire
	corruptions []corruption // found by reads and still there; at most maxTrackedCorruptions
	goroutines  sync.WaitGroup
}

// maxTrackedCorruptions bounds the damaged places that a host remembers. A read that finds one more is told so all the same.
const maxTrackedCorruptions = 100

type corruption struct {
	lane *wal.Lane
	*wal.CorruptionError
}

type idleReader struct {
	lane   *wal.Lane
	shard  uint64
	round  uint64 // in which it was put here
	reader *wal.Reader
}

// submit has job run on a goroutine of the pool, in order of submission. It does nothing once the pool is closed.
func (r *readPool) submit(job func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return
	}
	r.queue = append(r.queue, job)
	if r.running < readerGoroutines {
		r.running++
		r.goroutines.Go(r.work)
	}
}

// spawn runs a long job on a goroutine of its own, unless the pool is closed.
func (r *readPool) spawn(job func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.closed {
		r.goroutines.Go(job)
	}
}

func (r *readPool) work() {
	for {
		r.mu.Lock()
		if len(r.queue) == 0 || r.closed {
			r.running--
			r.mu.Unlock()
			return
		}
		job := r.queue[0]
		r.queue[0] = nil
		r.queue = r.queue[1:]
		r.mu.Unlock()
		job()
	}
}

// close drops what has not begun and lets go of the segments.
func (r *readPool) close() {
	r.mu.Lock()
	r.closed, r.queue = true, nil
	idle := r.idle
	r.idle = nil
	r.mu.Unlock()
	for _, i := range idle {
		i.reader.Close()
	}
}

// acquireReader returns a reader of the shard that stands at offset from.
func (r *readPool) acquireReader(lane *wal.Lane, shard uint64, from record.Offset) *wal.Reader {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, have := range r.idle {
		if have.lane == lane && have.shard == shard && have.reader.Offset() == from {
			r.idle = slices.Delete(r.idle, i, i+1)
			return have.reader
		}
	}
	return lane.NewReaderOffCore(shard, from)
}

// releaseReader keeps a reader for the next read from where it stands. The one that has waited longest makes room.
func (r *readPool) releaseReader(lane *wal.Lane, shard uint64, reader *wal.Reader) {
	r.mu.Lock()
	var out *wal.Reader
	switch {
	case r.closed:
		out = reader
	case len(r.idle) == maxIdleReaders:
		out = r.idle[0].reader
		r.idle = slices.Delete(r.idle, 0, 1)
		fallthrough
	default:
		r.idle = append(r.idle, idleReader{lane, shard, r.round, reader})
	}
	r.mu.Unlock()
	if out != nil {
		out.Close()
	}
}

// closeIdleReaders lets go of readers that have waited for a whole round. It returns whether there are others.
func (r *readPool) closeIdleReaders() bool {
	r.mu.Lock()
	n := 0
	for n < len(r.idle) && r.idle[n].round < r.round {
		n++
	}
	out := slices.Clone(r.idle[:n])
	r.idle = slices.Delete(r.idle, 0, n)
	r.round++
	left := len(r.idle) > 0
	r.mu.Unlock()
	for _, i := range out {
		i.reader.Close()
	}
	return left
}

func (h *Host) expireReaders(l *core.Loop) {
	if h.readers.closeIdleReaders() {
		l.Arm(&h.readerTimer, readerIdleTimeout, h.expireReadersFn)
	}
}

// ReadArchive implements fanout.Archive: it reads committed records that the ring has let go of.
func (s *Shard) ReadArchive(
	l *core.Loop, from record.Offset, wholeBatches bool, maxFrames, maxBytes int,
	done func(*core.Loop, []*fanout.Frame, error),
) {
	if s.log == nil {
		panic(fmt.Sprintf("BUG: replicate: shard in memory with [%d, ..) is read at %d from a log", s.ring.Start(),
			from))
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
	h.readers.submit(func() {
		frames, err := s.readFrames(from, to, wholeBatches, maxFrames, maxBytes)
		if h.loop.PostOffCore(core.Func(func(l *core.Loop) { s.onRead(l, r, frames, err) })) != nil {
			fanout.ReleaseAll(frames)
		}
	})
}

// An archiveRead is a read in progress. Subscriptions at the same offset share it and its frames. It is owned by the
// loop.
type archiveRead struct {
	from         record.Offset
	wholeBatches bool
	done         []func(*core.Loop, []*fanout.Frame, error)
}

func (s *Shard) onRead(l *core.Loop, r *archiveRead, frames []*fanout.Frame, err error) {
	s.log.archiveReads = slices.DeleteFunc(s.log.archiveReads, func(other *archiveRead) bool { return other == r })
	for _, done := range r.done[1:] {
		for _, f := range frames {
			f.Retain(1)
		}
		done(l, slices.Clone(frames), err)
	}
	r.done[0](l, frames, err)
	if h := s.host; !h.readerTimer.Armed() {
		l.Arm(&h.readerTimer, readerIdleTimeout, h.expireReadersFn)
	}
}

// Committed implements fanout.Archive.
func (s *Shard) Committed() record.Offset { return s.visibleEnd() }

// readFrames reads at least one record of [replayFrom, to). It waits for the disk.
func (s *Shard) readFrames(
	from, to record.Offset, wholeBatches bool, maxFrames, maxBytes int,
) ([]*fanout.Frame, error) {
	h, log := s.host, s.log
	lane, limits := log.lane.Log(), h.local.Limits()
	reader := h.readers.acquireReader(lane, log.id, from)
	batches, err := reader.Read(wal.ReadLimits{Bytes: maxBytes, Records: maxFrames * limits.FrameRecords, To: to})
	if err == nil && len(batches) == 0 {
		if err = lane.Err(); err == nil {
			err = fmt.Errorf("lane %d has no record of %s from %d on, of which [.., %d) was delivered",
				log.lane.id, s.stream.ShardName(s.index), from, to)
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
		limits.FrameRecords = 1 // then no batch joins another
	}
	p := fanout.NewPacker(h.local.SlabPool(), limits)
	for i := range batches {
		b := &batches[i]
		_, attributed := b.Extension(wal.ExtAttributes)
		if p.Frames() >= maxFrames && !p.CanExtend(b.Base, len(b.Records), b.Count, attributed) {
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
	h.readers.releaseReader(lane, log.id, reader)
	return p.Take(), nil
}

// readError returns what a read from an offset on ends with when the lane gives err. Damage is remembered.
func (s *Shard) readError(from record.Offset, err error) error {
	if trimmed, ok := errors.AsType[*wal.TrimmedError](err); ok {
		return &fanout.CursorError{Reason: record.CursorTooOld, Requested: from, Available: trimmed.Start}
	}
	if found, ok := errors.AsType[*wal.CorruptionError](err); ok {
		return s.log.lane.corruptionError(found, s.stream.ShardName(s.index))
	}
	return err
}

// damaged returns what a read ends with that has found damage. It is no *wal.CorruptionError, for which records are given
// up, while another copy may have them.
func (ln *Lane) corruptionError(found *wal.CorruptionError, name string) error {
	if peers := ln.host.sharedPeers.Load(); peers != nil && !ln.unrecoverable.Load() {
		(*peers).NotifyChanged()
		return fmt.Errorf("%s: offsets [%d, %d) are damaged here and are being fetched from another copy; try again",
			name, found.From, found.To)
	}
	ln.host.readers.recordCorruption(ln.Log(), found, name)
	return found
}

// recordCorruption remembers damage that a read has found, and whose it is.
func (r *readPool) recordCorruption(lane *wal.Lane, found *wal.CorruptionError, name string) {
	found.Name = name
	r.mu.Lock()
	defer r.mu.Unlock()
	known := slices.ContainsFunc(r.corruptions, func(d corruption) bool {
		return d.Shard == found.Shard && d.From < found.To && found.From < d.To
	})
	if !known && found.From < found.To && len(r.corruptions) < maxTrackedCorruptions {
		r.corruptions = append(r.corruptions, corruption{lane, found})
	}
}

// CorruptionOffCore returns the damage that reads have found, until its records are trimmed or deleted. It may be called from
// any goroutine.
func (h *Host) CorruptionOffCore() (list []*wal.CorruptionError) {
	r := &h.readers
	r.mu.Lock()
	defer r.mu.Unlock()
	r.corruptions = slices.DeleteFunc(r.corruptions, func(d corruption) bool {
		start, _, known := d.lane.RangeOffCore(d.Shard)
		return !known || start >= d.To
	})
	for _, d := range r.corruptions {
		list = append(list, d.CorruptionError)
	}
	return list
}

// Bounds of a page that ReadOffCore returns.
const (
	MaxReadBytes   = 4 << 20
	MaxReadRecords = 10000
)

// A Record is one record as it was appended.
type Record struct {
	Offset  record.Offset `json:"offset,omitzero"`
	Payload []byte        `json:"payload,omitzero"` // the caller's, as is Key
	// Attributed says that the payload begins with attributes. Whoever shows it takes them off: see Split.
	Attributed   bool   `json:"attributed,omitzero"`
	AppendMicros int64  `json:"append_micros,omitzero"` // append time, microseconds since 1970
	Key          []byte `json:"key,omitzero"`           // of the batch, which only the log has; nil when it had none
	Publisher    string `json:"publisher,omitzero"`     // of the batch; empty when nobody was named
}

// Split returns what was published, with the key and the headers of the record itself.
func (r *Record) Split() (key []byte, headers record.Headers, payload []byte) {
	if r.Attributed {
		return record.Split(r.Payload)
	}
	return nil, nil, r.Payload
}

// ReadOffCore reads a page of committed records of a shard, from offset from on and below end (0: no bound): up
// to maxRecords and maxBytes, at most and by default MaxReadRecords and MaxReadBytes, and at least one when there is
// one. next is where the next page begins. It never waits for records. It may be called from any goroutine but a
// loop's, and waits for the disk.
//
// Errors: *fanout.CursorError below the start or beyond the high watermark, *wal.CorruptionError, or the failed read.
func (s *Shard) ReadOffCore(from, end record.Offset, maxRecords, maxBytes int) (page []Record, next record.Offset,
	err error) {
	if !s.ServedLocally() {
		resp, err := s.callLeader(context.Background(),
			RPCRequest{Method: "read", From: from, To: end, MaxRecords: maxRecords, MaxBytes: maxBytes})
		return resp.Page, resp.Offset, err
	}
	return s.readLocal(from, end, maxRecords, maxBytes)
}

// readLocal is ReadOffCore from the copy that is here.
func (s *Shard) readLocal(from, end record.Offset, maxRecords, maxBytes int) (page []Record, next record.Offset, err error) {
	if maxRecords <= 0 || maxRecords > MaxReadRecords {
		maxRecords = MaxReadRecords
	}
	if maxBytes <= 0 || maxBytes > MaxReadBytes {
		maxBytes = MaxReadBytes
	}
	if s.log == nil {
		return s.readRing(from, end, maxRecords, maxBytes)
	}
	lane := s.log.lane.Log()
	start, visible, _ := lane.RangeOffCore(s.log.id)
	start = max(start, s.stream.FirstOffset()) // The lane does not know it before the first write.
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
	reader := lane.NewReaderOffCore(s.log.id, from)
	defer reader.Close()
	batches, err := reader.Read(wal.ReadLimits{Bytes: maxBytes, Records: maxRecords, To: end})
	if err != nil {
		return nil, from, s.readError(from, err)
	}
	keyBytes := 0 // each record repeats the key of its batch when the page is encoded
	for i := range batches {
		b := &batches[i]
		rest := slices.Clone(b.Records)
		key, _ := b.Extension(wal.ExtKey)
		key = slices.Clone(key)
		publisher, _ := b.Extension(wal.ExtPublisher)
		_, attributed := b.Extension(wal.ExtAttributes)
		for o := b.Base; o < b.End(); o++ {
			keyBytes += len(key)
			if keyBytes > MaxReadBytes {
				return page, o, nil
			}
			var payload []byte
			payload, rest = record.Next(rest)
			page = append(page, Record{
				Offset: o, Payload: payload, Attributed: attributed, AppendMicros: b.Time, Key: key, Publisher: string(publisher),
			})
		}
	}
	return page, reader.Offset(), nil
}

// OffsetForTimeOffCore returns the first committed record of a shard that was appended at or after a time in
// microseconds since 1970; ok is false when there is none yet. It may be called from any goroutine but a loop's, and
// waits for the disk.
func (s *Shard) OffsetForTimeOffCore(micros int64) (offset record.Offset, ok bool, err error) {
	if !s.ServedLocally() {
		resp, err := s.callLeader(context.Background(), RPCRequest{Method: "time", Micros: micros})
		return resp.Offset, resp.Found, err
	}
	if s.log == nil {
		return s.searchRing(micros)
	}
	lane := s.log.lane.Log()
	offset, err = lane.OffsetForTimeOffCore(s.log.id, micros)
	if errors.Is(err, wal.ErrUnknownShard) {
		return 0, false, nil
	}
	if err != nil {
		return 0, false, err
	}
	_, end, _ := lane.RangeOffCore(s.log.id)
	return offset, offset < end, nil
}
