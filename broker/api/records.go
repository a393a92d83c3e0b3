package api

import (
	"iter"
	"maps"
	"slices"
	"time"
	"unicode/utf8"
)

// RecordContent is the attributes and the payload of a record. A key, header value or payload that is
// not valid UTF-8 appears in the corresponding Base64 field instead of the text field. So does a key or
// payload above 1 KiB that has so many control characters that its Base64 form is shorter.
type RecordContent struct {
	Key           *string           `json:"key,omitempty"`
	KeyBase64     []byte            `json:"key_base64,omitempty"`
	Headers       map[string]string `json:"headers,omitempty"`
	HeadersBase64 map[string][]byte `json:"headers_base64,omitempty"`
	Payload       *string           `json:"payload,omitempty"`
	PayloadBase64 []byte            `json:"payload_base64,omitempty"`
	// NullPayload is true if the value is null (a tombstone) instead of empty. The payload is then empty.
	NullPayload bool `json:"null_payload,omitempty"`
	// NullHeaders are the names of the headers with null values.
	NullHeaders []string `json:"null_headers,omitempty"`
	// TimestampMillis is the producer's timestamp in Unix milliseconds, if the record has a timestamp.
	TimestampMillis *int64 `json:"timestamp_ms,omitempty"`
	// AttributesTruncated is true if a response omits the part of the key or of the headers beyond 256 KiB.
	// A publish must not set it.
	AttributesTruncated bool `json:"attributes_truncated,omitempty"`
}

// NewRecordContent copies a record's key, headers and payload into the text or Base64 fields. A nil
// key means that the record has no key, and a nil header value is null. If several headers have the same
// name, the last is kept.
func NewRecordContent(key []byte, headers iter.Seq2[string, []byte], payload []byte) RecordContent {
	c := RecordContent{Headers: make(map[string]string)}
	for name, value := range maps.Collect(headers) {
		switch {
		case value == nil:
			c.NullHeaders = append(c.NullHeaders, name)
		case utf8.Valid(value):
			c.Headers[name] = string(value)
		default:
			if c.HeadersBase64 == nil {
				c.HeadersBase64 = make(map[string][]byte)
			}
			c.HeadersBase64[name] = slices.Clone(value)
		}
	}
	slices.Sort(c.NullHeaders)
	if key != nil {
		c.Key, c.KeyBase64 = textOrBytes(key)
	}
	c.Payload, c.PayloadBase64 = textOrBytes(payload)
	return c
}

// IsText reports whether a key or payload appears in a text field of [RecordContent] instead of a
// Base64 field.
func IsText(b []byte) bool { return utf8.Valid(b) && isMostlyText(b) }

// isMostlyText reports whether b is short, or has few of the control characters that JSON writes
// as six bytes each.
func isMostlyText(b []byte) bool {
	escaped := 0
	for _, c := range b {
		if c < ' ' && c != '\n' && c != '\r' && c != '\t' {
			escaped++
		}
	}
	return len(b) <= 1<<10 || 5*escaped <= len(b)/3
}

// textOrBytes returns a copy of b: as a string if b is text, and as bytes otherwise.
func textOrBytes(b []byte) (*string, []byte) {
	if IsText(b) {
		return new(string(b)), nil
	}
	return nil, slices.Clone(b)
}

// A RecordPosition locates a record in a stream.
type RecordPosition struct {
	Shard  uint32 `json:"shard"`
	Offset uint64 `json:"offset"`
}

// A Record is a stored record in a [RecordPage].
type Record struct {
	RecordPosition
	Time      time.Time `json:"time"`                // when the record was appended
	Publisher string    `json:"publisher,omitempty"` // principal that published the record
	Bytes     int       `json:"bytes"`               // size of the complete payload
	// Truncated is set if only the beginning of the payload is included.
	// GET .../records/{shard}/{offset}/payload returns the complete payload.
	Truncated bool `json:"truncated,omitempty"`
	RecordContent
}

// A RecordPage is the response of GET .../streams/{stream}/records. A search reads a limited amount of
// data per request, so a page may have no items and still have a NextCursor.
type RecordPage struct {
	Items      []Record `json:"items"`
	NextCursor string   `json:"next_cursor,omitempty"` // empty on the last page
	// ScannedRecords is the number of records that this page covers, whether or not they matched.
	ScannedRecords uint64 `json:"scanned"`
	// RemainingRecords is the number of records after this page. A live tail skips them.
	RemainingRecords uint64 `json:"remaining"`
	// TrimmedRecords is the number of requested records that had already been deleted.
	TrimmedRecords uint64 `json:"trimmed"`
}

// A PublishRequest publishes one record (POST .../streams/{stream}/records). It must have exactly one
// of Payload and PayloadBase64, and at most one of Key and KeyBase64. With NullPayload, the payload must be
// empty or absent.
type PublishRequest struct {
	// Shard is the destination. Nil selects the shard by the key, or else by the ID, or else shard 0.
	Shard *uint32 `json:"shard,omitempty"`
	// ID is the message ID, of 1 to 256 bytes. The record is not stored if its shard has stored this ID
	// within the stream's deduplication window. It is the same as the header felix-id.
	ID *string `json:"id,omitempty"`
	RecordContent
}

// A PublishResponse is the response to a [PublishRequest].
type PublishResponse struct {
	RecordPosition
	// Duplicate is set if the shard already had the message ID. The position is then that of the original.
	Duplicate bool `json:"duplicate,omitempty"`
}
