package kafkabatch

import (
	"encoding/binary"
	"hash/crc32"
	"math"
	"math/bits"

	"felix/wal/record"
)

// maxRecordOverheadBytes is the size of the longest encodings of a Kafka record's length, attributes,
// timestamp delta, offset delta, key length, value length and header count.
const maxRecordOverheadBytes = 5 + 1 + 10 + 5 + 4 + 5 + 4

// EncodedBytesBound returns an upper bound of the size of a batch with the given number of records.
// recordBytes is the total length of the slices that are passed to Encoder.Add.
func EncodedBytesBound(recordBytes, records int) int {
	// The lengths of a header take three bytes in felix's encoding. In Kafka's encoding, they take at most one
	// more byte for every 64 bytes of the header.
	return headerBytes + recordBytes + recordBytes/64 + records*maxRecordOverheadBytes
}

// maxBatchOffsets limits the offsets that a batch spans. Clients compute that number in 32 bits.
const maxBatchOffsets = math.MaxInt32

// An Encoder builds an uncompressed batch of records with ascending offsets. SetTransaction,
// SetTimestampType and SkipTo may split it. Call Begin, Add for each record, and Finish. The
// Encoder can then be used again.
type Encoder struct {
	buffer     []byte
	start      int // position of the batch in buffer
	count      int64
	baseMillis int64
	maxMillis  int64

	baseOffset, endOffset int64 // the batch at start spans [baseOffset, endOffset)
	nextOffset            int64 // of the next record

	finishedBytes                    int           // size of the batches before start that have been split off since Begin
	timestampType, nextTimestampType timestampType // of the batch at start, and of the next record
	transaction, nextTransaction     Transaction   // likewise
	changesTransaction               bool
}

// Begin starts a batch at the end of dst. baseOffset is the offset of its first record. A leaderEpoch of -1 means none.
func (e *Encoder) Begin(dst []byte, baseOffset int64, leaderEpoch int32) {
	var header [headerBytes]byte
	binary.BigEndian.PutUint32(header[leaderEpochAt:], uint32(leaderEpoch))
	*e = Encoder{
		buffer: append(dst, header[:]...), start: len(dst),
		baseOffset: baseOffset, endOffset: baseOffset, nextOffset: baseOffset,
	}
}

// SkipTo sets the offset of the next record, which must be above those of the earlier records. If its distance from
// the first record does not fit into 31 bits, the next Add starts another batch. Len accounts for that batch's header,
// but EncodedBytesBound does not.
func (e *Encoder) SkipTo(offset int64) { e.nextOffset = offset }

// needsSplit reports whether the next record cannot join the current batch.
func (e *Encoder) needsSplit() bool {
	return e.timestampType != e.nextTimestampType || e.nextOffset-e.baseOffset >= maxBatchOffsets ||
		e.changesTransaction
}

// split finishes the current batch, and begins a batch for the next record.
func (e *Encoder) split() {
	leaderEpoch := int32(binary.BigEndian.Uint32(e.buffer[e.start+leaderEpochAt:]))
	firstStart := e.start - e.finishedBytes
	next, transaction := e.nextTimestampType, e.nextTransaction
	e.Begin(e.Finish(), e.nextOffset, leaderEpoch)
	e.finishedBytes = e.start - firstStart
	e.timestampType, e.nextTimestampType = next, next
	e.transaction, e.nextTransaction = transaction, transaction
}

