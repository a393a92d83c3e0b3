package kafkabatch

import (
	"encoding/binary"

	"felix/wal/record"
)

// A Transaction holds the header fields of a transactional batch. The zero value stands for any other batch.
type Transaction struct {
	ProducerID    int64 // positive
	ProducerEpoch int16
	IsControl     bool // the batch consists of a ControlRecord
}

// SetTransaction selects the transaction of the following records. Begin selects none. A change starts another batch,
// as with SetTimestampType, and so does every call for a control record.
func (e *Encoder) SetTransaction(t Transaction) {
	e.nextTransaction = t
	e.changesTransaction = t != e.transaction || t.IsControl
}

// SetTransaction changes a complete batch in place, so that it belongs to t, which must not be the zero value.
func SetTransaction(batch []byte, t Transaction) {
	t.putFields(batch)
	updateChecksum(batch)
}

func (t Transaction) putFields(batch []byte) {
	batch[attributesAt+1] |= transactionalFlag
	if t.IsControl {
		batch[attributesAt+1] |= controlFlag
	}
	binary.BigEndian.PutUint64(batch[producerIDAt:], uint64(t.ProducerID))
	binary.BigEndian.PutUint16(batch[producerEpochAt:], uint16(t.ProducerEpoch))
}

// The key of a control record is an i16 version and an i16 type. Its value is an i16 version and an i32 coordinator
// epoch, which consumers ignore (KIP-98).
var (
	abortRecord  = record.AppendWithMeta(nil, record.Meta{}, "\x00\x00\x00\x00", true, nil, make([]byte, 6))
	commitRecord = record.AppendWithMeta(nil, record.Meta{}, "\x00\x00\x00\x01", true, nil, make([]byte, 6))
)

// ControlRecord returns the record that ends a transaction, with its length and attributes. It must not be modified.
func ControlRecord(isAbort bool) []byte {
	if isAbort {
		return abortRecord
	}
	return commitRecord
}
