package httpdata

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rest"
	"felix/core/silence"
	"felix/fanout"
	"felix/wal/record"
)

// This file contains the routes for browsing records and for publishing a single record. They are
// meant for people; applications should use an FLX1 client.

const (
	// The default and the maximum number of records in a page.
	defaultPageRecords = 50
	maxPageRecords     = 200
	// pagePayloadBudgetBytes is the payload budget of a page. Each payload is truncated to this budget
	// divided by the page's record limit.
	pagePayloadBudgetBytes = 128 << 10
	// publishTimeout limits the time for which a publish waits without progress.
	publishTimeout = 8 * time.Second
	// liveTailInterval is the time between the events of a live tail.
	liveTailInterval = time.Second
)

// listRecords returns a page of records for web.WithEvents; newScan describes the query parameters. The
// event ID encodes the end offsets of the shards, so that the next event of a live tail contains
// only newer records.
func (s *Server) listRecords(r *web.Request, lastID string) (page api.RecordPage, id string, _ error) {
	stream, err := r.FindStream()
	if err != nil {
		return page, "", err
	}
	c, err := newScan(stream, r, lastID)
	if err != nil {
		return page, "", fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
	}
	tenant := stream.Config.Tenant
	c.chargeRead = func(bytes int) bool { return s.service.ChargeRead(tenant, r.Caller.Principal, bytes) }
	err = s.Reads.Run(r, func(ctx context.Context) error {
		// The quota is checked after the wait for a slot, because other scans may have used it up.
		if err := s.service.AdmitRead(tenant, r.Caller.Principal); err != nil {
			return err
		}
		return c.run(ctx)
	})
	if err != nil {
		return page, "", err
	}
	for i := range c.page.Items {
		stream.Shards()[c.page.Items[i].Shard].CountDeliveriesOffCore(1)
	}
	id = c.formatOffsets(func(p *shardScan) record.Offset { return p.endOffset })
	return c.page, id, nil
}

// SplitRecord returns the key, headers and payload of a record. A record without its own key gets
// the key of its batch.
func SplitRecord(r *model.Record) (key []byte, headers record.Headers, payload []byte) {
	key, headers, payload = r.Split()
	if key == nil {
		key = r.Key
	}
	return key, headers, payload
}

// recordJSON copies a record into its API form. It truncates the payload to maxPayloadBytes without
// splitting a UTF-8 character.
func recordJSON(shard uint32, r *model.Record, maxPayloadBytes int) api.Record {
	key, headers, payload := SplitRecord(r)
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
	item.RecordContent = NewRecordContent(r.Meta(), key, headers, payload)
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

// NewRecordContent copies the parts of a record into their API form. It omits the timestamp -1, which Kafka
// producers send for no timestamp.
func NewRecordContent(meta record.Meta, key []byte, headers record.Headers, payload []byte) api.RecordContent {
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
func (s *Server) getPayload(r *web.Request, _ rest.None) (rest.Binary, error) {
	var payload []byte
	err := s.Reads.Run(r, func(ctx context.Context) error {
		stream, err := r.FindStream()
		if err != nil {
			return err
		}
		shard, err := strconv.Atoi(r.PathValue("shard"))
		if err != nil || shard < 0 || shard >= len(stream.Shards()) {
			return fmt.Errorf("shard %w: %.40q; give a number from 0 to %d", catalog.ErrNotFound, r.PathValue("shard"),
				len(stream.Shards())-1)
		}
		offset, err := web.ParseOffset(r.PathValue("offset"))
		if err != nil {
			return err
		}
		if err := s.service.AdmitRead(stream.Config.Tenant, r.Caller.Principal); err != nil {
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
		s.service.ChargeRead(stream.Config.Tenant, r.Caller.Principal, len(page[0].Payload)+len(page[0].Key))
		return nil
	})
	if err != nil {
		return nil, err
	}
	r.Writer.Header().Set("Content-Type", "application/octet-stream")
	r.Writer.Header().Set("Content-Disposition", "attachment")
	r.Writer.Header().Set("Content-Length", strconv.Itoa(len(payload)))
	r.Writer.Write(payload)
	return nil, nil
}

func (s *Server) publishRecord(r *web.Request, body api.PublishRequest) (api.PublishResponse, error) {
	stream, err := r.FindStream()
	if err != nil {
		return api.PublishResponse{}, err
	}
	a, err := newAppend(&body, stream)
	if err != nil {
		return api.PublishResponse{}, web.Invalidf("%v", err)
	}
	a.Publisher, a.CallerIdentity = r.Caller.Principal, r.Caller.ForwardedIdentity
	ctx, cancel := silence.WithTimeout(r.Context(), publishTimeout, a.Shard.Lane().SilenceOffCore)
	defer cancel()
	offset, err := s.service.Publish(ctx, a)
	if err != nil {
		return api.PublishResponse{}, err
	}
	response := api.PublishResponse{RecordPosition: api.RecordPosition{Shard: a.Shard.Index(), Offset: uint64(offset)}}
	if len(a.Duplicates) > 0 {
		response.Duplicate = true
		response.Shard = a.Duplicates.ShardAt(response.Shard, 0)
	}
	r.SetCreated(!response.Duplicate)
	return response, nil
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
