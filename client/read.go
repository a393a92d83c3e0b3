package client

import (
	"context"
	"errors"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// A Record is a record returned by [Client.ReadPage].
type Record struct {
	Offset Offset
	Data   []byte    // payload; the caller may keep and modify it
	Time   time.Time // when the broker appended the record
	// Key and Headers are as published; Key is nil if the record has no key. Publisher is the
	// principal that published the record, or empty if the publisher was anonymous.
	Key       []byte
	Headers   Headers
	Publisher string
	// Timestamp and IsNull are as in [Msg].
	Timestamp time.Time
	IsNull    bool
}

// A Page holds records of one shard in offset order. Compaction by key and transactions leave offsets
// without records, so Next can advance even in an empty page. A reader is at the end when Next does not advance.
type Page struct {
	Records []Record // may be empty
	Next    Offset   // offset at which to read the next page
	// Incarnation is the incarnation of the stream that the offsets belong to.
	// Pass it in the ReadOptions of the next page.
	Incarnation Incarnation
}

// ReadOptions limits the size of a page. The broker returns at most 10,000 records and 4 MiB, which
// are also the defaults for zero fields. A record that exceeds the byte limit is returned in a page
// of its own.
type ReadOptions struct {
	To         Offset // exclusive end offset; 0 means no end
	MaxRecords int    // maximum number of records
	MaxBytes   int    // maximum total size of the records
	// Incarnation, unless it is 0, makes the read fail with ErrIncarnationChanged if the stream has
	// a different incarnation.
	Incarnation Incarnation
}

// ReadPage reads committed records from one shard of a durable stream, starting at offset from,
// without a subscription. It blocks until the broker responds or the context ends, but does not
// wait for new records. The caller owns the returned page.
//
// It fails with a [*CursorError] if from is no longer retained or is beyond the end of the shard,
// with ErrInvalid for an in-memory stream, and with ErrStorage if the broker cannot read its disk.
func (c *Client) ReadPage(ctx context.Context, stream string, shard uint32, from Offset, o ReadOptions) (Page, error) {
	const op = "read"
	m, err := c.queryShardOwner(ctx, op, stream, shard, &wire.StreamRead{
		Scope: c.wireScopeWithIncarnation(stream, o.Incarnation), Shard: shard, From: from, End: o.To, HasEnd: o.To > 0,
		MaxRecords: uint64(max(o.MaxRecords, 0)), MaxBytes: uint64(max(o.MaxBytes, 0)),
	})
	if err != nil {
		return Page{}, err
	}
	switch m := m.(type) {
	case *wire.StreamRecords:
		p := Page{Records: make([]Record, len(m.Records)), Next: m.NextOffset, Incarnation: m.Incarnation}
		for i, r := range m.Records {
			p.Records[i] = Record{
				Offset: r.Offset, Data: r.Payload, Time: time.UnixMicro(int64(r.TimestampMicros)),
				Key: r.Key, Headers: r.Headers, Publisher: r.Publisher,
				Timestamp: timestampOf(r.Meta), IsNull: r.Meta.IsNull,
			}
		}
		return p, nil
	case *wire.SubscribeCursorError:
		return Page{}, cursorError(op, stream, shard, m)
	}
	return Page{}, unavailableError(op, stream, errUnexpectedResponse)
}

// OffsetForTime returns the offset of the shard's first record that was appended at or after the
// given time. ok is false if there is no such record yet. It blocks until the broker responds or
// the context ends.
func (c *Client) OffsetForTime(ctx context.Context, stream string, shard uint32, at time.Time) (
	offset Offset, ok bool, err error,
) {
	const op = "offset for time"
	m, err := c.queryShardOwner(ctx, op, stream, shard, newOffsetForTimeRequest(c.wireScope(stream), shard, at))
	v, err := expectResponse[*wire.OffsetValue](op, stream, m, err)
	if err != nil {
		return 0, false, err
	}
	return v.Offset, v.HasOffset, nil
}

func newOffsetForTimeRequest(scope wire.Scope, shard uint32, at time.Time) *wire.OffsetForTime {
	return &wire.OffsetForTime{Scope: scope, Shard: shard, AtMicros: uint64(max(at.UnixMicro(), 0))}
}

// queryShardOwner sends a read-only request to the owner of a shard, with retries.
func (c *Client) queryShardOwner(ctx context.Context, op, stream string, shard uint32, request wire.Message) (
	wire.Message, error,
) {
	if err := record.CheckName("stream", stream); err != nil {
		return nil, invalidf(op, stream, "%v", err)
	}
	t := c.getStreamState(c.config.namespace, stream)
	return retry(c, ctx, retryIdempotent, op, stream, func(ctx context.Context) (wire.Message, error) {
		conn, err := t.connForShard(ctx, op, shard)
		if err != nil {
			return nil, err
		}
		m, err := conn.query(ctx, op, stream, request)
		if err != nil {
			t.invalidateRoute() // the shard may have moved
		}
		return m, err
	})
}

func cursorError(op, stream string, shard uint32, m *wire.SubscribeCursorError) *CursorError {
	return &CursorError{
		Op: op, Stream: stream, Shard: shard, Requested: m.RequestedOffset, Available: m.AvailableOffset,
		InFuture: m.Reason == record.CursorInFuture,
	}
}

// isOffsetTooOld reports whether err is a CursorError for an offset that is no longer retained, and
// returns the oldest available offset.
func isOffsetTooOld(err error) (available Offset, ok bool) {
	if cursor, ok := errors.AsType[*CursorError](err); ok && !cursor.InFuture {
		return cursor.Available, true
	}
	return 0, false
}
