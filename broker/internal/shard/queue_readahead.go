package shard

import (
	"sync"
	"weak"

	"felix/wal/record"
)

// The log reads whole commit groups of up to 1 MiB, but a consumer claims only a few records at a
// time. A claim from a backlog therefore reads readAheadFactor times as many records, up to
// readAheadBytes, and later claims are served from memory.
const (
	readAheadBytes  = 512 << 10
	readAheadFactor = 64
	readAheadPages  = 16 // per shard, because groups read at different offsets
)

// A readAhead caches the pages most recently read for a shard's consumer groups. It holds them by
// weak pointers, so an idle backlog uses no memory. It is safe for concurrent use, but must not be
// used on an event loop.
type readAhead struct {
	mu            sync.Mutex // held during a disk read, whose result the waiters probably need too
	pages         [readAheadPages]weak.Pointer[[]Record]
	nextPageIndex int
}

// readAheadOffCore reads records in [from, to) for their first delivery, through the read-ahead
// cache. The result is shared and must not be modified.
func (s *Shard) readAheadOffCore(from, to record.Offset) ([]Record, error) {
	a := &s.log.readAhead
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, held := range a.pages {
		if page := held.Value(); page != nil && len(slicePage(*page, from, to)) > 0 {
			return slicePage(*page, from, to), nil
		}
	}
	page, _, err := s.readLocal(from, 0, readAheadFactor*int(to-from), readAheadBytes)
	if err != nil { // the error may concern only records beyond the requested range
		page, _, err = s.readLocal(from, to, 0, readAheadBytes)
	}
	a.pages[a.nextPageIndex] = weak.Make(&page)
	a.nextPageIndex = (a.nextPageIndex + 1) % readAheadPages
	return slicePage(page, from, to), err
}

// slicePage returns the records of page in [from, to), or nil if page does not contain from.
func slicePage(page []Record, from, to record.Offset) []Record {
	if len(page) == 0 || from < page[0].Offset || from-page[0].Offset >= record.Offset(len(page)) {
		return nil
	}
	page = page[from-page[0].Offset:]
	return page[:min(record.Offset(len(page)), to-from)]
}
