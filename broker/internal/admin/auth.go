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
	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/netio/wire"
)

// A callerInfo holds the identity and permissions of a request's sender.
type callerInfo struct {
	rbac.Identity
	grants  *rbac.Grants
	expires time.Time // when the credential expires; zero means never
	// forwardedIdentity is the encoded identity with which another broker authorizes a forwarded
	// request. It is nil for callers on the Unix socket.
	forwardedIdentity []byte
	credential        *auth.Credential // nil for callers on the Unix socket
	// session is the caller's credential, for auth.Sessions.Recheck. It may already be closed, and it
	// is nil for callers on the Unix socket.
	session *auth.Session
	// claimedUser is the result of auth.ClaimedUserOf after a wrong password.
	claimedUser string
}

// owner returns the name under which the caller shares the listener with other callers: its tenant,
// operatorOwner or anonymousOwner.
func (c *callerInfo) owner() string {
	switch {
	case health.CanViewCluster(c.grants):
		return operatorOwner
	case c.grants == nil || c.grants.IsEmpty():
		return anonymousOwner
	}
	return c.Tenant
}

// callerContextKey is the context key for a request's *callerInfo.
type callerContextKey struct{}

// callerOf returns the sender of a request. On a public route the result is empty until the handler
// authenticates the request.
func callerOf(r *http.Request) *callerInfo {
	return r.Context().Value(callerContextKey{}).(*callerInfo)
}

// registerRoute registers a handler for a "METHOD /path" pattern, which must have an entry in
// rbac.RouteRequirements. Unless the route is public, each request is authenticated and authorized
// before the handler runs. Catalog changes made with the request's context are attributed to the
// caller in the audit log.
func (s *Server) registerRoute(pattern string, handle http.HandlerFunc) {
	need, ok := rbac.RouteRequirements[pattern]
	if !ok {
		panic(fmt.Sprintf("BUG: admin: %q has no entry in rbac.RouteRequirements", pattern))
	}
	if s.isForApplications && !isApplicationRoute(pattern) {
		return
	}
	handle = withKnownParameters(pattern, s.withCurrentCatalog(pattern, need, handle))
	method, path, _ := strings.Cut(pattern, " ")
	if method == http.MethodGet && !need.Public && !isCacheEntryRoute(pattern) {
		handle = s.withResponseGuard(need, handle)
	}
	if s.routes[path] == nil {
		s.routes[path] = methodHandlers{}
		s.mux.Handle(path, s.routes[path])
	}
	s.routes[path][method] = func(plain http.ResponseWriter, r *http.Request) {
		guard := &guardedWriter{ResponseWriter: plain, conn: connOf(r).conn, unread: &s.unreadResponses}
		w, caller := &auditWriter{ResponseWriter: guard, isRead: method == http.MethodGet}, new(callerInfo)
		r = r.WithContext(context.WithValue(r.Context(), callerContextKey{}, caller))
		defer s.auditRejection(w, r, pattern)
		w.Header().Set("Cache-Control", "no-store")
		check := s.checkCatalog(r, pattern, need)
		if check.err == catalog.ErrCatchingUp && !check.isDiagnostic {
			writeFailure(w, fmt.Errorf("%w; %w", check.err, auth.ErrBusy))
			return
		}
		w.catalogErr = check.err
		r = r.WithContext(context.WithValue(r.Context(), catalogCheckContextKey{}, check))
		if !need.Public {
			err := s.authorize(r, need)
			if err == nil && r.ContentLength != 0 && pattern != putValueRoute {
				// Authorize again after reading the body. Otherwise a client could delay the body
				// until after its permission has been revoked.
				// readBody rejects a truncated or oversized body
				body, _ := io.ReadAll(io.LimitReader(r.Body, maxBodyBytes+1))
				r.Body = io.NopCloser(bytes.NewReader(body))
				r.ContentLength = int64(len(body)) // a chunked request has none
				err = s.authorize(r, need)
			}
			if err != nil {
				object := need.ResolveObject(r.PathValue)
				w.missingPermission.Action, w.missingPermission.Object = need.FormatActionAndObject(object)
				writeFailure(w, err)
				return
			}
			w.notFoundReason = func() string { return s.notFoundReason(r) }
		}
		if !utf8.ValidString(r.URL.Path) {
			// Path values such as principals are stored as JSON, which would change them.
			writeInvalid(w, "the path %.200q is not valid UTF-8; check its escapes", r.URL.Path)
			return
		}
		handle(w, r.WithContext(catalog.WithActor(r.Context(), s.auditActor(r))))
	}
}

