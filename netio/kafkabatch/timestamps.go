package kafkabatch

import "encoding/binary"

// logAppendTimeBit is the attribute of a batch whose maximum timestamp is the timestamp of all its records.
const logAppendTimeBit = 0x08

// A timestampType is the timestamp type of a batch. The zero value is CreateTime.
type timestampType struct {
	isLogAppendTime bool
	appendMillis    int64
}

// SetTimestampType selects LogAppendTime or CreateTime for the following records, whose append time is appendMicros.
// Begin selects CreateTime. A batch has a single type and append time, so the first Add after a change starts another
// batch. Len accounts for its header, but EncodedBytesBound does not.
func (e *Encoder) SetTimestampType(isLogAppendTime bool, appendMicros int64) {
	e.nextTimestampType = timestampType{}
	if isLogAppendTime {
		e.nextTimestampType = timestampType{true, appendMicros / 1000}
	}
}

// SetLogAppendTime changes a complete batch in place, so that consumers see appendMillis, a Unix time, as the
// timestamp of all its records. As in Kafka, the records themselves stay as they are, so they may be compressed.
func SetLogAppendTime(batch []byte, appendMillis int64) {
	batch[attributesAt+1] |= logAppendTimeBit
	binary.BigEndian.PutUint64(batch[maxTimestampAt:], uint64(appendMillis))
	updateChecksum(batch)
}
