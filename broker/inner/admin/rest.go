package admin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/inner/auth"
	"felix/broker/inner/catalog"
	"felix/broker/inner/flx"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/fanout"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

func (s *Server) listTenants(w http.ResponseWriter, r *http.Request) {
	writeList(w, r, s.config.Catalog.Tenants, tenantJSON)
}

func (s *Server) createTenant(w http.ResponseWriter, r *http.Request) {
	var body api.Tenant
	if !readBody(w, r, &body) {
		return
	}
	t, created, err := s.config.Catalog.CreateTenant(r.Context(), body.TenantID, body.DisplayName)
	writeCreated(w, created, tenantJSON(t), err)
}

func (s *Server) getTenant(w http.ResponseWriter, r *http.Request) {
	t, err := s.config.Catalog.Tenant(r.PathValue("tenant"))
	writeResult(w, tenantJSON(t), err)
}

func (s *Server) deleteTenant(w http.ResponseWriter, r *http.Request) {
	var err error
	s.config.Catalog.ViewAccess(r.PathValue("tenant"), func(t *rbac.Tenant) { err = t.CheckDelete(callerOf(r).grants) })
	if err == nil {
		err = s.config.Catalog.DeleteTenant(r.Context(), r.PathValue("tenant"))
	}
	writeNoContent(w, err)
}

func (s *Server) listNamespaces(w http.ResponseWriter, r *http.Request) {
	writeList(w, r, func(p catalog.Page) ([]catalog.Namespace, string, error) {
		return s.config.Catalog.Namespaces(r.PathValue("tenant"), p)
	}, namespaceJSON)
}

func (s *Server) createNamespace(w http.ResponseWriter, r *http.Request) {
	var body api.Namespace
	if !readBody(w, r, &body) {
		return
	}
	n, created, err := s.config.Catalog.CreateNamespace(r.Context(), r.PathValue("tenant"), body.Namespace, body.DisplayName)
	writeCreated(w, created, namespaceJSON(n), err)
}

func (s *Server) getNamespace(w http.ResponseWriter, r *http.Request) {
	n, err := s.config.Catalog.Namespace(r.PathValue("tenant"), r.PathValue("namespace"))
	writeResult(w, namespaceJSON(n), err)
}

func (s *Server) deleteNamespace(w http.ResponseWriter, r *http.Request) {
	writeNoContent(w, s.config.Catalog.DeleteNamespace(r.Context(), r.PathValue("tenant"), r.PathValue("namespace")))
}

func (s *Server) listStreams(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), contentsTimeout)
	defer cancel()
	writeList(w, r, func(p catalog.Page) ([]*shard.Stream, string, error) {
		return s.config.Catalog.Streams(r.PathValue("tenant"), r.PathValue("namespace"), p)
	}, func(stream *shard.Stream) api.Stream {
		response := streamWithContentsJSON(ctx, stream)
		response.ShardContents = nil
		return response
	})
}

func (s *Server) createStream(w http.ResponseWriter, r *http.Request) {
	var body api.StreamRequest
	if !readBody(w, r, &body) {
		return
	}
	config, err := parseStreamConfig(&body)
	if err != nil {
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, err.Error())
		return
	}
	config.Tenant, config.Namespace = r.PathValue("tenant"), r.PathValue("namespace")
	stream, created, err := s.config.Catalog.CreateStream(r.Context(), config)
	if err != nil {
		writeFailure(w, err)
		return
	}
	writeCreated(w, created, streamJSON(stream), nil)
}

func (s *Server) getStream(w http.ResponseWriter, r *http.Request) {
	stream, err := s.findStream(r)
	if err != nil {
		writeFailure(w, err)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), contentsTimeout)
	defer cancel()
	writeJSON(w, http.StatusOK, streamWithContentsJSON(ctx, stream))
}

