package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	"felix/broker/api"
	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/core/silence"
	"felix/fanout"
	"felix/wal/record"
)

// This file contains the routes for browsing records and for publishing a single record. They are
// meant for people; applications should use an FLX1 client.

const (
	recordsPath = " /v1/tenants/{tenant}/namespaces/{namespace}/streams/{stream}/records"

	// The default and the maximum number of records in a page.
	defaultPageRecords = 50
	maxPageRecords     = 200
	// pagePayloadBudgetBytes is the payload budget of a page. Each payload is truncated to this budget
	// divided by the page's record limit.
	pagePayloadBudgetBytes = 128 << 10
	// maxConcurrentReads and maxConcurrentReadsPerTenant limit the scans and downloads that are reading
	// records, in total and per tenant. A slot is not held while the client reads the response.
	// Further requests wait for up to recordRequestTimeout.
	maxConcurrentReads          = 8
	maxConcurrentReadsPerTenant = 2
	// recordRequestTimeout limits a scan, including its wait for a slot, and a publish.
	recordRequestTimeout = 8 * time.Second
	// liveTailInterval is the time between the events of a live tail.
	liveTailInterval = time.Second
)

func (s *Server) registerRecordRoutes() {
	s.registerRoute("GET"+recordsPath, s.serveEvents(liveTailInterval, s.listRecords))
	s.registerRoute("POST"+recordsPath, s.publishRecord)
	s.registerRoute("GET"+recordsPath+"/{shard}/{offset}/payload", s.withPayloadSlot(s.getPayload))
}

// incarnationHeader is the response header that has the value for the query parameter "incarnation".
const incarnationHeader = "Felix-Incarnation"

func formatIncarnation(stream *shard.Stream) string {
	return strconv.FormatUint(uint64(stream.Incarnation()), 10)
}

// findStream returns the stream in the request's path. If the request has the query parameter "incarnation", it
// rejects any other stream of that name with an error that wraps rbac.ErrConflict.
func (s *Server) findStream(r *http.Request) (*shard.Stream, error) {
	stream, err := s.config.Catalog.Streams.Get(r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("stream"))
	wanted := r.FormValue("incarnation")
	if err == nil && r.Form.Has("incarnation") && wanted != formatIncarnation(stream) {
		return nil, fmt.Errorf("%w: stream %q does not have the incarnation %.20q, because it was recreated or "+
			"restored; nothing was changed; read it again", rbac.ErrConflict, stream.Config.Name, wanted)
	}
	return stream, err
}

// A readLimiter limits concurrent record reads, in total and per tenant. Tenants take turns.
type readLimiter struct{ slots *fair.Semaphore }

func newReadLimiter() *readLimiter {
	return &readLimiter{fair.NewSemaphore(fair.Limits{Slots: maxConcurrentReads, SlotsPerOwner: maxConcurrentReadsPerTenant})}
}

// run waits for a slot and then calls read. It returns an error that wraps errBusy if no slot becomes
// free within recordRequestTimeout.
func (rs *readLimiter) run(r *http.Request, read func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(r.Context(), recordRequestTimeout)
	defer cancel()
	release, err := rs.slots.Acquire(ctx, fair.Owner{Name: r.PathValue("tenant")})
	if err != nil {
		return fmt.Errorf("other requests are reading records: %w", errBusy)
	}
	defer release()
	return read(ctx)
}

// listRecords is the nextEventFunc for a page of records; newScan describes the query parameters. The
// event ID encodes the end offsets of the shards, so that the next event of a live tail contains
// only newer records.
func (s *Server) listRecords(r *http.Request, lastID string) (any, string, error) {
	stream, err := s.findStream(r)
	if err != nil {
		return nil, "", err
	}
	c, err := newScan(stream, r, lastID)
	if err != nil {
		return nil, "", fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
	}
	tenant := stream.Config.Tenant
	c.chargeRead = func(bytes int) bool { return s.config.Service.ChargeRead(tenant, callerOf(r).Principal, bytes) }
	err = s.scanLimiter.run(r, func(ctx context.Context) error {
		// The quota is checked after the wait for a slot, because other scans may have used it up.
		if err := s.config.Service.AdmitRead(tenant, callerOf(r).Principal); err != nil {
			return err
		}
		return c.run(ctx)
	})
	if err != nil {
		return nil, "", err
	}
	for i := range c.page.Items {
		stream.Shards()[c.page.Items[i].Shard].CountDeliveriesOffCore(1)
	}
	id := c.formatOffsets(func(p *shardScan) record.Offset { return p.endOffset })
	return c.page, id, nil
}

// splitRecord returns the key, headers and payload of a record. A record without its own key gets
// the key of its batch.
func splitRecord(r *model.Record) (key []byte, headers record.Headers, payload []byte) {
	key, headers, payload = r.Split()
	if key == nil {
		key = r.Key
	}
	return key, headers, payload
}

