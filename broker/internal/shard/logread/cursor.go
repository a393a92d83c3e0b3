package logread

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/fanout"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// A Batch is a run of consecutive records that have the same append time. It borrows the memory of a frame
// or of its Cursor, and is valid until the cursor loads again or ends.
type Batch struct {
	Base          record.Offset
	Count         uint32
	Records       []byte // each a 32-bit length and a payload; see record.Next
	HasAttributes bool
	AppendMicros  int64
	// Compressed replaces Records for a batch that Cursor.KeepCompressed has accepted; see package kafkabatch.
	Compressed []byte
	// Codec is the codec with which the log stores the records, also if they have been decoded.
	Codec kafkabatch.Codec

	// Exactly one of these fields is set.
	frame  *fanout.Frame
	stored *wal.Batch

	view  *txnindex.View // has classified stored
	block *tier.Block    // replaces view for a tiered batch
}

// All yields the offset and the payload of each record.
func (b *Batch) All(yield func(record.Offset, []byte) bool) {
	rest := b.Records
	for i := range record.Offset(b.Count) {
		var payload []byte
		payload, rest = record.Next(rest)
		if !yield(b.Base+i, payload) {
			return
		}
	}
}

// Key returns the batch's borrowed routing key. It is nil for a frame, because the ring does not store it.
func (b *Batch) Key() (key []byte) {
	if b.stored != nil {
		key, _ = b.stored.Extension(wal.ExtKey)
	}
	return key
}

// publisher returns the name of the batch's publisher, if it was recorded.
func (b *Batch) publisher() string {
	if b.frame != nil {
		return string(b.frame.Publisher())
	}
	name, _ := b.stored.Extension(wal.ExtPublisher)
	return string(name)
}

// AppendTo appends the batch's records to page. Their payloads point into b.Records.
func (b *Batch) AppendTo(page []model.Record) []model.Record {
	key, publisher := slices.Clone(b.Key()), b.publisher()
	for offset, payload := range b.All {
		page = append(page, model.Record{
			Offset: offset, Payload: payload, HasAttributes: b.HasAttributes, AppendMicros: b.AppendMicros,
			Key: key, Publisher: publisher,
		})
	}
	return page
}

// A Cursor yields batches in order, either from frames of the ring or from the log. It omits only hidden offsets and
// those that compaction by key has removed. It belongs to one goroutine at a time and must not be copied after its
// first use.
type Cursor struct {
	// KeepCompressed, if not nil, selects the compressed batches that Load leaves as they are. It has no effect on a
	// batch that is read in part, so a reader never receives trimmed records.
	KeepCompressed func(body []byte) bool

	// A cursor over the ring yields the records of frames that are in [from, to).
	frames   []*fanout.Frame
	from, to record.Offset

	// A cursor over the log yields the batches of the last Load.
	log           Log
	lane          *wal.Lane
	reader        *wal.Reader // nil after Close or Suspend
	isPooled      bool        // Close recycles the reader
	loaded        []wal.Batch
	loadedBytes   int    // the largest size of the reader's buffer since ReleaseBudget, plus its growth by decoding
	reservedBytes int    // the size of the reservation in the Budget
	decodedBytes  int    // the decoded bodies that the last Load refers to, which are charged to the tenant
	releaseBudget func() // nil without a reservation

	needsOnlyTimes    bool // Load does not decode the batches of the live log
	showsTransactions bool // Load also returns markers, and the records of aborted and open transactions

	view                       *txnindex.View // of the last Load
	hiddenBytes, hiddenBatches int            // read and omitted by the last Load

	chunks         *chunkReader     // nil until the cursor reads the history
	chunkCodec     kafkabatch.Codec // of the chunk that loaded comes from
	hasReadHistory bool             // the last Load has consulted the history

	block          *tier.Block // nil unless the last Load has read tiered records
	blockBatches   []wal.Batch
	skipsReadAhead bool // Load requests only the block that it needs
}

// OpenFrames returns a cursor over the records of frames that are in [from, to). The frames must be
// consecutive, and the first must contain from. The caller keeps its references to them. Such a cursor
// supports only Batches. It never blocks, so an event loop may use it.
func OpenFrames(frames []*fanout.Frame, from, to record.Offset) Cursor {
	return Cursor{frames: frames, from: from, to: to}
}

