package logread

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"sort"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/history"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// This file reads the records that compaction by key has moved out of the live log; see package history.

// A HistoryCache holds what the readers of one shard have learned about its history. It is safe for concurrent use.
type HistoryCache struct {
	history.Cache
	tierRoot      atomic.Pointer[tierRoot]
	corruptCopies atomic.Pointer[offsetRange] // see Log.corruptCopies
	// firstRecord is a lower bound of the append times from an offset on, which spares retention a disk read.
	firstRecord atomic.Pointer[model.Record]
	lastExpiry  atomic.Pointer[expiry]
	// appendTimes holds the latest results of Log.AppendMicros, oldest first. A stored slice is never modified.
	appendTimes atomic.Pointer[[]appendTime]
}

// maxAppendTimes limits HistoryCache.appendTimes. At the limit, the oldest result is dropped.
const maxAppendTimes = 32

// An appendTime is the append time of the first record from an offset on, in one revision of a history.
type appendTime struct {
	revision uint64
	from     record.Offset
	micros   int64
}

// AppendMicros returns the append time, in Unix microseconds, of a durable shard's first record from an offset on.
// It returns 0 if there is no such record or it is unreadable, and may block on the disk. Results from the history are
// cached, because monitoring repeats its requests, and each would read a whole chunk. Below RemoteEnd, the result is an
// estimate, which needs no request to the object store.
func (log Log) AppendMicros(from record.Offset) int64 {
	from = max(from, log.Contents().Start)
	bounds := log.HistoryBounds()
	if from < remoteEnd(bounds) {
		return log.estimateAppendMicros(from)
	}
	if log.History == nil || !bounds.Exists || bounds.IsTiered || from >= bounds.End {
		return log.readAppendMicros(from)
	}
	var known []appendTime
	if stored := log.History.appendTimes.Load(); stored != nil {
		known = *stored
	}
	for _, t := range known {
		if t.revision == bounds.Revision && t.from == from {
			return t.micros
		}
	}
	micros := log.readAppendMicros(from)
	if micros != 0 {
		kept := known[max(len(known)+1-maxAppendTimes, 0):]
		log.History.appendTimes.Store(new(slices.Concat(kept, []appendTime{{bounds.Revision, from, micros}})))
	}
	return micros
}

// readAppendMicros implements AppendMicros without its cache. It leaves no batch of the live log in memory.
func (log Log) readAppendMicros(from record.Offset) int64 {
	if log.WAL() == nil || log.RemovalErr() != nil || from >= log.Contents().End {
		return 0
	}
	release := log.Acquire(ClassFor(1, Bulk))
	defer release()
	c := log.Open(from)
	defer c.Close()
	c.needsOnlyTimes = true
	if c.Load(wal.ReadLimits{Records: 1, Bytes: 1}) != nil || len(c.loaded) == 0 {
		return 0
	}
	return c.loaded[0].Time
}

// A chunkReader is the part of a Cursor that reads the cleaned log.
type chunkReader struct {
	reader  *wal.Reader // positioned at the last chunk, which it therefore keeps in its buffer
	runs    []history.Run
	batches []wal.Batch
}

// CleanedID returns the storage ID of the shard's cleaned log.
func (log Log) CleanedID() uint64 { return log.ID | model.CleanedLogIDBit }

// HistoryBounds returns the bounds of a durable shard's history, without accessing the disk.
func (log Log) HistoryBounds() history.Bounds { return history.ReadBounds(log.WAL(), log.ID) }

// Directory calls history.Cache.Load for a durable shard of a stream. Its errors are those of ReadError.
func (log Log) Directory() (history.Bounds, *history.Directory, error) {
	bounds, d, err := log.History.Load(log.WAL(), log.ID)
	return bounds, d, log.ReadError(err)
}

// RecordsBetween returns the number of records in [from, to) that native readers can see now. It is an estimate if a
// bound lies inside a chunk or among old hidden offsets. It does not block, so an event loop may call it.
func (log Log) RecordsBetween(from, to record.Offset) uint64 {
	view := log.transactions()
	to = view.StableEnd(to)
	if from >= to {
		return 0
	}
	d := log.peekDirectory()
	if d == nil || from >= d.End {
		return view.CountVisible(from, to)
	}
	return uint64(d.SizeFrom(from).Records-d.SizeFrom(to).Records) + view.CountVisible(d.End, to)
}

