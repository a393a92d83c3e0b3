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
	"felix/broker/inner/catalog"
)

// auditCause says who has sent a request, as far as that is known.
func (s *Server) auditCause(r *http.Request) catalog.Cause {
	caller := callerOf(r)
	return catalog.Cause{
		At: s.config.Now().UTC(), Principal: caller.Principal, Of: caller.Tenant,
		From: cmp.Or(strings.TrimPrefix(r.RemoteAddr, "@"), "admin socket"),
	}
}

func (s *Server) auditEvent(r *http.Request, action string) catalog.Event {
	return catalog.Event{
		Cause: s.auditCause(r), Tenant: r.PathValue("tenant"), Action: action, Object: r.Method + " " + r.URL.Path,
	}
}

// An auditWriter is a ResponseWriter that keeps what writeError has answered, and what readBody has read.
type auditWriter struct {
	http.ResponseWriter
	status             int
	errorBody          api.Error
	auditBody          any
	requiredPermission health.Rejection // action and object, where the caller may not use the route

	// notFoundReason returns the api.Error.Reason for a not_found response. It is nil until the request
	// has been authorized, so that unauthorized callers cannot learn which tenants exist.
	notFoundReason func() string
}

// Unwrap is for http.ResponseController.
func (o *auditWriter) Unwrap() http.ResponseWriter { return o.ResponseWriter }

// audited adds an event for a change that the catalog does not see. Its body holds no secret.
func (s *Server) audited(action string, handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		handle(w, r)
		if o := w.(*auditWriter); o.status == 0 || o.status >= http.StatusInternalServerError { // it may be done in part
			v := s.auditEvent(r, action)
			if v.Reason = o.errorBody.Message; o.auditBody != nil {
				v.After, _ = json.Marshal(o.auditBody) // it was JSON
			}
			s.config.Catalog.Note(v)
		}
	}
}

// auditRejection adds an event for a request that was refused for who has sent it.
func (s *Server) auditRejection(o *auditWriter, r *http.Request, route string) {
	if o.status == http.StatusUnauthorized || o.status == http.StatusForbidden {
		v := s.auditEvent(r, o.errorBody.Code)
		v.Reason = o.errorBody.Message
		s.config.Catalog.NoteRepeated(v)
		if s.config.OnRejected != nil {
			host, _, _ := net.SplitHostPort(r.RemoteAddr)
			counted := o.requiredPermission
			counted.Client = health.Sanitize(cmp.Or(v.Principal, "a client") + " at " + host)
			// The route, since a stranger does not choose what operators read.
			counted.Tenant, counted.Principal, counted.Reason = v.Of, v.Principal, o.errorBody.Code+" for "+route
			s.config.OnRejected(counted)
		}
	}
}

// listAudit lists the events of the tenant of the path, or of all.
func (s *Server) listAudit(w http.ResponseWriter, r *http.Request) {
	writeList(w, r, func(p catalog.Page) ([]catalog.Event, string, error) {
		var since time.Time
		if text := r.FormValue("since"); text != "" && since.UnmarshalText([]byte(text)) != nil {
			return nil, "", fmt.Errorf("%w since %q: give a time such as 2026-01-31T12:00:00Z", catalog.ErrInvalid, text)
		}
		ctx, cancel := context.WithTimeout(r.Context(), time.Second)
		defer cancel()
		_ = s.config.Catalog.CopyAudit(ctx) // what the log has can be read all the same, and /ready tells of the rest
		return s.config.Catalog.ReadAudit(r.PathValue("tenant"), since, p)
	}, auditEventJSON)
}

func auditEventJSON(e catalog.Event) api.AuditEvent {
	return api.AuditEvent{
		Time: e.At, Principal: e.Principal, PrincipalTenant: e.Of, From: e.From,
		Tenant: e.Tenant, Action: e.Action, Object: e.Object, Before: e.Before, After: e.After,
		Reason: e.Reason, Count: e.Count, Revision: e.Revision,
	}
}