// Open returns a cursor over a durable log that starts at from. It resumes a suspended cursor if possible,
// and does not access the disk. The caller must call Close.
func (log Log) Open(from record.Offset) Cursor { return log.open(from, false) }

// open implements Open. A pooled cursor reuses the buffers of earlier cursors and prefetches from its first
// Load on, which suits a scan that is not suspended between its steps.
func (log Log) open(from record.Offset, isPooled bool) Cursor {
	lane := log.Source.WAL()
	reader := log.Scheduler.idleReaders.take(lane, log.ID, from)
	switch {
	case reader != nil:
	case isPooled:
		reader = lane.BorrowReaderOffCore(log.ID, from)
	default:
		reader = lane.NewReaderOffCore(log.ID, from)
	}
	return Cursor{log: log, lane: lane, reader: reader, isPooled: isPooled}
}

// Load reads the next batches within limits, and advances the cursor past them. It reads at least one record,
// unless compaction by key has removed all records up to limits.To or the end of the log; it then only advances the
// cursor to that offset. It stops at the last stable offset. Among hidden offsets, it may also advance without a record
// and stop before limits.To.
//
// The caller must have a turn. Load blocks on the Budget and on the disk, but not on the object store. The error wraps
// ErrNoRecord, model.ErrTierUnavailable or model.ErrTierLost, or is a result of Log.ReadError.
func (c *Cursor) Load(limits wal.ReadLimits) error {
	c.dropDecoded()
	c.hiddenBytes, c.hiddenBatches = 0, 0
	limits.BeforeLoad = c.reserve
	from := c.Offset()
	err := c.loadFromEitherLog(limits)
	if len(c.loaded) > 0 || err == nil && c.Offset() > from {
		return nil
	}
	c.Seek(from)
	if err == nil {
		err = fmt.Errorf("read %s at offset %d: %w", c.log.Name(), c.Offset(), ErrNoRecord)
		if laneErr := c.lane.Err(); laneErr != nil {
			err = fmt.Errorf("%w: %w", err, laneErr)
		}
	}
	return c.log.ReadError(err)
}

// loadFromEitherLog reads the live log or, below its start, the history.
func (c *Cursor) loadFromEitherLog(limits wal.ReadLimits) (err error) {
	c.hasReadHistory = false
	c.block = nil
	for range history.MaxAttempts {
		c.chunkCodec = kafkabatch.CodecNone
		if corrupt := c.log.corruptCopies(); corrupt.contains(c.Offset()) {
			c.loaded = nil
			limits.To = min(cmp.Or(limits.To, corrupt.to), corrupt.to)
			return c.loadTiered(limits)
		}
		err = c.loadLive(limits)
		if found, ok := errors.AsType[*wal.CorruptionError](err); ok && c.log.replaceCorruptCopy(found, c.Offset()) {
			if found.From > c.Offset() {
				limits.To = min(cmp.Or(limits.To, found.From), found.From)
			}
			continue
		}
		if err == nil && !c.needsOnlyTimes {
			return c.decodeLoaded(limits.Bytes)
		}
		if _, isTrimmed := errors.AsType[*wal.TrimmedError](err); !isTrimmed || c.log.History == nil {
			return err
		}
		if bounds := c.log.HistoryBounds(); bounds.IsTiered {
			if c.Offset() >= bounds.End {
				return err
			}
			return c.loadTiered(limits)
		}
		c.hasReadHistory = true
		err = c.loadHistory(limits)
		if err != nil || len(c.loaded) > 0 || limits.To > 0 && c.Offset() >= limits.To {
			return err
		}
	}
	return history.ErrChanging
}

// ErrNoRecord reports a Load at the end of the records that the lane shows to its readers.
var ErrNoRecord = errors.New("the log has no such record")

// ReadRecord is like Load for the record at an offset of a changelog. It returns the borrowed payload.
// Ascending offsets in the same batch share one disk read. Nothing is prefetched beyond end, unless it is 0.
func (c *Cursor) ReadRecord(at, end record.Offset) ([]byte, error) {
	c.Seek(at)
	if err := c.Load(wal.ReadLimits{Records: 1, To: end}); err != nil {
		return nil, err
	}
	payload, _ := record.Next(c.loaded[0].Records)
	return payload, nil
}

