package logread

import (
	"cmp"
	"errors"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"weak"

	"felix/broker/internal/base/model"
	"felix/wal"
	"felix/wal/record"
)

// A consumer claims only a few records at a time. The first delivery of records from a backlog
// therefore reads readAheadFactor times as many, up to readAheadBytes, and later claims are served
// from memory.
const (
	readAheadBytes  = 512 << 10
	readAheadFactor = 64
	readAheadPages  = 16 // per shard, because groups read at different offsets
)

// A ReadAhead caches the pages most recently read for a shard's consumer groups. It holds them by
// weak pointers, so an idle backlog uses no memory. It is safe for concurrent use, but an event loop
// may call only Invalidate.
type ReadAhead struct {
	generation atomic.Uint64 // the number of calls of Invalidate

	mu            sync.Mutex
	pages         [readAheadPages]weak.Pointer[pageRead]
	nextPageIndex int
	reads         []*pageRead // reads in flight; at most one per poll
}

// A pageRead is a disk read of at most to-from records. Polls for the offsets [from, to) wait for it
// instead of reading them again. Polls for other records do not wait.
type pageRead struct {
	from, to   record.Offset
	generation uint64         // ReadAhead.generation before the read
	done       chan struct{}  // closed after page and next are set
	page       []model.Record // all records in [from, next)
	next       record.Offset
}

// covers reports whether the finished read shows if there is a record at offset.
func (read *pageRead) covers(offset record.Offset) bool {
	return read.from <= offset && offset < read.next
}

// Invalidate hides the cached pages and the reads in flight from later calls, because compaction by key may have
// removed some of their records. It does not block.
func (a *ReadAhead) Invalidate() { a.generation.Add(1) }

// Read reads records in [from, to) through the read-ahead cache. The page is shared and must not be modified.
// Otherwise the results are those of Log.TryRead, and it blocks in the same way.
func (a *ReadAhead) Read(log Log, from, to record.Offset) (page []model.Record, next record.Offset, err error) {
	for {
		read, started := a.find(from, to)
		if started {
			read.page, read.next, err = log.readBacklog(from, to, int(read.to-from))
			a.finish(read)
		}
		<-read.done
		if started || read.covers(from) {
			return SliceRecords(read.page, from, to), min(read.next, to), err
		}
	}
}

// readBacklog reads a page that starts with the records [from, to).
func (log Log) readBacklog(from, to record.Offset, maxRecords int) ([]model.Record, record.Offset, error) {
	release := log.Acquire(Backlog)
	defer release()
	page, next, err := log.ReadPage(from, 0, maxRecords, readAheadBytes)
	if err != nil { // the error may concern only records beyond the requested range
		return log.readIntact(from, to, maxRecords)
	}
	return page, next, nil
}

// readIntact reads a page of [from, end) that ends before any corruption.
func (log Log) readIntact(from, end record.Offset, maxRecords int) ([]model.Record, record.Offset, error) {
	page, next, err := log.ReadPage(from, end, maxRecords, readAheadBytes)
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok && corrupt.From > from {
		return log.ReadPage(from, corrupt.From, maxRecords, readAheadBytes)
	}
	return page, next, err
}

// Scan reads a page of [from, end) that ends before any corruption, and caches it for the deliveries that will
// follow. It fails unless it advances. The caller must have a turn. Otherwise it is like Read.
func (a *ReadAhead) Scan(
	log Log, from, end record.Offset, maxRecords int,
) (page []model.Record, next record.Offset, err error) {
	read := a.newRead(from, end)
	read.page, read.next, err = log.readIntact(from, end, maxRecords)
	if !read.covers(from) {
		return nil, from, cmp.Or(err, ErrNoRecord)
	}
	a.finish(read)
	return read.page, read.next, nil
}

func (a *ReadAhead) newRead(from, to record.Offset) *pageRead {
	return &pageRead{from: from, to: to, generation: a.generation.Load(), done: make(chan struct{})}
}

// find returns a cached read that covers from, or else a read that is expected to cover it. If started is
// true, the read is new, and the caller must perform it and call finish.
func (a *ReadAhead) find(from, to record.Offset) (read *pageRead, started bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	generation := a.generation.Load()
	for _, held := range a.pages {
		if read := held.Value(); read != nil && read.generation == generation && read.covers(from) {
			return read, false
		}
	}
	for _, read := range a.reads {
		if read.generation == generation && read.from <= from && from < read.to {
			return read, false
		}
	}
	read = a.newRead(from, from+min(readAheadFactor*(to-from), MaxPageRecords))
	a.reads = append(a.reads, read)
	return read, true
}

// finish caches the result of read and wakes the polls that wait for it.
func (a *ReadAhead) finish(read *pageRead) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.reads = slices.DeleteFunc(a.reads, func(other *pageRead) bool { return other == read })
	a.pages[a.nextPageIndex] = weak.Make(read)
	a.nextPageIndex = (a.nextPageIndex + 1) % readAheadPages
	close(read.done)
}

// SliceRecords returns the part of a page that is in [from, to).
func SliceRecords(page []model.Record, from, to record.Offset) []model.Record {
	page = page[sort.Search(len(page), func(i int) bool { return page[i].Offset >= from }):]
	return page[:sort.Search(len(page), func(i int) bool { return page[i].Offset >= to })]
}
