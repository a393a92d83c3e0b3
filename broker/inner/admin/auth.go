package admin

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
	"unicode/utf8"

	"felix/broker/api"
	"felix/broker/inner/auth"
	"felix/broker/inner/catalog"
	"felix/broker/rbac"
	"felix/netio/wire"
)

// A callerInfo is who has sent a request.
type callerInfo struct {
	rbac.Identity
	grants            *rbac.Grants
	expires           time.Time // zero: never
	forwardedIdentity []byte    // for another broker that judges the request; nil for the socket
}

type callerKey struct{}

// callerOf returns who has sent a request. For a public route that is nobody, until its handler finds out.
func callerOf(r *http.Request) *callerInfo { return r.Context().Value(callerKey{}).(*callerInfo) }

// handle answers requests that rights.Routes has a row for, when their caller may send them. callerOf tells the handler
// who that is, and what a handler changes in the catalog is kept with its cause.
func (s *Server) handle(pattern string, handle http.HandlerFunc) {
	need, ok := rbac.RouteRequirements[pattern]
	if !ok {
		panic(fmt.Sprintf("BUG: admin: %q has no row in rights.Routes", pattern))
	}
	handle = s.withCurrentCatalog(pattern, need, handle)
	method, path, _ := strings.Cut(pattern, " ")
	if s.routes[path] == nil {
		s.routes[path] = methodHandlers{}
		s.mux.Handle(path, s.routes[path])
	}
	s.routes[path][method] = func(plain http.ResponseWriter, r *http.Request) {
		w, caller := &auditWriter{ResponseWriter: plain}, new(callerInfo)
		r = r.WithContext(context.WithValue(r.Context(), callerKey{}, caller))
		defer s.auditRejection(w, r, pattern)
		w.Header().Set("Cache-Control", "no-store")
		if !need.Public {
			err := s.authorize(r, need)
			if err == nil && r.ContentLength != 0 {
				// Again after the body, which a sender who is about to lose a right could hold back.
				body, _ := io.ReadAll(io.LimitReader(r.Body, maxBodyBytes+1)) // readBody refuses what is cut or too long
				r.Body = io.NopCloser(bytes.NewReader(body))
				err = s.authorize(r, need)
			}
			if err != nil {
				w.requiredPermission.Action, w.requiredPermission.Object = need.ActionAndObject(need.Object(r.PathValue))
				writeFailure(w, err)
				return
			}
			w.notFoundReason = func() string { return s.notFoundReason(r) }
		}
		if !utf8.ValidString(r.URL.Path) {
			// Path values such as principals are stored as JSON, which would change them.
			writeError(w, http.StatusBadRequest, api.CodeInvalidRequest,
				fmt.Sprintf("the path %.200q is not valid UTF-8; check its escapes", r.URL.Path))
			return
		}
		handle(w, r.WithContext(catalog.WithCause(r.Context(), s.auditCause(r))))
	}
}

func (s *Server) authorize(r *http.Request, need rbac.Requirement) error {
	caller := callerOf(r)
	if err := s.authenticate(r, caller); err != nil {
		caller.Principal = auth.PrincipalOf(err)
		return err
	}
	return caller.grants.Authorize(need, need.Object(r.PathValue))
}

func bearerToken(r *http.Request) string {
	if scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(scheme, "Bearer") {
		return token
	}
	return ""
}

func connOf(r *http.Request) *connInfo { return r.Context().Value(connInfoKey{}).(*connInfo) }

// rootIdentity is whoever comes by the socket.
var rootIdentity = rbac.Identity{Root: true, Principal: "root"}

// authenticate finds out who has sent a request.
func (s *Server) authenticate(r *http.Request, caller *callerInfo) error {
	if connOf(r).viaSocket {
		*caller = callerInfo{Identity: rootIdentity, grants: rbac.NewTenant("").Grants(rootIdentity)}
		return nil
	}
	if bearerToken(r) == "" && r.Header.Get(proofHeader) != "" {
		return s.authenticateSession(r, caller)
	}
	session, err := s.config.Sessions.Open(presentedCredentials(r), s.config.Now())
	if err != nil {
		return err
	}
	defer s.config.Sessions.Close(session)
	return s.setCaller(r, caller, session)
}

// presentedCredentials returns the token and the certificates of a request.
func presentedCredentials(r *http.Request) auth.Request {
	token := bearerToken(r)
	credentials := auth.Request{
		Tenant:   cmp.Or(api.TenantOf(token), r.PathValue("tenant"), r.URL.Query().Get("tenant"), "default"),
		Token:    token,
		Audience: auth.AudienceControlPlane,
	}
	if len(credentials.Tenant) > wire.MaxNameBytes {
		credentials.Tenant = "" // there is no such tenant, and a session would keep the name
	}
	if r.TLS != nil {
		credentials.Certificates = r.TLS.PeerCertificates
	}
	return credentials
}

// setCaller makes the owner of a session the caller of a request.
func (s *Server) setCaller(r *http.Request, caller *callerInfo, session *auth.Session) (err error) {
	s.conns.markAuthenticated(connOf(r), session.Tenant)
	caller.Identity, caller.expires, caller.forwardedIdentity = session.Identity, session.Expires, session.EncodedIdentity()
	caller.Revalidate = session.Check
	caller.grants, _, err = session.Grants()
	return err
}

func (s *Server) rotateSecret(w http.ResponseWriter, r *http.Request) {
	var body api.RotateSecretRequest
	if readBody(w, r, &body) {
		writeNoContent(w, s.config.RotateSecret(r.Context(), body.Leaked))
	}
}
