package wal

import (
	"errors"
	"fmt"

	"felix/wal/record"
)

// Kind is the type of a batch. The values are stored on disk and must not change.
type Kind uint8

const (
	// KindRecords is a batch of records, in the encoding of package record. It is the only kind
	// that consumes offsets.
	KindRecords Kind = 1

	// KindSnapshotSlot stores a value, such as a producer table or a state machine snapshot, in the
	// shard's slot Batch.Slot. It replaces the slot's previous value.
	KindSnapshotSlot Kind = 64

	kindSetStart        Kind = 128 // Base is the shard's first retained offset
	kindDelete          Kind = 130 // deletes the shard
	kindReleaseSegment  Kind = 131 // Base is the epoch of a segment without live data
	kindCheckpoint      Kind = 132 // the state of all shards; see checkpoint
	kindFooter          Kind = 133 // the summary of a sealed segment; see footer
	kindMembers         Kind = 135 // the Raft membership of the lane
	kindBecomeReplica   Kind = 136 // Shard is the replica ID, Base the term, Records the members
	kindInstallSnapshot Kind = 137 // a Snapshot that replaces all entries
)

// hasOffsets reports whether batches of kind k advance their shard's end.
func (k Kind) hasOffsets() bool { return k == KindRecords }

// Flags in a batch header and in its directory entry. The values are stored on disk.
const (
	flagHasProducer   = 1  // the producer ID and sequence are present
	flagBackfilled    = 2  // see Batch.backfilled
	flagOpaque        = 4  // see Batch.IsOpaque; Batch.Skip is present
	flagTransactional = 8  // see Batch.IsTransactional
	flagMarker        = 16 // see Batch.IsMarker
	flagGap           = 32 // Batch.Gap is present

	knownBatchFlags = flagHasProducer | flagBackfilled | flagOpaque | flagTransactional | flagMarker | flagGap
)

// checkBatchFormat returns an error that wraps record.ErrUnknownFormat unless this build knows a batch's kind and flags.
func checkBatchFormat(kind Kind, flags uint8) error {
	switch kind {
	case KindRecords, KindSnapshotSlot, kindSetStart, kindDelete, kindReleaseSegment, kindCheckpoint, kindFooter,
		kindMembers, kindBecomeReplica, kindInstallSnapshot:
		if flags&^knownBatchFlags == 0 {
			return nil
		}
	}
	return unknownFormatf("a batch has kind %d and flags %#x", uint8(kind), flags)
}

// Encoded sizes, in bytes, of the fixed batch header and of the optional fields.
const (
	batchHeaderSize    = 32
	producerFieldsSize = 16
	skipFieldSize      = 4
	gapFieldSize       = 8
)

// A Batch is the unit of appending: the records of one publish to one shard, or a snapshot slot
// value. Append copies the slices. In a Batch returned by a Reader, they point into the Reader's
// buffer and are valid until its next call.
type Batch struct {
	Kind       Kind
	backfilled bool  // fetched from another replica or a backup, and not appended
	Slot       uint8 // slot number of a KindSnapshotSlot batch
	// IsOpaque means that Records is a body in the encoding that ExtEncoding names. The lane never examines or
	// cuts such a body. The batch consists of the Count records that follow the body's first Skip records.
	IsOpaque bool
	// IsTransactional means that the batch belongs to the transaction that ExtTransaction names. IsMarker means in
	// addition that it ends that transaction. The lane only stores both flags.
	IsTransactional, IsMarker bool
	Shard                     uint64
	// Base is the batch's first offset. On append it must equal the shard's end. For a
	// snapshot slot, it is SnapshotSlot.Offset.
	Base  record.Offset
	Count uint32 // number of records; 0 unless Kind is KindRecords
	Skip  uint32 // number of records in an opaque body that precede Base
	// Gap is the number of offsets that a marker occupies before its one record, at most MaxGap.
	Gap record.Offset
	// Time is the append time in Unix microseconds. Append raises it to the time of the shard's
	// previous batch, so that time never decreases within a shard.
	Time     int64
	Producer uint64 // ID of the idempotent producer, or 0 for none
	Sequence uint64 // the producer's sequence number
	// Extensions holds metadata encoded by AppendExtension, as a sequence of (u8 type, u16
	// little-endian length, value). It is limited to 65,535 bytes. Unknown types are preserved.
	Extensions []byte
	// Records holds Count records, each a u32 big-endian length and a payload, or an opaque body, or
	// the value of a snapshot slot.
	Records []byte
	// ReservedBytes is the disk space that the caller has already obtained for this batch from
	// Lane.Reserve.
	ReservedBytes int64
}

