package admin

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
	"felix/broker/internal/cache"
	"felix/broker/rbac"
	"felix/netio/flow"
	"felix/wal/record"
)

// This file serves the values and counters of caches.

const (
	valuePath     = namespacePath + "/caches/{cache}/values/{cache_key}"
	counterPath   = namespacePath + "/caches/{cache}/counters/{cache_key}"
	putValueRoute = "PUT " + valuePath
	// entityTagFormat has the cache's incarnation and the value's version, so no tag matches in a recreated cache.
	entityTagFormat = `"%x-%d"`
	// unusedVersion is a version that no value has.
	unusedVersion = math.MaxInt64
)

func isCacheEntryRoute(pattern string) bool { return strings.HasSuffix(pattern, "/{cache_key}") }

func (s *Server) registerCacheEntryRoutes() {
	register := func(pattern string, op cache.Op, handle func(*entryHandler) error) {
		s.registerRoute(pattern, func(w http.ResponseWriter, r *http.Request) {
			h := &entryHandler{server: s, w: w, r: r, value: dataResponse{w: w, r: r}}
			defer h.value.release()
			err := h.parse(op)
			if err == nil {
				err = handle(h)
			}
			if err != nil {
				writeFailure(w, err)
			}
		})
	}
	register("GET "+valuePath, cache.GetValue, (*entryHandler).getValue)
	register(putValueRoute, cache.PutValue, (*entryHandler).putValue)
	register("DELETE "+valuePath, cache.DeleteValue, (*entryHandler).change)
	register("GET "+counterPath, cache.GetCounter, (*entryHandler).serveCounter)
	register("POST "+counterPath, cache.AddCounter, (*entryHandler).addToCounter)
	register("DELETE "+counterPath, cache.DeleteCounter, (*entryHandler).change)
	for _, path := range []string{valuePath, counterPath} {
		s.mux.Handle(strings.TrimSuffix(path, "/{cache_key}"), withKeyFromQuery(s.routes[path]))
	}
}

// An entryHandler serves one request for a value or a counter. Its methods either write a response or return an error.
type entryHandler struct {
	server  *Server
	w       http.ResponseWriter
	r       *http.Request
	request cache.Request
	value   dataResponse
}

// parse fills in h.request from the URL and the headers.
func (h *entryHandler) parse(op cache.Op) error {
	target, err := h.server.findCache(h.r)
	if err != nil {
		return err
	}
	var ttlMillis int
	if err := parseIntParam(h.r, "ttl_ms", 1, int(cache.MaxTTL/time.Millisecond), &ttlMillis); err != nil {
		return invalidf("%v", err)
	}
	key := []byte(h.r.PathValue("cache_key"))
	h.request = cache.Request{
		Shard: target.ShardFor(key, true), Op: op, Key: key, TTL: time.Duration(ttlMillis) * time.Millisecond,
	}
	h.request.CallerIdentity = callerOf(h.r).forwardedIdentity
	if err := h.checkSizes(0); err != nil || op.IsRead() {
		return err
	}
	return h.parseCondition()
}

func (h *entryHandler) checkSizes(valueBytes int) error {
	c := &h.request.Shard.Stream().Config
	namesBytes := len(c.Tenant) + len(c.Namespace) + len(c.Name)
	return h.server.config.Service.CheckCacheSizes(namesBytes, len(h.request.Key), valueBytes)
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
		return invalidf("the condition %.100q is not supported here; to change a value, give If-Match with one ETag "+
			"in its quotes, or put it with If-None-Match: *", tag+strings.Join(noneMatch, ","))
	}
	return nil
}

func (h *entryHandler) entityTag(version record.Offset) string {
	return fmt.Sprintf(entityTagFormat, uint64(h.request.Shard.Stream().Incarnation()), version)
}

func (h *entryHandler) execute() error {
	return h.server.config.Service.ServeCache(h.r.Context(), callerOf(h.r).Principal, &h.request, h.value.hold)
}