func (s *Server) patchStream(w http.ResponseWriter, r *http.Request) {
	tenant, namespace, name := r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("stream")
	var body api.StreamRequest
	if !readBody(w, r, &body) {
		return
	}
	current, err := s.config.Catalog.Stream(tenant, namespace, name)
	if err != nil {
		writeFailure(w, err)
		return
	}
	patch, err := parseStreamPatch(&body, current)
	if err != nil {
		writeFailure(w, err)
		return
	}
	stream, err := s.config.Catalog.PatchStream(r.Context(), tenant, namespace, name, patch)
	if err != nil {
		writeFailure(w, err)
		return
	}
	writeJSON(w, http.StatusOK, streamJSON(stream))
}

func (s *Server) deleteStream(w http.ResponseWriter, r *http.Request) {
	tenant, namespace, name := r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("stream")
	writeNoContent(w, s.config.Catalog.DeleteStream(r.Context(), tenant, namespace, name))
}

func (s *Server) trimStream(w http.ResponseWriter, r *http.Request) {
	var body api.TrimRequest
	if !readBody(w, r, &body) {
		return
	}
	stream, err := s.findStream(r)
	if err != nil {
		writeFailure(w, err)
		return
	}
	below := record.Offset(math.MaxUint64)
	micros := int64(shard.AnyTime)
	shards := stream.Shards
	switch {
	case body.BeforeOffset != nil && body.BeforeTime == nil && !body.All:
		below = record.Offset(*body.BeforeOffset)
	case body.BeforeTime != nil && body.BeforeOffset == nil && !body.All:
		micros = body.BeforeTime.UnixMicro()
	case !body.All || body.BeforeOffset != nil || body.BeforeTime != nil:
		writeInvalid(w, "specify exactly one of before_offset, before_time and all")
		return
	}
	if body.Shard != nil {
		if *body.Shard >= stream.Config.Shards {
			writeInvalid(w, "shard is %d; give a number from 0 to %d", *body.Shard, stream.Config.Shards-1)
			return
		}
		shards = shards[*body.Shard : *body.Shard+1]
	}
	ctx, cancel := context.WithTimeout(r.Context(), trimTimeout)
	defer cancel()
	if !stream.Config.Durable {
		// An in-memory shard has no quorum of its own, so use the catalog's quorum to check that
		// this broker is not partitioned from the cluster.
		if err := s.config.Catalog.RequireQuorum(ctx); err != nil {
			writeFailure(w, err)
			return
		}
	}
	for i, shard := range shards {
		if err := trimShard(ctx, shard, below, micros); err != nil {
			// A trim that timed out or lost its leader may still take effect.
			progress := fmt.Sprintf("%d of %d shards were trimmed, and shard %d may have been",
				i, len(shards), shard.Index())
			writeIncomplete(w, progress, err.Error())
			return
		}
	}
	writeJSON(w, http.StatusOK, streamWithContentsJSON(ctx, stream))
}

// trimShard deletes the oldest records of a shard. In a cluster, it first confirms the shard's
// leader with a quorum. Otherwise a partitioned leader could find nothing to delete and report
// success while its successor has records.
func trimShard(ctx context.Context, shard *shard.Shard, below record.Offset, micros int64) error {
	if _, clustered := shard.Route(); clustered {
		if _, err := shard.EndOffCore(ctx); err != nil {
			return err
		}
	}
	return shard.TrimOffCore(ctx, below, micros)
}

