package web

import (
	"errors"
	"fmt"
	"math"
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

// ErrBusy is wrapped by temporary errors after which nothing has changed. It maps to api.CodeBusy.
var ErrBusy = errors.New("the request had no effect and can be retried")

// NewError returns an error that is sent as it is.
func NewError(status int, code, message string) *api.Error {
	return &api.Error{Status: status, Code: code, Message: message}
}

// UnsupportedRemedy ends the message about an unknown field or parameter.
const UnsupportedRemedy = "check its spelling, or upgrade the broker"

// NewUnsupportedError is like NewError, for a request that only a newer broker would understand.
func NewUnsupportedError(status int, code, message string) *api.Error {
	return &api.Error{Status: status, Code: code, Message: message, Reason: api.ReasonUnsupported}
}

// Invalidf returns an error that matches catalog.ErrInvalid, and so maps to api.CodeInvalidRequest.
func Invalidf(format string, args ...any) error { return invalidError(fmt.Sprintf(format, args...)) }

type invalidError string

func (e invalidError) Error() string { return string(e) }
func (e invalidError) Unwrap() error { return catalog.ErrInvalid }

// WithRetryAdvice replaces a rejection of the caller with an error that clients retry, if the catalog may be outdated.
// It returns other errors unchanged.
func (r *Request) WithRetryAdvice(err error) error {
	isRejection := errors.Is(err, auth.ErrUnauthenticated) || errors.Is(err, auth.ErrRevoked) ||
		errors.Is(err, rbac.ErrForbidden)
	if r.CatalogErr == nil || !isRejection {
		return err
	}
	return fmt.Errorf("%v; %w; %w", err, r.CatalogErr, auth.ErrBusy)
}

// Fail sends the response for err, and stores it in Writer.Failure. It does nothing if err is nil, or if the response
// has started.
func (r *Request) Fail(err error) {
	w := r.Writer
	if err == nil || w.hasStarted {
		return
	}
	w.Failure = *convertError(w.Header(), r.WithRetryAdvice(err), w.IsRead)
	if w.Failure.Code == api.CodeNotFound && w.Failure.Reason == "" && r.IsAuthorized {
		w.Failure.Reason = r.notFoundReason()
	}
	WriteJSON(w, w.Failure.Status, w.Failure)
}

// WriteError sends the response for err to a request that has not reached a route, and so has changed nothing.
func WriteError(w http.ResponseWriter, err error) {
	failure := convertError(w.Header(), err, true)
	WriteJSON(w, failure.Status, failure)
}

// notFoundReason returns the api.Error.Reason for a request whose path names a tenant or namespace
// that does not exist. It returns "" for other requests.
func (r *Request) notFoundReason() string {
	tenant, namespace := r.PathValue("tenant"), r.PathValue("namespace")
	if tenant == "" {
		return ""
	}
	if _, err := r.Listener.Catalog.Tenant(tenant); errors.Is(err, catalog.ErrNotFound) {
		return api.ReasonTenantNotFound
	}
	if namespace == "" {
		return ""
	}
	if _, err := r.Listener.Catalog.Namespace(tenant, namespace); errors.Is(err, catalog.ErrNotFound) {
		return api.ReasonNamespaceNotFound
	}
	return ""
}

// convertError maps err to an HTTP status and an error code, and sets the headers that belong to them. The published
// tools automatically retry api.CodeBusy, so that code is used only if nothing can have changed.
func convertError(header http.Header, err error, isRead bool) *api.Error {
	var conflict *catalog.ConflictError
	var limit *catalog.LimitError
	var rejection *service.Error
	if failure, isFinal := err.(*api.Error); isFinal {
		return failure
	}
	switch {
	case errors.As(err, &rejection):
		return convertServiceError(header, rejection)
	case errors.As(err, new(*service.PartialError)):
		return NewError(http.StatusServiceUnavailable, api.CodeIncomplete, err.Error())
	case errors.As(err, &conflict), errors.Is(err, catalog.ErrCannotMove):
		return NewError(http.StatusConflict, api.CodeConflict, err.Error())
	case errors.As(err, new(*compat.FeatureError)):
		return NewError(http.StatusConflict, api.CodeUpgradeRequired, err.Error())
	case errors.As(err, &limit):
		return NewError(http.StatusConflict, api.CodeLimitExceeded, err.Error())
	case errors.Is(err, catalog.ErrChangeRate):
		header.Set("Retry-After", "1")
		return NewError(http.StatusTooManyRequests, api.CodeQuotaReached, err.Error())
	case errors.Is(err, placement.ErrRejected):
		return NewError(http.StatusConflict, api.CodeConflict,
			strings.TrimPrefix(err.Error(), placement.ErrRejected.Error()+": "))
	case errors.Is(err, catalog.ErrNoQuorum), errors.Is(err, route.ErrNoLeader):
		return NewError(http.StatusServiceUnavailable, api.CodeNoQuorum, err.Error())
	case errors.Is(err, catalog.ErrNotFound), errors.Is(err, placement.ErrNotFound), errors.Is(err, fanout.ErrDeleted):
		return NewError(http.StatusNotFound, api.CodeNotFound, err.Error())
	case errors.Is(err, catalog.ErrInvalid):
		return NewError(http.StatusBadRequest, api.CodeInvalidRequest, strings.TrimPrefix(err.Error(), "invalid: "))
	case errors.Is(err, rbac.ErrForbidden):
		return NewError(http.StatusForbidden, api.CodeForbidden, err.Error())
	case errors.Is(err, model.ErrTierUnavailable):
		return NewError(http.StatusServiceUnavailable, api.CodeBusy, err.Error())
	case errors.Is(err, ErrBusy), errors.Is(err, auth.ErrBusy): // may also wrap auth.ErrSessionExpired
		return NewError(http.StatusServiceUnavailable, api.CodeBusy, err.Error())
	case errors.Is(err, auth.ErrUnauthenticated), errors.Is(err, auth.ErrRevoked),
		errors.Is(err, auth.ErrSessionExpired):
		header.Set("WWW-Authenticate", "Bearer")
		return NewError(http.StatusUnauthorized, api.CodeUnauthenticated, err.Error())
	case errors.Is(err, rbac.ErrConflict):
		return NewError(http.StatusConflict, api.CodeConflict, strings.TrimPrefix(err.Error(), "conflict: "))
	case errors.Is(err, core.ErrClosed):
		return NewError(http.StatusServiceUnavailable, api.CodeUnavailable,
			"the broker is shutting down; use another broker or retry later")
	default:
		message := "the request did not complete (" + err.Error() + ")"
		if !isRead {
			message += "; check whether it took effect before you retry"
		}
		return NewError(http.StatusServiceUnavailable, api.CodeUnavailable, message)
	}
}

// convertServiceError is convertError for an error from package service. The error's
// message states whether anything was stored.
func convertServiceError(header http.Header, rejection *service.Error) *api.Error {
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
		header.Set("Retry-After", strconv.Itoa(int(math.Ceil(wait.Seconds()))))
	}
	return NewError(status, code, rejection.Message)
}
