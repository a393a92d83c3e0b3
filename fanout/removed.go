package fanout

import (
	"encoding/binary"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file lets frames from an Archive report the offsets that compaction by key has removed.

const (
	// hasRemovedCount is set in Frame.publisherPos if the frame's head has the field of wire.FlagEventSkipped.
	hasRemovedCount = 1 << 30
	// The field follows the frame header and the base offset.
	removedCountPos   = wire.HeaderBytes + 8
	removedCountBytes = 8
)

// RemovedBefore returns the number of offsets just below BaseOffset that compaction by key has removed.
func (f *Frame) RemovedBefore() uint64 {
	if f.publisherPos&hasRemovedCount == 0 {
		return 0
	}
	return binary.BigEndian.Uint64(f.slab.buf[f.bufStart+removedCountPos:])
}

// Start returns the first offset that f accounts for, with a record or as removed.
func (f *Frame) Start() record.Offset { return f.BaseOffset - record.Offset(f.RemovedBefore()) }

// headBytes returns the size of f without its records.
func (f *Frame) headBytes() uint32 {
	if f.publisherPos&hasRemovedCount == 0 {
		return wire.EventsHeadBytes
	}
	return wire.EventsHeadBytes + removedCountBytes
}

// setRemovedBefore extends the head of a frame that has just been opened. The slab must have space for it.
func (f *Frame) setRemovedBefore(count uint64) {
	f.publisherPos |= hasRemovedCount
	f.bufEnd += removedCountBytes
	f.slab.usedBytes = f.bufEnd
	binary.BigEndian.PutUint64(f.slab.buf[f.bufStart+removedCountPos:], count)
}

// sealWithRemovedCount implements seal for a frame with the longer head.
func (f *Frame) sealWithRemovedCount() {
	b := f.Bytes()
	wire.PutHeader(b, wire.Header{Flags: f.flags() | wire.FlagEventSkipped, Length: uint32(len(b) - wire.HeaderBytes)})
	binary.BigEndian.PutUint64(b[wire.HeaderBytes:], uint64(f.BaseOffset))
	binary.BigEndian.PutUint32(b[removedCountPos+removedCountBytes:], f.RecordCount)
}

// AddRemoved reports that compaction by key has removed the offsets in [from, to), which may be empty. The next
// batch must start at to. If no batch follows, TakeFrames adds a frame without records.
func (p *FrameBuilder) AddRemoved(from, to record.Offset) {
	p.removedFrom, p.removedTo = from, to
}

// AddGap adds a frame that accounts for no offset, and so tells the subscriber that the offsets before to are lost.
// It must be the first frame.
func (p *FrameBuilder) AddGap(to record.Offset) { p.beginFrame(to, 0, 0, "", false, 0) }

// SlabBytesForFrames returns the hintBytes with which a FrameBuilder fits count small frames into one slab.
func SlabBytesForFrames(count int) int { return count * slabBytesPerFrame }

// readsHistory reports whether the next offset of s is in the part of the Archive that may have gaps.
func (t *Topic) readsHistory(s *Subscription) bool {
	return t.archive != nil && s.loadNextOffset() < t.archive.HistoryEnd()
}
