package wal

import (
	"errors"
	"fmt"

	"felix/wal/record"
)

// Kind says what a batch is.
type Kind uint8

const (
	// KindRecords holds records: count x (u32 length big-endian, payload), as they came off the wire. It alone takes
	// offsets: whatever changes state is a record of some shard.
	KindRecords Kind = 1

	// KindSnapshotSlot is a named value of a shard, latest wins: producer tables, checkpoints of folds.
	// Batch.Slot names it.
	KindSnapshotSlot Kind = 64

	kindSetStart        Kind = 128 // base is the shard's first kept offset
	kindTruncate        Kind = 129 // base is the shard's new end
	kindDelete          Kind = 130 // the shard is gone
	kindReleaseSegment  Kind = 131 // base is the epoch of a segment that holds nothing live any more
	kindCheckpoint      Kind = 132 // the lane's whole shard table
	kindFooter          Kind = 133 // the runs of offsets a sealed segment holds
	kindIndex           Kind = 134 // the sparse index of these runs
	kindMembers         Kind = 135 // who has copies of the lane
	kindBecomeReplica   Kind = 136 // the lane is a copy from here on: shard is its id, base the term, the value its members
	kindInstallSnapshot Kind = 137 // a Snapshot takes the place of all entries
)

// hasOffsets says whether batches of kind k advance their shard's end.
func (k Kind) hasOffsets() bool { return k == KindRecords }

const (
	flagProducer = 1 << iota // producer id and sequence are present
	flagMoved                // see Batch.moved
)

const (
	batchHeaderSize = 32
	producerSize    = 16
)

// A Batch is one publish as the log keeps it. On append the caller owns the slices and they are copied; on read they
// point into the Reader's buffer and live until its next call.
type Batch struct {
	Kind  Kind
	moved bool  // written again at the tail by retention; the original may still be there
	Slot  uint8 // of a KindSnapshotSlot: which value
	Shard uint64
	// Base is the offset of the first record. On append it must be the shard's end. For a register it is the
	// offset up to which the value folds.
	Base  record.Offset
	Count uint32 // records in Records; 0 for kinds without offsets
	// Time is the append time in microseconds since 1970. Append raises it to the shard's last one, so that
	// time never runs backwards within a shard.
	Time     int64
	Producer uint64 // idempotent producer, 0 is none
	Sequence uint64
	// Extensions is a sequence of (u8 type, u16 length little-endian, value), as AppendExtension writes it; at most
	// 65,535 bytes. Unknown types are kept.
	Extensions []byte
	// Records is count x (u32 length big-endian, payload), or the value of a register.
	Records []byte
	// ReservedBytes is what Lane.Reserve has promised for an append.
	ReservedBytes int64
}

// End is the offset after the batch.
func (b *Batch) End() record.Offset { return b.Base + record.Offset(b.Count) }

// IsSetStart reports whether b makes Base the first offset of its shard.
func (b *Batch) IsSetStart() bool { return b.Kind == kindSetStart }

// IsDelete reports whether b deletes its shard.
func (b *Batch) IsDelete() bool { return b.Kind == kindDelete }

// Extension types. 1-127 are felix's, others are free. Each holds for all records of the batch, as a batch is one
// publish.
const (
	ExtPublisher uint8 = 1 // identity of the publisher, UTF-8
	ExtTrace     uint8 = 2 // trace context as the publisher sent it
	ExtExpiry    uint8 = 3 // i64 little-endian, milliseconds since 1970
	ExtKey       uint8 = 4 // routing key of the publish; an empty value is an empty key, no extension is no key
	// ExtAttributes has no value: every record begins with its attributes (record.Split).
	ExtAttributes uint8 = 5
)

// AppendExtension appends one extension to dst. It panics when value is longer than 65,535 bytes, which the caller
// bounds before.
func AppendExtension[T ~string | ~[]byte](dst []byte, typ uint8, value T) []byte {
	if len(value) > 1<<16-1 {
		panic(fmt.Sprintf("BUG: wal: extension %d of %d bytes", typ, len(value)))
	}
	dst = append(dst, typ)
	dst = le.AppendUint16(dst, uint16(len(value)))
	return append(dst, value...)
}

// Extension returns the first extension of the type, nil and false when there is none. The value points into b.
func (b *Batch) Extension(typ uint8) ([]byte, bool) {
	for e := b.Extensions; len(e) >= 3; {
		n := int(le.Uint16(e[1:]))
		if len(e) < 3+n {
			return nil, false
		}
		if e[0] == typ {
			return e[3 : 3+n], true
		}
		e = e[3+n:]
	}
	return nil, false
}