// parseStreamConfig converts a create request to a stream configuration. The error lists every
// invalid field.
func parseStreamConfig(b *api.StreamRequest) (shard.StreamConfig, error) {
	c := shard.StreamConfig{Name: b.Stream, Shards: 1, ReplicationFactor: 1}
	var problems []string
	reject := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	if b.Shards != nil {
		c.Shards = *b.Shards
		if c.Shards < 1 || c.Shards > shard.MaxShards {
			reject("shards is %d; give a number from 1 to %d", c.Shards, shard.MaxShards)
		}
	}
	if b.ReplicationFactor != nil {
		c.ReplicationFactor = *b.ReplicationFactor
		if c.ReplicationFactor != 1 {
			reject("replication_factor is %d, but only 1 is accepted; give 1 or leave it out", c.ReplicationFactor)
		}
	}
	c.Durable = b.Durable != nil && *b.Durable
	c.HasFsyncMode = b.FsyncMode != nil
	parseFsyncMode(b, reject, c.Durable, &c.FsyncMode)
	if b.MaxLagSeconds != nil {
		c.MaxLag = time.Duration(*b.MaxLagSeconds) * time.Second
	}
	if b.Region != nil {
		c.Region = *b.Region
	}
	parseEnum(reject, "kind", b.Kind, shard.ParseKind, &c.Kind, "Stream or Queue")
	parseEnum(reject, "consistency", b.Consistency, shard.ParseConsistency, &c.Consistency, validConsistencies)
	parseEnum(reject, "delivery", b.Delivery, shard.ParseDelivery, &c.Delivery, validDeliveries)
	parseEnum(reject, "routing", b.Routing, record.ParseRouting, &c.Routing, "modulo or jump_hash")
	parseOnSlow(b, reject, c.Durable, &c.OnSlow)
	c.HasOnSlow = b.OnSlow != nil
	if b.Retention != nil {
		c.Retention = parseRetention(b.Retention, reject)
	}
	if len(problems) > 0 {
		return c, errors.New(strings.Join(problems, "; "))
	}
	return c, nil
}

// Lists of valid values, for error messages.
const (
	validConsistencies = "Leader or Quorum"
	validDeliveries    = "AtLeastOnce or AtMostOnce"
)

// parseStreamPatch converts a PATCH request to a catalog patch. The request may include an
// immutable field only with its current value.
func parseStreamPatch(b *api.StreamRequest, current *shard.Stream) (catalog.Patch, error) {
	var patch catalog.Patch
	var problems []string
	reject := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	existing := streamJSON(current)
	err := cmp.Or(
		checkUnchanged("stream", optionalStreamName(b), existing.Stream),
		checkUnchanged("kind", b.Kind, existing.Kind),
		checkUnchanged("shards", b.Shards, existing.Shards),
		checkUnchanged("replication_factor", b.ReplicationFactor, existing.ReplicationFactor),
		checkUnchanged("durable", b.Durable, existing.Durable),
		checkUnchanged("region", b.Region, existing.Region),
		checkUnchanged("routing", b.Routing, current.Config.Routing.String()),
	)
	if err != nil {
		return patch, err
	}
	if b.MaxLagSeconds != nil {
		patch.MaxBehind = new(time.Duration(*b.MaxLagSeconds) * time.Second)
	}
	if b.Consistency != nil {
		patch.Consistency = new(shard.Consistency)
		parseEnum(reject, "consistency", b.Consistency, shard.ParseConsistency, patch.Consistency, validConsistencies)
	}
	if b.Delivery != nil {
		patch.Delivery = new(shard.Delivery)
		parseEnum(reject, "delivery", b.Delivery, shard.ParseDelivery, patch.Delivery, validDeliveries)
	}
	if b.FsyncMode != nil {
		patch.FsyncMode = new(wal.Mode)
		parseFsyncMode(b, reject, current.Config.Durable, patch.FsyncMode)
	}
	if b.OnSlow != nil {
		patch.OnSlow = new(fanout.Policy)
		parseOnSlow(b, reject, current.Config.Durable, patch.OnSlow)
	}
	if b.Retention != nil {
		retention := parseRetention(b.Retention, reject)
		patch.Retention = &retention
	}
	if len(problems) > 0 {
		return patch, fmt.Errorf("%w: %s", catalog.ErrInvalid, strings.Join(problems, "; "))
	}
	return patch, nil
}

// optionalStreamName returns the stream name in the request, or nil if the request has none.
func optionalStreamName(b *api.StreamRequest) *string {
	if b.Stream == "" {
		return nil
	}
	return &b.Stream
}

// checkUnchanged returns a conflict error if a request sets an immutable field to a different
// value.
func checkUnchanged[T comparable](field string, given *T, current T) error {
	if given == nil || *given == current {
		return nil
	}
	return &catalog.ConflictError{Object: "the stream", Field: field, Have: fmt.Sprint(current), Want: fmt.Sprint(*given)}
}

