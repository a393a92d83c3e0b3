package admin

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/rest"
)

// changesCatalog reports whether a route modifies the catalog and therefore needs the catalog's quorum. Routes below a
// stream's path do not: they modify records or consumer groups, which need the quorum of the stream's lanes.
func changesCatalog(route *rest.Route) bool {
	return route.Method() != http.MethodGet && !strings.Contains(route.Pattern, "/streams/{stream}/") &&
		!route.Needs.HasCacheKey && !route.Has(rest.NeedsNoQuorum)
}

// withCurrentCatalog wraps a handler so that it does not respond from a stale catalog on a
// partitioned broker. The wrapper first brings the local catalog up to date with a
// quorum. It does so only if the request modifies the catalog, explains an access decision, or
// names an object that the local catalog lacks.
func (s *Server) withCurrentCatalog(route *rest.Route, serve serveFunc) serveFunc {
	// Operators use the explanation to confirm that a revocation has taken effect.
	needsQuorum := changesCatalog(route) || route == rest.ExplainAccess.Route
	return func(r *web.Request) error {
		if !needsQuorum && !s.pathObjectIsMissing(r) {
			return serve(r)
		}
		err := s.config.Catalog.RequireQuorum(r.Context())
		if err != nil && !needsQuorum {
			err = fmt.Errorf("this broker does not know %.512q, but its catalog may be stale: %w",
				r.URL.Path, err)
		}
		if err == nil {
			// The changes that have just arrived may have revoked the caller's permission.
			err = s.authorize(r)
		}
		if err != nil {
			return err
		}
		return serve(r)
	}
}

// pathObjectIsMissing reports whether the local catalog lacks the tenant, namespace, stream or cache
// in the path of a request.
func (s *Server) pathObjectIsMissing(r *web.Request) bool {
	c := s.config.Catalog
	tenant, namespace := r.PathValue("tenant"), r.PathValue("namespace")
	var err error
	switch {
	case r.PathValue("stream") != "":
		_, err = r.FindStream()
	case r.PathValue("cache") != "":
		_, err = r.FindCache()
	case namespace != "":
		_, err = c.Namespace(tenant, namespace)
	case tenant != "":
		_, err = c.Tenant(tenant)
	}
	return errors.Is(err, catalog.ErrNotFound)
}