// End returns the offset after the batch's last record.
func (b *Batch) End() record.Offset { return b.Base + b.Gap + record.Offset(b.Count) }

// IsSetStart reports whether b was written by Lane.SetStart, and so makes Base the first offset of
// its shard.
func (b *Batch) IsSetStart() bool { return b.Kind == kindSetStart }

// IsDelete reports whether b deletes its shard.
func (b *Batch) IsDelete() bool { return b.Kind == kindDelete }

// Extension types. The values are stored on disk, and 1 to 127 are reserved for felix. An extension
// applies to all records of its batch.
const (
	ExtPublisher uint8 = 1 // identity of the publisher, UTF-8
	ExtTrace     uint8 = 2 // trace context as the publisher sent it
	ExtExpiry    uint8 = 3 // i64 little-endian, milliseconds since 1970
	ExtKey       uint8 = 4 // routing key; an empty key differs from an absent extension
	// ExtAttributes indicates that every record starts with its attributes (see
	// record.SplitAttributes). It has no value.
	ExtAttributes uint8 = 5
	// ExtEmptyBatches holds a u8: the number of sequence numbers directly before this batch for which
	// its producer has stored no records.
	ExtEmptyBatches uint8 = 6
	// ExtIgnoreIDs indicates that the message IDs of the records are not used for deduplication. It has
	// no value, and is needed only while the shard remembers other IDs.
	ExtIgnoreIDs uint8 = 7
	// ExtTransaction identifies the transaction of a batch that has IsTransactional. The broker defines its value.
	ExtTransaction uint8 = 13
)

// The extension types of opaque batches. They describe the whole body, regardless of Batch.Skip and Batch.Count.
const (
	// ExtEncoding holds a u8 encoding, such as EncodingKafkaBatch, and the u8 codec within that encoding.
	ExtEncoding uint8 = 9
	// ExtDecodedBytes holds the size of the records in the encoding of package record, as a little-endian u32.
	ExtDecodedBytes uint8 = 10
	// ExtOffsetsPresent is reserved for bodies from which compaction by key has removed records. Such a body
	// also needs a new encoding, because readers ignore the extensions that they do not know.
	ExtOffsetsPresent uint8 = 11
	// ExtDigest holds the digest by which a resent batch is recognized, as a little-endian u64.
	ExtDigest uint8 = 12
)

// EncodingKafkaBatch is the encoding of a body that is one Kafka record batch of version 2. Its codecs have
// Kafka's numbers.
const EncodingKafkaBatch uint8 = 1

// SetOpaqueBody replaces the records of b with a body that encodes them. It appends ExtEncoding and
// ExtDecodedBytes to b.Extensions.
func (b *Batch) SetOpaqueBody(body []byte, encoding, codec uint8) {
	var size [4]byte
	le.PutUint32(size[:], uint32(len(b.Records)))
	b.Extensions = AppendExtension(b.Extensions, ExtEncoding, []byte{encoding, codec})
	b.Extensions = AppendExtension(b.Extensions, ExtDecodedBytes, size[:])
	b.IsOpaque = true
	b.Records = body
}

// DecodedBytes returns the size that b.Records has in the encoding of package record.
func (b *Batch) DecodedBytes() int {
	if b.IsOpaque {
		if size, _ := b.Extension(ExtDecodedBytes); len(size) == 4 {
			return int(le.Uint32(size))
		}
	}
	return len(b.Records)
}

// AppendExtension appends an encoded extension to dst. It panics if value is longer than 65,535
// bytes.
func AppendExtension[T ~string | ~[]byte](dst []byte, typ uint8, value T) []byte {
	if len(value) > 1<<16-1 {
		panic(fmt.Sprintf("BUG: wal: extension %d of %d bytes", typ, len(value)))
	}
	dst = append(dst, typ)
	dst = le.AppendUint16(dst, uint16(len(value)))
	return append(dst, value...)
}

// Extension returns the value of the first extension of type typ, and whether there is such an
// extension. The value points into b.Extensions.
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

