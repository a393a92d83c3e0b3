package admin

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
)

// routesWithoutQuorum are the routes that act on this broker only, or that an operator needs when the
// catalog has no quorum.
var routesWithoutQuorum = map[string]bool{
	"POST /debug/pprof/":                                               true,
	"POST /console/session":                                            true,
	"DELETE /v1/connections/{connection}":                              true,
	"DELETE /v1/tenants/{tenant}/connections/{connection}":             true,
	"POST /v1/reload":                                                  true,
	"POST /v1/bucket/check":                                            true,
	"POST /v1/udp-probes":                                              true,
	"POST /v1/cluster/recover":                                         true,
	"POST /v1/cluster/local-denylist":                                  true,
	"POST /v1/cluster/invitations":                                     true,
	"DELETE /v1/cluster/invitations/{invitation}":                      true,
	"PATCH /v1/cluster/invitations/{invitation}":                       true,
	"POST /v1/tenants/{tenant}/idp-issuers/{issuer}/test":              true,
	"POST /v1/placement/abandon/{tenant}/{namespace}/{stream}/{shard}": true,
}

// changesCatalog reports whether the route with the given pattern modifies the catalog and
// therefore needs the catalog's quorum. Routes below a stream's path do not: they modify records or
// consumer groups, which need the quorum of the stream's lanes.
func changesCatalog(pattern string) bool {
	return !strings.HasPrefix(pattern, "GET ") &&
		!strings.Contains(pattern, "/streams/{stream}/") && !isCacheEntryRoute(pattern) &&
		!routesWithoutQuorum[pattern]
}

// accessCheckRoute is read-only, but it requires a quorum because operators use it to confirm that
// a revocation has taken effect.
const accessCheckRoute = "GET /v1/tenants/{tenant}/rbac/why"

// withCurrentCatalog wraps a handler so that it does not respond from a stale catalog on a
// partitioned broker. In a cluster, the wrapper first brings the local catalog up to date with a
// quorum. It does so only if the request modifies the catalog, explains an access decision, or
// names an object that the local catalog lacks.
func (s *Server) withCurrentCatalog(
	pattern string, need rbac.Requirement, handle http.HandlerFunc,
) http.HandlerFunc {
	if need.Public {
		return handle
	}
	needsQuorum := changesCatalog(pattern) || pattern == accessCheckRoute
	return func(w http.ResponseWriter, r *http.Request) {
		if s.clusterNode() == nil || !needsQuorum && !s.pathObjectIsMissing(r) {
			handle(w, r)
			return
		}
		err := s.config.Catalog.RequireQuorum(r.Context())
		if err != nil && !needsQuorum {
			err = fmt.Errorf("this broker does not know %.512q, but its catalog may be stale: %w",
				r.URL.Path, err)
		}
		if err == nil {
			// The changes that have just arrived may have revoked the caller's permission.
			err = s.authorize(r, need)
		}
		if err != nil {
			writeFailure(w, err)
			return
		}
		handle(w, r)
	}
}

// pathObjectIsMissing reports whether the local catalog lacks the tenant, namespace, stream or cache
// in the path of a request.
func (s *Server) pathObjectIsMissing(r *http.Request) bool {
	c := s.config.Catalog
	tenant, namespace := r.PathValue("tenant"), r.PathValue("namespace")
	var err error
	switch {
	case r.PathValue("stream") != "":
		_, err = s.findStream(r)
	case r.PathValue("cache") != "":
		_, err = s.findCache(r)
	case namespace != "":
		_, err = c.Namespace(tenant, namespace)
	case tenant != "":
		_, err = c.Tenant(tenant)
	}
	return errors.Is(err, catalog.ErrNotFound)
}

// notFoundReason returns the api.Error.Reason for a request whose path names a tenant or namespace
// that does not exist. It returns "" for other requests.
func (s *Server) notFoundReason(r *http.Request) string {
	tenant, namespace := r.PathValue("tenant"), r.PathValue("namespace")
	if tenant == "" {
		return ""
	}
	if _, err := s.config.Catalog.Tenant(tenant); errors.Is(err, catalog.ErrNotFound) {
		return api.ReasonTenantNotFound
	}
	if namespace == "" {
		return ""
	}
	if _, err := s.config.Catalog.Namespace(tenant, namespace); errors.Is(err, catalog.ErrNotFound) {
		return api.ReasonNamespaceNotFound
	}
	return ""
}
