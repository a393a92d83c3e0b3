package wire

import "felix/wal/record"

// StreamRead requests a page of committed records from a shard of a durable stream. The broker does
// not wait for new records.
type StreamRead struct {
	Scope
	Shard      uint32
	From       record.Offset
	End        record.Offset // exclusive end offset
	HasEnd     bool          // if false, read up to the tail
	MaxRecords uint64        // 0 selects the broker's limit
	// MaxBytes limits the total payload size; 0 selects the broker's limit. A larger record is
	// returned in a page of its own.
	MaxBytes  uint64
	RequestID uint64
}

func (m *StreamRead) MessageType() string { return TypeStreamRead }

func (m *StreamRead) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.uintField("shard", &m.Shard)
	f.uintField("from", &m.From)
	f.optionalUintField("end", &m.End, &m.HasEnd)
	f.omitZeroUintField("max_records", &m.MaxRecords)
	f.omitZeroUintField("max_bytes", &m.MaxBytes)
	f.uintField("request_id", &m.RequestID)
}

// StreamRecords is the response to StreamRead.
type StreamRecords struct {
	// Records is in offset order and has gaps where records were removed. It is empty if the range
	// has no records yet.
	Records []StreamRecord
	// NextOffset is the start of the next page. The read is complete when it reaches
	// StreamRead.End.
	NextOffset  record.Offset
	RequestID   uint64
	Incarnation record.Incarnation // the stream's incarnation; 0 without FeatureIncarnations
}

// StreamRecord is a record in a StreamRecords response.
type StreamRecord struct {
	Offset          record.Offset
	Payload         []byte
	Publisher       string // principal that published the record; empty if not recorded
	TimestampMicros uint64 // append time in Unix microseconds
	Key             []byte // routing key; sent only if the client offered FeatureRecordKey
	HasKey          bool
	Headers         []byte // encoded record.Headers; sent only if the client offered FeatureRecordAttributes
	// Meta holds the producer timestamp and the null flag. It is sent under the same condition as Headers.
	Meta record.Meta
}

func (m *StreamRecords) MessageType() string { return TypeStreamRecords }

func (m *StreamRecords) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("records", &m.Records,
		len(`{"offset":0,"payload":"","timestamp_micros":0}`), (*StreamRecord).encodeOrDecode)
	f.uintField("next_offset", &m.NextOffset)
	f.uintField("request_id", &m.RequestID)
	f.omitZeroUintField("incarnation", &m.Incarnation)
}

func (r *StreamRecord) encodeOrDecode(f *fieldCodec) {
	f.uintField("offset", &r.Offset)
	f.base64Field("payload", &r.Payload)
	f.optionalStringField("publisher", &r.Publisher)
	f.uintField("timestamp_micros", &r.TimestampMicros)
	f.optionalBase64Field("key", &r.Key, &r.HasKey)
	f.headersField(&r.Headers)
	if f.isPresent("producer_timestamp_ms", &r.Meta.HasTimestamp) {
		f.int64Field("producer_timestamp_ms", &r.Meta.TimestampMillis)
	}
	f.optionalBoolField("null_payload", &r.Meta.IsNull)
}

// OffsetForTime requests the offset of the first record that was appended to a shard of a durable
// stream at or after a given time.
type OffsetForTime struct {
	Scope
	Shard     uint32
	AtMicros  uint64 // time in Unix microseconds
	RequestID uint64
}

func (m *OffsetForTime) MessageType() string { return TypeOffsetForTime }

func (m *OffsetForTime) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.uintField("shard", &m.Shard)
	f.uintField("at_micros", &m.AtMicros)
	f.uintField("request_id", &m.RequestID)
}

// OffsetValue is the response to OffsetForTime.
type OffsetValue struct {
	Offset    record.Offset
	HasOffset bool // false if no such record exists yet
	RequestID uint64
}

func (m *OffsetValue) MessageType() string { return TypeOffsetValue }

func (m *OffsetValue) encodeOrDecode(f *fieldCodec) {
	f.optionalUintField("offset", &m.Offset, &m.HasOffset)
	f.uintField("request_id", &m.RequestID)
}