func validExtensions(e []byte) bool {
	for len(e) > 0 {
		if len(e) < 3 || len(e) < 3+int(le.Uint16(e[1:])) {
			return false
		}
		e = e[3+int(le.Uint16(e[1:])):]
	}
	return true
}

// encodedSize is the length of b in a group's body.
func (b *Batch) encodedSize() int {
	n := batchHeaderSize + len(b.Extensions) + len(b.Records)
	if b.Producer != 0 || b.Sequence != 0 {
		n += producerSize
	}
	return n
}

func (b *Batch) diskFlags() (f uint8) {
	if b.Producer != 0 || b.Sequence != 0 {
		f |= flagProducer
	}
	if b.moved {
		f |= flagMoved
	}
	return f
}

// appendBatch appends the encoded batch to dst. parseBatch reads it back without copying.
func appendBatch(dst []byte, b *Batch) []byte {
	f := b.diskFlags()
	dst = append(dst, byte(b.Kind), f)
	dst = le.AppendUint16(dst, uint16(len(b.Extensions)))
	if b.Kind == KindSnapshotSlot {
		dst = le.AppendUint32(dst, uint32(b.Slot)<<24)
	} else {
		dst = le.AppendUint32(dst, b.Count)
	}
	dst = le.AppendUint64(dst, b.Shard)
	dst = le.AppendUint64(dst, uint64(b.Base))
	dst = le.AppendUint64(dst, uint64(b.Time))
	if f&flagProducer != 0 {
		dst = le.AppendUint64(dst, b.Producer)
		dst = le.AppendUint64(dst, b.Sequence)
	}
	dst = append(dst, b.Extensions...)
	return append(dst, b.Records...)
}

var errBadBatch = errors.New("wal: batch does not parse")

// parseBatch decodes the batch that fills p. Slices of b point into p.
func parseBatch(p []byte, b *Batch) error {
	if len(p) < batchHeaderSize {
		return errBadBatch
	}
	f := p[1]
	*b = Batch{Kind: Kind(p[0]), moved: f&flagMoved != 0, Count: le.Uint32(p[4:]), Shard: le.Uint64(p[8:]),
		Base: record.Offset(le.Uint64(p[16:])), Time: int64(le.Uint64(p[24:]))}
	ext := int(le.Uint16(p[2:]))
	if b.Kind == KindSnapshotSlot {
		b.Slot, b.Count = uint8(b.Count>>24), b.Count&(1<<24-1)
	}
	if b.Kind == 0 || f&^(flagProducer|flagMoved) != 0 || b.Kind.hasOffsets() != (b.Count > 0) || b.End() < b.Base {
		return errBadBatch
	}
	p = p[batchHeaderSize:]
	if f&flagProducer != 0 {
		if len(p) < producerSize {
			return errBadBatch
		}
		b.Producer, b.Sequence = le.Uint64(p), le.Uint64(p[8:])
		p = p[producerSize:]
		if b.Producer == 0 && b.Sequence == 0 {
			return errBadBatch
		}
	}
	if len(p) < ext || !validExtensions(p[:ext]) {
		return errBadBatch
	}
	b.Extensions, b.Records = p[:ext:ext], p[ext:]
	return nil
}

// clip cuts b to the records with offsets in [source, to). The range must meet b's.
func (b *Batch) clip(from, to record.Offset) error {
	rec, n := b.Records, b.Count
	for b.Base < from {
		size, err := recordSize(rec)
		if err != nil {
			return err
		}
		rec, n, b.Base = rec[size:], n-1, b.Base+1
	}
	if b.Base+record.Offset(n) > to {
		keep := uint32(to - b.Base)
		used := 0
		for range keep {
			size, err := recordSize(rec[used:])
			if err != nil {
				return err
			}
			used += size
		}
		rec, n = rec[:used], keep
	}
	b.Records, b.Count = rec, n
	return nil
}

func recordSize(rec []byte) (int, error) {
	if len(rec) < 4 {
		return 0, errBadBatch
	}
	n := int(rec[0])<<24 | int(rec[1])<<16 | int(rec[2])<<8 | int(rec[3])
	if n > len(rec)-4 {
		return 0, errBadBatch
	}
	return 4 + n, nil
}