// parseEnum parses an optional string from a request into field. It calls reject if the string is
// invalid, and leaves field unchanged if given is nil.
func parseEnum[T any](
	reject func(string, ...any), name string, given *string,
	parseValue func(string) (T, bool), field *T, validValues string,
) {
	if given == nil {
		return
	}
	value, ok := parseValue(*given)
	if !ok {
		reject("%s is %q; give %s", name, *given, validValues)
		return
	}
	*field = value
}

// parseOnSlow parses the request's slow-subscriber policy into field.
func parseOnSlow(b *api.StreamRequest, reject func(string, ...any), durable bool, field *fanout.Policy) {
	if durable {
		parseEnum(reject, "on_slow", b.OnSlow, fanout.ParsePolicy, field, "catch_up, drop_new, drop_old or block")
	} else {
		parseEnum(reject, "on_slow", b.OnSlow, parseMemoryPolicy, field,
			"drop_new, drop_old or block; catch_up requires a durable stream")
	}
}

// parseFsyncMode parses the request's fsync mode into field. Only a durable stream may have an
// fsync mode.
func parseFsyncMode(b *api.StreamRequest, reject func(string, ...any), durable bool, field *wal.Mode) {
	if b.FsyncMode != nil && !durable {
		reject("fsync_mode is %q, but the stream is in memory; leave it out, or create the stream with durable true",
			*b.FsyncMode)
		return
	}
	parseEnum(reject, "fsync_mode", b.FsyncMode, wal.ParseMode, field, "on_commit, periodic or none")
}

// parseMemoryPolicy parses a slow-subscriber policy that is valid for an in-memory stream.
func parseMemoryPolicy(name string) (fanout.Policy, bool) {
	policy, ok := fanout.ParsePolicy(name)
	return policy, ok && policy != fanout.CatchUp
}

// parseRetention validates and converts retention limits. Zero is rejected because it could mean
// either "keep nothing" or "keep everything".
func parseRetention(r *api.RetentionRequest, reject func(string, ...any)) (retention shard.Retention) {
	if r.MaxAgeSeconds != nil {
		const limit = 100 * 365 * 24 * 3600
		if n := *r.MaxAgeSeconds; n == 0 || n > limit {
			reject("retention.max_age_seconds is %d; give a number from 1 to %d, "+
				"or leave it out for the broker's setting", n, limit)
		} else {
			retention.MaxAge = time.Duration(n) * time.Second
		}
	}
	if r.MaxSizeBytes != nil {
		const limit = 1 << 50
		if n := *r.MaxSizeBytes; n == 0 || n > limit {
			reject("retention.max_size_bytes is %d; give a number from 1 to %d, "+
				"or leave it out for the broker's setting", n, limit)
		} else {
			retention.MaxSizeBytes = int64(n)
		}
	}
	retention.SettledGroups = strings.Join(r.Settled, ",")
	return retention
}

func tenantJSON(t catalog.Tenant) api.Tenant {
	return api.Tenant{TenantID: t.Name, DisplayName: t.DisplayName}
}

func namespaceJSON(n catalog.Namespace) api.Namespace {
	return api.Namespace{Namespace: n.Name, DisplayName: n.DisplayName}
}

func streamJSON(s *shard.Stream) api.Stream {
	c, settings := s.Config, s.Settings()
	response := api.Stream{
		Stream:            c.Name,
		Kind:              c.Kind.String(),
		Shards:            c.Shards,
		ReplicationFactor: max(c.ReplicationFactor, 1),
		Consistency:       cmp.Or(settings.Consistency, c.Consistency.String()),
		Delivery:          cmp.Or(settings.Delivery, c.Delivery.String()),
		Durable:           c.Durable,
		Region:            c.Region,
		OnSlow:            settings.OnSlow.String(),
		MaxLagSeconds:     uint32(settings.MaxLag / time.Second),
	}
	if c.Routing != record.RoutingModulo {
		response.Routing = c.Routing.String()
	}
	response.ShedFrames, response.ShedRecords = s.Shed()
	if c.Durable {
		response.FsyncMode = settings.FsyncMode.String()
	}
	if r := settings.Retention; r != (shard.Retention{}) {
		response.Retention = &api.Retention{
			MaxAgeSeconds: uint64(r.MaxAge / time.Second),
			MaxSizeBytes:  uint64(r.MaxSizeBytes),
		}
		if r.SettledGroups != "" {
			response.Retention.Settled = strings.Split(r.SettledGroups, ",")
		}
	}
	return response
}