// recordJSON copies a record into its API form. It truncates the payload to maxPayloadBytes without
// splitting a UTF-8 character.
func recordJSON(shard uint32, r *model.Record, maxPayloadBytes int) api.Record {
	key, headers, payload := splitRecord(r)
	item := api.Record{
		RecordPosition: api.RecordPosition{Shard: shard, Offset: uint64(r.Offset)},
		Time:           time.UnixMicro(r.AppendMicros).UTC(),
		Publisher:      r.Publisher,
		Bytes:          len(payload),
		Truncated:      len(payload) > maxPayloadBytes,
	}
	if item.Truncated {
		end := maxPayloadBytes
		for end > maxPayloadBytes-utf8.UTFMax && !utf8.RuneStart(payload[end]) {
			end--
		}
		payload = payload[:end]
	}
	item.RecordContent = newRecordContent(r.Meta(), key, headers, payload)
	return item
}

// maxShownAttributeBytes limits the key, and separately the headers, of a record in a response. The API form
// of many short headers needs about 20 times their stored size in memory.
const maxShownAttributeBytes = 256 << 10

// leadingHeaders returns the first headers of h that fit maxShownAttributeBytes.
func leadingHeaders(h record.Headers) record.Headers {
	end := 0
	for rest := h; len(rest) > 0; end = len(h) - len(rest) {
		_, _, rest = record.NextHeader(rest)
		if len(h)-len(rest) > maxShownAttributeBytes {
			break
		}
	}
	return h[:end]
}

// newRecordContent copies the parts of a record into their API form. It omits the timestamp -1, which Kafka
// producers send for no timestamp.
func newRecordContent(meta record.Meta, key []byte, headers record.Headers, payload []byte) api.RecordContent {
	shownKey, shownHeaders := key[:min(len(key), maxShownAttributeBytes)], leadingHeaders(headers)
	content := api.NewRecordContent(shownKey, shownHeaders.AllBytes(), payload)
	content.AttributesTruncated = len(shownKey) < len(key) || len(shownHeaders) < len(headers)
	content.NullPayload = meta.IsNull
	if meta.HasTimestamp && meta.TimestampMillis != -1 {
		content.TimestampMillis = new(meta.TimestampMillis)
	}
	return content
}

