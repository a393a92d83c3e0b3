package fanout

import (
	"fmt"

	"felix/netio/wire"
	"felix/wal/record"
)

// A Packer builds frames from records that were read from disk. It stores the frames contiguously
// in new slabs. It may be used on any goroutine, but not concurrently.
type Packer struct {
	slabs        *SlabPool
	limits       Limits
	frames       []*Frame
	cur          *slab
	open         *Frame // the last frame, while more records may be added to it
	framesInSlab int32  // number of frames that are stored in cur
}

// NewPacker returns a Packer that merges batches into frames of up to limits.FrameRecords and
// limits.FrameBytes.
func NewPacker(slabs *SlabPool, limits Limits) *Packer {
	return &Packer{slabs: slabs, limits: limits.WithDefaults()}
}

// Add copies count records, at least one, whose first offset is base. It extends the last frame if
// the records follow that frame and fit the limits, and starts a new frame otherwise. hintBytes
// estimates how much data will follow and determines the size of a new slab. A frame has the append
// time and the publisher of its first batch. See Ring.Append for attributed.
func (p *Packer) Add(
	base record.Offset, records []byte, count uint32, micros int64, publisher string, attributed bool, hintBytes int,
) {
	f := p.open
	if !p.CanExtend(base, len(records), count, attributed) {
		if n := len(p.frames); n > 0 && p.frames[n-1].End() > base {
			panic(fmt.Sprintf("BUG: fanout: records from %d packed after offset %d", base, p.frames[n-1].End()))
		}
		f = p.begin(base, len(records), micros, publisher, attributed, hintBytes)
	}
	f.slab.extend(f, records, count)
}

// CanExtend reports whether Add would append such a batch to the last frame.
func (p *Packer) CanExtend(base record.Offset, sizeBytes int, count uint32, attributed bool) bool {
	f := p.open
	return f != nil && f.End() == base && f.Attributed() == attributed &&
		uint64(f.Count)+uint64(count) <= uint64(p.limits.FrameRecords) &&
		f.Size()-wire.EventsHeadBytes+sizeBytes <= p.limits.FrameBytes &&
		p.cur.freeBytes() >= sizeBytes
}

func (p *Packer) begin(base record.Offset, size int, micros int64, publisher string, attributed bool, hintBytes int) *Frame {
	p.ensureSpace(frameSize(size, publisher), hintBytes)
	p.open = p.cur.begin(base, micros, publisher, attributed)
	p.appendFrame(p.open)
	return p.open
}

// AddEncoded copies an already encoded message, such as a watch event, as a frame with one record.
// Use Frame.Bytes on such a frame; Frame.Records is not valid.
func (p *Packer) AddEncoded(at record.Offset, frame []byte, hintBytes int) {
	p.ensureSpace(len(frame), hintBytes)
	s := p.cur
	f := &s.frames[s.n]
	*f = Frame{Base: at, Count: 1, from: s.used, to: s.used + uint32(len(frame)), slab: s}
	copy(s.buf[f.from:], frame)
	s.n++
	s.used = f.to
	p.appendFrame(f)
}

// ensureSpace seals the open frame and makes sure that p.cur has space for a frame of size bytes.
func (p *Packer) ensureSpace(size, hintBytes int) {
	p.seal()
	if s := p.cur; s == nil || s.n == len(s.frames) || s.freeBytes() < size {
		p.finishSlab()
		need := max(size, min(hintBytes+hintBytes/8, classBytes(busyClass)))
		p.cur = p.slabs.get(0, need)
	}
}

func (p *Packer) appendFrame(f *Frame) {
	p.frames = append(p.frames, f)
	p.framesInSlab++
}

func (p *Packer) seal() {
	if p.open != nil {
		p.open.seal()
		p.open = nil
	}
}

// finishSlab converts the Packer's single reference to the current slab into one reference per
// frame.
func (p *Packer) finishSlab() {
	if p.cur != nil {
		if p.framesInSlab > 1 {
			p.cur.retain(p.framesInSlab - 1)
		}
		p.cur, p.framesInSlab = nil, 0
	}
}

// Frames returns the number of frames built so far.
func (p *Packer) Frames() int { return len(p.frames) }

// Take returns the frames and resets the Packer. The caller must release each frame.
func (p *Packer) Take() []*Frame {
	p.seal()
	p.finishSlab()
	frames := p.frames
	p.frames = nil
	return frames
}