// contentsTimeout limits how long a request waits for the event loops to report the contents of
// streams and caches.
const contentsTimeout = 2 * time.Second

// trimTimeout limits a trim or a consumer group request. Shards that were changed before the
// timeout stay changed.
const trimTimeout = 8 * time.Second

// streamWithContentsJSON describes a stream, including its contents if they can be collected before
// ctx ends.
func streamWithContentsJSON(ctx context.Context, stream *shard.Stream) api.Stream {
	response := streamJSON(stream)
	contents, err := stream.Contents(ctx)
	if err != nil {
		return response
	}
	for _, c := range contents {
		h := api.StreamContents{Records: c.Records, Bytes: c.Bytes, FirstOffset: uint64(c.Start), NextOffset: uint64(c.End)}
		if c.FirstTimeMicros != 0 {
			h.FirstTime = time.UnixMicro(c.FirstTimeMicros).UTC()
		}
		if c.LastTimeMicros != 0 {
			h.LastTime = time.UnixMicro(c.LastTimeMicros).UTC()
		}
		response.ShardContents = append(response.ShardContents, h)
		all := response.Contents
		if all == nil || all.Records == 0 {
			first := h
			response.Contents = &first
			continue
		}
		if h.Records == 0 {
			continue
		}
		all.Records += h.Records
		all.Bytes += h.Bytes
		all.FirstOffset = min(all.FirstOffset, h.FirstOffset)
		all.NextOffset = max(all.NextOffset, h.NextOffset)
		if h.FirstTime.Before(all.FirstTime) {
			all.FirstTime = h.FirstTime
		}
		if h.LastTime.After(all.LastTime) {
			all.LastTime = h.LastTime
		}
	}
	return response
}

// readBody decodes the request's JSON object into body and rejects unknown fields. If it returns
// false, it has written the error response.
func readBody(w http.ResponseWriter, r *http.Request, body any) bool {
	if o, ok := w.(*auditWriter); ok {
		o.auditBody = body
	}
	text, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBodyBytes))
	if err == nil {
		err = checkJSONText(text)
	}
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	if err == nil {
		err = decoder.Decode(body)
	}
	if err == nil {
		_, err = decoder.Token()
		if err == io.EOF {
			return true
		}
		err = errors.New("unexpected data after the JSON object")
	}
	if errors.As(err, new(*http.MaxBytesError)) {
		writeError(w, http.StatusRequestEntityTooLarge, api.CodeTooLarge,
			fmt.Sprintf("request body is larger than %d bytes", maxBodyBytes))
		return false
	}
	writeInvalid(w, "invalid request body: %s", describeBodyError(err))
	return false
}

// describeBodyError describes a decoding error in terms of the JSON, without Go type names.
func describeBodyError(err error) string {
	var syntax *json.SyntaxError
	var kind *json.UnmarshalTypeError
	switch {
	case errors.Is(err, io.EOF):
		return "it is empty; send a JSON object"
	case errors.Is(err, io.ErrUnexpectedEOF):
		return "the JSON is truncated"
	case errors.As(err, &syntax):
		return fmt.Sprintf("JSON syntax error at byte %d", syntax.Offset)
	case errors.As(err, &kind) && kind.Field == "":
		return fmt.Sprintf("it is a JSON %s; send an object", kind.Value)
	case errors.As(err, &kind):
		return fmt.Sprintf("%s is a JSON %s, which is not valid for this field", kind.Field, kind.Value)
	}
	if field, ok := strings.CutPrefix(err.Error(), "json: unknown field "); ok {
		return fmt.Sprintf("unknown field %s; check its spelling", field)
	}
	return strings.TrimPrefix(err.Error(), "json: ")
}

