package kafkabatch

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"

	"felix/wal/record"
)

const (
	// fixedRecordBytes is the size of the length, the flags and the timestamp of a decoded record.
	fixedRecordBytes = record.LengthPrefixBytes + 1 + record.TimestampBytes
	// maxRecordGrowthBytes is the most that a record grows when it is decoded, if the key and the headers
	// each have a length of two bytes. It excludes the growth of each header.
	maxRecordGrowthBytes = fixedRecordBytes + 2 + 2 - minRecordBytes
)

var (
	errFieldLengths = errors.New("the lengths of its fields do not match its length")
	errOutputLimit  = errors.New("output limit reached")
)

// DecodedBytesBound returns an upper bound of the number of bytes that Decode appends for a batch that has
// passed ParseHeader. known is false if the batch is compressed.
func DecodedBytesBound(batch []byte) (n int, known bool) {
	if len(batch) < headerBytes || batch[attributesAt+1]&codecMask != 0 {
		return 0, false
	}
	size := len(batch) - headerBytes
	count := int(min(binary.BigEndian.Uint32(batch[recordCountAt:]), uint32(size/minRecordBytes)))
	// A header has at least two bytes in Kafka's encoding, and grows by one byte. Wide lengths add far less
	// than that in proportion, so a record grows by at most half of its headers and its key.
	return size + count*maxRecordGrowthBytes + (size-count*minRecordBytes)/2, true
}

// Decode validates the records of a batch and appends them to dst as felix records with attributes, each
// with its length and its timestamp. It does not verify the checksum, so the caller must call ParseHeader
// first. After an error, the result is dst with its original length.
//
// The error wraps ErrTooLarge if Decode would append more than maxBytes, or if a compressed batch expands to
// more than maxBytes. During the call, a compressed batch occupies a pooled buffer of up to maxBytes in
// addition to dst.
func Decode(dst, batch []byte, maxBytes int) ([]byte, error) {
	if err := checkFraming(batch); err != nil {
		return dst, err
	}
	return decode(dst, batch, formComplete, maxBytes, maxBytes, nil)
}

// decode converts a batch that has passed checkFraming into records of form f. scratchBytes limits the decompressed
// size. If found is not nil, it receives the survey of a valid compressed batch that is portable.
func decode(dst, batch []byte, f form, maxBytes, scratchBytes int, found *survey) ([]byte, error) {
	h, err := parseFields(batch)
	if err != nil {
		return dst, err
	}
	records := batch[headerBytes:]
	out := dst
	var d *decompressor
	if h.Codec != CodecNone {
		d = decompressors.Get().(*decompressor)
		defer d.release()
		records, err = d.decompress(h.Codec, records, scratchBytes)
		if errors.Is(err, ErrTooLarge) {
			return dst, tooLarge(maxBytes)
		}
		if err != nil {
			return dst, err
		}
		// The caller could not size dst. Growing it once avoids repeated copies.
		count := min(int(h.RecordCount), len(records)/minRecordBytes)
		out = slices.Grow(out, min(len(records)+count*maxRecordGrowthBytes, maxBytes))
	}
	all := records
	baseMillis := int64(binary.BigEndian.Uint64(batch[baseTimestampAt:]))
	for i := range int64(h.RecordCount) {
		length, at := readVarint(records, 0)
		if length < 0 || length > int64(len(records)-at) {
			return dst, fmt.Errorf("%w: record %d of %d is missing or truncated", ErrInvalidRecord, i, h.RecordCount)
		}
		end := at + int(length)
		out, err = appendRecord(out, records[at:end], f, baseMillis, maxBytes-(len(out)-len(dst)))
		if err == errOutputLimit {
			return dst, tooLarge(maxBytes)
		}
		if err != nil {
			return dst, fmt.Errorf("%w: record %d: %w", ErrInvalidRecord, i, err)
		}
		records = records[end:]
	}
	if len(records) > 0 {
		return dst, fmt.Errorf("%w: %d bytes follow the last of %d records",
			ErrInvalidRecord, len(records), h.RecordCount)
	}
	if found != nil && d != nil && d.isPortable(h.Codec, batch[headerBytes:]) {
		*found = surveyRecords(batch, all)
	}
	return out, nil
}

func tooLarge(maxBytes int) error {
	return fmt.Errorf("%w: its uncompressed records exceed %d bytes; send smaller batches", ErrTooLarge, maxBytes)
}

