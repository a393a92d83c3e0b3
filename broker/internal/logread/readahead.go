package logread

import (
	"cmp"
	"errors"
	"slices"
	"sync"
	"weak"

	"felix/broker/internal/model"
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
// weak pointers, so an idle backlog uses no memory. It is safe for concurrent use, but must not be
// used on an event loop.
type ReadAhead struct {
	mu            sync.Mutex
	pages         [readAheadPages]weak.Pointer[[]model.Record]
	nextPageIndex int
	reads         []*pageRead // reads in flight; at most one per poll
}

// A pageRead is a disk read of at most the records [from, to). Polls for these records wait for it
// instead of reading them again. Polls for other records do not wait.
type pageRead struct {
	from, to record.Offset
	done     chan struct{} // closed after page is set
	page     []model.Record
}

// Read reads records in [from, to) for their first delivery, through the read-ahead
// cache. The result is shared and must not be modified. It blocks and fails like Log.Read.
func (a *ReadAhead) Read(log Log, from, to record.Offset) ([]model.Record, error) {
	for {
		cached, read, started := a.find(from, to)
		if len(cached) > 0 {
			return cached, nil
		}
		if started {
			page, err := log.readBacklog(from, to, read.to)
			a.finish(read, page)
			return slicePage(page, from, to), err
		}
		<-read.done
		if records := slicePage(read.page, from, to); len(records) > 0 {
			return records, nil
		}
	}
}

// readBacklog reads a page that starts with the records [from, to) and ends before limit.
func (log Log) readBacklog(from, to, limit record.Offset) ([]model.Record, error) {
	release := log.Acquire(Backlog)
	defer release()
	page, _, err := log.ReadPage(from, 0, int(limit-from), readAheadBytes)
	if err != nil { // the error may concern only records beyond the requested range
		page, _, err = log.ReadPage(from, to, int(to-from), readAheadBytes)
	}
	return page, err
}

// Scan reads a page of [from, end) that ends before any corruption, and caches it for the deliveries that will
// follow. The caller must have a turn. Otherwise it is like Read.
func (a *ReadAhead) Scan(log Log, from, end record.Offset, maxRecords int) ([]model.Record, error) {
	page, _, err := log.ReadPage(from, end, maxRecords, readAheadBytes)
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok && corrupt.From > from {
		page, _, err = log.ReadPage(from, corrupt.From, maxRecords, readAheadBytes)
	}
	if len(page) == 0 {
		return nil, cmp.Or(err, ErrNoRecord)
	}
	a.finish(&pageRead{done: make(chan struct{})}, page)
	return page, nil
}

// find returns the cached records of [from, to), or else a read that covers from. If started is
// true, the read is new, and the caller must perform it and call finish.
func (a *ReadAhead) find(from, to record.Offset) (cached []model.Record, read *pageRead, started bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, held := range a.pages {
		if page := held.Value(); page != nil && len(slicePage(*page, from, to)) > 0 {
			return slicePage(*page, from, to), nil, false
		}
	}
	for _, read := range a.reads {
		if read.from <= from && from < read.to {
			return nil, read, false
		}
	}
	read = &pageRead{from: from, to: from + min(readAheadFactor*(to-from), MaxPageRecords), done: make(chan struct{})}
	a.reads = append(a.reads, read)
	return nil, read, true
}

// finish caches the result of read and wakes the polls that wait for it.
func (a *ReadAhead) finish(read *pageRead, page []model.Record) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.reads = slices.DeleteFunc(a.reads, func(other *pageRead) bool { return other == read })
	a.pages[a.nextPageIndex] = weak.Make(&page)
	a.nextPageIndex = (a.nextPageIndex + 1) % readAheadPages
	read.page = page
	close(read.done)
}

// slicePage returns the records of page in [from, to), or nil if page does not contain from.
func slicePage(page []model.Record, from, to record.Offset) []model.Record {
	if len(page) == 0 || from < page[0].Offset || from-page[0].Offset >= record.Offset(len(page)) {
		return nil
	}
	page = page[from-page[0].Offset:]
	return page[:min(record.Offset(len(page)), to-from)]
}