// LostRecordsBetween is like RecordsBetween for a range that is corrupt or is about to be trimmed. It returns 0 only
// if the range certainly has no record. Offsets whose trim is already visible all count, because the directory may
// no longer list their chunks.
func (log Log) LostRecordsBetween(from, to record.Offset) uint64 {
	d := log.peekDirectory()
	if d == nil || from >= min(to, d.End) {
		return log.countUnlessHidden(from, to)
	}
	// The bounds are read after the directory, which therefore lists all chunks from their start on.
	end := min(to, d.End)
	start := min(max(from, log.HistoryBounds().Start), end)
	count := log.countUnlessHidden(from, start) + log.countUnlessHidden(end, to)
	if i := d.Find(start); start < end && i < len(d.Chunks) && d.Chunks[i].From < end {
		count += uint64(max(d.SizeFrom(start).Records-d.SizeFrom(end).Records, 1))
	}
	return count
}

// countUnlessHidden estimates the offsets in [from, to) that are not hidden. It returns 0 only if there are none.
func (log Log) countUnlessHidden(from, to record.Offset) uint64 {
	view := log.transactions()
	if view.SkipHidden(from) >= to {
		return 0
	}
	return max(view.CountVisible(from, to), 1)
}

func (log Log) peekDirectory() *history.Directory {
	if log.History == nil {
		return nil
	}
	return log.History.Peek()
}

// addHistory extends the summary of a live log by the shard's history.
func (log Log) addHistory(c *wal.ShardContents) {
	bounds := log.HistoryBounds()
	if !bounds.Exists {
		return
	}
	if bounds.IsTiered {
		log.addRemote(c, bounds)
		return
	}
	cleaned := log.WAL().ContentsOffCore(log.CleanedID())
	c.Start = min(bounds.Start, c.End)
	c.Bytes += cleaned.Bytes
	c.SavedBytes += cleaned.SavedBytes
	c.RecordCount = log.RecordsBetween(c.Start, c.End)
	c.FirstTimeMicros = 0
	if d := log.peekDirectory(); d != nil && d.Find(c.Start) < len(d.Chunks) {
		c.LastTimeMicros = cmp.Or(c.LastTimeMicros, d.Chunks[len(d.Chunks)-1].LastAppendMicros)
	}
}

// loadHistory implements Load for an offset below the start of the live log. It loads records of one chunk. If the
// history has none within limits.To, it only advances the cursor. If the chunk has just been replaced, it does nothing.
func (c *Cursor) loadHistory(limits wal.ReadLimits) error {
	bounds, d, err := c.log.History.Load(c.lane, c.log.ID)
	from, to := c.Offset(), cmp.Or(limits.To, math.MaxUint64)
	if from < bounds.Start {
		return &wal.TrimmedError{Shard: c.log.ID, Requested: from, Start: bounds.Start}
	}
	if err != nil || from >= min(to, d.End) {
		return err
	}
	i := d.Find(from)
	if i == len(d.Chunks) || d.Chunks[i].From >= to {
		c.Seek(min(to, d.End))
		return nil
	}
	runs, err := c.readChunk(d.Chunks[i])
	if _, isReplaced := errors.AsType[*wal.TrimmedError](err); isReplaced {
		return nil
	}
	if err != nil {
		return err
	}
	c.chunks.batches = appendRuns(c.chunks.batches[:0], runs, from, to, limits)
	c.loaded = c.chunks.batches
	if len(c.loaded) > 0 {
		to = c.loaded[len(c.loaded)-1].End()
	}
	c.Seek(to)
	return nil
}

// appendRuns appends the records of runs that are in [from, to) and within the limits, but at least one of them.
func appendRuns(dst []wal.Batch, runs []history.Run, from, to record.Offset, limits wal.ReadLimits) []wal.Batch {
	bytesLeft := cmp.Or(max(limits.Bytes, 0), wal.DefaultReadBytes)
	recordsLeft := cmp.Or(max(limits.Records, 0), MaxPageRecords)
	for _, r := range runs[sort.Search(len(runs), func(i int) bool { return runs[i].End() > from }):] {
		b := r.Batch()
		b.Base, b.Count = max(from, r.Base), 0
		records := skipRecords(r.Records, b.Base-r.Base)
		for rest := records; b.End() < min(to, r.End()) && recordsLeft > 0; recordsLeft-- {
			payload, next := record.Next(rest)
			bytesLeft -= record.LengthPrefixBytes + len(payload)
			if bytesLeft < 0 && (len(dst) > 0 || b.Count > 0) {
				break
			}
			rest = next
			b.Count++
			b.Records = records[:len(records)-len(rest)]
		}
		if b.Count > 0 {
			dst = append(dst, b)
		}
		if b.End() < r.End() {
			break
		}
	}
	return dst
}

