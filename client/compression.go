package client

import (
	"encoding/binary"
	"fmt"
	"strings"
	"time"

	"felix/netio/kafkabatch"
	"felix/netio/wire"
	"felix/wal/record"
)

// A Codec is the name of a compression algorithm; see [Compression].
type Codec string

// The codecs. Zstd suits most data. LZ4 and Snappy use less CPU time, and compress less.
const (
	NoCompression Codec = "none"
	Zstd          Codec = "zstd"
	LZ4           Codec = "lz4"
	Snappy        Codec = "snappy"
	Gzip          Codec = "gzip"
)

// Compression compresses each batch before it is sent. A durable stream stores and replicates the batch in that
// form, and sends it unchanged to Go subscriptions and Kafka consumers. The broker decompresses it for other readers.
//
// Concurrent and asynchronous publishes with the same codec share batches of up to 32 KiB, without waiting for each
// other. A batch is sent uncompressed if it has less than 512 bytes, if it does not shrink, if only some of its
// records have a [Timestamp], or if the broker is too old. A batch with an [ID] or a
// delay is stored uncompressed. Size limits and rate quotas count uncompressed bytes.
//
// The publish fails with ErrInvalid for an unknown codec.
func Compression(codec Codec) DeliveryOption {
	return DeliveryOption{publishSetting{kind: optionCompression, text: string(codec)}}
}

// setCodec validates and sets the codec. stream is used only in errors.
func (o *publishOptions) setCodec(stream string, codec Codec) error {
	switch codec {
	case NoCompression:
		o.codec = kafkabatch.CodecNone
	case Zstd:
		o.codec = kafkabatch.CodecZstd
	case LZ4:
		o.codec = kafkabatch.CodecLZ4
	case Snappy:
		o.codec = kafkabatch.CodecSnappy
	case Gzip:
		o.codec = kafkabatch.CodecGzip
	default:
		// The clone keeps the caller's options from escaping to the heap.
		return invalidf("publish", stream, "unknown codec %q; use zstd, lz4, snappy, gzip or none",
			strings.Clone(string(codec)))
	}
	return nil
}

// minCompressedBytes is the size of the smallest batch that is compressed. A smaller batch rarely saves more than
// the 65 bytes of additional headers.
const minCompressedBytes = 512

// encodeCompressed is like encode, but returns a compressed frame, which points into *buffer. It returns the
// result of encode if the records cannot be compressed. Each attempt compresses them again, because publishes may
// have left the frame meanwhile.
func (f *publishFrame) encodeCompressed(requestID uint64, buffer *[]byte) []byte {
	records := f.buf[f.recordsPos:]
	w := f.head(requestID)
	w.IsCompressed = true
	b := wire.AppendCompressed(wire.AppendPublish((*buffer)[:0], &w), len(records), nil)
	b, ok := kafkabatch.Compress(b, f.codec, records, f.hasAttributes)
	if !ok || len(b) >= w.FrameBytes()+len(records) {
		return f.encode(requestID)
	}
	if cap(b) <= maxWriteBytes {
		*buffer = b
	}
	wire.PutHeader(b, wire.Header{Flags: w.Flags, Length: uint32(len(b) - wire.HeaderBytes)})
	return b
}

// encodeFrame encodes f with the next request ID. The result is valid until the next call.
func (s *publishStream) encodeFrame(f *publishFrame) []byte {
	if f.codec == kafkabatch.CodecNone || len(f.buf)-f.recordsPos < minCompressedBytes ||
		!s.conn.features.Has(wire.FeatureCompression) {
		return f.encode(s.nextRequestID)
	}
	return f.encodeCompressed(s.nextRequestID, &s.compressBuf)
}

// decompress replaces the compressed section of f by newly allocated records. It runs only when the program
// reaches f, so that a subscription holds one decompressed batch at a time.
func (f *eventFrame) decompress() error {
	if f.hasTimestamps {
		f.appendTime = time.UnixMicro(int64(binary.BigEndian.Uint64(f.records)))
		f.records = f.records[8:]
		f.hasTimestamps = false
	}
	size, batch := wire.SplitCompressed(f.records)
	records, err := kafkabatch.Expand(make([]byte, 0, size), batch, size)
	if err != nil {
		return err
	}
	if n, _ := record.Check(records, f.recordCount); n != size || kafkabatch.HasAttributes(batch) != f.hasAttributes {
		return fmt.Errorf("the compressed batch at offset %d does not match its frame", f.baseOffset)
	}
	f.records = records
	return nil
}
