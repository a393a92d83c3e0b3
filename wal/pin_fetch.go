package wal

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
)

// A locatedRange is a snapshot slot, or the first part of a range of records, with a reference to its segment.
type locatedRange struct {
	MissingRange
	seg    *segment
	slotAt batchLocation
}

// Fetch reads pinned data and renews the lease. Its result has the encoding and the limit of Lane.FetchOffCore, and is
// nil only without ranges. Each range is served from its beginning, and the oldest segment has priority. The ranges
// must be disjoint and not empty. Fetch blocks on disk I/O.
//
// Unlike Lane.FetchOffCore, it skips nothing. It returns the errors of Renew, ErrPinRevoked, a *CorruptionError, an
// I/O error, or an error for a range that is not pinned.
func (p *Pin) Fetch(ranges []MissingRange) ([]byte, error) { return p.FetchInto(nil, ranges) }

// FetchInto is like Fetch, but overwrites buffer and returns it if its capacity suffices.
func (p *Pin) FetchInto(buffer []byte, ranges []MissingRange) ([]byte, error) {
	located, err := p.locateAll(ranges)
	defer func() {
		for _, r := range located {
			r.seg.release()
		}
	}()
	if err != nil || len(located) == 0 {
		return nil, err
	}
	slices.SortStableFunc(located, func(a, b locatedRange) int { return cmp.Compare(a.seg.logOrder(), b.seg.logOrder()) })
	f := pooledFetches.Get().(*pinnedFetch)
	f.lane = p.lane
	defer f.recycle()
	for rest := located; len(rest) > 0 && !f.isFull(); {
		n := 1
		for n < len(rest) && rest[n].seg == rest[0].seg {
			n++
		}
		if err := f.readSegment(rest[0].seg, rest[:n]); err != nil {
			return nil, err
		}
		rest = rest[n:]
	}
	return appendPackedBatches(buffer[:0], f.result.directory, f.result.body), nil
}

// locateAll locates the beginning of each range. The caller must release the segments, even after an error.
func (p *Pin) locateAll(ranges []MissingRange) ([]locatedRange, error) {
	p.lane.pins.mu.Lock()
	defer p.lane.pins.mu.Unlock()
	if err := p.renewLocked(); err != nil {
		return nil, err
	}
	located := make([]locatedRange, 0, len(ranges))
	for _, k := range ranges {
		r, err := p.locate(k)
		if err != nil {
			return located, err
		}
		located = append(located, r)
	}
	return located, nil
}

// locate acquires the segment in which k begins. The caller holds pinSet.mu.
func (p *Pin) locate(k MissingRange) (locatedRange, error) {
	s := p.shards[k.Shard]
	if s == nil || !s.includes(k) {
		return locatedRange{}, fmt.Errorf("wal: fetch %s: the pin does not include it", k.describe())
	}
	pinned := s.locate(k)
	if p.segments[pinned.seg] {
		pinned.seg.acquire()
		return pinned, nil
	}

	// A defragmentation may have moved the data out of a revoked segment, or a backfill may have supplied it.
	x := p.lane.idx
	x.mu.RLock()
	defer x.mu.RUnlock()
	if current := x.shards[k.Shard]; current != nil {
		live := current.locate(k)
		if live.seg != nil && (pinned.seg == nil || live.slotAt.crc == pinned.slotAt.crc) {
			live.seg.acquire()
			return live, nil
		}
	}
	if pinned.seg != nil {
		return locatedRange{}, fmt.Errorf("fetch %s: %w", k.describe(), ErrPinRevoked)
	}
	return locatedRange{}, &CorruptionError{Shard: k.Shard, From: k.From, To: max(k.From, pinned.To),
		Reason: "this replica lacks " + pinned.describe()}
}

// describe names k in an error message.
func (k MissingRange) describe() string {
	if k.Slot != 0 {
		return fmt.Sprintf("version %d of snapshot slot %d of shard %d", k.From, k.Slot, k.Shard)
	}
	return fmt.Sprintf("the range [%d, %d) of shard %d", k.From, k.To, k.Shard)
}

// includes reports whether k is one of the shard's slots, or a part of its offsets.
func (s *shardIndex) includes(k MissingRange) bool {
	if k.Slot != 0 {
		return s.findSlot(k.Slot, k.From) != nil
	}
	return s.start <= k.From && k.From < k.To && k.To <= s.end
}

