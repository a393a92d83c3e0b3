package model

import "felix/wal/record"

// A Record is a record read from a shard, with the metadata of its batch.
type Record struct {
	Offset  record.Offset `json:"offset,omitzero"`
	Payload []byte        `json:"payload,omitzero"` // owned by the caller, like Key
	// HasAttributes reports whether Payload starts with attributes. Split separates them from the
	// published payload.
	HasAttributes bool  `json:"attributed,omitzero"`
	AppendMicros  int64 `json:"append_micros,omitzero"` // append time in Unix microseconds
	// Key is the batch's routing key. It is nil if the batch had none or was read from memory.
	Key []byte `json:"key,omitzero"`
	// Publisher is the name of the batch's publisher, or empty if it was not recorded.
	Publisher string `json:"publisher,omitzero"`
	// LoadedBytes is set in the first record of a page from the disk. It is the size of the data that
	// was read for the page, which includes the whole batches that contain the page's records.
	LoadedBytes int `json:"loaded_bytes,omitzero"`
}

// Split returns the record's own key and headers, and its payload as it was published.
func (r *Record) Split() (key []byte, headers record.Headers, payload []byte) {
	if r.HasAttributes {
		return record.SplitAttributes(r.Payload)
	}
	return nil, nil, r.Payload
}

// Meta returns the record's producer timestamp and null flag.
func (r *Record) Meta() record.Meta {
	if r.HasAttributes {
		return record.MetaOf(r.Payload)
	}
	return record.Meta{}
}

// MaxScratchBytes is the capacity above which an encoding buffer is dropped instead of reused.
const MaxScratchBytes = 1 << 20
