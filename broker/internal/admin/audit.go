package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/catalog"
)

// auditActor returns the time, caller and source address of a request. The caller is empty if it
// has not been identified.
func (s *Server) auditActor(r *http.Request) catalog.Actor {
	caller := callerOf(r)
	return catalog.Actor{
		Time: s.config.localNow().UTC(), Principal: caller.Principal, PrincipalTenant: caller.Tenant,
		RemoteAddr: cmp.Or(strings.TrimPrefix(r.RemoteAddr, "@"), "admin socket"),
	}
}

// newAuditEvent returns an audit event for a request.
func (s *Server) newAuditEvent(r *http.Request, action string) catalog.AuditEvent {
	return catalog.AuditEvent{
		Actor: s.auditActor(r), Tenant: r.PathValue("tenant"), Action: action, Object: r.Method + " " + r.URL.Path,
	}
}

// An auditWriter is a ResponseWriter that records the request body and any error response for the
// audit log.
type auditWriter struct {
	http.ResponseWriter
	isRead bool // the request changes nothing
	// wasOnlyReviewed is set if review has sent the response, which withAudit then does not record.
	wasOnlyReviewed bool
	// errorStatus is the HTTP status of the error response, or 0 if there was no error.
	errorStatus int
	errorBody   api.Error
	// auditBody is the value to log: the decoded request body, or the result of a reload.
	auditBody         any
	missingPermission health.AuthRejection // action and object for which authorization failed
	catalogErr        error                // see catalogCheck.err

	// notFoundReason returns the api.Error.Reason for a not_found response. It is nil until the request
	// has been authorized, so that unauthorized callers cannot learn which tenants exist.
	notFoundReason func() string
}

// Unwrap gives http.ResponseController access to the underlying writer.
func (o *auditWriter) Unwrap() http.ResponseWriter { return o.ResponseWriter }

// withAudit wraps a handler so that its requests are recorded in the audit log. It is for changes
// that bypass the catalog, which audits its own changes. The request body is logged, so it must not
// contain a secret. A tenant's request counts towards its rate of catalog changes, unless it is a
// deletion.
func (s *Server) withAudit(action string, handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if tenant := r.PathValue("tenant"); tenant != "" && r.Method != http.MethodDelete {
			err := s.config.Catalog.Quotas.AdmitAuditedRequest(r.Context(), tenant, int(r.ContentLength))
			if err != nil {
				writeFailure(w, err)
				return
			}
		}
		handle(w, r)
		o := w.(*auditWriter)
		// A request that failed with a server error may have been applied in part.
		if o.wasOnlyReviewed || o.errorStatus != 0 && o.errorStatus < http.StatusInternalServerError {
			return
		}
		event := s.newAuditEvent(r, action)
		event.Reason = o.errorBody.Message
		if o.auditBody != nil {
			event.After, _ = json.Marshal(o.auditBody) // cannot fail: the body is an API type
		}
		s.config.Catalog.Audit.Record(event)
	}
}

// auditRejection does nothing unless the request failed authentication or authorization. In that
// case, it records the request in the audit log and reports it to Config.OnAuthRejected.
func (s *Server) auditRejection(o *auditWriter, r *http.Request, route string) {
	isRejected := o.errorStatus == http.StatusUnauthorized || o.errorStatus == http.StatusForbidden
	if isRejected || callerOf(r).claimedUser != "" {
		v := s.newAuditEvent(r, o.errorBody.Code)
		v.Reason = o.errorBody.Message
		if user := callerOf(r).claimedUser; user != "" {
			v.Tenant = presentedCredentials(r).Tenant
			v.Object = user
		}
		s.config.Catalog.Audit.RecordRateLimited(v)
		if s.config.OnAuthRejected != nil {
			host, _, _ := net.SplitHostPort(r.RemoteAddr)
			counted := o.missingPermission
			counted.Client = health.Sanitize(cmp.Or(v.Principal, "a client") + " at " + host)
			counted.Tenant, counted.Principal = v.PrincipalTenant, v.Principal
			// Report the route instead of the path, so that an unauthenticated client cannot choose the
			// text that operators see.
			counted.Reason = o.errorBody.Code + " for " + route
			s.config.OnAuthRejected(counted)
		}
	}
}

// listAudit lists the audit events of the tenant in the path, or of all tenants if the path has
// none.
func (s *Server) listAudit(w http.ResponseWriter, r *http.Request) {
	writeList(w, r, func(p catalog.Page) ([]catalog.AuditEvent, string, error) {
		var since time.Time
		if text := r.FormValue("since"); text != "" && since.UnmarshalText([]byte(text)) != nil {
			return nil, "", fmt.Errorf("%w since %q: give a time such as 2026-01-31T12:00:00Z", catalog.ErrInvalid, text)
		}
		ctx, cancel := context.WithTimeout(r.Context(), time.Second)
		defer cancel()
		// on failure, list the stored events; /ready reports the backlog
		_ = s.config.Catalog.Audit.Flush(ctx)
		return s.config.Catalog.Audit.Read(r.Context(), r.PathValue("tenant"), since, p)
	}, auditEventJSON)
}

func auditEventJSON(e catalog.AuditEvent) api.AuditEvent {
	return api.AuditEvent{
		Time: e.Time, Principal: e.Principal, PrincipalTenant: e.PrincipalTenant, RemoteAddr: e.RemoteAddr,
		Tenant: e.Tenant, Action: e.Action, Object: e.Object, Before: e.Before, After: e.After,
		Reason: e.Reason, RepeatCount: e.SuppressedCount, Revision: e.Revision,
	}
}
