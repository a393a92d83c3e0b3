package httpdata

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/cache"
	"felix/broker/internal/service"
	"felix/broker/rest"
	"felix/netio/flow"
	"felix/wal/record"
)

// This file serves the values and counters of caches.

const (
	// valueMemoryTimeout limits the wait for the memory of a value.
	valueMemoryTimeout = 5 * time.Second
	// entityTagFormat has the cache's incarnation and the value's version, so no tag matches in a recreated cache.
	entityTagFormat = `"%x-%d"`
	// unusedVersion is a version that no value has.
	unusedVersion = math.MaxInt64
)

// An entryHandler serves one request for a value or a counter.
type entryHandler struct {
	service *service.Service
	r       *web.Request
	request cache.Request
	value   web.DataResponse
}

// withEntry returns a handler that parses a request with the operation op and calls serve.
func (s *Server) withEntry[B, R any](op cache.Op, serve func(*entryHandler, B) (R, error)) web.Handler[B, R] {
	return func(r *web.Request, body B) (response R, _ error) {
		h := &entryHandler{service: s.service, r: r, value: web.DataResponse{Request: r}}
		defer h.value.Release()
		if err := h.parse(op); err != nil {
			return response, err
		}
		return serve(h, body)
	}
}

// parse fills in h.request from the URL and the headers.
func (h *entryHandler) parse(op cache.Op) error {
	target, err := h.r.FindCache()
	if err != nil {
		return err
	}
	var ttlMillis int
	if err := h.r.ParseInt("ttl_ms", 1, int(cache.MaxTTL/time.Millisecond), &ttlMillis); err != nil {
		return err
	}
	key := []byte(h.r.PathValue("cache_key"))
	h.request = cache.Request{
		Shard: target.ShardFor(key, true), Op: op, Key: key, TTL: time.Duration(ttlMillis) * time.Millisecond,
	}
	h.request.CallerIdentity = h.r.Caller.ForwardedIdentity
	if err := h.checkSizes(0); err != nil || op.IsRead() {
		return err
	}
	return h.parseCondition()
}

func (h *entryHandler) checkSizes(valueBytes int) error {
	c := &h.request.Shard.Stream().Config
	namesBytes := len(c.Tenant) + len(c.Namespace) + len(c.Name)
	return h.service.CheckCacheSizes(namesBytes, len(h.request.Key), valueBytes)
}

// parseCondition rejects every condition that it cannot enforce, including an empty header.
func (h *entryHandler) parseCondition() error {
	q := &h.request
	match, noneMatch := h.r.Header.Values("If-Match"), h.r.Header.Values("If-None-Match")
	tag := strings.Join(match, ",")
	isOneTag := strings.Count(tag, `"`) == 2 && tag[0] == '"' && tag[len(tag)-1] == '"'
	switch {
	case len(match)+len(noneMatch) == 0:
	case q.Op == cache.PutValue && len(match) == 0 && strings.Join(noneMatch, ",") == "*":
		q.Condition = cache.IfAbsent
	case (q.Op == cache.PutValue || q.Op == cache.DeleteValue) && len(noneMatch) == 0 && isOneTag:
		q.Condition = cache.IfVersion
		_, err := fmt.Sscanf(tag, entityTagFormat, new(uint64), &q.Version)
		if err != nil || tag != h.entityTag(q.Version) {
			q.Version = unusedVersion
		}
	default:
		return web.Invalidf("the condition %.100q is not supported here; to change a value, give If-Match "+
			"with one ETag in its quotes, or put it with If-None-Match: *", tag+strings.Join(noneMatch, ","))
	}
	return nil
}

func (h *entryHandler) entityTag(version record.Offset) string {
	return fmt.Sprintf(entityTagFormat, uint64(h.request.Shard.Stream().Incarnation()), version)
}

func (h *entryHandler) execute() error {
	return h.service.ServeCache(h.r.Context(), h.r.Caller.Principal, &h.request, h.value.Hold)
}

