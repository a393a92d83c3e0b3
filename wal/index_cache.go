package wal

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"felix/wal/record"
)

// An indexCache tracks the sealed segments whose sparse index is in memory, for LRU eviction.
type indexCache struct {
	mu             sync.Mutex
	loadedSegments []*segment
	accessCounter  atomic.Int64
}

// sealedIndexEntry returns the sparse index entry at which a scan of the sealed segment s for the
// given offset starts.
func (l *Lane) sealedIndexEntry(s *segment, shard uint64, at record.Offset) (indexEntry, error) {
	entries, err := l.sealedIndexEntries(s, shard, at)
	e, _ := findIndexEntry(entries, at)
	return e, err
}

// sealedIndexEntries returns the sparse index of the run that contains the given offset in the
// sealed segment s. The first entry is at or before that offset. It may block on disk I/O to load
// the index.
func (l *Lane) sealedIndexEntries(s *segment, shard uint64, at record.Offset) ([]indexEntry, error) {
	ix, err := l.loadIndex(s)
	if err != nil {
		return nil, err
	}
	ix.lastUsed.Store(l.indexCache.accessCounter.Add(1))
	for _, r := range ix.runs[shard] {
		if r.from <= at && at < r.to && len(r.sparseIndex) > 0 && r.sparseIndex[0].offset <= at {
			return r.sparseIndex, nil
		}
	}
	return nil, &CorruptionError{Shard: shard, From: at, To: at + 1, Segment: s.name,
		Reason: "offset not found in the segment's index"}
}

// loadIndex returns the sparse index of a sealed segment. On a cache miss it reads the footer, or
// scans the segment if the footer is unreadable.
func (l *Lane) loadIndex(s *segment) (*segmentIndex, error) {
	if ix := s.cachedIndex.Load(); ix != nil {
		return ix, nil
	}
	s.indexLoadMu.Lock()
	defer s.indexLoadMu.Unlock()
	if ix := s.cachedIndex.Load(); ix != nil {
		return ix, nil
	}
	size, err := s.file.Size()
	if err != nil {
		return nil, fmt.Errorf("wal: size of %s: %w", s.name, err)
	}
	ix := &segmentIndex{runs: map[uint64][]indexedRun{}}
	runs, g, ok := readFooter(s.file, &s.segmentHeader, size)
	if ok {
		ok = ix.loadFooter(runs, g)
	}
	if !ok {
		ix, err = l.rebuildIndex(s)
		if err != nil {
			return nil, err
		}
		l.opts.Log(fmt.Sprintf("lane %d: the footer of %s is unreadable; its index was rebuilt by scanning the segment",
			l.opts.Lane, s.name))
	}
	s.cachedIndex.Store(ix)
	l.indexCache.add(s, l.opts.IndexCacheSegments)
	return ix, nil
}

// loadFooter fills ix from runs and the index batch of the footer group g. It returns false if they
// are corrupt or inconsistent.
func (ix *segmentIndex) loadFooter(runs []offsetRun, g *scannedGroup) bool {
	var entries []indexEntry
	err := g.forEachBatch(func(_ int, b *Batch, _ uint32) (err error) {
		if b.Kind == kindIndex {
			entries, err = parseIndexEntries(b.Records)
		}
		return err
	}, func(int) error { return errBadMetadata })
	if err != nil {
		return false
	}
	for _, r := range runs {
		if int(r.indexEntryCount) > len(entries) {
			return false
		}
		ix.runs[r.shard] = append(ix.runs[r.shard], indexedRun{r, entries[:r.indexEntryCount:r.indexEntryCount]})
		entries = entries[r.indexEntryCount:]
	}
	return len(entries) == 0
}

// rebuildIndex builds a sparse index by scanning a segment. Each batch becomes a separate run,
// newest first, so that a lookup finds the replacement of a truncated batch before the truncated
// batch.
func (l *Lane) rebuildIndex(s *segment) (*segmentIndex, error) {
	sc, err := s.newScanner()
	if err != nil {
		return nil, err
	}
	ix := &segmentIndex{runs: map[uint64][]indexedRun{}}
	for pos := int64(segmentDataStart); ; {
		g, err := sc.next(pos)
		if err != nil {
			return nil, fmt.Errorf("wal: read %s: %w", s.name, err)
		}
		if g == nil {
			break
		}
		pos = g.pos + g.diskLen()
		for i := range g.directory {
			if e := &g.directory[i]; e.kind.hasOffsets() {
				entry := indexEntry{offset: e.baseOffset, timeMicros: g.writtenMicros,
					groupBlock: uint32(g.pos / blockSize)}
				ix.runs[e.shard] = append(ix.runs[e.shard],
					indexedRun{offsetRun{shard: e.shard, from: e.baseOffset, to: e.end()}, []indexEntry{entry}})
			}
		}
	}
	for _, runs := range ix.runs {
		slices.Reverse(runs)
	}
	return ix, nil
}

// add records that the index of s is loaded, and evicts the least recently used indexes in excess
// of limit.
func (c *indexCache) add(s *segment, limit int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.loadedSegments = append(c.loadedSegments, s)
	for len(c.loadedSegments) > limit {
		oldest := 0
		for i, o := range c.loadedSegments {
			if a, b := o.cachedIndex.Load(), c.loadedSegments[oldest].cachedIndex.Load(); o != s &&
				(a == nil || b != nil && a.lastUsed.Load() < b.lastUsed.Load()) {
				oldest = i
			}
		}
		c.loadedSegments[oldest].cachedIndex.Store(nil)
		c.loadedSegments = slices.Delete(c.loadedSegments, oldest, oldest+1)
	}
}
