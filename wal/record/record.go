package record

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
)

// ErrMalformed is wrapped by errors about bytes that do not have the layout they are said to have.
var ErrMalformed = errors.New("malformed payload")

// Offset is the number of a record in its shard, from 0, without gaps.
type Offset uint64

// Incarnation identifies one history of a stream. Two offsets are comparable only if they belong to
// the same incarnation. Zero means unknown.
type Incarnation uint64

// GenerationOffsets is how many offsets a shard has for each life of its log. When the log is lost, the shard goes on at the
// next multiple: no offset is used twice, though nobody knows the last one. A shard that takes a million records a second
// has enough for nine years.
const GenerationOffsets Offset = 1 << 48

// LostBetween reports whether the log was lost between two offsets of a shard. Then nobody knows how many records there
// were between them.
func LostBetween(from, to Offset) bool { return from/GenerationOffsets < to/GenerationOffsets }

// LengthPrefixBytes is what a record takes besides its payload.
const LengthPrefixBytes = 4

// Append appends one record to dst.
func Append(dst, payload []byte) []byte {
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(payload)))
	return append(dst, payload...)
}

// Next takes the first record off records, which a Parse or Check has checked. payload is a view without spare
// capacity. At the end, and when the first record is not whole, both results are nil.
func Next(records []byte) (payload, rest []byte) {
	if len(records) < LengthPrefixBytes {
		return nil, nil
	}
	end := LengthPrefixBytes + uint64(binary.BigEndian.Uint32(records))
	if end > uint64(len(records)) {
		return nil, nil
	}
	return records[LengthPrefixBytes:end:end], records[end:]
}

// All ranges over checked records. Payloads are views of records.
func All(records []byte) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for len(records) > 0 {
			var payload []byte
			payload, records = Next(records)
			if payload == nil || !yield(payload) {
				return
			}
		}
	}
}

// Check checks that b starts with count whole records and returns the bytes they take. The error wraps ErrMalformed.
func Check(b []byte, count uint32) (sizeBytes int, err error) {
	return CheckWithPrefix(b, count, 0)
}

// CheckWithPrefix does the same for records with extra bytes in front of each length.
func CheckWithPrefix(b []byte, count uint32, extra uint64) (int, error) {
	head := extra + LengthPrefixBytes
	if uint64(count) > uint64(len(b))/head {
		return 0, fmt.Errorf("%w: %d records declared, %d bytes left", ErrMalformed, count, len(b))
	}
	at, size := uint64(0), uint64(len(b))
	for i := range count {
		if size-at < head {
			return 0, fmt.Errorf("%w: record %d of %d starts after the end", ErrMalformed, i, count)
		}
		end := at + head + uint64(binary.BigEndian.Uint32(b[at+extra:]))
		if end > size {
			return 0, fmt.Errorf("%w: record %d of %d ends %d bytes after the end", ErrMalformed, i, count, end-size)
		}
		at = end
	}
	return int(at), nil
}