// Add appends a stored record, without its length prefix. If hasAttributes is set, the record must have
// passed record.CheckAttributes. appendMicros is its append time in Unix microseconds, which becomes the
// timestamp of a record without a producer timestamp.
func (e *Encoder) Add(rec []byte, hasAttributes bool, appendMicros int64) {
	if e.needsSplit() {
		e.split()
	}
	millis := appendMicros / 1000
	value := rec
	keyBytes, valueBytes := int64(-1), int64(len(rec))
	var key, headers []byte
	if hasAttributes {
		key, headers, value = record.SplitAttributes(rec)
		valueBytes = int64(len(value))
		if key != nil {
			keyBytes = int64(len(key))
		}
		meta := record.MetaOf(rec)
		if meta.HasTimestamp && !e.timestampType.isLogAppendTime {
			millis = meta.TimestampMillis
		}
		if meta.IsNull {
			valueBytes = -1
		}
	}
	if e.count == 0 {
		e.baseOffset = e.nextOffset
		e.baseMillis = millis
		e.maxMillis = millis
	}
	e.maxMillis = max(e.maxMillis, millis)
	deltaMillis := millis - e.baseMillis
	deltaOffset := e.nextOffset - e.baseOffset

	var headerCount int64
	size := 1 + varintBytes(deltaMillis) + varintBytes(deltaOffset) +
		varintBytes(keyBytes) + len(key) + varintBytes(valueBytes) + len(value)
	for rest := headers; len(rest) > 0; headerCount++ {
		name, headerValue, length, next := cutHeader(rest)
		size += varintBytes(int64(len(name))) + len(name) + varintBytes(length) + len(headerValue)
		rest = next
	}
	size += varintBytes(headerCount)

	b := binary.AppendVarint(e.buffer, int64(size))
	b = append(b, 0)
	b = binary.AppendVarint(b, deltaMillis)
	b = binary.AppendVarint(b, deltaOffset)
	b = binary.AppendVarint(b, keyBytes)
	b = append(b, key...)
	b = binary.AppendVarint(b, valueBytes)
	b = append(b, value...)
	b = binary.AppendVarint(b, headerCount)
	for len(headers) > 0 {
		name, headerValue, length, next := cutHeader(headers)
		b = binary.AppendVarint(b, int64(len(name)))
		b = append(b, name...)
		b = binary.AppendVarint(b, length)
		b = append(b, headerValue...)
		headers = next
	}
	e.buffer = b
	e.count++
	e.nextOffset++
	e.endOffset = e.nextOffset
}

// Len returns the current size of the batch in bytes. It includes the header, and excludes the bytes that dst
// had before Begin. If the next Add will split the batch, it also includes the new header.
func (e *Encoder) Len() int {
	n := e.finishedBytes + len(e.buffer) - e.start
	if e.count > 0 && e.needsSplit() {
		n += headerBytes
	}
	return n
}

// Finish completes the batch, and returns dst with the batch appended. A batch that spans no offset is omitted.
func (e *Encoder) Finish() []byte {
	dst := e.buffer
	e.buffer = nil
	if e.endOffset == e.baseOffset {
		return dst[:e.start]
	}
	be := binary.BigEndian
	batch := dst[e.start:]
	be.PutUint64(batch[baseOffsetAt:], uint64(e.baseOffset))
	be.PutUint32(batch[lengthAt:], uint32(len(batch)-leaderEpochAt))
	batch[magicAt] = currentMagic
	if e.timestampType.isLogAppendTime {
		batch[attributesAt+1] |= logAppendTimeBit
	}
	be.PutUint32(batch[lastOffsetDeltaAt:], uint32(e.endOffset-e.baseOffset-1))
	be.PutUint64(batch[baseTimestampAt:], uint64(e.baseMillis))
	be.PutUint64(batch[maxTimestampAt:], uint64(e.maxMillis))
	be.PutUint32(batch[recordCountAt:], uint32(e.count))
	// These fields are -1, which means that they are absent.
	be.PutUint64(batch[producerIDAt:], math.MaxUint64)
	be.PutUint16(batch[producerEpochAt:], math.MaxUint16)
	be.PutUint32(batch[baseSequenceAt:], math.MaxUint32)
	if e.transaction != (Transaction{}) {
		e.transaction.putFields(batch)
	}
	be.PutUint32(batch[checksumAt:], crc32.Checksum(batch[attributesAt:], castagnoli))
	return dst
}

// cutHeader splits the first header off a valid record.Headers. valueBytes is -1 for a null value.
func cutHeader(h []byte) (name, value []byte, valueBytes int64, rest []byte) {
	name, value, rest = record.NextHeader(h)
	if value == nil {
		return name, nil, -1, rest
	}
	return name, value, int64(len(value)), rest
}

// varintBytes returns the size of v as a zigzag varint. Multiplying by 9/64 divides by 7 for up to 64 bits.
func varintBytes(v int64) int {
	return (9*bits.Len64(uint64(v<<1^v>>63)) + 64) >> 6
}
