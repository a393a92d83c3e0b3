package wire

import (
	"encoding/binary"
	"fmt"

	"felix/wal/record"
)

// With FeatureCompression, a compressed section can replace the records of a publish or event frame. It
// extends to the end of the frame:
//
//	u32 decoded bytes, Kafka record batch (magic 2)
//
// The first field is the exact size of the records that the section replaces, so that the receiver can reserve
// memory and charge quotas before it decompresses. This package does not look into the batch; see package
// kafkabatch.

// CompressedHeadBytes is the size of a compressed section without its batch.
const CompressedHeadBytes = 4

// AppendCompressed appends a compressed section to dst.
func AppendCompressed(dst []byte, decodedBytes int, batch []byte) []byte {
	return append(binary.BigEndian.AppendUint32(dst, uint32(decodedBytes)), batch...)
}

// SplitCompressed returns the fields of the compressed section of a parsed frame. batch aliases section.
func SplitCompressed(section []byte) (decodedBytes int, batch []byte) {
	return int(binary.BigEndian.Uint32(section)), section[CompressedHeadBytes:]
}

// checkCompressed returns an error that wraps ErrMalformed unless b holds prefixBytes of other data and then
// a compressed section with a possible size for count records.
func checkCompressed(b []byte, count uint32, prefixBytes uint64) error {
	if uint64(len(b)) <= prefixBytes+CompressedHeadBytes {
		return fmt.Errorf("%w: the compressed batch is missing", ErrMalformed)
	}
	size := binary.BigEndian.Uint32(b[prefixBytes:])
	if count == 0 || count > size/record.LengthPrefixBytes || size > MaxFrameBytes {
		return fmt.Errorf("%w: a compressed batch declares %d records in %d bytes; it needs at least one record, "+
			"4 bytes for each, and at most %d bytes", ErrMalformed, count, size, MaxFrameBytes)
	}
	return nil
}