// Batches yields the batches of the frames, or those of the last Load.
func (c *Cursor) Batches(yield func(Batch) bool) {
	for _, f := range c.frames {
		from, to := max(f.BaseOffset, c.from), min(f.End(), c.to)
		if from >= to || !yield(frameBatch(f, from, to)) {
			return
		}
	}
	for i := range c.loaded {
		stored := &c.loaded[i]
		b := Batch{
			Base: stored.Base + stored.Gap, Count: stored.Count, Records: stored.Records, AppendMicros: stored.Time,
			stored: stored, view: c.view, block: c.block,
		}
		_, b.HasAttributes = stored.Extension(wal.ExtAttributes)
		b.Codec = cmp.Or(c.chunkCodec, codecOf(stored))
		if stored.IsOpaque {
			b.Records, b.Compressed = nil, stored.Records
		}
		if !yield(b) {
			return
		}
	}
}

// frameBatch returns the records [from, to) of f.
func frameBatch(f *fanout.Frame, from, to record.Offset) Batch {
	records := skipRecords(f.Records(), from-f.BaseOffset)
	if to < f.End() {
		records = records[:len(records)-len(skipRecords(records, to-from))]
	}
	return Batch{
		Base: from, Count: uint32(to - from), Records: records,
		HasAttributes: f.HasAttributes(), AppendMicros: f.AppendMicros, frame: f,
	}
}

func skipRecords(records []byte, count record.Offset) []byte {
	for range count {
		_, records = record.Next(records)
	}
	return records
}

// Offset returns the offset at which the next Load starts.
func (c *Cursor) Offset() record.Offset { return c.reader.Offset() }

// Seek makes the next Load start at offset.
func (c *Cursor) Seek(offset record.Offset) { c.reader.Seek(offset) }

// reserve blocks until the cursor may use a buffer of the given size. It is a wal.ReadLimits.BeforeLoad.
func (c *Cursor) reserve(bytes int) {
	c.reserveBudget(bytes)
	c.loadedBytes = max(c.loadedBytes, bytes)
}

// reserveBudget blocks until the cursor's reservation covers the given size.
func (c *Cursor) reserveBudget(bytes int) {
	budget := c.log.Scheduler.cfg.Budget
	if budget == nil || bytes <= max(c.reservedBytes, unbudgetedReadBytes) {
		return
	}
	if c.releaseBudget != nil {
		c.releaseBudget() // reads that waited while they held a reservation could deadlock
	}
	c.releaseBudget = budget.reserve(c.log.Tenant, int64(bytes))
	c.reservedBytes = bytes
}

// ReleaseBudget ends the cursor's reservation, but leaves its batches valid. A caller that keeps the cursor
// beyond its turn must call it, because the reads that have the turns may be waiting for the Budget.
func (c *Cursor) ReleaseBudget() {
	if c.releaseBudget != nil {
		c.releaseBudget()
	}
	c.releaseBudget = nil
	c.loadedBytes, c.reservedBytes = 0, 0
}

// Suspend ends the cursor, but keeps its buffer for a short time. An Open at the cursor's offset then does not
// read the rest of the current batch again.
func (c *Cursor) Suspend() {
	c.dropDecoded()
	if c.chunks != nil {
		c.log.Scheduler.idleReaders.putOffCore(c.lane, c.log.CleanedID(), c.chunks.reader)
		c.chunks = nil
	} else if c.block == nil {
		c.log.Scheduler.idleReaders.putOffCore(c.lane, c.log.ID, c.reader)
		c.reader = nil
	}
	c.Close()
}

// Close ends the cursor, unless it has already ended. It does not block.
func (c *Cursor) Close() {
	c.dropDecoded()
	if c.reader != nil && c.isPooled {
		c.reader.Recycle()
	}
	if c.chunks != nil {
		c.chunks.reader.Recycle()
	}
	c.reader, c.chunks, c.loaded = nil, nil, nil
	c.block, c.blockBatches = nil, nil
	c.ReleaseBudget()
}
