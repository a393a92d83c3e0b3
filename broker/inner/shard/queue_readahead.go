package shard

import (
	"sync"
	"weak"

	"felix/wal/record"
)

// The log reads whole groups, of up to 1 MiB, and a consumer claims a few records at a time. So a claim from a backlog
// reads readAheadFactor times its records, up to readAheadBytes, and the claims behind it find theirs in memory.
const (
	readAheadBytes  = 512 << 10
	readAheadFactor = 64
	readAheadPages  = 16 // of a shard: groups are at different places
)

// A readAhead is the pages that were read last for the groups of a shard. They are held weakly, so a backlog that
// nobody works on costs no memory. Any goroutine but a loop's may use it.
type readAhead struct {
	mu    sync.Mutex // held during a read, which those who wait are likely to want
	pages [readAheadPages]weak.Pointer[[]Record]
	next  int
}

// readAheadOffCore is ReadOffCore for records that are claimed for the first time. The page is shared: nobody writes to
// it.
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
	if err != nil { // perhaps of records behind those that are wanted
		page, _, err = s.readLocal(from, to, 0, readAheadBytes)
	}
	a.pages[a.next], a.next = weak.Make(&page), (a.next+1)%readAheadPages
	return slicePage(page, from, to), err
}

// slicePage returns the records [replayFrom, to) of a page, as far as it has them from the first on.
func slicePage(page []Record, from, to record.Offset) []Record {
	if len(page) == 0 || from < page[0].Offset || from-page[0].Offset >= record.Offset(len(page)) {
		return nil
	}
	page = page[from-page[0].Offset:]
	return page[:min(record.Offset(len(page)), to-from)]
}
