package admin

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/shard/route"
	"felix/broker/rbac"
	"felix/core"
	"felix/core/compat"
	"felix/fanout"
	"felix/replicate/placement"
)

// This file contains the helpers that decode request bodies and write responses.

// readBody decodes the request's JSON object into body and rejects unknown fields. If it returns
// false, it has written the error response.
func readBody(w http.ResponseWriter, r *http.Request, body any) bool {
	if o, ok := w.(*auditWriter); ok {
		o.auditBody = body
	}
	text, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBodyBytes))
	if err == nil {
		err = cmp.Or(checkJSONUnicode(text), checkJSONValueCount(text))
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
	if field, ok := strings.CutPrefix(err.Error(), "json: unknown field "); ok {
		writeUnsupported(w, http.StatusBadRequest, api.CodeInvalidRequest,
			fmt.Sprintf("invalid request body: unknown field %s; %s", field, unsupportedRemedy))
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
	case errors.As(err, &kind) && errors.As(kind.Err, new(base64.CorruptInputError)):
		return fmt.Sprintf("%s has %v; send standard base64 with padding", kind.Field, kind.Err)
	case errors.As(err, &kind):
		return fmt.Sprintf("%s is a JSON %s, which is not valid for this field", kind.Field, kind.Value)
	}
	return strings.TrimPrefix(err.Error(), "json: ")
}

// writeList serves one page of a list. It passes the query parameters cursor and limit to read, and
// converts each entry with toJSON.
func writeList[E, J any](
	w http.ResponseWriter, r *http.Request, read func(catalog.Page) ([]E, string, error), toJSON func(E) J,
) {
	page := catalog.Page{After: r.FormValue("cursor")}
	if err := parseIntParam(r, "limit", 1, catalog.MaxPageSize, &page.Limit); err != nil {
		writeInvalid(w, "%v", err)
		return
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

// parseBoolParam returns the value of a boolean query parameter, or false if it is absent.
func parseBoolParam(r *http.Request, name string) (bool, error) {
	query := r.URL.Query()
	text := query.Get(name)
	value, err := strconv.ParseBool(text)
	// A change with "?dry_run" and no value must not be executed.
	if err != nil && (text != "" || r.Method != http.MethodGet && query.Has(name)) {
		return false, invalidf("%s is %.40q; give true or false", name, text)
	}
	return value, nil
}

// invalidf returns an error for which writeFailure responds with invalid_request and the formatted message.
func invalidf(format string, args ...any) error {
	return fmt.Errorf("%w: %s", catalog.ErrInvalid, fmt.Sprintf(format, args...))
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
	var rejection *service.Error
	if o, ok := w.(*auditWriter); ok {
		err = withRetryAdvice(err, o.catalogErr)
	}
	switch {
	case errors.As(err, &rejection):
		writeServiceError(w, rejection)
	case errors.As(err, new(*service.PartialError)):
		writeError(w, http.StatusServiceUnavailable, api.CodeIncomplete, err.Error())
	case errors.As(err, &conflict), errors.Is(err, catalog.ErrCannotMove):
		writeError(w, http.StatusConflict, api.CodeConflict, err.Error())
	case errors.As(err, new(*compat.FeatureError)):
		writeError(w, http.StatusConflict, api.CodeUpgradeRequired, err.Error())
	case errors.As(err, &limit):
		writeError(w, http.StatusConflict, api.CodeLimitExceeded, err.Error())
	case errors.Is(err, catalog.ErrChangeRate):
		w.Header().Set("Retry-After", "1")
		writeError(w, http.StatusTooManyRequests, api.CodeQuotaReached, err.Error())
	case errors.Is(err, placement.ErrRejected):
		writeError(w, http.StatusConflict, api.CodeConflict, strings.TrimPrefix(err.Error(), placement.ErrRejected.Error()+": "))
	case errors.Is(err, catalog.ErrNoQuorum), errors.Is(err, route.ErrNoLeader):
		writeError(w, http.StatusServiceUnavailable, api.CodeNoQuorum, err.Error())
	case errors.Is(err, catalog.ErrNotFound), errors.Is(err, placement.ErrNotFound), errors.Is(err, fanout.ErrDeleted):
		writeError(w, http.StatusNotFound, api.CodeNotFound, err.Error())
	case errors.Is(err, catalog.ErrInvalid):
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, strings.TrimPrefix(err.Error(), "invalid: "))
	case errors.Is(err, rbac.ErrForbidden):
		writeError(w, http.StatusForbidden, api.CodeForbidden, err.Error())
	case errors.Is(err, model.ErrTierUnavailable):
		writeError(w, http.StatusServiceUnavailable, api.CodeBusy, err.Error())
	case errors.Is(err, errBusy), errors.Is(err, auth.ErrBusy): // may also wrap auth.ErrSessionExpired
		writeError(w, http.StatusServiceUnavailable, api.CodeBusy, err.Error())
	case errors.Is(err, auth.ErrUnauthenticated), errors.Is(err, auth.ErrRevoked),
		errors.Is(err, auth.ErrSessionExpired):
		w.Header().Set("WWW-Authenticate", "Bearer")
		writeError(w, http.StatusUnauthorized, api.CodeUnauthenticated, err.Error())
	case errors.Is(err, rbac.ErrConflict):
		writeError(w, http.StatusConflict, api.CodeConflict, strings.TrimPrefix(err.Error(), "conflict: "))
	case errors.Is(err, core.ErrClosed):
		writeError(w, http.StatusServiceUnavailable, api.CodeUnavailable,
			"the broker is shutting down; use another broker or retry later")
	default:
		message := "the request did not complete (" + err.Error() + ")"
		if o, ok := w.(*auditWriter); !ok || !o.isRead {
			message += "; check whether it took effect before you retry"
		}
		writeError(w, http.StatusServiceUnavailable, api.CodeUnavailable, message)
	}
}
