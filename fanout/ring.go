package fanout

import (
	"fmt"
	"math"
	"slices"
	"sort"

	"felix/netio/wire"
	"felix/wal/record"
)

// A Ring is a shard's replay buffer: the most recent frames, stored in slabs, oldest first. It
// belongs to the shard's loop. Call Init before use. It holds no memory until the first append.
//
//	slabs[0]              slabs[1]            slabs[len-1]
//	.  .  F  F  F  F      F  F  F  F  F       F  F  F  o
//	      first: start                               open: [sealed, tail)
//
// Invariants: start <= offered <= sealed <= tail. The frames have contiguous offsets. open is the
// last frame of the last slab, and it is nil exactly when sealed == tail.
type Ring struct {
	local *Local
	topic *Topic // its blocking subscriptions prevent eviction; may be nil
	slabs []*slab
	first int    // index in slabs[0] of the oldest retained frame
	open  *Frame // receives the next batch; sealed at the end of the pass
	class int    // size class of the next slab

	start, offered, sealed, tail record.Offset

	memory  int64 // bytes of all slabs
	encoded int64 // bytes of the retained sealed frames

	maxEncoded int64 // limit on encoded
	maxAge     int64 // microseconds
}

// Init prepares an empty ring whose first record will have the offset next. topic is the shard's
// topic and may be nil.
func (r *Ring) Init(local *Local, topic *Topic, next record.Offset) {
	*r = Ring{
		local: local, topic: topic,
		start: next, offered: next, sealed: next, tail: next,
		maxEncoded: math.MaxInt64, maxAge: math.MaxInt64,
	}
}

// SetRetention limits the encoded bytes and the age of the records, in addition to Limits. Zero
// means no limit. The next call to Trim applies the new limits.
func (r *Ring) SetRetention(maxBytes, maxAgeMicros int64) {
	r.maxEncoded, r.maxAge = maxBytes, maxAgeMicros
	if maxBytes == 0 {
		r.maxEncoded = math.MaxInt64
	}
	if maxAgeMicros == 0 {
		r.maxAge = math.MaxInt64
	}
}

// Start returns the oldest retained offset, or the tail if the ring is empty.
func (r *Ring) Start() record.Offset { return r.start }

// Tail returns the offset of the next record.
func (r *Ring) Tail() record.Offset { return r.tail }

// Sealed returns the offset after the last sealed record. ReadFrames cannot return later records
// until Seal is called.
func (r *Ring) Sealed() record.Offset { return r.sealed }

// Memory returns the total size of the ring's slabs in bytes.
func (r *Ring) Memory() int64 { return r.memory }

// MeanRecordBytes returns the mean size of the retained sealed records, including frame headers. It
// returns 0 if there are none.
func (r *Ring) MeanRecordBytes() int64 {
	if r.sealed == r.start {
		return 0
	}
	return r.encoded / int64(r.sealed-r.start)
}

// Contents seals the open frame. It returns the encoded size of the retained frames and the append
// times of the oldest and newest frame in Unix microseconds.
func (r *Ring) Contents() (bytes, first, last int64) {
	r.Seal()
	if r.start == r.tail {
		return 0, 0, 0
	}
	s := r.slabs[len(r.slabs)-1]
	return r.encoded, r.slabs[0].frames[r.first].AppendMicros, s.frames[s.n-1].AppendMicros
}

// NeedsSlab reports whether appending the batch would start a new slab. If so, the caller should
// first offer the sealed frames, so that Trim can evict them.
func (r *Ring) NeedsSlab(records []byte, count uint32, publisher string, attributed bool) bool {
	if r.extendableFrame(len(records), count, publisher, attributed) != nil {
		return false
	}
	return r.slabWithSpace(frameSize(len(records), publisher)) == nil
}