// encodedSize returns the number of bytes that b occupies in a group's body.
func (b *Batch) encodedSize() int {
	n := batchHeaderSize + len(b.Extensions) + len(b.Records)
	if b.Producer != 0 || b.Sequence != 0 {
		n += producerFieldsSize
	}
	if b.IsOpaque {
		n += skipFieldSize
	}
	if b.Gap > 0 {
		n += gapFieldSize
	}
	return n
}

func (b *Batch) diskFlags() (f uint8) {
	if b.Producer != 0 || b.Sequence != 0 {
		f |= flagHasProducer
	}
	if b.backfilled {
		f |= flagBackfilled
	}
	if b.IsOpaque {
		f |= flagOpaque
	}
	if b.IsTransactional {
		f |= flagTransactional
	}
	if b.IsMarker {
		f |= flagMarker
	}
	if b.Gap > 0 {
		f |= flagGap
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
	if f&flagHasProducer != 0 {
		dst = le.AppendUint64(dst, b.Producer)
		dst = le.AppendUint64(dst, b.Sequence)
	}
	if b.IsOpaque {
		dst = le.AppendUint32(dst, b.Skip)
	}
	if b.Gap > 0 {
		dst = le.AppendUint64(dst, uint64(b.Gap))
	}
	dst = append(dst, b.Extensions...)
	return append(dst, b.Records...)
}

var errBadBatch = errors.New("wal: malformed batch")

// parseBatch decodes p, which must contain exactly one batch, into b. The slices of b point into p.
// The caller must have verified the checksum, or corruption could be reported as record.ErrUnknownFormat.
func parseBatch(p []byte, b *Batch) error {
	if len(p) < batchHeaderSize {
		return errBadBatch
	}
	f := p[1]
	if err := checkBatchFormat(Kind(p[0]), f); err != nil {
		return err
	}
	*b = Batch{Kind: Kind(p[0]), backfilled: f&flagBackfilled != 0, Count: le.Uint32(p[4:]), Shard: le.Uint64(p[8:]),
		Base: record.Offset(le.Uint64(p[16:])), Time: int64(le.Uint64(p[24:]))}
	ext := int(le.Uint16(p[2:]))
	if b.Kind == KindSnapshotSlot {
		b.Slot, b.Count = uint8(b.Count>>24), b.Count&(1<<24-1)
	}
	if b.Kind.hasOffsets() != (b.Count > 0) || b.End() < b.Base || f&flagOpaque != 0 && b.Kind != KindRecords {
		return errBadBatch
	}
	p = p[batchHeaderSize:]
	if f&flagHasProducer != 0 {
		if len(p) < producerFieldsSize {
			return errBadBatch
		}
		b.Producer, b.Sequence = le.Uint64(p), le.Uint64(p[8:])
		p = p[producerFieldsSize:]
		if b.Producer == 0 && b.Sequence == 0 {
			return errBadBatch
		}
	}
	b.IsTransactional = f&flagTransactional != 0
	b.IsMarker = f&flagMarker != 0
	b.IsOpaque = f&flagOpaque != 0
	if b.IsOpaque {
		if len(p) < skipFieldSize {
			return errBadBatch
		}
		b.Skip = le.Uint32(p)
		p = p[skipFieldSize:]
	}
	if f&flagGap != 0 {
		if len(p) < gapFieldSize {
			return errBadBatch
		}
		b.Gap = record.Offset(le.Uint64(p))
		p = p[gapFieldSize:]
		if b.Gap == 0 || !b.HasValidGap() || b.End() < b.Base {
			return errBadBatch
		}
	}
	if len(p) < ext || !validExtensions(p[:ext]) {
		return errBadBatch
	}
	b.Extensions, b.Records = p[:ext:ext], p[ext:]
	return nil
}

// clipToOffsets reduces b to the records with offsets in [from, to). The range must overlap b.
func (b *Batch) clipToOffsets(from, to record.Offset) error {
	if b.Gap > 0 {
		b.ClipGap(from, to)
		return nil
	}
	if b.IsOpaque {
		from, to = max(from, b.Base), min(to, b.End())
		b.Skip += uint32(from - b.Base)
		b.Base = from
		b.Count = uint32(to - from)
		return nil
	}
	rec, n := b.Records, b.Count
	for b.Base < from {
		size, err := recordSize(rec)
		if err != nil {
			return err
		}
		rec = rec[size:]
		n--
		b.Base++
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

// recordSize returns the size of the first record in rec, including its length prefix.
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
