package logread

import (
	"cmp"
	"errors"
	"slices"
	"sort"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/history"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// MaxPageBytes and MaxPageRecords limit the size of a page that Log.Read returns.
const (
	MaxPageBytes   = 4 << 20
	MaxPageRecords = 10000
)

// Read copies a page of committed records in [from, end), where an end of 0 means no limit. next is the offset at
// which the following page starts. The page has at most maxRecords and maxBytes, which default to and are capped
// at MaxPageRecords and MaxPageBytes. The offsets in [from, next) that the page lacks are hidden, or compaction by key
// has removed them. A page can be empty although records follow, so only next == from marks the end. Read stops at the
// last stable offset. It does not wait for new records, but it blocks on a turn and the disk, or on the loop.
//
// It returns a *fanout.CursorError if from is below the shard's start or beyond its high watermark. The other
// errors are those of ReadError. For tiered records it also waits as AwaitTier does, and its error may wrap
// model.ErrTierUnavailable or model.ErrTierLost.
func (log Log) Read(
	from, end record.Offset, maxRecords, maxBytes int,
) (page []model.Record, next record.Offset, err error) {
	err = AwaitTier(log.Scheduler.untilClosed, func() error {
		page, next, err = log.TryRead(from, end, maxRecords, maxBytes)
		return err
	})
	return page, next, err
}

// TryRead is like Read, but does not wait for the object store.
func (log Log) TryRead(
	from, end record.Offset, maxRecords, maxBytes int,
) (page []model.Record, next record.Offset, err error) {
	if maxRecords <= 0 || maxRecords > MaxPageRecords {
		maxRecords = MaxPageRecords
	}
	if maxBytes <= 0 || maxBytes > MaxPageBytes {
		maxBytes = MaxPageBytes
	}
	if log.WAL() == nil {
		return log.readRing(from, end, maxRecords, maxBytes)
	}
	records := uint64(maxRecords)
	if end > from {
		records = min(records, uint64(end-from))
	}
	release := log.Acquire(ClassFor(records, Bulk))
	defer release()
	return log.ReadPage(from, end, maxRecords, maxBytes)
}

// ReadPage is like TryRead for a caller that has a turn. The log must be durable, and the limits positive.
func (log Log) ReadPage(
	from, end record.Offset, maxRecords, maxBytes int,
) (page []model.Record, next record.Offset, err error) {
	stored := log.Contents()
	view := log.transactions()
	if from < stored.Start && view.SkipHidden(from) >= stored.Start {
		stored.Start = from // the reader has missed no record
	}
	if err := cmp.Or(log.RemovalErr(), view.Err(),
		checkOffset(from, stored.Start, log.NextOffset(stored.End))); err != nil {
		return nil, from, err
	}
	end = min(cmp.Or(end, stored.End), view.StableEnd(stored.End))
	if from >= end {
		return nil, from, nil
	}
	c := log.Open(from)
	defer c.Close()
	err = c.Load(wal.ReadLimits{Bytes: maxBytes, Records: maxRecords, To: end})
	if errors.Is(err, ErrNoRecord) {
		return nil, from, nil // a failed sync has hidden the records meanwhile
	}
	if err != nil {
		return nil, from, trimmedToCursorError(from, err)
	}
	page = c.copyRecords(make([]model.Record, 0, min(c.Offset()-from, record.Offset(maxRecords))))
	if len(page) == 0 {
		return nil, c.Offset(), nil
	}
	page[0].LoadedBytes = max(c.loadedBytes, c.hiddenBytes)
	next = page[len(page)-1].Offset + 1
	if next == c.loaded[len(c.loaded)-1].End() {
		c.skipKnownHidden(end)
		next = c.Offset()
	}
	// A lookup of one record is rarely continued, and must not evict the readers of scans.
	if maxRecords > 1 && end > from+1 && next < stored.End {
		c.Suspend()
	}
	return page, next, nil
}

// NewestRange selects the next page for a reader that goes backward through [from, end). The range [start, stop) has
// at most maxRecords records, which must be positive, and [stop, end) has none.
// The cost does not depend on the number of removed offsets. It blocks like Read and has the errors of ReadError.
// It leaves trimmed offsets to the following Read.
func (log Log) NewestRange(from, end record.Offset, maxRecords int) (start, stop record.Offset, err error) {
	if view := log.transactions(); view != nil {
		reachesEnd := func(i int) bool { return view.SkipHidden(from+record.Offset(i)) >= end }
		end = from + record.Offset(sort.Search(int(end-from), reachesEnd))
	}
	start = end - min(record.Offset(maxRecords), end-from)
	if log.History == nil {
		return start, end, nil
	}
	bounds := log.HistoryBounds()
	if bounds.IsTiered && end > bounds.LiveStart { // The local records must not wait for the object store.
		return max(start, bounds.LiveStart), end, nil
	}
	if !bounds.Exists || bounds.IsTiered || end <= bounds.Start {
		return start, end, nil
	}
	if end > bounds.End {
		return max(start, bounds.End), end, nil
	}
	release := log.Acquire(Small)
	defer release()
	bounds, d, err := log.Directory()
	if err != nil {
		return 0, 0, err
	}
	from = min(max(from, bounds.Start), end)
	i := sort.Search(len(d.Chunks), func(i int) bool { return d.Chunks[i].From >= end }) - 1
	if i < 0 || d.Chunks[i].To <= from {
		return from, from, nil
	}
	c := log.Open(from)
	defer c.Close()
	runs, _, err := c.LoadChunk(d.Chunks[i])
	if _, isReplaced := errors.AsType[*wal.TrimmedError](err); isReplaced {
		return start, end, nil
	}
	if err != nil {
		return 0, 0, err
	}
	start, stop = newestOfRuns(runs, end, record.Offset(maxRecords))
	c.Suspend()
	return max(start, from), max(stop, from), nil
}

// newestOfRuns returns the shortest range with the last count records of runs that are below end.
func newestOfRuns(runs []history.Run, end, count record.Offset) (start, stop record.Offset) {
	for _, r := range slices.Backward(runs) {
		if r.Base >= end || count == 0 {
			continue
		}
		to := min(r.End(), end)
		start = to - min(count, to-r.Base)
		stop = max(stop, to)
		count -= to - start
	}
	return start, stop
}

// readRing implements Read for an in-memory shard. It only retains the frames on the loop, and copies the records
// on the calling goroutine.
func (log Log) readRing(from, end record.Offset, maxRecords, maxBytes int) ([]model.Record, record.Offset, error) {
	var frames []*fanout.Frame
	var start, visible record.Offset
	err := log.Scheduler.runOnLoop(func() {
		start, visible = log.Bounds()
		// A read at the end seals the open frame, whose records may already be acknowledged.
		fanout.ReleaseAll(log.ReadFrames(nil, visible, 1, 0))
		frames = log.ReadFrames(nil, from, maxRecords, maxBytes)
	})
	defer fanout.ReleaseAll(frames)
	if err := cmp.Or(err, checkOffset(from, start, visible)); err != nil {
		return nil, from, err
	}
	c := OpenFrames(frames, from, min(cmp.Or(end, visible), visible, from+record.Offset(maxRecords)))
	page := c.copyRecords(nil)
	return page, from + record.Offset(len(page)), nil
}

// checkOffset returns a *fanout.CursorError unless from is in [start, end].
func checkOffset(from, start, end record.Offset) error {
	switch {
	case from < start:
		return &fanout.CursorError{Reason: record.CursorTooOld, Requested: from, Available: start}
	case from > end:
		return &fanout.CursorError{Reason: record.CursorInFuture, Requested: from, Available: end}
	}
	return nil
}

// copyRecords appends copies of the cursor's records to page. Each record repeats the key of its batch when the
// page is encoded, so the page ends before these keys exceed MaxPageBytes, but not before its first record.
func (c *Cursor) copyRecords(page []model.Record) []model.Record {
	keyBytes := 0
	for b := range c.Batches {
		first := len(page)
		b.Records = slices.Clone(b.Records)
		page = b.AppendTo(page)
		for i := first; i < len(page); i++ {
			keyBytes += len(page[i].Key)
			if keyBytes > MaxPageBytes {
				return page[:max(i, 1)]
			}
		}
	}
	return page
}