// LoadChunk returns all runs of a chunk, including trimmed records, and the chunk's codec. The runs are valid as
// long as a Batch. It blocks and fails like Load, but does not move the cursor.
func (c *Cursor) LoadChunk(chunk history.Chunk) ([]history.Run, kafkabatch.Codec, error) {
	c.dropDecoded()
	runs, err := c.readChunk(chunk)
	return runs, c.chunkCodec, c.log.ReadError(err)
}

// readChunk implements LoadChunk. It reports corruption in the offsets of the shard.
func (c *Cursor) readChunk(chunk history.Chunk) ([]history.Run, error) {
	data, err := c.readCleanedRecord(chunk.Position)
	corrupt, isCorrupt := errors.AsType[*wal.CorruptionError](err)
	if err != nil && !isCorrupt {
		return nil, err
	}
	if !isCorrupt {
		runs, err := history.ParseChunk(c.chunks.runs[:0], data)
		if errors.Is(err, record.ErrUnknownFormat) {
			return nil, err
		}
		if err == nil && runs[0].Base == chunk.From && runs[len(runs)-1].End() == chunk.To {
			c.chunks.runs = runs
			return runs, nil
		}
		corrupt = &wal.CorruptionError{Reason: "a chunk of compacted records does not match its directory"}
	}
	corrupt.Shard = c.log.ID
	corrupt.From, corrupt.To = chunk.From, chunk.To
	return nil, corrupt
}

// LoadChunkAt is like LoadChunk without a directory. It returns the errors of the cleaned log unchanged.
func (c *Cursor) LoadChunkAt(position record.Offset) ([]history.Run, error) {
	c.dropDecoded()
	data, err := c.readCleanedRecord(position)
	if err != nil {
		return nil, err
	}
	return history.ParseChunk(nil, data)
}

// readCleanedRecord returns the decoded record at a position of the cleaned log.
func (c *Cursor) readCleanedRecord(position record.Offset) ([]byte, error) {
	if c.chunks == nil {
		c.chunks = &chunkReader{reader: c.log.Scheduler.idleReaders.take(c.lane, c.log.CleanedID(), position)}
	}
	if c.chunks.reader == nil {
		c.chunks.reader = c.lane.BorrowReaderOffCore(c.log.CleanedID(), position)
	}
	reader := c.chunks.reader
	reader.Seek(position)
	batches, err := reader.Read(wal.ReadLimits{Records: 1, To: position + 1, BeforeLoad: c.reserve})
	reader.Seek(position)
	if errors.Is(err, wal.ErrUnknownShard) || err == nil && len(batches) == 0 {
		err = &wal.CorruptionError{Reason: "a chunk of compacted records is missing"}
	}
	if err != nil {
		return nil, err
	}
	b := batches[0]
	c.chunkCodec = codecOf(&b)
	if b.IsOpaque {
		if err := c.decode(&b, 0, true); err != nil {
			return nil, &wal.CorruptionError{Reason: err.Error()}
		}
	}
	data, _ := record.Next(b.Records)
	return data, nil
}

// codecOf returns the codec with which a batch is stored, even if it has been decoded since.
func codecOf(b *wal.Batch) kafkabatch.Codec {
	if encoding, _ := b.Extension(wal.ExtEncoding); len(encoding) == 2 {
		return kafkabatch.Codec(encoding[1])
	}
	return kafkabatch.CodecNone
}

// Run returns a decoded batch from the live log as a run, which shares the batch's memory.
func (b *Batch) Run() history.Run {
	return history.Run{
		Base: b.Base, Count: b.Count, AppendMicros: b.AppendMicros, Extensions: b.stored.Extensions, Records: b.Records,
	}
}

