package kafkabatch

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"sync"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/snappy"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"felix/wal/record"
)

// zstdWindowBytes is the window that the reference implementation uses at level 1.
const zstdWindowBytes = 512 << 10

// A Compressor holds the reusable buffers and encoders of Compress. Each encoder is created on first use.
// The zero value is ready to use. It is not safe for concurrent use.
type Compressor struct {
	plain  []byte
	output bytes.Buffer
	gzip   *gzip.Writer
	lz4    *lz4.Writer
	zstd   *zstd.Encoder
}

var compressorPool = sync.Pool{New: func() any { return new(Compressor) }}

// Compress appends a body with the given records to dst. The records must have passed record.Check and, if
// hasAttributes is set, record.CheckAttributes. It returns dst and false if codec is CodecNone or unknown, if the body
// would not be smaller than the records, or if only some records have timestamps.
//
// During the call, it occupies two pooled buffers of about the size of the records, and an encoder of up to 2 MiB.
func Compress(dst []byte, codec Codec, records []byte, hasAttributes bool) (body []byte, ok bool) {
	w := compressorPool.Get().(*Compressor)
	defer compressorPool.Put(w)
	return w.Compress(dst, codec, records, hasAttributes)
}

// Compress is like the function Compress, for a caller that accounts for the memory of its compressors.
func (w *Compressor) Compress(dst []byte, codec Codec, records []byte, hasAttributes bool) (body []byte, ok bool) {
	if codec == CodecNone || codec > CodecZstd || len(records) <= headerBytes {
		return dst, false
	}
	defer w.trimBuffers()
	first, _ := record.Next(records)
	f := formOfRecord(first, hasAttributes)
	var e Encoder
	e.Begin(w.plain[:0], 0, -1)
	for rec := range record.All(records) {
		if formOfRecord(rec, hasAttributes) != f {
			return dst, false
		}
		e.Add(rec, hasAttributes, 0)
	}
	w.plain = e.Finish()
	compressed, err := w.compress(codec, w.plain[headerBytes:])
	if err != nil {
		panic("BUG: kafkabatch: compress into memory: " + err.Error())
	}
	if headerBytes+len(compressed) >= len(records) {
		return dst, false
	}
	body = append(dst, w.plain[:headerBytes]...)
	body = append(body, compressed...)
	batch := body[len(dst):]
	binary.BigEndian.PutUint32(batch[lengthAt:], uint32(len(batch)-leaderEpochAt))
	binary.BigEndian.PutUint16(batch[attributesAt:], uint16(codec)|uint16(f))
	updateChecksum(batch)
	return body, true
}

// minCompressibleBytes is the size of the smallest batch that CompressBatches tries to compress. A smaller batch rarely
// recovers the framing of a codec.
const minCompressibleBytes = headerBytes + 128

// CompressBatches compresses a sequence of complete, trusted batches in place, and returns the shortened sequence. It
// leaves a batch unchanged if it is already compressed or would not shrink. codec must be a known codec other than
// CodecNone. The call occupies a buffer of about the size of the largest batch.
func (w *Compressor) CompressBatches(batches []byte, codec Codec) []byte {
	defer w.trimBuffers()
	result := batches[:0]
	for len(batches) > 0 {
		size := leaderEpochAt + int(binary.BigEndian.Uint32(batches[lengthAt:]))
		result = append(result, w.compressInPlace(batches[:size], codec)...)
		batches = batches[size:]
	}
	return result
}

// compressInPlace implements CompressBatches for one batch.
func (w *Compressor) compressInPlace(batch []byte, codec Codec) []byte {
	if len(batch) < minCompressibleBytes || CodecOf(batch) != CodecNone {
		return batch
	}
	compressed, err := w.compress(codec, batch[headerBytes:])
	if err != nil {
		panic("BUG: kafkabatch: compress into memory: " + err.Error())
	}
	if headerBytes+len(compressed) >= len(batch) {
		return batch
	}
	batch = append(batch[:headerBytes], compressed...)
	binary.BigEndian.PutUint32(batch[lengthAt:], uint32(len(batch)-leaderEpochAt))
	batch[attributesAt+1] |= byte(codec)
	updateChecksum(batch)
	return batch
}

func formOfRecord(rec []byte, hasAttributes bool) form {
	switch {
	case !hasAttributes:
		return formNoAttributes
	case rec[0]&record.FlagHasTimestamp == 0:
		return formNoTimestamps
	}
	return formComplete
}

// maxKeptBufferBytes limits the buffers of an idle Compressor. It suffices for Kafka's default batch limit of 1 MiB.
const maxKeptBufferBytes = 4 << 20

// trimBuffers frees the buffers if they have become too large.
func (w *Compressor) trimBuffers() {
	if cap(w.plain)+w.output.Cap() > maxKeptBufferBytes {
		w.plain, w.output = nil, bytes.Buffer{}
	}
}

// MemoryBytes returns an upper estimate of the memory that w keeps between calls.
func (w *Compressor) MemoryBytes() int {
	const encoderBytes = 2 << 20
	size := cap(w.plain) + w.output.Cap()
	for _, exists := range [...]bool{w.gzip != nil, w.lz4 != nil, w.zstd != nil} {
		if exists {
			size += encoderBytes
		}
	}
	return size
}

// compress returns the compressed form of src, which is valid until the next call.
func (w *Compressor) compress(codec Codec, src []byte) (compressed []byte, err error) {
	w.output.Reset()
	w.output.Grow(snappy.MaxEncodedLen(len(src))) // no other codec expands its input more
	switch codec {
	case CodecSnappy:
		return snappy.Encode(w.output.AvailableBuffer()[:w.output.Available()], src), nil
	case CodecGzip:
		if w.gzip == nil {
			w.gzip = gzip.NewWriter(nil)
		}
		w.gzip.Reset(&w.output)
		return w.writeStream(w.gzip, src)
	case CodecLZ4:
		if w.lz4 == nil {
			w.lz4 = lz4.NewWriter(nil)
		}
		w.lz4.Reset(&w.output)
		if err := w.lz4.Apply(lz4.BlockSizeOption(lz4.Block64Kb), lz4.ChecksumOption(false)); err != nil {
			return nil, err
		}
		return w.writeStream(w.lz4, src)
	}
	if w.zstd == nil {
		w.zstd, err = zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedFastest),
			zstd.WithWindowSize(zstdWindowBytes), zstd.WithEncoderCRC(false))
		if err != nil {
			return nil, err
		}
	}
	return w.zstd.EncodeAll(src, w.output.AvailableBuffer()), nil
}

// writeStream compresses src with an encoder that writes to w.output.
func (w *Compressor) writeStream(encoder io.WriteCloser, src []byte) ([]byte, error) {
	_, err := encoder.Write(src)
	err = errors.Join(err, encoder.Close())
	return w.output.Bytes(), err
}
