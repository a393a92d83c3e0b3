package wal

import (
	"cmp"
	"runtime"
	"slices"

	"felix/wal/record"
)

// captureStepItems is the number of shards, extents and slots after which a capture releases the index lock.
const captureStepItems = 256

// A capture copies the committed state of the index as of beginCapture, while the index keeps changing. Each shard is
// copied once: by finishCapture, or else just before its next change. The first holds index.mu for reading and the
// second for writing, so the lock also guards the capture.
type capture struct {
	number   uint64 // see shardIndex.lastCapture
	previous map[uint64]SnapshotShard
	// committedEnds holds the ends of the shards that had uncommitted records.
	committedEnds map[uint64]record.Offset

	// The results become the fields of a Pin.
	snapshot *Snapshot
	shards   map[uint64]*shardIndex
	segments map[*segment]bool
}

// newCapture allocates a capture, so that beginCapture takes little time. It locks x.mu.
func (x *index) newCapture(previous *Snapshot) *capture {
	x.mu.RLock()
	shardCount := len(x.shards)
	x.mu.RUnlock()
	c := &capture{
		committedEnds: map[uint64]record.Offset{},
		snapshot:      &Snapshot{Shards: make([]SnapshotShard, 0, shardCount)},
		shards:        make(map[uint64]*shardIndex, shardCount),
		segments:      map[*segment]bool{},
	}
	if previous != nil {
		c.previous = make(map[uint64]SnapshotShard, len(previous.Shards))
		for _, s := range previous.Shards {
			c.previous[s.ID] = s
		}
	}
	return c
}

// beginCapture fixes the entry at which a capture takes its snapshot. The caller holds x.mu for writing.
func (x *index) beginCapture(c *capture) {
	for _, p := range slices.Backward(x.pendingEntries) {
		for _, prev := range p.prevShardEnds {
			c.committedEnds[prev.shard] = prev.end
		}
	}
	c.snapshot.TermEnds = slices.Clone(x.termEnds)
	c.snapshot.Members = slices.Clone(x.members)
	x.captureCount++
	c.number = x.captureCount
	x.capture = c
}

// finishCapture copies the remaining shards. It locks x.mu for one step at a time.
func (x *index) finishCapture(c *capture) {
	items := 0
	x.mu.RLock()
	for _, s := range x.shards { // a map may change between the steps of an iteration
		items += 1 + c.add(s)
		if items >= captureStepItems {
			items = 0
			x.mu.RUnlock()
			runtime.Gosched()
			x.mu.RLock()
		}
	}
	x.mu.RUnlock()

	x.mu.Lock()
	x.capture = nil
	x.mu.Unlock()
	slices.SortFunc(c.snapshot.Shards, func(a, b SnapshotShard) int { return cmp.Compare(a.ID, b.ID) })
}

// beforeChange must precede every change to the committed offsets or slots of s. The caller holds x.mu for writing.
func (x *index) beforeChange(s *shardIndex) {
	if x.capture != nil {
		x.capture.add(s)
	}
}

// add copies a shard, unless it has been copied or is newer than the capture. It returns the number of extents and
// slots that it has pinned.
func (c *capture) add(s *shardIndex) int {
	if s.lastCapture == c.number {
		return 0
	}
	s.lastCapture = c.number
	end, hasPending := c.committedEnds[s.id]
	t, ok := s.committedSnapshot(end, hasPending)
	if !ok {
		return 0
	}
	c.snapshot.Shards = append(c.snapshot.Shards, t)

	previous := c.previous[s.id]
	var extents []extent
	from := max(t.Start, previous.End)
	if from < t.End {
		extents = slices.Clone(s.overlappingExtents(from, t.End))
	}
	for _, e := range extents {
		c.hold(e.seg)
	}
	var slots []slotLocation
	for _, at := range s.slots {
		if !slices.Contains(previous.Slots, SnapshotSlot{at.slot, at.offset}) {
			slots = append(slots, at)
			c.hold(at.seg)
		}
	}
	if from < t.End || len(slots) > 0 {
		c.shards[s.id] = &shardIndex{start: from, end: t.End, extents: extents, slots: slots}
	}
	return len(extents) + len(slots)
}

// hold acquires seg once. seg is nil for a slot whose value is missing.
func (c *capture) hold(seg *segment) {
	if seg != nil && !c.segments[seg] {
		c.segments[seg] = true
		seg.acquire()
	}
}
