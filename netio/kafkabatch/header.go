package kafkabatch

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
)

// Every error of this package wraps one of these errors. The comments give Kafka's error codes.
var (
	ErrCorrupt          = errors.New("corrupt record batch")          // CORRUPT_MESSAGE
	ErrInvalidRecord    = errors.New("invalid record batch")          // INVALID_RECORD
	ErrOldFormat        = errors.New("unsupported message format")    // UNSUPPORTED_FOR_MESSAGE_FORMAT
	ErrUnsupportedCodec = errors.New("unsupported compression codec") // UNSUPPORTED_COMPRESSION_TYPE
	ErrTooLarge         = errors.New("record batch is too large")     // MESSAGE_TOO_LARGE
)

// A Codec is the compression codec of a batch.
type Codec uint8

// The codecs have the numbers that Kafka assigns to them.
const (
	CodecNone Codec = iota
	CodecGzip
	CodecSnappy
	CodecLZ4
	CodecZstd
)

// The positions of the fields in the header of a batch.
const (
	baseOffsetAt      = 0
	lengthAt          = 8
	leaderEpochAt     = 12 // the length counts the bytes from here on
	magicAt           = 16 // the same in all message formats
	checksumAt        = 17
	attributesAt      = 21 // the checksum covers the bytes from here on
	lastOffsetDeltaAt = 23
	baseTimestampAt   = 27
	maxTimestampAt    = 35
	producerIDAt      = 43
	producerEpochAt   = 51
	baseSequenceAt    = 53
	recordCountAt     = 57
	headerBytes       = 61
)

// The bits of a batch's attributes. As in Kafka, the timestamp type that a producer sends (0x08) is ignored.
const (
	codecMask         = 0x07
	transactionalFlag = 0x10
	controlFlag       = 0x20
)

const (
	currentMagic = 2
	// minRecordBytes is the size of a Kafka record in which each of the seven fields has one byte.
	minRecordBytes = 7
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// A Header holds the fields of a batch that a broker needs to admit it.
type Header struct {
	ProducerID      int64 // negative unless the producer is idempotent
	ProducerEpoch   int16
	BaseSequence    int32 // sequence number of the first record; not negative if the producer is idempotent
	RecordCount     int32 // at least 1
	Codec           Codec
	IsTransactional bool
	IsControl       bool
}

// ParseHeader verifies that batch is exactly one record batch from a producer, with a correct checksum, and
// returns its header. It does not examine the records.
func ParseHeader(batch []byte) (Header, error) {
	if err := checkFraming(batch); err != nil {
		return Header{}, err
	}
	declared := binary.BigEndian.Uint32(batch[checksumAt:])
	computed := crc32.Checksum(batch[attributesAt:], castagnoli)
	if declared != computed {
		return Header{}, fmt.Errorf("%w: the checksum is %08x, but the content has %08x", ErrCorrupt, declared, computed)
	}
	return parseFields(batch)
}

// checkFraming verifies that batch has the current format, a complete header and its declared length.
func checkFraming(batch []byte) error {
	if len(batch) <= magicAt {
		return fmt.Errorf("%w: %d bytes are not a complete batch", ErrInvalidRecord, len(batch))
	}
	size := leaderEpochAt + int64(int32(binary.BigEndian.Uint32(batch[lengthAt:])))
	switch magic := batch[magicAt]; {
	case magic < currentMagic:
		return fmt.Errorf("%w: version %d; use a client for Kafka 0.11 or later", ErrOldFormat, magic)
	case magic > currentMagic:
		return fmt.Errorf("%w: unknown format version %d", ErrCorrupt, magic)
	case size < headerBytes:
		return fmt.Errorf("%w: the declared size is %d bytes, but a header has %d", ErrCorrupt, size, headerBytes)
	case size != int64(len(batch)):
		return fmt.Errorf("%w: the first batch has %d bytes, but the partition's data has %d; send exactly one batch",
			ErrInvalidRecord, size, len(batch))
	}
	return nil
}

// parseFields validates and returns the header of a batch that has passed checkFraming.
func parseFields(batch []byte) (Header, error) {
	be := binary.BigEndian
	attributes := be.Uint16(batch[attributesAt:])
	h := Header{
		ProducerID:      int64(be.Uint64(batch[producerIDAt:])),
		ProducerEpoch:   int16(be.Uint16(batch[producerEpochAt:])),
		BaseSequence:    int32(be.Uint32(batch[baseSequenceAt:])),
		RecordCount:     int32(be.Uint32(batch[recordCountAt:])),
		Codec:           Codec(attributes & codecMask),
		IsTransactional: attributes&transactionalFlag != 0,
		IsControl:       attributes&controlFlag != 0,
	}
	baseOffset := int64(be.Uint64(batch[baseOffsetAt:]))
	lastOffsetDelta := int32(be.Uint32(batch[lastOffsetDeltaAt:]))
	var err error
	switch {
	case h.Codec > CodecZstd:
		err = fmt.Errorf("%w: %d; use gzip, snappy, lz4 or zstd", ErrUnsupportedCodec, h.Codec)
	case baseOffset != 0:
		err = fmt.Errorf("%w: the base offset is %d; a producer must send 0", ErrInvalidRecord, baseOffset)
	case h.RecordCount <= 0 || lastOffsetDelta != h.RecordCount-1:
		err = fmt.Errorf("%w: the record count is %d and the last offset delta is %d",
			ErrInvalidRecord, h.RecordCount, lastOffsetDelta)
	case h.Codec == CodecNone && int(h.RecordCount) > (len(batch)-headerBytes)/minRecordBytes:
		err = fmt.Errorf("%w: %d records cannot fit in %d bytes", ErrInvalidRecord, h.RecordCount, len(batch))
	case h.ProducerID >= 0 && h.BaseSequence < 0:
		err = fmt.Errorf("%w: producer %d sent the negative sequence number %d",
			ErrInvalidRecord, h.ProducerID, h.BaseSequence)
	}
	if err != nil {
		return Header{}, err
	}
	return h, nil
}
