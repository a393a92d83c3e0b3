package admin

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/netio/wire"
)

// authorize authenticates a request and checks that the caller meets the route's requirement.
func (s *Server) authorize(r *web.Request) error {
	if err := s.authenticate(r); err != nil {
		r.Caller.Principal = auth.PrincipalOf(err)
		return err
	}
	need := r.Route.Needs
	return r.Caller.Grants.Authorize(need, need.ResolveObject(r.PathValue))
}

// bearerToken returns the token in the header Authorization. It converts the scheme Basic to a password's token.
func bearerToken(r *web.Request) string {
	if user, password, ok := r.BasicAuth(); ok {
		return rbac.FormatPassword(user, password)
	}
	if scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(scheme, "Bearer") {
		return token
	}
	return ""
}

func connOf(r interface{ Context() context.Context }) *connInfo {
	return r.Context().Value(connInfoContextKey{}).(*connInfo)
}

// rootIdentity is the identity of clients of the Unix socket. It has every permission.
var rootIdentity = rbac.Identity{Root: true, Principal: "root"}

// authenticate identifies the sender of a request and stores the result in r.Caller. The error wraps auth.ErrBusy if
// the catalog is too old to decide.
func (s *Server) authenticate(r *web.Request) error {
	switch err := s.identify(r); {
	case err != nil:
		return r.WithRetryAdvice(err)
	case r.CatalogErr == catalog.ErrCatchingUp && r.Caller.Grants.AllowedActions(rbac.ClusterObject) == 0:
		return fmt.Errorf("%w; %w", r.CatalogErr, auth.ErrBusy)
	}
	return nil
}

// identify implements authenticate with the local catalog.
func (s *Server) identify(r *web.Request) error {
	if connOf(r).viaUnixSocket {
		*r.Caller = web.Caller{Identity: rootIdentity, Grants: rbac.NewTenant("").Grants(rootIdentity)}
		return nil
	}
	if bearerToken(r) == "" && r.Header.Get(sessionSecretHeader) != "" {
		return s.authenticateSession(r)
	}
	session, err := s.openCredentials(r, presentedCredentials(r))
	if err != nil {
		return err
	}
	defer s.config.Sessions.Close(session)
	return s.setCaller(r, session)
}

// openCredentials calls auth.Sessions.Open for a request.
func (s *Server) openCredentials(r *web.Request, credentials auth.Request) (*auth.Session, error) {
	session, err := s.config.Sessions.Open(r.Context(), credentials, s.config.Now())
	r.Caller.ClaimedUser = auth.ClaimedUserOf(err)
	return session, err
}

// presentedCredentials returns the bearer token and client certificates of a request, and the
// tenant against which to verify them.
func presentedCredentials(r *web.Request) auth.Request {
	token := bearerToken(r)
	credentials := auth.Request{
		Tenant:     cmp.Or(rbac.TenantOf(token), r.PathValue("tenant"), r.URL.Query().Get("tenant"), "default"),
		Token:      token,
		Audience:   auth.AudienceControlPlane,
		RemoteAddr: r.RemoteAddr,
	}
	credentials.IsForStatus = r.Route.Has(rest.ShowsStatus)
	if len(credentials.Tenant) > wire.MaxNameBytes {
		// no tenant has such a long name, and a session would keep it in memory
		credentials.Tenant = ""
	}
	if r.TLS != nil {
		credentials.Certificates = r.TLS.PeerCertificates
	}
	return credentials
}

// setCaller copies the identity and permissions of session to r.Caller, and attributes the request's
// connection to the caller.
func (s *Server) setCaller(r *web.Request, session *auth.Session) (err error) {
	caller := r.Caller
	caller.Session = session
	caller.Identity = session.Identity
	caller.Credential = &session.Credential
	caller.Expires = session.Expires
	caller.ForwardedIdentity = session.EncodedIdentity()
	caller.Revalidate = session.CheckNotRevoked
	caller.Grants, _, err = session.Grants()
	s.conns.setCaller(connOf(r), caller, r.UserAgent())
	return err
}

func (s *Server) rotateSecret(r *web.Request, body api.RotateSecretRequest) (rest.None, error) {
	return nil, s.config.RotateSigningSecret(r.Context(), body.Leaked)
}
