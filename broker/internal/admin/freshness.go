package admin

import (
	"errors"
	"fmt"
	"net/http"

	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
)

// This file keeps an outdated catalog from admitting or finally rejecting a caller; see catalog.Freshness.

// routesWithoutCredentials work without a credential, and must not wait for the catalog.
var routesWithoutCredentials = map[string]bool{
	"GET /live": true, "GET /ready": true, "GET /console/": true, "DELETE /console/session": true,
}

// statusRoutes are the routes that an operator needs to examine a cluster without a quorum. Even a broker that has not
// caught up, or whose catalog is stale, serves them to callers with a permission on the cluster.
var statusRoutes = map[string]bool{
	"GET /v1/status": true, "GET /v1/history": true, "GET /v1/problem-kinds": true, "GET /console/session": true,
	"GET /metrics": true, "GET /v1/machine": true, "GET /v1/settings": true, "GET /v1/storage": true,
	"GET /v1/bucket": true, "GET /v1/nodes": true, "GET /v1/nodes/{node}": true, "GET /v1/cluster": true,
	"GET /v1/cluster/lanes/{lane}": true, "GET /v1/cluster/upgrade": true, "GET /v1/cluster/ca": true,
	"GET /v1/shard-assignments": true, "GET /v1/shard-moves": true,
}

// recoveryRoutes are the routes with an effect that the console, doctor and `felix cluster recover` need. They are like
// statusRoutes, but only while the broker has no means to catch up.
var recoveryRoutes = map[string]bool{
	"POST /console/session": true, "POST /v1/udp-probes": true, "POST /v1/cluster/recover": true,
}

// catalogCheckContextKey is the context key for a request's catalogCheck.
type catalogCheckContextKey struct{}

// A catalogCheck states how far a request may rely on the local catalog.
type catalogCheck struct {
	err          error // from catalog.Freshness.PrepareLogin
	isDiagnostic bool  // an operator may use the route even if err is catalog.ErrCatchingUp
}

// checkCatalog waits until the catalog is current enough for a request.
func (s *Server) checkCatalog(r *http.Request, pattern string, need rbac.Requirement) catalogCheck {
	check := catalogCheck{isDiagnostic: statusRoutes[pattern]}
	viaSocket := connOf(r).viaUnixSocket
	if routesWithoutCredentials[pattern] || viaSocket && (check.isDiagnostic || routesWithoutQuorum[pattern]) {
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
	freshness := &s.config.Catalog.Freshness
	check.err = freshness.PrepareLogin(r.Context(), needsCatalog, check.isDiagnostic)
	if check.err != nil && recoveryRoutes[pattern] {
		check.isDiagnostic = !freshness.CanCatchUp()
	}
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
