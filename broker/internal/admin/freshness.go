package admin

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	"felix/broker/internal/auth"
	"felix/broker/rbac"
)

// This file keeps an outdated catalog from admitting or finally rejecting a caller; see catalog.Freshness.

// routesWithoutCredentials work without a credential, and must not wait for the catalog.
var routesWithoutCredentials = map[string]bool{
	"GET /live": true, "GET /ready": true, "GET /console/": true, "DELETE /console/session": true,
}

// statusRoutes show every caller the part of the status that it may see.
var statusRoutes = map[string]bool{
	"GET /v1/status": true, "GET /v1/history": true, "GET /v1/problem-kinds": true, "GET /console/session": true,
}

// isDiagnosticRoute reports whether an operator needs the route to examine or recover a cluster without a quorum. Even
// a broker that has not caught up serves these routes to callers who may view the cluster.
func isDiagnosticRoute(pattern string, need rbac.Requirement) bool {
	viewsNodes := strings.HasPrefix(pattern, "GET ") && need.Actions&(rbac.NodeView|rbac.NodeManage) != 0
	repairs := routesWithoutQuorum[pattern] && !strings.Contains(pattern, "/invitations")
	return viewsNodes || repairs || statusRoutes[pattern] || routesWithoutCredentials[pattern]
}

// catalogCheckContextKey is the context key for a request's catalogCheck.
type catalogCheckContextKey struct{}

// A catalogCheck states how far a request may rely on the local catalog.
type catalogCheck struct {
	err          error // from catalog.Freshness.PrepareLogin
	isDiagnostic bool  // see isDiagnosticRoute
}

// checkCatalog waits until the catalog is current enough for a request.
func (s *Server) checkCatalog(r *http.Request, pattern string, need rbac.Requirement) catalogCheck {
	check := catalogCheck{isDiagnostic: isDiagnosticRoute(pattern, need)}
	viaSocket := connOf(r).viaUnixSocket
	if routesWithoutCredentials[pattern] || check.isDiagnostic && viaSocket {
		return check
	}
	needsCatalog := func() bool {
		switch {
		case need.Public && !check.isDiagnostic: // The route issues tokens, and the credential may be in the body.
			return true
		case viaSocket:
			return false
		case bearerToken(r) == "" && r.Header.Get(sessionSecretHeader) != "":
			return true
		}
		return s.config.Sessions.Config().NeedsCatalog(presentedCredentials(r))
	}
	check.err = s.config.Catalog.Freshness.PrepareLogin(r.Context(), needsCatalog, check.isDiagnostic)
	return check
}

// withRetryAdvice replaces a rejection of the caller with an error that clients retry, if catalogErr is not nil. It
// returns other errors unchanged.
func withRetryAdvice(err, catalogErr error) error {
	isRejection := errors.Is(err, auth.ErrUnauthenticated) || errors.Is(err, auth.ErrRevoked) ||
		errors.Is(err, rbac.ErrForbidden)
	if catalogErr == nil || !isRejection {
		return err
	}
	return fmt.Errorf("%v; %w; %w", err, catalogErr, auth.ErrBusy)
}
