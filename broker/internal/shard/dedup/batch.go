package dedup

import (
	"bytes"

	"felix/wal/record"
)

// A Batch holds the records of one append, divided into messages.
type Batch struct {
	records  []byte
	key      []byte // the routing key of the records that have none, or nil
	messages []message
	idCount  int // the number of messages that have an ID
}

// A message is a run of adjacent records of a batch that have the same ID, or no ID.
type message struct {
	hash         idHash
	hasID        bool
	index, count uint32 // position of the first record in the batch, and number of records
	from, to     int    // range of the encoded records in the batch
}

// A Splitter divides records into messages. The zero value is ready for use.
type Splitter struct{ buf []message }

// Split returns the Batch for records with attribute prefixes. key is the routing key of the append, or nil. The
// result refers to both slices, and is valid until the next call.
func (sp *Splitter) Split(records, key []byte) Batch {
	messages, idCount := sp.buf[:0], 0
	var previous []byte
	for index, rest := uint32(0), records; len(rest) > 0; index++ {
		from := len(records) - len(rest)
		var b []byte
		b, rest = record.Next(rest)
		id, _ := record.IDOf(b)
		if index == 0 || !bytes.Equal(id, previous) {
			m := message{hasID: len(id) > 0, index: index, from: from}
			if m.hasID {
				m.hash = hashID(id)
				idCount++
			}
			messages = append(messages, m)
			previous = id
		}
		last := &messages[len(messages)-1]
		last.count++
		last.to = len(records) - len(rest)
	}
	sp.buf = messages
	return Batch{records: records, key: key, messages: messages, idCount: idCount}
}

// AppendWithout appends the records of b that are not in ds to dst.
func (b *Batch) AppendWithout(dst []byte, ds record.Duplicates) []byte {
	for _, m := range b.messages {
		if len(ds) > 0 && m.index >= ds[0].Index+ds[0].Count {
			ds = ds[1:]
		}
		if len(ds) == 0 || m.index < ds[0].Index {
			dst = append(dst, b.records[m.from:m.to]...)
		}
	}
	return dst
}
