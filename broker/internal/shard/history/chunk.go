package history

import (
	"math"

	"felix/wal"
	"felix/wal/record"
)

// A Run is a sequence of records with consecutive offsets that were published in one batch.
type Run struct {
	Base         record.Offset
	Count        uint32
	AppendMicros int64
	// KeptMicros is the Unix time in microseconds at which a pass first kept the run's tombstones. It is 0 if the
	// run has no tombstone, is still in the live log, or was the last record of a Kafka partition in that pass.
	KeptMicros int64
	Extensions []byte // see wal.Batch
	Records    []byte // see package record
}

// End returns the offset after the last record.
func (r *Run) End() record.Offset { return r.Base + record.Offset(r.Count) }

// Batch returns the run as a plain batch that shares its memory.
func (r *Run) Batch() wal.Batch {
	return wal.Batch{
		Kind: wal.KindRecords, Base: r.Base, Count: r.Count, Time: r.AppendMicros,
		Extensions: r.Extensions, Records: r.Records,
	}
}

// keptExtensions lists the extensions that readers use. The others concern producers or the batch's encoding.
var keptExtensions = []uint8{wal.ExtPublisher, wal.ExtTrace, wal.ExtExpiry, wal.ExtKey, wal.ExtAttributes}

// A Builder encodes one chunk at a time. The zero value is ready for use.
type Builder struct {
	data       []byte
	chunk      Chunk
	extensions []byte
}

// Len returns the size of the current chunk in bytes, which is 0 before its first run.
func (b *Builder) Len() int { return len(b.data) }

// Add copies a run into the chunk. The run must not be empty, and must follow the previous run.
func (b *Builder) Add(r Run) {
	c := &b.chunk
	if len(b.data) == 0 {
		b.data = append(b.data, formatVersion)
		*c = Chunk{From: r.Base, MaxTimestampMillis: math.MinInt64}
	}
	batch := r.Batch()
	b.extensions = b.extensions[:0]
	for _, typ := range keptExtensions {
		if value, ok := batch.Extension(typ); ok {
			b.extensions = wal.AppendExtension(b.extensions, typ, value)
		}
	}
	timestamps := batch.Timestamps()
	if timestamps.IsLogAppendTime {
		b.extensions = wal.AppendTimestamps(b.extensions, timestamps)
	} else if _, hasAttributes := batch.Extension(wal.ExtAttributes); hasAttributes {
		timestamps = record.TimestampsOf(r.Records)
	}
	b.data = record.AppendUvarints(b.data,
		uint64(r.Base-c.To), uint64(r.Count), uint64(r.AppendMicros-c.LastAppendMicros), uint64(r.KeptMicros))
	b.data = record.AppendBytes(b.data, b.extensions)
	b.data = record.AppendBytes(b.data, r.Records)

	c.To = r.End()
	c.Records += int64(r.Count)
	c.LastAppendMicros = r.AppendMicros
	c.MaxTimestampMillis = max(c.MaxTimestampMillis, timestamps.MaxMillis(r.AppendMicros))
	c.OldestKeptMicros = olderTime(c.OldestKeptMicros, r.KeptMicros)
}

// Finish returns the chunk, which is valid until the next Add, and its description without Position and StoredBytes.
func (b *Builder) Finish() ([]byte, Chunk) {
	data := b.data
	b.data = b.data[:0]
	b.chunk.DecodedBytes = int64(len(data))
	return data, b.chunk
}

// ParseChunk appends the runs of a chunk to dst. They point into data. It accepts untrusted input.
func ParseChunk(dst []Run, data []byte) ([]Run, error) {
	f := record.NewDecoder(data)
	if _, err := readVersion(&f, formatVersion); err != nil {
		return nil, err
	}
	var previous Run
	for !f.Done() {
		r := Run{Base: previous.End() + f.Offset(), Count: uint32(f.Uvarint())}
		r.AppendMicros = previous.AppendMicros + int64(f.Uvarint())
		r.KeptMicros = int64(f.Uvarint())
		r.Extensions, r.Records = f.Bytes(), f.Bytes()
		size, err := record.Check(r.Records, r.Count)
		if f.Failed() || err != nil || size != len(r.Records) || r.Base < previous.End() || r.End() <= r.Base {
			return nil, errMalformed
		}
		dst = append(dst, r)
		previous = r
	}
	return dst, nil
}