func (h *entryHandler) newKeyNotFoundError() error {
	return &api.Error{
		Status: http.StatusNotFound, Code: api.CodeNotFound, Reason: api.ReasonKeyNotFound,
		Message: fmt.Sprintf("cache %s has no key %.200q", h.r.PathValue("cache"), h.request.Key),
	}
}

func (h *entryHandler) getValue(_ rest.None) (rest.Binary, error) {
	if err := h.execute(); err != nil {
		return nil, err
	}
	if !h.request.Found {
		return nil, h.newKeyNotFoundError()
	}
	tag := h.entityTag(h.request.CurrentVersion)
	h.r.Writer.Header().Set("ETag", tag)
	if known := h.r.Header.Get("If-None-Match"); known == "*" || strings.Contains(known, tag) {
		h.r.Writer.WriteHeader(http.StatusNotModified)
		return nil, nil
	}
	_ = h.value.Send("application/octet-stream") // fails only if the client has left
	return nil, nil
}

// putValue reads the body only after it has reserved the memory.
func (h *entryHandler) putValue(_ rest.Binary) (_ rest.None, err error) {
	sizeBytes := max(h.r.ContentLength, 0)
	if err := h.checkSizes(int(sizeBytes)); err != nil {
		return nil, web.NewError(http.StatusRequestEntityTooLarge, api.CodeTooLarge, err.Error())
	}
	memory := h.service.NewRequestShares(h.request.Shard.Stream()).Requests
	ctx, cancel := context.WithTimeout(h.r.Context(), valueMemoryTimeout)
	defer cancel()
	if memory.Reserve(ctx, sizeBytes) != nil {
		return nil, fmt.Errorf("there is no memory for a value of %d bytes: %w", sizeBytes, web.ErrBusy)
	}
	defer memory.Release(sizeBytes)
	h.request.Value, err = h.readValue()
	if err != nil {
		return nil, web.Invalidf("read the value: %v; a value above %d bytes needs Content-Length", err,
			web.MaxBodyBytes)
	}
	// The client could have delayed the body until after the loss of its permission.
	err = h.r.Authorize()
	if err := cmp.Or(err, h.checkSizes(len(h.request.Value))); err != nil {
		return nil, err
	}
	return h.change(nil)
}

// readValue reads the body. Each flow.MinProgressBytes must arrive within web.BodyTimeout.
func (h *entryHandler) readValue() ([]byte, error) {
	if h.r.ContentLength < 0 {
		return io.ReadAll(h.r.Body)
	}
	defer web.RestartResponseTimeout(h.r.Writer)
	value := make([]byte, h.r.ContentLength)
	for part := range slices.Chunk(value, flow.MinProgressBytes) {
		// The read reports a failure.
		_ = http.NewResponseController(h.r.Writer).SetReadDeadline(web.SocketDeadline(web.BodyTimeout))
		if _, err := io.ReadFull(h.r.Body, part); err != nil {
			return nil, err
		}
	}
	return value, nil
}

// change executes a put or a deletion.
func (h *entryHandler) change(_ rest.None) (rest.None, error) {
	q := &h.request
	if err := h.execute(); err != nil {
		return nil, err
	}
	if isConditional := q.Condition == cache.IfAbsent || q.Condition == cache.IfVersion; isConditional && !q.Applied {
		return nil, web.NewError(http.StatusPreconditionFailed, api.CodePreconditionFailed,
			fmt.Sprintf("the condition on key %.200q does not hold, and nothing was changed; read it again", q.Key))
	}
	if q.Op == cache.PutValue {
		h.r.Writer.Header().Set("ETag", h.entityTag(q.CurrentVersion))
	}
	return nil, nil
}

func (h *entryHandler) addToCounter(body api.CounterRequest) (api.Counter, error) {
	h.request.Delta = body.Delta
	return h.serveCounter(nil)
}

func (h *entryHandler) serveCounter(_ rest.None) (api.Counter, error) {
	if err := h.execute(); err != nil {
		return api.Counter{}, err
	}
	if h.request.Op == cache.GetCounter && !h.request.Found {
		return api.Counter{}, h.newKeyNotFoundError()
	}
	return api.Counter{Value: h.request.Counter}, nil
}