// locate returns the first part of k, which has no segment if it is missing. It does not acquire the segment.
func (s *shardIndex) locate(k MissingRange) locatedRange {
	r := locatedRange{MissingRange: k}
	if k.Slot != 0 {
		if at := s.findSlot(k.Slot, k.From); at != nil {
			r.seg = at.seg
			r.slotAt = at.batchLocation
		}
		return r
	}
	switch e, ok := s.extentAtOrAfter(k.From); {
	case ok && e.from <= k.From:
		r.seg = e.seg
		r.To = min(k.To, e.to())
	case ok:
		r.To = min(k.To, e.from)
	}
	return r
}

// A pinnedFetch holds the state of Pin.Fetch.
type pinnedFetch struct {
	lane           *Lane
	bytes, batches int        // chosen so far, in all segments
	refs           []batchRef // chosen in the current segment; the count of a snapshot slot is 0
	buf            batchBuffer
	result         groupBuffer
}

var pooledFetches = sync.Pool{New: func() any { return new(pinnedFetch) }}

// recycle keeps the buffers for another fetch, unless they are unusually large.
func (f *pinnedFetch) recycle() {
	if cap(f.buf.data) > maxPooledBufferBytes {
		return
	}
	f.result.reset(f.lane.opts.MaxGroupBytes)
	f.lane = nil
	f.bytes, f.batches = 0, 0
	pooledFetches.Put(f)
}

func (f *pinnedFetch) isFull() bool {
	return f.bytes >= f.lane.opts.MaxGroupBytes || f.batches == maxGroupBatches
}

// readSegment adds the batches of ranges to the result until it is full. It reads them in the order of the file, so
// that the small batches of different shards share system calls.
func (f *pinnedFetch) readSegment(seg *segment, ranges []locatedRange) error {
	f.refs = f.refs[:0]
	for i := 0; i < len(ranges) && !f.isFull(); i++ {
		if err := f.chooseBatches(ranges[i]); err != nil {
			return err
		}
	}
	slices.SortFunc(f.refs, func(a, b batchRef) int { return cmp.Compare(a.pos, b.pos) })
	f.buf.reset()
	if err := seg.file.withFile(func(file File) error { return f.buf.load(seg, file, f.refs) }); err != nil {
		f.lane.scrubber.markIfUnreadable(seg, err)
		return err
	}
	// After a backfill, the order of the file can differ from the order of the offsets.
	slices.SortFunc(f.buf.batches, func(a, b bufferedBatch) int {
		return cmp.Or(cmp.Compare(a.shard, b.shard), cmp.Compare(a.from, b.from))
	})
	f.result.body = slices.Grow(f.result.body, len(f.buf.data))
	for i := range f.buf.batches {
		at := &f.buf.batches[i]
		var b Batch
		ok, err := f.buf.decodeIfIntact(at, &b)
		if err != nil {
			return err
		}
		if !ok {
			f.reportCorruption(seg, rangeOfBatch(at.batchRef, ranges))
			return at.corruptionError("batch checksum mismatch")
		}
		b.backfilled = false
		f.result.add(&b, OnCommit, 0)
	}
	return nil
}

// chooseBatches adds consecutive batches from the beginning of r to f.refs, and at least one.
func (f *pinnedFetch) chooseBatches(r locatedRange) error {
	if r.Slot != 0 {
		f.choose(batchRef{shard: r.Shard, from: r.From, batchLocation: r.slotAt})
		return nil
	}
	gap := r.MissingRange
	err := f.lane.visitRefs(r.seg, r.Shard, r.From, r.To, func(ref batchRef) bool {
		if ref.from != gap.From {
			gap.To = ref.from
			return false
		}
		f.choose(ref)
		gap.From = ref.to()
		return !f.isFull()
	})
	if err != nil || gap.From > r.From {
		return err
	}
	f.reportCorruption(r.seg, gap)
	return &CorruptionError{Shard: r.Shard, From: gap.From, To: gap.To, Segment: r.seg.name,
		Reason: "the header of their commit group is unreadable"}
}

func (f *pinnedFetch) choose(ref batchRef) {
	f.refs = append(f.refs, ref)
	f.bytes += int(ref.size)
	f.batches++
}

// reportCorruption lets a replica repair k, so that a later pin can read it.
func (f *pinnedFetch) reportCorruption(seg *segment, k MissingRange) {
	if !seg.released.Load() {
		seg.corrupt.Store(true)
		f.lane.rememberCorruptRange(k)
	}
}

// rangeOfBatch returns the slot or the offsets of a batch that was chosen for one of ranges.
func rangeOfBatch(ref batchRef, ranges []locatedRange) MissingRange {
	for _, r := range ranges {
		if r.slotAt == ref.batchLocation {
			return r.MissingRange
		}
	}
	return MissingRange{Shard: ref.shard, From: ref.from, To: ref.to()}
}
