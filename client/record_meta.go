package client

import (
	"fmt"
	"time"

	"felix/wal/record"
)

// Timestamp sets the producer timestamp of the records, such as the time of the event that they describe. It is
// rounded down to a millisecond. Consumers receive it as Msg.Timestamp, and Kafka consumers as the record's
// timestamp. Retention and seeks by time use the append time instead.
//
// The zero time means no timestamp. The publish fails with ErrInvalid for any other time before 1970.
func Timestamp(t time.Time) RecordOption {
	if t.IsZero() {
		return RecordOption{publishSetting{kind: optionNoTimestamp}}
	}
	return RecordOption{publishSetting{kind: optionTimestamp, millis: t.UnixMilli()}}
}

// NullValue publishes records with a null value, which Kafka applications call tombstones and distinguish
// from empty values. Consumers receive Msg.IsNull. In a stream with StreamOptions.Compact, a tombstone deletes
// its key. The publish fails with ErrInvalid unless the data is empty.
func NullValue() RecordOption {
	return RecordOption{publishSetting{kind: optionNullValue}}
}

// NullHeader is like [Header] for a header with a null value. Headers.Lookup and Headers.AllBytes return
// nil for such a value, and Headers.Get and Headers.All return "". The publish fails with ErrInvalid for the
// headers of [ID] and [DeliverAt], which need a value.
func NullHeader(name string) RecordOption {
	return RecordOption{publishSetting{kind: optionNullHeader, text: name}}
}

// setTimestamp validates and sets the producer timestamp. stream is used only in errors.
func (o *publishOptions) setTimestamp(stream string, millis int64) error {
	if millis < 0 {
		return invalidf("publish", stream, "the timestamp %v is before 1970", time.UnixMilli(millis).UTC())
	}
	o.meta.TimestampMillis = millis
	o.meta.HasTimestamp = true
	return nil
}

// checkNullHeader validates the name of a header with a null value. stream is used only in errors.
func checkNullHeader(stream, name string) error {
	if name == record.IDHeader || name == record.DeliverAtHeader {
		return invalidf("publish", stream, "the header %s needs a value", name)
	}
	if err := record.CheckHeaderName(name); err != nil {
		return invalidf("publish", stream, "%v", err)
	}
	return nil
}

// splitAttributes moves the attribute prefix of m.Data into the other fields of m.
func (m *Msg) splitAttributes() {
	meta := record.MetaOf(m.Data)
	m.Timestamp = timestampOf(meta)
	m.IsNull = meta.IsNull
	m.Key, m.Headers, m.Data = record.SplitAttributes(m.Data)
}

// timestampOf returns the producer timestamp of a record, or the zero time if it has none. Kafka producers
// send -1 for no timestamp.
func timestampOf(meta record.Meta) time.Time {
	if !meta.HasTimestamp || meta.TimestampMillis == -1 {
		return time.Time{}
	}
	return time.UnixMilli(meta.TimestampMillis)
}

// undecodableEventsError returns the error for an event frame that the client cannot parse, for example because
// its records have attributes from a later version. The error is fatal, because the broker would send the same
// records again after a reconnect.
func undecodableEventsError(op, stream string, cause error) *Error {
	return &Error{
		Op: op, Stream: stream, Retry: RetryFatal, Message: "cannot decode the broker's records; upgrade the client",
		Err: fmt.Errorf("%w: %w", ErrUnsupported, cause),
	}
}