// authorize authenticates a request and checks that the caller meets the route's requirement.
func (s *Server) authorize(r *http.Request, need rbac.Requirement) error {
	caller := callerOf(r)
	if err := s.authenticate(r, caller); err != nil {
		caller.Principal = auth.PrincipalOf(err)
		return err
	}
	return caller.grants.Authorize(need, need.ResolveObject(r.PathValue))
}

// bearerToken returns the token in the header Authorization. It converts the scheme Basic to a password's token.
func bearerToken(r *http.Request) string {
	if user, password, ok := r.BasicAuth(); ok {
		return rbac.FormatPassword(user, password)
	}
	if scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(scheme, "Bearer") {
		return token
	}
	return ""
}

func connOf(r *http.Request) *connInfo { return r.Context().Value(connInfoContextKey{}).(*connInfo) }

// rootIdentity is the identity of clients of the Unix socket. It has every permission.
var rootIdentity = rbac.Identity{Root: true, Principal: "root"}

// authenticate identifies the sender of a request and stores the result in caller. The error wraps auth.ErrBusy if the
// catalog is too old to decide.
func (s *Server) authenticate(r *http.Request, caller *callerInfo) error {
	check, _ := r.Context().Value(catalogCheckContextKey{}).(catalogCheck)
	err := s.identify(r, caller)
	switch {
	case err != nil:
		return withRetryAdvice(err, check.err)
	case check.err == catalog.ErrCatchingUp && caller.grants.AllowedActions(rbac.ClusterObject) == 0:
		return fmt.Errorf("%w; %w", check.err, auth.ErrBusy)
	}
	return nil
}

// identify implements authenticate with the local catalog.
func (s *Server) identify(r *http.Request, caller *callerInfo) error {
	if connOf(r).viaUnixSocket {
		*caller = callerInfo{Identity: rootIdentity, grants: rbac.NewTenant("").Grants(rootIdentity)}
		return nil
	}
	if bearerToken(r) == "" && r.Header.Get(sessionSecretHeader) != "" {
		return s.authenticateSession(r, caller)
	}
	session, err := s.openCredentials(r, presentedCredentials(r))
	if err != nil {
		return err
	}
	defer s.config.Sessions.Close(session)
	return s.setCaller(r, caller, session)
}

// openCredentials calls auth.Sessions.Open for a request.
func (s *Server) openCredentials(r *http.Request, credentials auth.Request) (*auth.Session, error) {
	session, err := s.config.Sessions.Open(r.Context(), credentials, s.config.Now())
	callerOf(r).claimedUser = auth.ClaimedUserOf(err)
	return session, err
}

// presentedCredentials returns the bearer token and client certificates of a request, and the
// tenant against which to verify them.
func presentedCredentials(r *http.Request) auth.Request {
	token := bearerToken(r)
	credentials := auth.Request{
		Tenant:     cmp.Or(rbac.TenantOf(token), r.PathValue("tenant"), r.URL.Query().Get("tenant"), "default"),
		Token:      token,
		Audience:   auth.AudienceControlPlane,
		RemoteAddr: r.RemoteAddr,
	}
	credentials.IsForStatus = statusRoutes[r.Method+" "+r.Pattern]
	if len(credentials.Tenant) > wire.MaxNameBytes {
		// no tenant has such a long name, and a session would keep it in memory
		credentials.Tenant = ""
	}
	if r.TLS != nil {
		credentials.Certificates = r.TLS.PeerCertificates
	}
	return credentials
}

// setCaller copies the identity and permissions of session to caller, and attributes the request's
// connection to the caller.
func (s *Server) setCaller(r *http.Request, caller *callerInfo, session *auth.Session) (err error) {
	caller.session = session
	caller.Identity = session.Identity
	caller.credential = &session.Credential
	caller.expires = session.Expires
	caller.forwardedIdentity = session.EncodedIdentity()
	caller.Revalidate = session.CheckNotRevoked
	caller.grants, _, err = session.Grants()
	s.conns.setCaller(connOf(r), caller, r.UserAgent())
	return err
}

func (s *Server) rotateSecret(w http.ResponseWriter, r *http.Request) {
	var body api.RotateSecretRequest
	if readBody(w, r, &body) {
		writeNoContent(w, s.config.RotateSigningSecret(r.Context(), body.Leaked))
	}
}