// writeList serves one page of a list. It passes the query parameters cursor and limit to read, and
// converts each entry with toJSON.
func writeList[E, J any](
	w http.ResponseWriter, r *http.Request, read func(catalog.Page) ([]E, string, error), toJSON func(E) J,
) {
	page := catalog.Page{After: r.FormValue("cursor")}
	if text := r.FormValue("limit"); text != "" {
		limit, err := strconv.Atoi(text)
		if err != nil || limit < 1 || limit > catalog.MaxPage {
			writeInvalid(w, "limit is %q; give a number from 1 to %d", text, catalog.MaxPage)
			return
		}
		page.Limit = limit
	}
	entries, next, err := read(page)
	if err != nil {
		writeFailure(w, err)
		return
	}
	response := api.List[J]{Items: make([]J, 0, len(entries)), NextCursor: next}
	for _, e := range entries {
		response.Items = append(response.Items, toJSON(e))
	}
	writeJSON(w, http.StatusOK, response)
}

// writeResult responds with err if it is not nil, and otherwise with status 200 and body.
func writeResult(w http.ResponseWriter, body any, err error) {
	if err != nil {
		writeFailure(w, err)
		return
	}
	writeJSON(w, http.StatusOK, body)
}

// writeCreated is like writeResult, but uses status 201 if created is set.
func writeCreated(w http.ResponseWriter, created bool, body any, err error) {
	switch {
	case err != nil:
		writeFailure(w, err)
	case created:
		writeJSON(w, http.StatusCreated, body)
	default:
		writeJSON(w, http.StatusOK, body)
	}
}

// writeNoContent responds with err if it is not nil, and otherwise with status 204.
func writeNoContent(w http.ResponseWriter, err error) {
	if err != nil {
		writeFailure(w, err)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}

// writeFailure maps err to an HTTP status and an error code, and sends the response. The published
// tools automatically retry api.CodeBusy, so that code is used only if nothing can have changed.
func writeFailure(w http.ResponseWriter, err error) {
	var conflict *catalog.ConflictError
	var limit *catalog.LimitError
	var refused *flx.RefusedError
	switch {
	case errors.As(err, &refused):
		writeRejection(w, refused)
	case errors.As(err, &conflict):
		writeError(w, http.StatusConflict, api.CodeConflict, err.Error())
	case errors.As(err, &limit):
		writeError(w, http.StatusConflict, api.CodeLimitExceeded, err.Error())
	case errors.Is(err, placement.ErrRejected):
		writeError(w, http.StatusConflict, api.CodeConflict, strings.TrimPrefix(err.Error(), placement.ErrRejected.Error()+": "))
	case errors.Is(err, catalog.ErrNoMajority), errors.Is(err, shard.ErrNoLeader):
		writeError(w, http.StatusServiceUnavailable, api.CodeNoQuorum, err.Error())
	case errors.Is(err, catalog.ErrNotFound), errors.Is(err, placement.ErrNotFound):
		writeError(w, http.StatusNotFound, api.CodeNotFound, err.Error())
	case errors.Is(err, catalog.ErrInvalid):
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, strings.TrimPrefix(err.Error(), "invalid: "))
	case errors.Is(err, rbac.ErrForbidden):
		writeError(w, http.StatusForbidden, api.CodeForbidden, err.Error())
	case errors.Is(err, auth.ErrUnauthenticated), errors.Is(err, auth.ErrRevoked),
		errors.Is(err, auth.ErrSessionExpired):
		w.Header().Set("WWW-Authenticate", "Bearer")
		writeError(w, http.StatusUnauthorized, api.CodeUnauthenticated, err.Error())
	case errors.Is(err, errBusy), errors.Is(err, auth.ErrBusy):
		writeError(w, http.StatusServiceUnavailable, api.CodeBusy, err.Error())
	case errors.Is(err, rbac.ErrConflict):
		writeError(w, http.StatusConflict, api.CodeConflict, strings.TrimPrefix(err.Error(), "conflict: "))
	case errors.Is(err, core.ErrClosed):
		writeError(w, http.StatusServiceUnavailable, api.CodeUnavailable,
			"the broker is shutting down; use another broker or retry later")
	default:
		writeError(w, http.StatusServiceUnavailable, api.CodeUnavailable,
			"the request did not complete ("+err.Error()+"); check whether it took effect before you retry")
	}
}
