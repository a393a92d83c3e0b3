package fanout

import (
	"encoding/binary"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file delivers batches that are stored compressed to subscriptions with Format.KeepsCompressed. Such a batch
// always has its own frame, in one of two forms:
//
//   - All kinds of readers share the ring, so its frame has the decoded records. The compressed section follows the
//     frame in the slab, with a length prefix. Queues count the decoded size.
//   - A frame from the Archive has only the compressed section, so a replay decompresses nothing.
//
// A subscription that starts inside a batch receives the rest of that batch decoded. It therefore never sees a
// trimmed record.

// A Format selects how an Archive encodes frames for a subscription.
type Format struct {
	// OneBatchPerFrame keeps the publisher and the append time of each batch.
	OneBatchPerFrame bool
	// KeepsCompressed allows frames for which IsCompressedOnly is true.
	KeepsCompressed bool
	// CompactedBefore is the Archive's HistoryEnd when the reader began at the start of the log, or 0. The reader has
	// no value that a tombstone below this offset deletes. Topic.Subscribe sets it for a reader that begins now.
	CompactedBefore record.Offset
}

// hasCompressedCopy is set in Frame.publisherPos if a compressed section follows the frame. A separate field
// would enlarge every frame table by a fifth.
const hasCompressedCopy = 1 << 31

// FitsFrame reports whether a compressed batch fits an event frame of any layout. It is false only for a batch
// of the maximum size that has hardly shrunk.
func FitsFrame(compressed []byte) bool {
	const maxHeadBytes = 1 << 10
	return len(compressed) <= wire.MaxFrameBytes-maxHeadBytes
}

// IsCompressedOnly reports whether f lacks decoded records. Records then returns the compressed section.
func (f *Frame) IsCompressedOnly() bool { return f.flags()&wire.FlagEventCompressed != 0 }

// HasCompressedCopy reports whether f has a compressed section that is not part of Bytes.
func (f *Frame) HasCompressedCopy() bool { return f.publisherPos&hasCompressedCopy != 0 }

// Compressed returns the records of f as a compressed section (see wire.SplitCompressed), or nil if f has no
// such section. The slice is valid until Release.
func (f *Frame) Compressed() (section []byte) {
	switch {
	case f.HasCompressedCopy():
		section, _ = record.Next(f.slab.buf[f.bufEnd:])
	case f.IsCompressedOnly():
		section = f.Records()
	}
	return section
}

// PayloadBytes returns the size of the decoded records of f, without their length prefixes.
func (f *Frame) PayloadBytes() int {
	size := len(f.Records())
	if f.IsCompressedOnly() {
		size, _ = wire.SplitCompressed(f.Records())
	}
	return size - record.LengthPrefixBytes*int(f.RecordCount)
}

// sizeWithCompressedCopy returns the slab space for a frame of the ring and its compressed section.
func sizeWithCompressedCopy(records, compressed []byte, publisher string) int {
	return frameSize(len(records)+record.LengthPrefixBytes+wire.CompressedHeadBytes+len(compressed), publisher)
}

// NeedsNewSlabForCompressed is NeedsNewSlab for AppendCompressed.
func (r *Ring) NeedsNewSlabForCompressed(
	records, compressed []byte, count uint32, publisher string, attributed bool,
) bool {
	if compressed == nil {
		return r.NeedsNewSlab(records, count, publisher, attributed)
	}
	return r.slabWithSpace(sizeWithCompressedCopy(records, compressed, publisher)) == nil
}

// AppendCompressed is like Append, and also copies compressed, the stored form of the records, unless it is nil.
// A batch that needs several frames is kept only in its decoded form.
func (r *Ring) AppendCompressed(
	records, compressed []byte, count uint32, nowMicros int64, publisher string, attributed bool,
) {
	if compressed == nil || count > maxFrameRecords || !FitsFrame(compressed) {
		r.Append(records, count, nowMicros, publisher, attributed)
		return
	}
	f := r.beginFrame(sizeWithCompressedCopy(records, compressed, publisher), nowMicros, publisher, attributed)
	s := f.slab
	s.extendFrame(f, records, count)
	used := binary.BigEndian.AppendUint32(s.buf[:s.usedBytes], uint32(wire.CompressedHeadBytes+len(compressed)))
	s.usedBytes = uint32(len(wire.AppendCompressed(used, len(records), compressed)))
	f.publisherPos |= hasCompressedCopy
	r.tail += record.Offset(count)
	r.Seal()
}

// AddCompressed is like Add for a whole compressed batch, whose records take decodedBytes. It always starts a
// new frame, for which IsCompressedOnly is true.
func (p *FrameBuilder) AddCompressed(
	base record.Offset, compressed []byte, decodedBytes int, count uint32,
	micros int64, publisher string, attributed bool, hintBytes int,
) {
	f := p.beginFrame(base, wire.CompressedHeadBytes+len(compressed), micros, publisher, attributed, hintBytes)
	s := f.slab
	binary.BigEndian.PutUint16(s.buf[f.bufStart+headerFlagsOffset:], uint16(f.flags()|wire.FlagEventCompressed))
	s.usedBytes = uint32(len(wire.AppendCompressed(s.buf[:s.usedBytes], decodedBytes, compressed)))
	f.bufEnd = s.usedBytes
	f.RecordCount = count
	p.sealOpenFrame()
}
