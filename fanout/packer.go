package fanout

import (
	"fmt"

	"felix/netio/flow"
	"felix/wal/record"
)

// A FrameBuilder builds frames from records that were read from disk. It stores the frames contiguously
// in new slabs. It may be used on any goroutine, but not concurrently.
type FrameBuilder struct {
	slabs        *SlabPool
	tenant       *flow.Meter
	limits       Limits
	frames       []*Frame
	currentSlab  *slab
	openFrame    *Frame // the last frame, while more records may be added to it
	framesInSlab int32  // number of frames that are stored in currentSlab

	removedFrom, removedTo record.Offset // the removed offsets that the next frame reports
}

// NewFrameBuilder returns a FrameBuilder that merges batches into frames of up to limits.FrameRecords and
// limits.FrameBytes. Their slabs are charged to tenant, which may be nil.
func NewFrameBuilder(slabs *SlabPool, tenant *flow.Meter, limits Limits) *FrameBuilder {
	return &FrameBuilder{slabs: slabs, tenant: tenant, limits: limits.WithDefaults()}
}

// Add copies a non-empty batch of count records that starts at the offset base. It extends the last
// frame if the batch directly follows that frame and fits the limits, and starts a new frame
// otherwise. A frame has the append time and the publisher of its first batch. attributed means
// that every record starts with its attributes. hintBytes estimates how much data will follow, and
// determines the size of a new slab.
func (p *FrameBuilder) Add(
	base record.Offset, records []byte, count uint32, micros int64, publisher string, attributed bool, hintBytes int,
) {
	f := p.openFrame
	if !p.CanExtendFrame(base, len(records), count, attributed) {
		if n := len(p.frames); n > 0 && p.frames[n-1].End() > base {
			panic(fmt.Sprintf("BUG: fanout: records from %d packed after offset %d", base, p.frames[n-1].End()))
		}
		f = p.beginFrame(base, len(records), micros, publisher, attributed, hintBytes)
	}
	f.slab.extendFrame(f, records, count)
}

// CanExtendFrame reports whether Add would append a batch with the given properties to the last
// frame instead of starting a new frame.
func (p *FrameBuilder) CanExtendFrame(base record.Offset, sizeBytes int, count uint32, attributed bool) bool {
	f := p.openFrame
	return f != nil && f.End() == base && f.HasAttributes() == attributed &&
		uint64(f.RecordCount)+uint64(count) <= uint64(p.limits.FrameRecords) &&
		len(f.Records())+sizeBytes <= p.limits.FrameBytes &&
		p.currentSlab.freeBytes() >= sizeBytes
}

func (p *FrameBuilder) beginFrame(
	base record.Offset, size int, micros int64, publisher string, attributed bool, hintBytes int,
) *Frame {
	removed := uint64(p.removedTo - p.removedFrom)
	if removed > 0 {
		size += removedCountBytes
	}
	p.ensureSpace(frameSize(size, publisher), hintBytes)
	p.openFrame = p.currentSlab.beginFrame(base, micros, publisher, attributed)
	if removed > 0 {
		p.openFrame.setRemovedBefore(removed)
		p.removedFrom = p.removedTo
	}
	p.appendFrame(p.openFrame)
	return p.openFrame
}

// AddEncoded copies an already encoded message, such as a watch event, as a frame with one record.
// Use Frame.Bytes on such a frame; Frame.Records is not valid.
func (p *FrameBuilder) AddEncoded(at record.Offset, frame []byte, hintBytes int) {
	p.ensureSpace(len(frame), hintBytes)
	s := p.currentSlab
	f := &s.frames[s.frameCount]
	*f = Frame{BaseOffset: at, RecordCount: 1, bufStart: s.usedBytes, bufEnd: s.usedBytes + uint32(len(frame)), slab: s}
	copy(s.buf[f.bufStart:], frame)
	s.frameCount++
	s.usedBytes = f.bufEnd
	p.appendFrame(f)
}

// ensureSpace seals the open frame and starts a new slab unless the current slab has space for a
// frame of size bytes.
func (p *FrameBuilder) ensureSpace(size, hintBytes int) {
	p.sealOpenFrame()
	if s := p.currentSlab; s == nil || s.frameCount == len(s.frames) || s.freeBytes() < size {
		p.finishSlab()
		need := max(size, min(hintBytes+hintBytes/8, sizeClassBufferBytes(maxGrowthSizeClass)))
		p.currentSlab = p.slabs.get(0, need, p.tenant)
		p.slabs.limit.Check(p.tenant)
	}
}

func (p *FrameBuilder) appendFrame(f *Frame) {
	p.frames = append(p.frames, f)
	p.framesInSlab++
}

func (p *FrameBuilder) sealOpenFrame() {
	if p.openFrame != nil {
		p.openFrame.seal()
		p.openFrame = nil
	}
}

// finishSlab converts the FrameBuilder's single reference to the current slab into one reference per
// frame.
func (p *FrameBuilder) finishSlab() {
	if p.currentSlab != nil {
		if p.framesInSlab > 1 {
			p.currentSlab.retain(p.framesInSlab - 1)
		}
		p.currentSlab, p.framesInSlab = nil, 0
	}
}

// FrameCount returns the number of frames built so far.
func (p *FrameBuilder) FrameCount() int { return len(p.frames) }

// TakeFrames returns the frames and resets the FrameBuilder. The caller must release each frame.
func (p *FrameBuilder) TakeFrames() []*Frame {
	if p.removedFrom < p.removedTo {
		p.beginFrame(p.removedTo, 0, 0, "", false, 0)
	}
	p.sealOpenFrame()
	p.finishSlab()
	frames := p.frames
	p.frames = nil
	return frames
}
