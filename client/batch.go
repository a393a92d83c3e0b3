package client

import (
	"errors"
	"fmt"
	"time"
	"unicode/utf8"
	"unsafe"

	"felix/wal/record"
)

// A BatchRecord is one record of a batch; see [Client.PublishBatch]. The options of the call apply to all records, and
// the fields of a record take precedence over them.
type BatchRecord struct {
	Data []byte
	// Key is like the option [Key]. An empty key is a valid key, and nil selects the key of the call, if any.
	Key []byte
	// Headers follow the headers of the call. They must not include felix-id or felix-deliver-at; use the field ID
	// and the option [DeliverAt] instead.
	Headers Headers
	// ID is like the option [ID], with which it cannot be combined. Adjacent records with the same ID form one
	// message. The broker drops the messages that are duplicates and stores the others; see [Ack.Record]. A batch
	// may have 1,024 messages with an ID.
	ID string
	// Timestamp is like the option [Timestamp]. The zero time selects the timestamp of the call, if any.
	Timestamp time.Time
	// IsNull is like the option [NullValue].
	IsNull bool
}

// Records returns a batch with one record for each payload. It does not copy the payloads.
func Records(payloads ...[]byte) []BatchRecord {
	batch := make([]BatchRecord, len(payloads))
	for i, data := range payloads {
		batch[i].Data = data
	}
	return batch
}

// AddHeader adds a header. If the name is empty or not UTF-8, the error is ErrInvalid and r is unchanged.
// Copies of r are not affected.
func (r *BatchRecord) AddHeader(name, value string) error {
	headers, err := record.AddHeader(r.Headers, name, value)
	if err != nil {
		return invalidf("add header", "", "%v", err)
	}
	r.Headers = headers
	return nil
}

func (r *BatchRecord) hasAttributes() bool {
	return r.Key != nil || len(r.Headers) > 0 || r.ID != "" || r.IsNull || !r.Timestamp.IsZero()
}

// Record returns the acknowledgement of the record at index i of the batch. i must be a valid index of that batch.
func (a Ack) Record(i int) Ack {
	if a.records != nil {
		return (*a.records)[i]
	}
	if a.HasOffset {
		a.Offset += Offset(i)
	}
	return a
}

// A publishInput holds the arguments of one publish call. It lives on the caller's stack and refers
// to the caller's memory.
type publishInput struct {
	records       []BatchRecord
	isFlushMarker bool // has no records; its ack proves that the broker read all earlier frames
	publishOptions

	// validate sets the following fields.
	hasOwnAttributes bool // a BatchRecord has more than Data
	ownKeyCount      int  // number of records with BatchRecord.Key
	ownIDCount       int  // number of messages with BatchRecord.ID

	idHashes idHashes // set by enqueuePublish
}

// validate returns ErrInvalid if a record is invalid or contradicts the options. stream is used only in errors.
func (m *publishInput) validate(stream string) error {
	m.ownKeyCount, m.ownIDCount = 0, 0
	for i := range m.records {
		r := &m.records[i]
		if (m.meta.IsNull || r.IsNull) && len(r.Data) > 0 {
			return invalidf("publish", stream, "record %d has %d bytes; NullValue needs empty data", i, len(r.Data))
		}
		if !r.hasAttributes() {
			continue
		}
		if err := m.checkOwnAttributes(r); err != nil {
			return invalidf("publish", stream, "record %d: %v", i, err)
		}
		m.hasOwnAttributes = true
		if r.Key != nil {
			m.ownKeyCount++
		}
		if r.ID != "" && (i == 0 || r.ID != m.records[i-1].ID) {
			m.ownIDCount++
		}
	}
	if m.ownIDCount > record.MaxBatchIDs {
		return invalidf("publish", stream, "the batch has %d message IDs, and the limit is %d; publish smaller batches",
			m.ownIDCount, record.MaxBatchIDs)
	}
	return nil
}

func (m *publishInput) checkOwnAttributes(r *BatchRecord) error {
	if !r.Timestamp.IsZero() && r.Timestamp.UnixMilli() < 0 {
		return fmt.Errorf("the timestamp %v is before 1970", time.UnixMilli(r.Timestamp.UnixMilli()).UTC())
	}
	for rest := r.Headers; len(rest) > 0; {
		var name []byte
		name, _, rest = record.NextHeader(rest)
		switch {
		case name == nil || !utf8.Valid(name):
			return errors.New("the headers are malformed; build them with AddHeader")
		case string(name) == record.IDHeader:
			return errors.New("Headers has felix-id; set the field ID instead")
		case string(name) == record.DeliverAtHeader:
			return errors.New("Headers has felix-deliver-at; use the option DeliverAt instead")
		}
	}
	switch {
	case r.ID == "":
		return nil
	case m.id != "":
		return errors.New("both the record and its batch have an ID; remove one of them")
	}
	return record.CheckID(len(r.ID))
}

// hasAttributes reports whether the records have attributes, which are encoded before the payload.
func (m *publishInput) hasAttributes() bool {
	return m.hasOwnAttributes || m.hasKey || len(m.headers) > 0 || m.id != "" || m.meta.HasTimestamp || m.meta.IsNull
}

