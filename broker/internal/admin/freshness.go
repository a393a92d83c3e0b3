package admin

import (
	"fmt"

	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rest"
)

// This file keeps an outdated catalog from admitting or finally rejecting a caller; see catalog.Freshness.

// checkCatalog waits until the catalog is current enough for a request, and sets r.CatalogErr. It returns an error if
// the request cannot be served at all.
func (s *Server) checkCatalog(r *web.Request) error {
	route, viaSocket := r.Route, connOf(r).viaUnixSocket
	isDiagnostic := route.Has(rest.ShowsStatus) // An operator may use the route even while the broker catches up.
	if route.Has(rest.IgnoresCatalog) || viaSocket && (isDiagnostic || route.Has(rest.NeedsNoQuorum)) {
		return nil
	}
	needsCatalog := func() bool {
		switch {
		case route.Needs.Public && !isDiagnostic: // The route issues tokens, and the credential may be in the body.
			return true
		case viaSocket:
			return false
		case bearerToken(r) == "" && r.Header.Get(sessionSecretHeader) != "":
			return true
		}
		return s.config.Sessions.Config().NeedsCatalog(presentedCredentials(r))
	}
	freshness := &s.config.Catalog.Freshness
	r.CatalogErr = freshness.PrepareLogin(r.Context(), needsCatalog, isDiagnostic)
	if r.CatalogErr != nil && route.Has(rest.ServesRecovery) {
		isDiagnostic = !freshness.CanCatchUp()
	}
	if r.CatalogErr == catalog.ErrCatchingUp && !isDiagnostic {
		return fmt.Errorf("%w; %w", r.CatalogErr, auth.ErrBusy)
	}
	return nil
}
