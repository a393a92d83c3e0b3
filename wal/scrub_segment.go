package wal

import (
	"errors"
	"maps"
	"slices"
	"sort"
	"time"

	"felix/wal/record"
)

const (
	// While a replica's list of corrupt ranges is full, the scrubber waits for the repair for at most
	// maxRepairWait. It then leaves the rest of the segment to defragmentation and to the next pass.
	maxRepairWait      = 10 * time.Second
	repairPollInterval = 100 * time.Millisecond
)

var errTooMuchCorruption = errors.New("wal: the list of corrupt ranges is full")

// A byteRange is the part [from, to) of a file.
type byteRange struct{ from, to int64 }

// A segmentCheck is the scrubber's verification of one segment.
type segmentCheck struct {
	*scrubFile
	lane      *Lane
	badRanges []byteRange // parts of the file that failed the scan; sorted and disjoint
}

// verifySegment scans seg. If it is corrupt, verifySegment reports the affected live data and has the
// segment defragmented. The caller holds a reference to seg.
func (c *scrubber) verifySegment(seg *segment) error {
	l := c.lane
	file, err := c.openFile(seg)
	if err != nil {
		return err
	}
	defer file.close()
	check := segmentCheck{scrubFile: file, lane: l}
	if err := check.scan(); err != nil {
		return err
	}
	if len(check.badRanges) == 0 {
		// An earlier failure was temporary, or the file has been restored.
		seg.failedScrub = false
		l.idx.forgetCorruptionIn(seg)
		if seg.uncopyableBytes.Swap(0) != 0 {
			l.requestReclaim()
		}
		return nil
	}
	if !seg.failedScrub {
		c.updateStats(func(s *ScrubStats) { s.CorruptSegments++ })
	}
	c.logOnce(&seg.failedScrub, "the scrubber found corruption in %s from byte %d; the intact data will be "+
		"copied to a new file; check the disk, and run `felix doctor`", seg.name, check.badRanges[0].from)
	seg.corrupt.Store(true)
	err = check.reportLiveData()
	seg.purgeRequested.Store(true)
	l.requestReclaim()
	if errors.Is(err, errTooMuchCorruption) {
		return nil
	}
	return err
}

// scan verifies the headers, the groups that have been written so far, and the seal. It fills badRanges.
func (c *segmentCheck) scan() error {
	seg := c.seg
	c.lane.idx.mu.RLock()
	end, sealed := seg.writePos, seg.sealed
	c.lane.idx.mu.RUnlock()

	if h, invalidCount, _ := readSegmentHeader(c); invalidCount > 0 || h.salt != seg.salt {
		c.addBadRange(0, segmentDataStart)
	}
	sc := newScanner(c, &seg.segmentHeader, end)
	var previous byteRange // of the group with lastSequence
	var lastSequence uint64
	for pos := int64(segmentDataStart); pos < end; pos = previous.to {
		g, err := sc.next(pos)
		if err != nil {
			return err
		}
		if g == nil {
			c.addBadRange(pos, end)
			break
		}
		group := byteRange{g.pos, g.pos + g.diskLen()}
		if g.skippedBytes > 0 || g.corruptBatchCount > 0 || c.hasLostBlock(group) {
			c.addBadRange(pos, group.to)
		}
		if lastSequence != 0 && g.sequence != lastSequence+1 {
			c.addBadRange(previous.from, group.to) // either group may have been written to the wrong place
		}
		previous, lastSequence = group, g.sequence
	}
	if sealed {
		if _, _, ok := readFooter(c, &seg.segmentHeader, c.size); !ok {
			c.addBadRange(end, seg.size)
		}
	}
	return c.err
}

// addBadRange appends a range to badRanges, and merges it with the ranges that it touches.
func (c *segmentCheck) addBadRange(from, to int64) {
	for n := len(c.badRanges); n > 0 && c.badRanges[n-1].to >= from; n-- {
		from = min(from, c.badRanges[n-1].from)
		c.badRanges = c.badRanges[:n-1]
	}
	c.badRanges = append(c.badRanges, byteRange{from, to})
}