// extendableFrame returns the open frame if the batch can be added to it, and nil otherwise.
func (r *Ring) extendableFrame(size int, count uint32, publisher string, attributed bool) *Frame {
	f := r.open
	if f == nil || uint64(f.Count)+uint64(count) > uint64(r.local.limits.FrameRecords) ||
		f.Size()-wire.EventsHeadBytes+size > r.local.limits.FrameBytes || f.slab.freeBytes() < size ||
		string(f.Publisher()) != publisher || f.Attributed() != attributed {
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
	if s.n == len(s.frames) || s.freeBytes() < size {
		return nil
	}
	return s
}

// Append copies a batch of count records, at least one, into a single frame and returns the offset
// of its first record. It does not retain the records slice. publisher may be empty and has at most
// wire.MaxPublisherBytes bytes. attributed means that every record starts with its attributes.
// Batches share a frame only if they agree in publisher and attributed.
func (r *Ring) Append(records []byte, count uint32, nowMicros int64, publisher string, attributed bool) record.Offset {
	base := r.tail
	f := r.extendableFrame(len(records), count, publisher, attributed)
	if f == nil {
		r.Seal()
		size := frameSize(len(records), publisher)
		s := r.slabWithSpace(size)
		if s == nil {
			s = r.rotate(size, nowMicros)
		}
		f = s.begin(base, nowMicros, publisher, attributed)
		r.open = f
	}
	f.slab.extend(f, records, count)
	r.tail += record.Offset(count)
	return base
}

// rotate starts a new slab.
func (r *Ring) rotate(needBytes int, nowMicros int64) *slab {
	c := r.local
	s := c.slabs.get(r.class, needBytes)
	if s.class < oversizeClass {
		r.class = min(int(s.class)+1, busyClass)
	}
	s.ring, s.createdMicros = r, nowMicros
	r.slabs = append(r.slabs, s)
	r.memory += s.memory()
	c.slabs.rings.Add(s.memory())
	c.candidates.pushBack(s)
	c.publishOldest()
	return s
}

// Seal writes the header of the open frame, if there is any, which makes the frame readable.
func (r *Ring) Seal() {
	if r.open == nil {
		return
	}
	r.open.seal()
	r.encoded += int64(r.open.Size())
	r.open = nil
	r.sealed = r.tail
	r.local.Counters.FramesSealed.Add(1)
	r.local.Counters.Encodes.Add(1)
}

// ReadFrames implements Log.ReadFrames for the sealed frames.
func (r *Ring) ReadFrames(dst []*Frame, from record.Offset, maxFrames, maxBytes int) []*Frame {
	return r.ReadFramesTo(dst, from, r.sealed, maxFrames, maxBytes)
}

// ReadFramesTo is like ReadFrames, but omits frames that end after the offset to.
func (r *Ring) ReadFramesTo(dst []*Frame, from, to record.Offset, maxFrames, maxBytes int) []*Frame {
	if from < r.start || from >= min(to, r.sealed) {
		return dst
	}
	i := sort.Search(len(r.slabs), func(i int) bool { return r.slabs[i].frames[0].Base > from }) - 1
	s := r.slabs[i]
	j := sort.Search(s.n, func(j int) bool { return s.frames[j].Base > from }) - 1
	taken, size := 0, 0
	for {
		n, firstIndex := r.sealedIn(i), j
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

// sealedIn returns the number of sealed frames in slabs[i], including evicted frames.
func (r *Ring) sealedIn(i int) int {
	n := r.slabs[i].n
	if r.open != nil && i == len(r.slabs)-1 {
		n--
	}
	return n
}

// FrameEnd rounds upTo down to a boundary between sealed frames. The result is at least Start.
func (r *Ring) FrameEnd(upTo record.Offset) record.Offset {
	if upTo >= r.sealed {
		return r.sealed
	}
	if upTo <= r.start {
		return r.start
	}
	i := sort.Search(len(r.slabs), func(i int) bool { return r.slabs[i].frames[0].Base > upTo }) - 1
	s := r.slabs[i]
	j := sort.Search(s.n, func(j int) bool { return s.frames[j].Base > upTo }) - 1
	return s.frames[j].Base
}

// MarkOffered records that all records below upTo have been offered to the subscriptions, which
// allows their eviction.
func (r *Ring) MarkOffered(upTo record.Offset) {
	if upTo < r.offered || upTo > r.sealed {
		panic(fmt.Sprintf("BUG: fanout: offered up to %d, was %d, sealed %d", upTo, r.offered, r.sealed))
	}
	r.offered = upTo
}

// evictableEnd returns the offset below which frames may be evicted. These frames have been
// offered, and no blocking subscription needs them.
func (r *Ring) evictableEnd() record.Offset {
	if r.topic == nil {
		return r.offered
	}
	return min(r.offered, r.topic.lowestPinnedOffset())
}

// Trim evicts the oldest frames while the ring exceeds a limit. It returns true if the ring is
// still over a size limit because blocking subscriptions need the frames. The caller must then call
// Topic.BlockAppends before it appends more.
func (r *Ring) Trim(nowMicros int64) (overLimit bool) {
	limits := &r.local.limits
	for r.memory > limits.RingBytes && len(r.slabs) > 1 {
		if !r.canDrop() {
			return r.start < r.offered
		}
		r.dropOldest()
	}
	upTo := r.evictableEnd()
	for r.start < r.offered {
		f := &r.slabs[0].frames[r.first]
		left := uint64(r.tail - f.End())
		tooManyRecords := uint64(r.tail-r.start) > uint64(limits.RingRecords) &&
			left >= uint64(min(limits.MinRecords, limits.RingRecords))
		tooManyBytes := r.encoded > r.maxEncoded && left > 0
		over := tooManyRecords || tooManyBytes
		if !over && nowMicros-f.AppendMicros <= r.maxAge {
			return false
		}
		if f.End() > upTo {
			return over
		}
		r.dropFrame(f)
	}
	return false
}

// DropBefore evicts the oldest frames that end at or before upTo and were appended before the given
// time in Unix microseconds. Like Trim, it keeps frames that subscriptions still need.
func (r *Ring) DropBefore(upTo record.Offset, micros int64) {
	upTo = min(upTo, r.evictableEnd())
	for r.start < upTo {
		f := &r.slabs[0].frames[r.first]
		if f.End() > upTo || f.AppendMicros >= micros {
			return
		}
		r.dropFrame(f)
	}
}

// dropFrame evicts the oldest frame f, and also its slab if f is the slab's last frame.
func (r *Ring) dropFrame(f *Frame) {
	r.start = f.End()
	r.encoded -= int64(f.Size())
	r.first++
	if r.first == r.slabs[0].n {
		r.dropOldest()
	}
}

// canDrop reports whether every frame of the oldest slab may be evicted.
func (r *Ring) canDrop() bool {
	s := r.slabs[0]
	return s.frames[s.n-1].End() <= r.evictableEnd()
}

// canShrink reports whether the ring can evict its oldest slab and still keep MinRecords.
func (r *Ring) canShrink() bool {
	s := r.slabs[0]
	return r.canDrop() && uint64(r.tail-s.frames[s.n-1].End()) >= uint64(r.local.limits.MinRecords)
}

// dropOldest evicts the oldest slab.
func (r *Ring) dropOldest() {
	c, s := r.local, r.slabs[0]
	for i := r.first; i < s.n; i++ {
		r.encoded -= int64(s.frames[i].Size())
	}
	r.start = s.frames[s.n-1].End()
	r.first = 0
	r.slabs = slices.Delete(r.slabs, 0, 1)
	if len(r.slabs) == 0 {
		r.class = 0
	}
	r.memory -= s.memory()
	c.slabs.rings.Add(-s.memory())
	s.list.remove(s)
	s.ring = nil
	c.publishOldest()
	s.release(1)
}

// Free evicts all frames. The ring remains usable and continues at the same offset.
func (r *Ring) Free() {
	r.Seal()
	r.offered = r.sealed
	for len(r.slabs) > 0 {
		r.dropOldest()
	}
}
