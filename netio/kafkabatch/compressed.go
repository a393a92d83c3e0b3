package kafkabatch

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"

	"felix/wal/record"
)

// This file handles bodies, which are the compressed batches that felix stores; see the package documentation.

// A form says which parts the native records of a body lack. It occupies two bits of the batch's attributes that
// Kafka does not use.
type form uint16

const (
	formComplete     form = 0
	formNoTimestamps form = 0x4000
	formNoAttributes form = 0x6000
	formMask              = 0x6000
)

func formOf(body []byte) form { return form(binary.BigEndian.Uint16(body[attributesAt:]) & formMask) }

// fixedBytes returns the size of the length, the flags and the timestamp of a record of form f.
func (f form) fixedBytes() int {
	switch f {
	case formComplete:
		return fixedRecordBytes
	case formNoAttributes:
		return record.LengthPrefixBytes
	}
	return fixedRecordBytes - record.TimestampBytes
}

// HasAttributes reports whether the records of a body start with attributes. It returns false if the header is
// truncated.
func HasAttributes(body []byte) bool {
	return len(body) >= headerBytes && formOf(body) != formNoAttributes
}

// HasTimestamps reports whether the records of a body have producer timestamps, as those of a Kafka producer do. It
// returns false if the header is truncated.
func HasTimestamps(body []byte) bool { return len(body) >= headerBytes && formOf(body) == formComplete }

// RecordCount returns the number of records that a body declares, or 0 if the header is truncated.
func RecordCount(body []byte) uint32 {
	if len(body) < headerBytes {
		return 0
	}
	return binary.BigEndian.Uint32(body[recordCountAt:])
}

// CodecOf returns the codec of a body, or CodecNone if the header is truncated.
func CodecOf(body []byte) Codec {
	if len(body) < headerBytes {
		return CodecNone
	}
	return Codec(body[attributesAt+1] & codecMask)
}

// ScratchBytes returns the most temporary memory that Expand or Validate use for decompression with the given
// limit. Records can be larger in Kafka's encoding; at worst, an empty record without attributes has 11 bytes
// instead of 4.
func ScratchBytes(body []byte, maxBytes int) int {
	count := min(int(RecordCount(body)), maxBytes/record.LengthPrefixBytes)
	return min(EncodedBytesBound(maxBytes, count), 3*maxBytes)
}

// Expand appends the native records of a body to dst. It is the exact inverse of Compress. It accepts untrusted input,
// but does not verify the batch's checksum. The errors are those of Decode.
func Expand(dst, body []byte, maxBytes int) ([]byte, error) {
	if err := checkFraming(body); err != nil {
		return dst, err
	}
	return decode(dst, body, formOf(body), maxBytes, ScratchBytes(body, maxBytes), nil)
}

// Validate is like Expand for a batch from a producer that has passed ParseHeader, and also returns the body to store.
// That is normally batch itself, in which Validate corrects the attributes and the maximum timestamp. A batch that
// some consumer would misread, for example because of wrong offset deltas, is compressed again into a new slice. The
// body is nil if the batch is uncompressed, or no smaller than its records.
func Validate(dst, batch []byte, maxBytes int) (records, body []byte, err error) {
	if err := checkFraming(batch); err != nil {
		return dst, nil, err
	}
	var found survey
	f, codec := formOf(batch), CodecOf(batch)
	records, err = decode(dst, batch, f, maxBytes, ScratchBytes(batch, maxBytes), &found)
	size := len(records) - len(dst)
	if err != nil || codec == CodecNone || len(batch) >= size {
		return records, nil, err
	}
	if !found.isRegular || found.bytes > ScratchBytes(batch, size) {
		body, _ = Compress(nil, codec, records[len(dst):], f != formNoAttributes)
		return records, body, nil
	}
	be := binary.BigEndian
	attributes := uint16(codec) | uint16(f)
	if be.Uint16(batch[attributesAt:]) != attributes || int64(be.Uint64(batch[maxTimestampAt:])) != found.maxMillis {
		be.PutUint16(batch[attributesAt:], attributes)
		be.PutUint64(batch[maxTimestampAt:], uint64(found.maxMillis))
		updateChecksum(batch)
	}
	return records, batch, nil
}

func updateChecksum(batch []byte) {
	binary.BigEndian.PutUint32(batch[checksumAt:], crc32.Checksum(batch[attributesAt:], castagnoli))
}

// A survey describes the decompressed records of a batch.
type survey struct {
	isRegular bool // all consumers read the same records as decode; the other fields are valid only then
	bytes     int
	maxMillis int64
}

// surveyRecords examines the decompressed records b of a batch that decode has accepted.
func surveyRecords(batch, b []byte) survey {
	s := survey{isRegular: true, bytes: len(b), maxMillis: math.MinInt64}
	baseMillis := int64(binary.BigEndian.Uint64(batch[baseTimestampAt:]))
	hasTimestamps := HasTimestamps(batch)
	at := 0
	readInt32 := func() int {
		value, next := readVarint(b, at)
		if next-at > binary.MaxVarintLen32 || value < -1 {
			s.isRegular = false
		}
		at = next
		return int(value)
	}
	skipFields := func(count int) {
		for range count {
			length := readInt32()
			at += max(length, 0)
		}
	}
	for index := 0; at < len(b) && s.isRegular; index++ {
		readInt32() // the record's length
		deltaMillis, next := readVarint(b, at+1)
		// Decoders disagree about the excess bits in the tenth byte of a varint.
		overflows := next-at > binary.MaxVarintLen64 && b[next-1] > 1
		hasAttributes := b[at] != 0
		at = next
		offsetDelta := readInt32()
		if offsetDelta != index || overflows || hasAttributes || !hasTimestamps && deltaMillis != 0 {
			s.isRegular = false
		}
		s.maxMillis = max(s.maxMillis, baseMillis+deltaMillis)
		skipFields(2) // the key and the value
		headerCount := readInt32()
		skipFields(2 * headerCount)
	}
	return s
}

// AppendForFetch appends a stored body to dst as the batch that a Kafka consumer receives. It sets the base offset and
// the leader epoch, which the checksum excludes. Records without timestamps get appendMillis, a Unix time.
func AppendForFetch(dst, body []byte, baseOffset int64, leaderEpoch int32, appendMillis int64) []byte {
	be := binary.BigEndian
	dst = append(dst, body...)
	batch := dst[len(dst)-len(body):]
	be.PutUint64(batch[baseOffsetAt:], uint64(baseOffset))
	be.PutUint32(batch[leaderEpochAt:], uint32(leaderEpoch))
	if !HasTimestamps(body) {
		be.PutUint16(batch[attributesAt:], uint16(CodecOf(body)))
		be.PutUint64(batch[baseTimestampAt:], uint64(appendMillis))
		be.PutUint64(batch[maxTimestampAt:], uint64(appendMillis))
		updateChecksum(batch)
	}
	return dst
}

var codecNames = [...]string{"none", "gzip", "snappy", "lz4", "zstd"}

// String returns the name that Kafka's producers use for the codec.
func (c Codec) String() string {
	if int(c) < len(codecNames) {
		return codecNames[c]
	}
	return fmt.Sprintf("codec %d", uint8(c))
}

// ParseCodec reverses Codec.String. The error wraps ErrUnsupportedCodec.
func ParseCodec(name string) (Codec, error) {
	for codec, known := range codecNames {
		if name == known {
			return Codec(codec), nil
		}
	}
	return CodecNone, fmt.Errorf("%w %q; use none, gzip, snappy, lz4 or zstd", ErrUnsupportedCodec, name)
}