// appendRecord converts the Kafka record b, without its length. It returns errOutputLimit instead of appending
// more than maxBytes.
func appendRecord(dst, b []byte, f form, baseMillis int64, maxBytes int) ([]byte, error) {
	deltaMillis, at := readVarint(b, 1) // the first byte holds attributes, which Kafka does not use
	_, at = readVarint(b, at)           // the offset delta; records get consecutive offsets, whatever the producer sends
	keyBytes, at := readVarint(b, at)
	var flags byte
	size := f.fixedBytes()
	var key, value []byte
	if keyBytes >= 0 {
		if keyBytes > int64(len(b)-at) {
			return nil, errFieldLengths
		}
		key = b[at : at+int(keyBytes)]
		at += len(key)
		flags |= record.FlagHasKey
		size += record.FieldBytes(len(key))
	}
	valueBytes, at := readVarint(b, at)
	if valueBytes >= 0 {
		if valueBytes > int64(len(b)-at) {
			return nil, errFieldLengths
		}
		value = b[at : at+int(valueBytes)]
		at += len(value)
		size += len(value)
	} else {
		flags |= record.FlagNullValue
	}
	headerCount, at := readVarint(b, at)
	switch {
	case at > len(b) || headerCount < 0 || headerCount > int64(len(b)) || headerCount == 0 && at < len(b):
		return nil, errFieldLengths
	case headerCount > 0:
		flags |= record.FlagHasHeaders
		size += 2
	}
	if size > maxBytes {
		return nil, errOutputLimit
	}

	start := len(dst)
	switch {
	case f == formComplete:
		dst = append(dst, 0, 0, 0, 0, flags|record.FlagHasTimestamp)
		dst = binary.BigEndian.AppendUint64(dst, uint64(baseMillis+deltaMillis))
	case f == formNoTimestamps:
		dst = append(dst, 0, 0, 0, 0, flags)
	case f == formNoAttributes && flags == 0:
		dst = append(dst, 0, 0, 0, 0)
	default:
		return nil, fmt.Errorf("it does not match the batch's attributes %#x", f)
	}
	if keyBytes >= 0 {
		dst = record.AppendLength(dst, len(key))
		dst = append(dst, key...)
	}
	if headerCount > 0 {
		var err error
		dst, err = appendHeaders(dst, b[at:], int(headerCount), maxBytes-size)
		if err != nil {
			return nil, err
		}
	}
	dst = append(dst, value...)
	binary.BigEndian.PutUint32(dst[start:], uint32(len(dst)-start-record.LengthPrefixBytes))
	return dst, nil
}

// appendHeaders converts the count Kafka headers that make up b, and appends them with their total length. It
// returns errOutputLimit if the headers, without the first two bytes of that length, exceed maxBytes.
func appendHeaders(dst, b []byte, count, maxBytes int) ([]byte, error) {
	start := len(dst)
	dst = append(dst, 0, 0)
	size := 0
	for i := range count {
		nameBytes, at := readVarint(b, 0)
		if nameBytes < 0 || nameBytes > int64(len(b)-at) {
			return nil, errFieldLengths
		}
		name := b[at : at+int(nameBytes)]
		valueBytes, at := readVarint(b, at+len(name))
		if max(valueBytes, 0) > int64(len(b)-at) {
			return nil, errFieldLengths
		}
		value := b[at : at+int(max(valueBytes, 0))]
		b = b[at+len(value):]
		size += record.HeaderBytes(len(name), len(value))
		switch {
		case !utf8.Valid(name):
			return nil, fmt.Errorf("header %d has the name %.64q; names must be UTF-8", i, name)
		case record.FieldBytes(size)-2 > maxBytes:
			return nil, errOutputLimit
		}
		dst = record.AppendHeader(dst, name, value, valueBytes < 0)
	}
	if len(b) > 0 {
		return nil, errFieldLengths
	}
	if record.FieldBytes(size) > 2+size {
		dst = slices.Insert(dst, start, make([]byte, record.WideLengthBytes-2)...)
	}
	record.AppendLength(dst[:start], size) // overwrites the placeholder
	return dst, nil
}

// readVarint decodes the zigzag varint at b[at:], and returns the position after it. If the varint is
// truncated or too long, it returns 0 and len(b)+1. All later reads then fail as well, and no length fits in
// the rest of b. The function is small enough to be inlined, unlike binary.Varint.
func readVarint(b []byte, at int) (value int64, next int) {
	var u uint64
	for shift := uint(0); shift < 64 && uint(at) < uint(len(b)); shift += 7 {
		c := b[at]
		at++
		u |= uint64(c&0x7f) << shift
		if c < 0x80 {
			return int64(u>>1) ^ -int64(u&1), at
		}
	}
	return 0, len(b) + 1
}