// isIntact reports whether a batch can still be read. A batch in a bad range is read again, because the
// corruption may be elsewhere in its group. The result is meaningless once c.err is set.
func (c *segmentCheck) isIntact(at batchLocation) bool {
	batch := byteRange{int64(at.pos), at.end()}
	i := sort.Search(len(c.badRanges), func(i int) bool { return c.badRanges[i].to > batch.from })
	if i == len(c.badRanges) || c.badRanges[i].from >= batch.to {
		return true
	}
	if c.hasLostBlock(batch) {
		return false
	}
	data := make([]byte, at.size)
	_, err := c.ReadAt(data, batch.from)
	return err == nil && checksum(data) == at.crc
}

// reportLiveData adds the segment's corrupt records and snapshot slots to the lane's corrupt ranges. It holds
// the index lock for one shard at a time.
func (c *segmentCheck) reportLiveData() error {
	x := c.lane.idx
	x.mu.RLock()
	shards := slices.Collect(maps.Keys(x.shards))
	x.mu.RUnlock()
	slices.Sort(shards)
	for _, shard := range shards {
		for _, live := range x.liveRangesIn(c.seg, shard) {
			check := c.checkRecords
			if live.Slot != 0 {
				check = c.checkSlot
			}
			if err := check(live); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c *segmentCheck) checkSlot(live MissingRange) error {
	x := c.lane.idx
	var at slotLocation
	x.mu.RLock()
	if s := x.shards[live.Shard]; s != nil && s.findSlot(live.Slot, live.From) != nil {
		at = *s.slot(live.Slot)
	}
	x.mu.RUnlock()
	if at.seg != c.seg || c.isIntact(at.batchLocation) {
		return nil
	}
	return c.report(live)
}

// checkRecords reports the committed offsets of live that no intact batch holds. Uncommitted records cannot
// be fetched yet; the defragmentation of the segment reports them after their commit.
func (c *segmentCheck) checkRecords(live MissingRange) error {
	_, committedEnd, _ := c.lane.RangeOffCore(live.Shard)
	end := min(live.To, committedEnd)
	if live.From >= end {
		return nil
	}
	var refs []batchRef
	err := c.lane.visitRefs(c.seg, live.Shard, live.From, end, func(ref batchRef) bool {
		refs = append(refs, ref)
		return true
	})
	// If neither the index nor the segment can be read, no reader finds the remaining batches either.
	if err != nil && !isBadSector(err) && c.file != nil {
		return err
	}
	next := live.From
	reportUpTo := func(to record.Offset) error {
		if next >= to {
			return nil
		}
		return c.report(MissingRange{Shard: live.Shard, From: next, To: to})
	}
	for _, ref := range refs {
		if !c.isIntact(ref.batchLocation) {
			continue
		}
		if err := reportUpTo(ref.from); err != nil {
			return err
		}
		next = ref.to()
	}
	return reportUpTo(end)
}

// report adds found to the lane's corrupt ranges.
func (c *segmentCheck) report(found MissingRange) error {
	if c.err != nil {
		return c.err
	}
	l := c.lane
	for waited := time.Duration(0); !l.addCorruptRange(corruptRange{found, c.seg}); waited += repairPollInterval {
		if !l.replicated.Load() || waited >= maxRepairWait {
			return errTooMuchCorruption
		}
		if err := sleepUnlessStopped(repairPollInterval, l.stop); err != nil {
			return err
		}
	}
	return nil
}

// forgetCorruptionIn removes the scrubber's findings in seg from the corrupt ranges. It locks x.mu.
func (x *index) forgetCorruptionIn(seg *segment) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.corruptRanges = slices.DeleteFunc(x.corruptRanges, func(k corruptRange) bool { return k.seg == seg })
}

// A ScrubFinding is live data that the scrubber has found to be corrupt.
type ScrubFinding struct {
	MissingRange
	Segment string // file name
}

// ScrubFindingsOffCore returns the scrubber's findings that have not been repaired, trimmed or deleted since.
// It does not access the disk.
func (l *Lane) ScrubFindingsOffCore() (findings []ScrubFinding) {
	x := l.idx
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, k := range x.corruptRanges {
		if k.seg != nil && !x.isObsolete(k) {
			findings = append(findings, ScrubFinding{k.MissingRange, k.seg.name})
		}
	}
	return findings
}