// getPayload sends the complete payload of a record as an attachment, so that a browser never
// renders or executes it.
func (s *Server) getPayload(w http.ResponseWriter, r *http.Request) {
	var payload []byte
	err := s.scanLimiter.run(r, func(ctx context.Context) error {
		stream, err := s.findStream(r)
		if err != nil {
			return err
		}
		shard, err := strconv.Atoi(r.PathValue("shard"))
		if err != nil || shard < 0 || shard >= len(stream.Shards()) {
			return fmt.Errorf("shard %w: %.40q; give a number from 0 to %d", catalog.ErrNotFound, r.PathValue("shard"),
				len(stream.Shards())-1)
		}
		offset, err := parseOffset(r.PathValue("offset"))
		if err != nil {
			return fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
		}
		if err := s.config.Service.AdmitRead(stream.Config.Tenant, callerOf(r).Principal); err != nil {
			return err
		}
		page, _, err := inspect.Read(ctx, stream.Shards()[shard], offset, offset+1, 1, 1)
		if errors.As(err, new(*fanout.CursorError)) || err == nil && len(page) == 0 {
			err = fmt.Errorf("record %w: shard %d has no offset %d; it was deleted or has not been written yet, "+
				"or it belongs to a transaction and has no committed record", catalog.ErrNotFound, shard, offset)
		}
		if err != nil {
			return err
		}
		_, _, payload = page[0].Split()
		stream.Shards()[shard].CountDeliveriesOffCore(1)
		s.config.Service.ChargeRead(stream.Config.Tenant, callerOf(r).Principal, len(page[0].Payload)+len(page[0].Key))
		return nil
	})
	if err != nil {
		writeFailure(w, err)
		return
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Content-Disposition", "attachment")
	w.Header().Set("Content-Length", strconv.Itoa(len(payload)))
	w.Write(payload)
}

func (s *Server) publishRecord(w http.ResponseWriter, r *http.Request) {
	var body api.PublishRequest
	if !readBody(w, r, &body) {
		return
	}
	stream, err := s.findStream(r)
	if err != nil {
		writeFailure(w, err)
		return
	}
	a, err := newAppend(&body, stream)
	if err != nil {
		writeInvalid(w, "%v", err)
		return
	}
	a.Publisher, a.CallerIdentity = callerOf(r).Principal, callerOf(r).forwardedIdentity
	ctx, cancel := silence.WithTimeout(r.Context(), recordRequestTimeout, a.Shard.Lane().SilenceOffCore)
	defer cancel()
	offset, err := s.config.Service.Publish(ctx, a)
	if err != nil {
		writeFailure(w, err)
		return
	}
	response := api.PublishResponse{RecordPosition: api.RecordPosition{Shard: a.Shard.Index(), Offset: uint64(offset)}}
	status := http.StatusCreated
	if len(a.Duplicates) > 0 {
		status, response.Duplicate = http.StatusOK, true
		response.Shard = a.Duplicates.ShardAt(response.Shard, 0)
	}
	writeJSON(w, status, response)
}

// newAppend validates a publish request and encodes it as a batch of one record.
func newAppend(b *api.PublishRequest, stream *shard.Stream) (a *shard.Append, err error) {
	key, payload := b.KeyBase64, b.PayloadBase64
	if b.NullPayload && b.Payload == nil && payload == nil {
		payload = []byte{}
	}
	if (b.Payload == nil) == (payload == nil) || b.Key != nil && key != nil {
		return nil, errors.New("specify exactly one of payload and payload_base64, and at most one of key and key_base64")
	}
	if b.Payload != nil {
		payload = []byte(*b.Payload)
	}
	if b.Key != nil {
		key = []byte(*b.Key)
	}
	if b.AttributesTruncated {
		return nil, errors.New("attributes_truncated is set; publish the complete key and headers without it")
	}
	meta := record.Meta{IsNull: b.NullPayload}
	if meta.IsNull && len(payload) > 0 {
		return nil, fmt.Errorf("the payload has %d bytes; omit it or null_payload", len(payload))
	}
	if b.TimestampMillis != nil {
		meta.TimestampMillis = *b.TimestampMillis
		meta.HasTimestamp = true
	}
	if meta.TimestampMillis < 0 {
		return nil, fmt.Errorf("timestamp_ms is %d; give a time since 1970", meta.TimestampMillis)
	}
	var headers record.Headers
	for _, name := range slices.Sorted(maps.Keys(b.Headers)) {
		headers, err = record.AddHeader(headers, name, b.Headers[name])
		if err != nil {
			return nil, err
		}
	}
	for _, name := range slices.Sorted(maps.Keys(b.HeadersBase64)) {
		headers, err = record.AddHeader(headers, name, string(b.HeadersBase64[name]))
		if err != nil {
			return nil, err
		}
	}
	for _, name := range b.NullHeaders {
		headers, err = record.AddNullHeader(headers, name)
		if err != nil {
			return nil, err
		}
	}
	if b.ID != nil {
		headers, err = record.AddHeader(headers, record.IDHeader, *b.ID)
		if err != nil {
			return nil, err
		}
	}
	routed := stream.ShardFor(key, key != nil)
	if id, hasID := headers.Lookup(record.IDHeader); hasID && key == nil {
		routed = stream.ShardForID(id)
	}
	shardID := *cmp.Or(b.Shard, new(routed.Index()))
	if shardID >= stream.ShardCount() {
		return nil, fmt.Errorf("shard is %d; give a number from 0 to %d", shardID, stream.ShardCount()-1)
	}
	a = &shard.Append{Shard: stream.Shards()[shardID], RecordCount: 1, Key: key}
	a.HasAttributes = key != nil || headers != nil || meta != record.Meta{}
	if a.HasAttributes {
		a.Records = record.AppendWithMeta(nil, meta, string(key), key != nil, headers, payload)
	} else {
		a.Records = record.Append(nil, payload)
	}
	return a, nil
}

// writeServiceError sends the HTTP error response for an error from package service. The error's
// message states whether anything was stored.
func writeServiceError(w http.ResponseWriter, rejection *service.Error) {
	status, code := http.StatusServiceUnavailable, api.CodeUnavailable
	switch rejection.Kind {
	case service.KindQuotaExceeded:
		status, code = http.StatusTooManyRequests, api.CodeQuotaReached
	case service.KindOverloaded, service.KindQueueFull:
		code = api.CodeBusy
	case service.KindInvalid:
		status, code = http.StatusBadRequest, api.CodeInvalidRequest
	case service.KindForbidden:
		status, code = http.StatusForbidden, api.CodeForbidden
	case service.KindNotFound:
		status, code = http.StatusNotFound, api.CodeNotFound
	case service.KindStaleDelivery, service.KindNotDelivered:
		status, code = http.StatusConflict, api.CodeConflict
	case service.KindLimitExceeded:
		status, code = http.StatusConflict, api.CodeLimitExceeded
	}
	if wait := rejection.RetryAfter; wait > 0 {
		w.Header().Set("Retry-After", strconv.Itoa(int(math.Ceil(wait.Seconds()))))
	}
	writeError(w, status, code, rejection.Message)
}
