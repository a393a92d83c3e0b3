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
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/rest"
)

// auditActor returns the time, caller and source address of a request. The caller is empty if it
// has not been identified.
func (s *Server) auditActor(r *web.Request) catalog.Actor {
	caller := r.Caller
	return catalog.Actor{
		Time: s.config.localNow().UTC(), Principal: caller.Principal, PrincipalTenant: caller.Tenant,
		RemoteAddr: cmp.Or(strings.TrimPrefix(r.RemoteAddr, "@"), "admin socket"),
	}
}

// newAuditEvent returns an audit event for a request.
func (s *Server) newAuditEvent(r *web.Request, action string) catalog.AuditEvent {
	return catalog.AuditEvent{
		Actor: s.auditActor(r), Tenant: r.PathValue("tenant"), Action: action, Object: r.Method + " " + r.URL.Path,
	}
}

// withAudit implements rest.Route.AuditAction. A tenant's request counts towards its rate of catalog changes, unless it
// is a deletion.
func (s *Server) withAudit(serve serveFunc) serveFunc {
	return func(r *web.Request) error {
		if tenant := r.PathValue("tenant"); tenant != "" && r.Method != http.MethodDelete {
			err := s.config.Catalog.Quotas.AdmitAuditedRequest(r.Context(), tenant, int(r.ContentLength))
			if err != nil {
				return err
			}
		}
		r.Fail(serve(r))
		w := r.Writer
		// A request that failed with a server error may have been applied in part.
		if w.SkipsAudit || w.Failure.Status != 0 && w.Failure.Status < http.StatusInternalServerError {
			return nil
		}
		event := s.newAuditEvent(r, r.Route.AuditAction)
		event.Reason = w.Failure.Message
		if w.AuditBody != nil {
			event.After, _ = json.Marshal(w.AuditBody) // cannot fail: the body is an API type
		}
		s.config.Catalog.Audit.Record(event)
		return nil
	}
}

// auditRejection does nothing unless the request failed authentication or authorization. In that
// case, it records the request in the audit log and reports it to Config.OnAuthRejected.
func (s *Server) auditRejection(r *web.Request) {
	failure := r.Writer.Failure
	isRejected := failure.Status == http.StatusUnauthorized || failure.Status == http.StatusForbidden
	if !isRejected && r.Caller.ClaimedUser == "" {
		return
	}
	v := s.newAuditEvent(r, failure.Code)
	v.Reason = failure.Message
	if user := r.Caller.ClaimedUser; user != "" {
		v.Tenant = presentedCredentials(r).Tenant
		v.Object = user
	}
	s.config.Catalog.Audit.RecordRateLimited(v)
	if s.config.OnAuthRejected == nil {
		return
	}
	counted := health.AuthRejection{Tenant: v.PrincipalTenant, Principal: v.Principal}
	if need := r.Route.Needs; need.Actions != 0 && !r.IsAuthorized {
		counted.Action, counted.Object = need.FormatActionAndObject(need.ResolveObject(r.PathValue))
	}
	host, _, _ := net.SplitHostPort(r.RemoteAddr)
	counted.Client = health.Sanitize(cmp.Or(v.Principal, "a client") + " at " + host)
	// Report the route instead of the path, so that an unauthenticated client cannot choose the
	// text that operators see.
	counted.Reason = failure.Code + " for " + r.Route.Pattern
	s.config.OnAuthRejected(counted)
}

// listAudit lists the audit events of the tenant in the path, or of all tenants if the path has
// none.
func (s *Server) listAudit(r *web.Request, _ rest.None) (api.List[api.AuditEvent], error) {
	return web.ListPage(r, func(p catalog.Page) ([]catalog.AuditEvent, string, error) {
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