func (h *entryHandler) writeKeyNotFound() {
	writeErrorBody(h.w, http.StatusNotFound, api.Error{
		Code: api.CodeNotFound, Reason: api.ReasonKeyNotFound,
		Message: fmt.Sprintf("cache %s has no key %.200q", h.r.PathValue("cache"), h.request.Key),
	})
}

func (h *entryHandler) getValue() error {
	if err := h.execute(); err != nil {
		return err
	}
	if !h.request.Found {
		h.writeKeyNotFound()
		return nil
	}
	tag := h.entityTag(h.request.CurrentVersion)
	h.w.Header().Set("ETag", tag)
	if known := h.r.Header.Get("If-None-Match"); known == "*" || strings.Contains(known, tag) {
		h.w.WriteHeader(http.StatusNotModified)
		return nil
	}
	_ = h.value.write("application/octet-stream") // fails only if the client has left
	return nil
}

// putValue reads the body only after it has reserved the memory.
func (h *entryHandler) putValue() (err error) {
	sizeBytes := max(h.r.ContentLength, 0)
	if err := h.checkSizes(int(sizeBytes)); err != nil {
		writeError(h.w, http.StatusRequestEntityTooLarge, api.CodeTooLarge, err.Error())
		return nil
	}
	memory := h.server.config.Service.NewRequestShares(h.request.Shard.Stream()).Requests
	ctx, cancel := context.WithTimeout(h.r.Context(), headerTimeout)
	defer cancel()
	if memory.Reserve(ctx, sizeBytes) != nil {
		return fmt.Errorf("there is no memory for a value of %d bytes: %w", sizeBytes, errBusy)
	}
	defer memory.Release(sizeBytes)
	h.request.Value, err = h.readValue()
	if err != nil {
		return invalidf("read the value: %v; a value above %d bytes needs Content-Length", err, maxBodyBytes)
	}
	// The client could have delayed the body until after the loss of its permission.
	err = h.server.authorize(h.r, rbac.RouteRequirements[putValueRoute])
	if err := cmp.Or(err, h.checkSizes(len(h.request.Value))); err != nil {
		return err
	}
	return h.change()
}

// readValue reads the body. Each flow.MinProgressBytes must arrive within bodyTimeout.
func (h *entryHandler) readValue() ([]byte, error) {
	if h.r.ContentLength < 0 {
		return io.ReadAll(h.r.Body)
	}
	defer restartResponseTimeout(h.w)
	value := make([]byte, h.r.ContentLength)
	for part := range slices.Chunk(value, flow.MinProgressBytes) {
		_ = http.NewResponseController(h.w).SetReadDeadline(socketDeadline(bodyTimeout)) // The read reports a failure.
		if _, err := io.ReadFull(h.r.Body, part); err != nil {
			return nil, err
		}
	}
	return value, nil
}

// change executes a put or a deletion.
func (h *entryHandler) change() error {
	q := &h.request
	if err := h.execute(); err != nil {
		return err
	}
	if isConditional := q.Condition == cache.IfAbsent || q.Condition == cache.IfVersion; isConditional && !q.Applied {
		writeError(h.w, http.StatusPreconditionFailed, api.CodePreconditionFailed,
			fmt.Sprintf("the condition on key %.200q does not hold, and nothing was changed; read it again", q.Key))
		return nil
	}
	if q.Op == cache.PutValue {
		h.w.Header().Set("ETag", h.entityTag(q.CurrentVersion))
	}
	h.w.WriteHeader(http.StatusNoContent)
	return nil
}

func (h *entryHandler) addToCounter() error {
	var body api.CounterRequest
	if !readBody(h.w, h.r, &body) {
		return nil
	}
	h.request.Delta = body.Delta
	return h.serveCounter()
}

func (h *entryHandler) serveCounter() error {
	if err := h.execute(); err != nil {
		return err
	}
	if h.request.Op == cache.GetCounter && !h.request.Found {
		h.writeKeyNotFound()
		return nil
	}
	writeJSON(h.w, http.StatusOK, api.Counter{Value: h.request.Counter})
	return nil
}