// firstInHistory returns the offset and the append time of the history's first record that was appended at or after
// micros. If there is none, the time is 0 and the offset is the history's end. The caller must have a turn.
func (log Log) firstInHistory(micros int64) (model.Record, error) {
	c := log.open(0, true)
	defer c.Close()
	for range history.MaxAttempts {
		bounds, d, err := log.Directory()
		if err != nil {
			return model.Record{}, err
		}
		i := sort.Search(len(d.Chunks), func(i int) bool { return d.Chunks[i].LastAppendMicros >= micros })
		i = max(i, d.Find(bounds.Start))
		if i == len(d.Chunks) {
			return model.Record{Offset: d.End}, nil
		}
		runs, _, err := c.LoadChunk(d.Chunks[i])
		if _, isReplaced := errors.AsType[*wal.TrimmedError](err); err != nil && !isReplaced {
			return model.Record{}, err
		}
		for _, r := range runs {
			if r.AppendMicros >= micros && r.End() > bounds.Start {
				return model.Record{Offset: max(r.Base, bounds.Start), AppendMicros: r.AppendMicros}, nil
			}
		}
	}
	return model.Record{}, history.ErrChanging
}

// An expiry is a result of RetentionStart for one revision of the directory. The records below end are older than cutoff.
type expiry struct {
	revision uint64
	cutoff   time.Time
	end      record.Offset
}

// RetentionStart is like wal.Lane.RetentionStartOffCore, but includes the history, of which a size limit deletes whole
// chunks. The result may be below the shard's start. The caller must have a turn.
func (log Log) RetentionStart(r wal.Retention, now time.Time) (record.Offset, error) {
	start, err := log.WAL().RetentionStartOffCore(log.ID, r, now)
	if err != nil || log.History == nil {
		return 0, err
	}
	// The bounds are read afterwards, so that a trim by the cleaner is never mistaken for expiry.
	if bounds := log.HistoryBounds(); !bounds.Exists || start > bounds.End {
		return start, nil
	} else if bounds.IsTiered {
		return log.tieredRetentionStart(r, now, start)
	}
	bounds, d, err := log.Directory()
	if err != nil {
		return 0, err
	}
	start = bounds.Start
	// The live log counts only if it does not overlap the directory, as it does during a commit.
	if live := log.WAL().ContentsOffCore(log.ID); r.MaxBytes > 0 && live.Start == d.End {
		for _, chunk := range d.Chunks[d.Find(start):] {
			if d.SizeFrom(chunk.To).StoredBytes+live.Bytes < r.MaxBytes {
				break
			}
			start = chunk.To
		}
	}
	if r.MaxAge == 0 {
		return start, nil
	}
	cutoff := now.Add(-r.MaxAge)
	// Retention can wait for retries for minutes, and must not decode a chunk in each check meanwhile.
	last := log.History.lastExpiry.Load()
	if last != nil && last.revision == bounds.Revision && last.end > start && !cutoff.Before(last.cutoff) {
		return last.end, nil
	}
	known := log.History.firstRecord.Load()
	if known == nil || known.AppendMicros < cutoff.Add(-r.Slack()).UnixMicro() || known.Offset > start {
		first, err := log.firstInHistory(cutoff.UnixMicro())
		if err != nil {
			return start, err
		}
		// A start that advanced only over removed offsets would look like a loss to the readers there.
		if oldest, err := log.firstInHistory(0); err == nil && oldest.Offset < first.Offset {
			start = max(start, first.Offset)
			log.History.lastExpiry.Store(&expiry{revision: bounds.Revision, cutoff: cutoff, end: first.Offset})
		}
		log.History.firstRecord.Store(&model.Record{Offset: start, AppendMicros: first.AppendMicros})
	}
	return start, nil
}

// probeTimestamps is like wal.Lane.ProbeTimestampsOffCore, but includes the history.
func (log Log) probeTimestamps(probe *record.TimestampProbe) error {
	initial := *probe
	err := log.WAL().ProbeTimestampsOffCore(log.ID, probe)
	// The bounds are read afterwards, because the lane skips the records that have just moved into the history.
	bounds := log.HistoryBounds()
	if initial.From < remoteEnd(bounds) {
		*probe = initial
		return log.probeTiered(probe)
	}
	if !bounds.Exists || bounds.IsTiered || initial.From >= bounds.End {
		return err
	}
	*probe = initial
	bounds, d, err := log.History.Load(log.WAL(), log.ID)
	if err != nil {
		return err
	}
	probe.From = min(max(probe.From, bounds.Start), probe.End)
	for _, chunk := range d.Chunks[d.Find(probe.From):] {
		if !probe.Visit(chunk.To, chunk.MaxTimestampMillis) {
			return nil
		}
	}
	probe.From = max(probe.From, min(d.End, probe.End))
	probe.To = probe.From
	return nil
}