// isKeyed reports whether every record has a key.
func (m *publishInput) isKeyed() bool {
	return m.hasKey || m.ownKeyCount > 0 && m.ownKeyCount == len(m.records)
}

func (m *publishInput) keyOf(r *BatchRecord) (key string, ok bool) {
	if r.Key != nil {
		return unsafe.String(unsafe.SliceData(r.Key), len(r.Key)), true
	}
	return m.key, m.hasKey
}

func (m *publishInput) idOf(r *BatchRecord) string {
	if r.ID != "" {
		return r.ID
	}
	return m.id
}

func (m *publishInput) metaOf(r *BatchRecord) record.Meta {
	meta := m.meta
	meta.IsNull = meta.IsNull || r.IsNull
	if !r.Timestamp.IsZero() {
		meta.TimestampMillis, meta.HasTimestamp = r.Timestamp.UnixMilli(), true
	}
	return meta
}

// selectShard returns the shard of the batch. ok is false if any shard will do. It fails with ErrInvalid if the
// records would go to different shards if they were published separately.
func (m *publishInput) selectShard(stream string, r *route) (shard uint32, ok bool, err error) {
	if m.hasShard || r.shardCount == 1 {
		return m.shard, true, nil
	}
	for i := range m.records {
		var own uint32
		key, hasKey := m.keyOf(&m.records[i])
		switch id := m.idOf(&m.records[i]); {
		case hasKey || m.ordered:
			own = r.shardOf(key, hasKey)
		case id != "":
			own = r.shardOfID(id)
		case !m.hasOwnAttributes:
			return 0, false, nil
		default:
			continue
		}
		if !m.hasOwnAttributes {
			return own, true, nil
		}
		if ok && own != shard {
			return 0, false, invalidf("publish", stream, "the key or ID of record %d selects shard %d, and an earlier "+
				"record selects shard %d; a batch is stored in one shard, so add ToShard or publish the records "+
				"separately", i, own, shard)
		}
		shard, ok = own, true
	}
	return shard, ok, nil
}

// attributesBytes returns the encoded size of the attributes of r.
func (m *publishInput) attributesBytes(r *BatchRecord) int {
	if !m.hasAttributes() {
		return 0
	}
	key, hasKey := m.keyOf(r)
	n := record.AttributesBytes(key, hasKey, nil) + m.metaOf(r).EncodedBytes()
	headersBytes := len(m.headers) + len(r.Headers)
	if id := m.idOf(r); id != "" {
		headersBytes += record.IDOverheadBytes + len(id)
	}
	if headersBytes > 0 {
		n += record.FieldBytes(headersBytes)
	}
	return n
}

// encodedBytes returns the size of the records in a frame.
func (m *publishInput) encodedBytes() (n int) {
	hasAttributes := m.hasAttributes()
	for i := range m.records {
		n += record.LengthPrefixBytes + len(m.records[i].Data)
		if hasAttributes {
			n += m.attributesBytes(&m.records[i])
		}
	}
	return n
}

// checkRecordSizes returns ErrInvalid if a record with its attributes exceeds limitBytes. The broker checks this too,
// but cannot report the result for a NoAck publish.
func (m *publishInput) checkRecordSizes(stream string, limitBytes int) error {
	for i := range m.records {
		if size := m.attributesBytes(&m.records[i]) + len(m.records[i].Data); size > limitBytes {
			return invalidf("publish", stream, "a record has %d bytes with its key and headers, and readers of the "+
				"stream can receive at most %d; publish smaller records", size, limitBytes)
		}
	}
	return nil
}

// appendRecords appends the encoded records to dst. withAttributes must be set if m has attributes.
func (m *publishInput) appendRecords(dst []byte, withAttributes bool) []byte {
	if !withAttributes {
		for i := range m.records {
			dst = record.Append(dst, m.records[i].Data)
		}
		return dst
	}
	var buf [256]byte // avoids an allocation for usual headers
	merged := Headers(buf[:0])
	for i := range m.records {
		r, headers := &m.records[i], m.headers
		if id := m.idOf(r); id != "" || len(r.Headers) > 0 {
			merged = append(append(merged[:0], m.headers...), r.Headers...)
			if id != "" {
				merged = record.AppendID(merged, id)
			}
			headers = merged
		}
		key, hasKey := m.keyOf(r)
		dst = record.AppendWithMeta(dst, m.metaOf(r), key, hasKey, headers, r.Data)
	}
	return dst
}

// ackAt returns the acknowledgement of the record at the given index of the completed frame.
func (f *publishFrame) ackAt(index uint32) Ack {
	ack := Ack{HasOffset: f.hasOffset, Shard: f.duplicates.ShardAt(f.queue.shard, index)}
	ack.Offset, ack.Duplicate = f.duplicates.Locate(f.baseOffset, index)
	return ack
}

// ackOf returns the acknowledgement of u, whose records start at the given index of the completed frame.
func (f *publishFrame) ackOf(u framedPublish, index uint32) Ack {
	ack := f.ackAt(index)
	if !u.hasOwnIDs || len(f.duplicates) == 0 {
		return ack
	}
	records := make([]Ack, u.recordCount)
	for i := range records {
		records[i] = f.ackAt(index + uint32(i))
		ack.Duplicate = ack.Duplicate && records[i].Duplicate
	}
	ack.records = &records
	return ack
}
