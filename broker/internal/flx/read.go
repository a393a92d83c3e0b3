package flx

import (
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/logread"
	"felix/fanout"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

// This file serves stream_read and offset_for_time. They wait for the disk on the stream's reader
// goroutine, never on an event loop.

const (
	// maxPageJSONBytes limits the encoding of a stream_read response, unless it has a single record.
	maxPageJSONBytes = 2 * logread.MaxPageBytes
	// recordOverheadBytes is an upper limit on the JSON size of a record without its payload,
	// attributes and publisher.
	recordOverheadBytes = 128
	// metaOverheadBytes is an upper limit on the JSON size of a producer timestamp and a null flag.
	metaOverheadBytes = len(`,"producer_timestamp_ms":-9223372036854775808,"null_payload":true`)
	// maxJSONBytesPerByte is the longest JSON escape sequence for one byte of text.
	maxJSONBytesPerByte = 6
	// pageWriteTimeout is how long the write of a large response may make no progress before its stream is
	// reset. The transports report progress in steps of up to 64 KiB.
	pageWriteTimeout = 10 * time.Second
)

// A readHandler serves reads of a shard's log. It blocks the stream's reader goroutine while it reads.
type readHandler struct {
	stream *clientStream
}

// handleRead serves a stream_read request with a page of committed records.
func (h *readHandler) handleRead(m *wire.StreamRead) error {
	st := h.stream
	if rejected := st.outbox.requireDedicatedStream("stream_read"); rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	sh, rejected := h.routeRead(m.Scope, m.Shard, true)
	if rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	response := &wire.StreamRecords{NextOffset: m.From, RequestID: m.RequestID}
	if st.features.Has(wire.FeatureIncarnations) {
		response.Incarnation = sh.Stream().Incarnation()
	}
	if m.HasEnd && m.End <= m.From {
		return st.outbox.reply(response)
	}
	// The wait for the object store must not occupy a share of the page reads.
	if err := sh.Log().AwaitCached(st.send.Context(), sh.Transactions().SkipHidden(m.From)); err != nil {
		return h.replyFailure(sh, err)
	}
	server := st.conn.server
	limits := server.service.Limits()
	maxRecords, maxBytes := limits.ReadRecords, min(logread.MaxPageBytes, limits.FrameBytes)
	if m.MaxRecords > 0 {
		maxRecords = int(min(uint64(maxRecords), m.MaxRecords))
	}
	if m.MaxBytes > 0 {
		maxBytes = int(min(uint64(maxBytes), m.MaxBytes))
	}
	var (
		page    []model.Record
		next    record.Offset
		readErr error
	)
	read := func() int64 {
		page, next, readErr = inspect.Read(st.conn.transport.Context(), sh, m.From, m.End, maxRecords, maxBytes)
		if !st.features.Has(wire.FeatureRecordKey) {
			for i := range page {
				page[i].Key = nil
			}
		}
		return pageMemoryBytes(page)
	}
	reservedBytes, err := st.shares.ReadWithinBudget(st.send.Context(), st.shares.PageReads, read, func() { page = nil })
	if err != nil {
		return err
	}
	defer func() { st.shares.Responses.Release(reservedBytes) }()
	if readErr != nil || sh.Stream().Deleted() {
		return h.replyFailure(sh, readErr)
	}
	n, ok := countRecordsThatFit(page, server.service.Limits().FrameBytes)
	if !ok { // A single record may exceed max_frame_bytes.
		n, ok = countRecordsThatFit(page[:1], wire.MaxFrameBytes)
	}
	if !ok && st.features.Has(wire.FeatureExtendedResponses) {
		n, ok = 1, true
	}
	if !ok {
		return st.outbox.reject(wire.CodeInvalidRequest,
			fmt.Sprintf("the record at offset %d has %d bytes, which in JSON exceed a frame of %d; "+
				"subscribe at that offset to read it",
				page[0].Offset, len(page[0].Payload), wire.MaxFrameBytes))
	}
	if n < len(page) {
		next = page[n].Offset
	}
	response.NextOffset = next
	response.Records = make([]wire.StreamRecord, n)
	for i, r := range page[:n] {
		key, headers, payload := r.Split()
		meta := r.Meta()
		if !st.features.Has(wire.FeatureRecordAttributes) {
			headers, meta = nil, record.Meta{}
			if !st.features.Has(wire.FeatureRecordKey) {
				key = nil
			}
		}
		if key == nil {
			key = r.Key
		}
		response.Records[i] = wire.StreamRecord{
			Offset: r.Offset, Payload: payload, Publisher: r.Publisher, TimestampMicros: uint64(max(r.AppendMicros, 0)),
			Key: key, HasKey: key != nil, Headers: headers, Meta: meta,
		}
	}
	frame := wire.AppendMessage(make([]byte, 0, estimateFrameBytes(response)), response)
	page = nil // only the frame stays in memory during the write
	reservedBytes = st.resizeReservation(reservedBytes, len(frame))
	return st.outbox.writeLargeResponse(frame)
}

// estimateFrameBytes returns about the encoded size of a page. A buffer that grew step by step would
// allocate five times that size.
func estimateFrameBytes(page *wire.StreamRecords) int {
	const typicalOverheadBytes = 96 // field names, an offset and a timestamp
	size := recordOverheadBytes     // for the enclosing message
	for i := range page.Records {
		r := &page.Records[i]
		size += base64.StdEncoding.EncodedLen(len(r.Payload)+len(r.Key)+len(r.Headers)) +
			len(r.Publisher) + typicalOverheadBytes + metaJSONBytes(r.Meta)
	}
	return size
}

// recordJSONBytes returns an upper limit on the size of r in a stream_records response. Each record
// repeats the key of its batch, which was read once.
func recordJSONBytes(r *model.Record) int {
	return base64.StdEncoding.EncodedLen(len(r.Payload)+len(r.Key)) +
		maxJSONBytesPerByte*len(r.Publisher) + recordOverheadBytes + metaJSONBytes(r.Meta())
}

// metaJSONBytes returns an upper limit on the size of meta in a stream_records response.
func metaJSONBytes(meta record.Meta) int {
	if meta == (record.Meta{}) {
		return 0
	}
	return metaOverheadBytes
}

// pageMemoryBytes returns the memory of a page and of its encoding.
func pageMemoryBytes(page []model.Record) int64 {
	recordBytes, jsonBytes := 0, 0
	for i := range page {
		recordBytes += len(page[i].Payload) + recordOverheadBytes
		if jsonBytes < maxPageJSONBytes {
			jsonBytes += recordJSONBytes(&page[i])
		}
	}
	return int64(recordBytes + jsonBytes)
}

// countRecordsThatFit returns how many records of page fit into one JSON frame. ok is false if even the first
// record is too large.
func countRecordsThatFit(page []model.Record, frameBytes int) (n int, ok bool) {
	size := recordOverheadBytes // for the enclosing message
	for i := range page {
		size += recordJSONBytes(&page[i])
		if size > frameBytes || i > 0 && size > maxPageJSONBytes {
			return i, i > 0
		}
	}
	return len(page), true
}

// handleOffsetForTime serves an offset_for_time request, which looks up an offset by append time.
func (h *readHandler) handleOffsetForTime(m *wire.OffsetForTime) error {
	shard, rejected := h.routeRead(m.Scope, m.Shard, false)
	if rejected != nil {
		return h.stream.outbox.rejectWith(rejected)
	}
	offset, ok, err := inspect.OffsetForTime(h.stream.conn.transport.Context(), shard, int64(min(m.AtMicros, math.MaxInt64)))
	if err != nil || shard.Stream().Deleted() {
		return h.replyFailure(shard, err)
	}
	return h.stream.outbox.reply(&wire.OffsetValue{Offset: offset, HasOffset: ok, RequestID: m.RequestID})
}

// routeRead authorizes a read and returns its shard, which must be led by this broker. If needsLog is set,
// the shard must also be durable.
func (h *readHandler) routeRead(s wire.Scope, shardID uint32, needsLog bool) (*shard.Shard, *rejection) {
	st := h.stream
	found, rejected := st.router.route(&st.request.requiredPermissions, nil, newRouteTarget(s, nil, false, shardID, true))
	if rejected == nil && needsLog && !found.Stream().Config.Durable {
		rejected = invalidRequest("stream_read requires a durable stream, but stream %s is in memory; "+
			"subscribe from the earliest record or from an offset", s.Stream)
	}
	if rejected != nil {
		return nil, rejected
	}
	// Confirm the leadership first, because only the current leader knows where the log ends.
	if found.ServedLocally() && inspect.ConfirmLeader(st.conn.transport.Context(), found) != nil {
		return nil, shardRejection(model.NoLeader, found)
	}
	return st.router.requireLeader(found)
}

// replyFailure responds to a read that failed with err, or whose stream was deleted.
func (h *readHandler) replyFailure(shard *shard.Shard, err error) error {
	st := h.stream
	if s := shard.Stream(); s.Deleted() {
		return st.outbox.rejectWith(notFoundRejection("stream", s.Config.Tenant, s.Config.Namespace, s.Config.Name))
	}
	if cursor, ok := errors.AsType[*fanout.CursorError](err); ok {
		return st.outbox.reply(&wire.SubscribeCursorError{Reason: cursor.Reason, RequestedOffset: cursor.Requested,
			AvailableOffset: cursor.Available})
	}
	return st.outbox.rejectWith(logReadRejection(err))
}

// logReadRejection converts an error from reading the log. Corruption and lost objects are fatal, and other errors
// may be retried.
func logReadRejection(err error) *rejection {
	r := &rejection{code: wire.CodeStorage, retryOverride: wire.RetryRetry,
		message: "the log cannot be read: " + strings.TrimPrefix(err.Error(), "wal: ")}
	if errors.As(err, new(*wal.CorruptionError)) || errors.Is(err, model.ErrTierLost) {
		r.retryOverride = wire.RetryFatal
	}
	return r
}
