package fanout

import (
	"fmt"
	"math"
	"slices"
	"sort"

	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// A Ring is a shard's replay buffer: the most recent frames, stored in slabs, oldest first. It
// belongs to the shard's loop. Call Init before use. It holds no memory until the first append.
//
//	slabs[0]              slabs[1]            slabs[len-1]
//	.  .  F  F  F  F      F  F  F  F  F       F  F  F  o
//	      firstFrameIndex: start                       openFrame: [sealedEnd, tail)
//
// Invariants: start <= offeredEnd <= sealedEnd <= tail. The frames have contiguous offsets.
// openFrame is the last frame of the last slab, and it is nil exactly when sealedEnd == tail.
type Ring struct {
	coreState       *CoreState
	topic           *Topic      // the topic whose blocking subscriptions prevent eviction; may be nil
	tenant          *flow.Meter // see SetOwner
	subscribers     *Topic      // see SetOwner
	slabs           []*slab
	firstFrameIndex int    // index in slabs[0] of the oldest retained frame
	openFrame       *Frame // receives the next batch; sealed at the end of the pass
	nextSizeClass   int    // size class of the next slab
	isLogAppendTime bool   // see SetLogAppendTime

	start, offeredEnd, sealedEnd, tail record.Offset

	memoryBytes  int64 // bytes of all slabs
	encodedBytes int64 // bytes of the retained sealed frames

	maxEncodedBytes int64 // retention limit for encodedBytes
	maxAgeMicros    int64 // retention limit for the age of a frame
}

// Init prepares an empty ring whose first record will have the offset next. topic is the shard's
// topic and may be nil. The ring keeps the arguments of SetOwner and SetLogAppendTime.
func (r *Ring) Init(local *CoreState, topic *Topic, next record.Offset) {
	*r = Ring{
		coreState: local, topic: topic, tenant: r.tenant, subscribers: r.subscribers,
		start: next, offeredEnd: next, sealedEnd: next, tail: next,
		maxEncodedBytes: math.MaxInt64, maxAgeMicros: math.MaxInt64, isLogAppendTime: r.isLogAppendTime,
	}
}

// SetOwner sets the tenant that is charged for the ring's frames, and the topic to which they are
// offered. It must be called before the first append.
func (r *Ring) SetOwner(tenant *flow.Meter, subscribers *Topic) {
	r.tenant, r.subscribers = tenant, subscribers
	if subscribers != nil {
		subscribers.tenant = tenant
	}
}

// SetRetention limits the encoded bytes and the age of the records, in addition to Limits. Zero
// means no limit. The next call to Trim applies the new limits.
func (r *Ring) SetRetention(maxBytes, maxAgeMicros int64) {
	r.maxEncodedBytes, r.maxAgeMicros = maxBytes, maxAgeMicros
	if maxBytes == 0 {
		r.maxEncodedBytes = math.MaxInt64
	}
	if maxAgeMicros == 0 {
		r.maxAgeMicros = math.MaxInt64
	}
}

// Start returns the oldest retained offset, or the tail if the ring is empty.
func (r *Ring) Start() record.Offset { return r.start }

// Tail returns the offset of the next record.
func (r *Ring) Tail() record.Offset { return r.tail }

// SealedEnd returns the offset after the last sealed record. ReadFrames cannot return later records
// until Seal is called.
func (r *Ring) SealedEnd() record.Offset { return r.sealedEnd }

// MemoryBytes returns the total size of the ring's slabs in bytes.
func (r *Ring) MemoryBytes() int64 { return r.memoryBytes }

// MeanRecordBytes returns the mean size of the retained sealed records, including frame headers. It
// returns 0 if there are none.
func (r *Ring) MeanRecordBytes() int64 {
	if r.sealedEnd == r.start {
		return 0
	}
	return r.encodedBytes / int64(r.sealedEnd-r.start)
}

// SizeAndTimeRange seals the open frame. It returns the encoded size of the retained frames and the append
// times of the oldest and newest frame in Unix microseconds.
func (r *Ring) SizeAndTimeRange() (bytes, first, last int64) {
	r.Seal()
	if r.start == r.tail {
		return 0, 0, 0
	}
	s := r.slabs[len(r.slabs)-1]
	return r.encodedBytes, r.slabs[0].frames[r.firstFrameIndex].AppendMicros, s.frames[s.frameCount-1].AppendMicros
}

// SealIfOlder seals the open frame unless it was begun in the millisecond of nowMicros. A frame has one append time,
// and Kafka clients must get the same timestamps from the ring as from the log.
func (r *Ring) SealIfOlder(nowMicros int64) {
	if f := r.openFrame; f != nil && f.AppendMicros/1000 != nowMicros/1000 {
		r.Seal()
	}
}

// NeedsNewSlab reports whether appending the batch would start a new slab. If so, the caller should
// first offer the sealed frames to the subscriptions, so that Trim can evict them.
func (r *Ring) NeedsNewSlab(records []byte, count uint32, publisher string, attributed bool) bool {
	if r.extendableFrame(len(records), count, publisher, attributed) != nil {
		return false
	}
	return r.slabWithSpace(frameSize(len(records), publisher)) == nil
}

// extendableFrame returns the open frame if the batch can be added to it, and nil otherwise.
func (r *Ring) extendableFrame(size int, count uint32, publisher string, attributed bool) *Frame {
	f := r.openFrame
	if f == nil || uint64(f.RecordCount)+uint64(count) > uint64(r.coreState.limits.FrameRecords) ||
		f.Size()-wire.EventsHeadBytes+size > r.coreState.limits.FrameBytes || f.slab.freeBytes() < size ||
		string(f.Publisher()) != publisher || f.HasAttributes() != attributed {
		return nil
	}
	return f
}

// slabWithSpace returns the last slab if it has space for a frame of size bytes, and nil otherwise.
func (r *Ring) slabWithSpace(size int) *slab {
	if len(r.slabs) == 0 {
		return nil
	}
	s := r.slabs[len(r.slabs)-1]
	if s.frameCount == len(s.frames) || s.freeBytes() < size || s.isLogAppendTime != r.isLogAppendTime {
		return nil
	}
	return s
}

// maxFrameRecords limits the records of a frame. A reader walks a frame from its start to find a record, for
// example for each claim of a consumer group. That takes about 0.2 ms at this limit, but would take over 10 ms
// for the four million empty records that fit a batch.
const maxFrameRecords = 1 << 16

// Append copies a batch of count records, at least one, into one frame per maxFrameRecords and returns the offset
// of its first record. It does not retain the records slice. publisher may be empty and has at most
// wire.MaxPublisherBytes bytes. attributed means that every record starts with its attributes.
// Batches share a frame only if they agree in publisher, attributed and the millisecond of nowMicros.
func (r *Ring) Append(records []byte, count uint32, nowMicros int64, publisher string, attributed bool) record.Offset {
	base := r.tail
	for ; count > maxFrameRecords; count -= maxFrameRecords {
		size, _ := record.Check(records, maxFrameRecords) // the caller has validated the records
		r.Append(records[:size], maxFrameRecords, nowMicros, publisher, attributed)
		records = records[size:]
	}
	r.SealIfOlder(nowMicros)
	f := r.extendableFrame(len(records), count, publisher, attributed)
	if f == nil {
		f = r.beginFrame(frameSize(len(records), publisher), nowMicros, publisher, attributed)
	}
	f.slab.extendFrame(f, records, count)
	r.tail += record.Offset(count)
	return base
}

// beginFrame seals the open frame, and opens a new frame in a slab that has size free bytes.
func (r *Ring) beginFrame(size int, nowMicros int64, publisher string, attributed bool) *Frame {
	r.Seal()
	s := r.slabWithSpace(size)
	if s == nil {
		s = r.startSlab(size, nowMicros)
	}
	r.openFrame = s.beginFrame(r.tail, nowMicros, publisher, attributed)
	return r.openFrame
}

// startSlab starts a new slab.
func (r *Ring) startSlab(needBytes int, nowMicros int64) *slab {
	c := r.coreState
	s := c.slabs.getFor(c, r.nextSizeClass, needBytes, r.tenant)
	s.moveCharge(flow.MemoryDeliveries, flow.MemoryReplayRings)
	if s.sizeClass < unpooledSizeClass {
		r.nextSizeClass = min(int(s.sizeClass)+1, maxGrowthSizeClass)
	}
	s.ring, s.createdMicros = r, nowMicros
	s.isLogAppendTime = r.isLogAppendTime
	s.maxTimestampMillis = math.MinInt64
	r.slabs = append(r.slabs, s)
	r.memoryBytes += s.memoryBytes()
	c.slabs.ringBytes.Add(s.memoryBytes())
	c.addRingSlab(s)
	return s
}

// Seal writes the header of the open frame, if there is any, which makes the frame readable.
func (r *Ring) Seal() {
	if r.openFrame == nil {
		return
	}
	r.openFrame.seal()
	r.encodedBytes += int64(r.openFrame.Size())
	r.openFrame = nil
	r.sealedEnd = r.tail
	r.coreState.Counters.FramesSealed.Add(1)
	r.coreState.Counters.FramesEncoded.Add(1)
}

// ReadFrames implements Log.ReadFrames for the sealed frames.
func (r *Ring) ReadFrames(dst []*Frame, from record.Offset, maxFrames, maxBytes int) []*Frame {
	return r.ReadFramesTo(dst, from, r.sealedEnd, maxFrames, maxBytes)
}

// ReadFramesTo is like ReadFrames, but returns only frames that lie entirely below the given end
// offset.
func (r *Ring) ReadFramesTo(dst []*Frame, from, to record.Offset, maxFrames, maxBytes int) []*Frame {
	if from < r.start || from >= min(to, r.sealedEnd) {
		return dst
	}
	i := sort.Search(len(r.slabs), func(i int) bool { return r.slabs[i].frames[0].BaseOffset > from }) - 1
	s := r.slabs[i]
	j := sort.Search(s.frameCount, func(j int) bool { return s.frames[j].BaseOffset > from }) - 1
	taken, size := 0, 0
	for {
		n, firstIndex := r.sealedFrameCount(i), j
		for ; j < n && taken < maxFrames && (taken == 0 || size+s.frames[j].Size() <= maxBytes); j++ {
			f := &s.frames[j]
			if f.End() > to {
				break
			}
			dst = append(dst, f)
			size += f.Size()
			taken++
		}
		if j > firstIndex {
			s.retain(int32(j - firstIndex))
		}
		if j < n || i+1 == len(r.slabs) {
			return dst
		}
		i, j = i+1, 0
		s = r.slabs[i]
	}
}

// sealedFrameCount returns the number of sealed frames in slabs[i], including evicted frames.
func (r *Ring) sealedFrameCount(i int) int {
	n := r.slabs[i].frameCount
	if r.openFrame != nil && i == len(r.slabs)-1 {
		n--
	}
	return n
}

// RoundDownToFrame rounds upTo down to a boundary between sealed frames. The result is at least Start.
func (r *Ring) RoundDownToFrame(upTo record.Offset) record.Offset {
	if upTo >= r.sealedEnd {
		return r.sealedEnd
	}
	if upTo <= r.start {
		return r.start
	}
	i := sort.Search(len(r.slabs), func(i int) bool { return r.slabs[i].frames[0].BaseOffset > upTo }) - 1
	s := r.slabs[i]
	j := sort.Search(s.frameCount, func(j int) bool { return s.frames[j].BaseOffset > upTo }) - 1
	return s.frames[j].BaseOffset
}

// MarkOffered records that all records below upTo have been offered to the subscriptions, which
// allows their eviction.
func (r *Ring) MarkOffered(upTo record.Offset) {
	if upTo < r.offeredEnd || upTo > r.sealedEnd {
		panic(fmt.Sprintf("BUG: fanout: offered up to %d, was %d, sealed %d", upTo, r.offeredEnd, r.sealedEnd))
	}
	r.offeredEnd = upTo
}

// evictableEnd returns the offset below which frames may be evicted. These frames have been offered
// to the subscriptions, and no subscription with the policy Block still needs them.
func (r *Ring) evictableEnd() record.Offset {
	if r.topic == nil {
		return r.offeredEnd
	}
	return min(r.offeredEnd, r.topic.lowestPinnedOffset())
}

// Trim evicts the oldest frames while the ring exceeds a limit. It returns true if the ring is
// still over a size limit because blocking subscriptions need the frames. The caller must then call
// Topic.BlockAppends before it appends more.
func (r *Ring) Trim(nowMicros int64) (overLimit bool) {
	limits := &r.coreState.limits
	for r.memoryBytes > limits.RingBytes && len(r.slabs) > 1 {
		if !r.canEvictOldestSlab() {
			return r.start < r.offeredEnd
		}
		r.evictOldestSlab()
	}
	upTo := r.evictableEnd()
	for r.start < r.offeredEnd {
		f := &r.slabs[0].frames[r.firstFrameIndex]
		left := uint64(r.tail - f.End())
		tooManyRecords := uint64(r.tail-r.start) > uint64(limits.RingRecords) &&
			left >= uint64(min(limits.MinRecords, limits.RingRecords))
		tooManyBytes := r.encodedBytes > r.maxEncodedBytes && left > 0
		over := tooManyRecords || tooManyBytes
		if !over && nowMicros-f.AppendMicros <= r.maxAgeMicros {
			return false
		}
		if f.End() > upTo {
			return over
		}
		r.evictFrame(f)
	}
	return false
}

// EvictBefore evicts the oldest frames that end at or before upTo and were appended before the given
// time in Unix microseconds. Like Trim, it keeps frames that subscriptions still need.
func (r *Ring) EvictBefore(upTo record.Offset, micros int64) {
	upTo = min(upTo, r.evictableEnd())
	for r.start < upTo {
		f := &r.slabs[0].frames[r.firstFrameIndex]
		if f.End() > upTo || f.AppendMicros >= micros {
			return
		}
		r.evictFrame(f)
	}
}

// EvictSlabBefore evicts the oldest slab if its frames end at or before upTo and may be evicted. It keeps the
// newest slab, so that the next slab does not start again at the smallest size.
func (r *Ring) EvictSlabBefore(upTo record.Offset) {
	if len(r.slabs) > 1 && r.slabs[1].frames[0].BaseOffset <= upTo && r.canEvictOldestSlab() {
		r.evictOldestSlab()
	}
}

// evictFrame evicts the oldest frame f, and also its slab if f is the slab's last frame.
func (r *Ring) evictFrame(f *Frame) {
	r.start = f.End()
	r.encodedBytes -= int64(f.Size())
	r.firstFrameIndex++
	if r.firstFrameIndex == r.slabs[0].frameCount {
		r.evictOldestSlab()
	}
}

// canEvictOldestSlab reports whether every frame of the oldest slab may be evicted.
func (r *Ring) canEvictOldestSlab() bool {
	s := r.slabs[0]
	return s.frames[s.frameCount-1].End() <= r.evictableEnd()
}

// canEvictKeepingMinRecords reports whether the ring can evict its oldest slab and still keep MinRecords.
func (r *Ring) canEvictKeepingMinRecords() bool {
	s := r.slabs[0]
	return r.canEvictOldestSlab() && uint64(r.tail-s.frames[s.frameCount-1].End()) >= uint64(r.coreState.limits.MinRecords)
}

// evictOldestSlab evicts the oldest slab.
func (r *Ring) evictOldestSlab() {
	c, s := r.coreState, r.slabs[0]
	for i := r.firstFrameIndex; i < s.frameCount; i++ {
		r.encodedBytes -= int64(s.frames[i].Size())
	}
	r.start = s.frames[s.frameCount-1].End()
	r.firstFrameIndex = 0
	r.slabs = slices.Delete(r.slabs, 0, 1)
	if len(r.slabs) == 0 {
		r.nextSizeClass = 0
	}
	r.memoryBytes -= s.memoryBytes()
	c.slabs.ringBytes.Add(-s.memoryBytes())
	c.removeRingSlab(s)
	s.ring = nil
	s.moveCharge(flow.MemoryReplayRings, flow.MemoryDeliveries)
	isHeld := s.refs.Load() > 1
	s.release(1)
	if isHeld && c.slabs.limit.IsLagging(r.tenant) {
		if r.subscribers != nil {
			r.subscribers.shedQueues(c.loop, r.start)
		}
		c.slabs.limit.Check(r.tenant)
	}
}

// Free evicts all frames. The ring remains usable and continues at the same offset.
func (r *Ring) Free() {
	r.Seal()
	r.offeredEnd = r.sealedEnd
	for len(r.slabs) > 0 {
		r.evictOldestSlab()
	}
}

// SkipTo evicts all frames, even those that have not been offered, and makes next the offset of the next record.
// The earlier records must be available from an Archive; see Topic.OfferArchived.
func (r *Ring) SkipTo(next record.Offset) {
	r.Free()
	r.start, r.offeredEnd, r.sealedEnd, r.tail = next, next, next, next
}
