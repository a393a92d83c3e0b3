package fanout

import (
	"fmt"

	"felix/netio/wire"
	"felix/wal/record"
)

// A Packer builds frames from records that were read from disk. It stores the frames contiguously
// in new slabs. It may be used on any goroutine, but not concurrently.
type Packer struct {
	slabs  *Slabs
	limits Limits
	frames []*Frame
	cur    *slab
	open   *Frame // the last frame, while more records may be added to it
	handed int32  // number of frames that are stored in cur
}

// NewPacker returns a Packer that merges batches into frames of up to limits.FrameRecords and
// limits.FrameBytes.
func NewPacker(slabs *Slabs, limits Limits) *Packer {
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
	if !p.Joins(base, len(records), count, attributed) {
		if n := len(p.frames); n > 0 && p.frames[n-1].End() > base {
			panic(fmt.Sprintf("BUG: fanout: records from %d packed after offset %d", base, p.frames[n-1].End()))
		}
		f = p.begin(base, len(records), micros, publisher, attributed, hintBytes)
	}
	f.slab.extend(f, records, count)
}

// CanExtend reports whether Add would append such a batch to the last frame.
func (p *Packer) Joins(base record.Offset, sizeBytes int, count uint32, attributed bool) bool {
	f := p.open
	return f != nil && f.End() == base && f.Attributed() == attributed &&
		uint64(f.Count)+uint64(count) <= uint64(p.limits.FrameRecords) &&
		f.Size()-wire.EventsHeadBytes+sizeBytes <= p.limits.FrameBytes &&
		p.cur.room() >= sizeBytes
}

func (p *Packer) begin(base record.Offset, size int, micros int64, publisher string, attributed bool, hintBytes int) *Frame {
	p.room(frameSize(size, publisher), hintBytes)
	p.open = p.cur.begin(base, micros, publisher, attributed)
	p.hand(p.open)
	return p.open
}

// AddEncoded copies an already encoded message, such as a watch event, as a frame with one record.
// Use Frame.Bytes on such a frame; Frame.Records is not valid.
func (p *Packer) AddEncoded(at record.Offset, frame []byte, hintBytes int) {
	p.room(len(frame), hintBytes)
	s := p.cur
	f := &s.frames[s.n]
	*f = Frame{Base: at, Count: 1, from: s.used, to: s.used + uint32(len(frame)), slab: s}
	copy(s.buf[f.from:], frame)
	s.n++
	s.used = f.to
	p.hand(f)
}

// ensureSpace seals the open frame and makes sure that p.cur has space for a frame of size bytes.
func (p *Packer) room(size, hintBytes int) {
	p.seal()
	if s := p.cur; s == nil || s.n == len(s.frames) || s.room() < size {
		p.leave()
		need := max(size, min(hintBytes+hintBytes/8, classBytes(grownClass)))
		p.cur = p.slabs.get(0, need)
	}
}

func (p *Packer) hand(f *Frame) {
	p.frames = append(p.frames, f)
	p.handed++
}

func (p *Packer) seal() {
	if p.open != nil {
		p.open.seal()
		p.open = nil
	}
}

// finishSlab converts the Packer's single reference to the current slab into one reference per
// frame.
func (p *Packer) leave() {
	if p.cur != nil {
		if p.handed > 1 {
			p.cur.retain(p.handed - 1)
		}
		p.cur, p.handed = nil, 0
	}
}

// Frames returns the number of frames built so far.
func (p *Packer) Frames() int { return len(p.frames) }

// Take returns the frames and resets the Packer. The caller must release each frame.
func (p *Packer) Take() []*Frame {
	p.seal()
	p.leave()
	frames := p.frames
	p.frames = nil
	return frames
}
