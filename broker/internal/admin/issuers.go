package admin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/rbac"
	"felix/broker/rest"
)

func issuersOf(t *rbac.Tenant, _ *rbac.Grants) (list []rbac.Issuer) {
	for _, url := range slices.Sorted(maps.Keys(t.Issuers)) {
		list = append(list, t.Issuers[url])
	}
	return list
}

// createIssuer adds or replaces an identity provider. It first fetches the provider's keys and
// rejects an invalid configuration, but it accepts a provider that is merely unreachable.
func (s *Server) createIssuer(r *web.Request, body rbac.Issuer) (rbac.Issuer, error) {
	body.Revision = 0
	change := rbac.Change{Issuer: &body}
	t := s.config.Catalog.Access.Tenant(r.PathValue("tenant"))
	_, existed := t.Issuers[body.URL]
	_, err := t.CheckChange(r.Caller.Grants, &change, s.config.Now().Unix())
	if err == nil {
		_, err = s.fetchProviderKeys(r, body)
		if !errors.Is(err, rbac.ErrInvalid) && !errors.Is(err, web.ErrBusy) {
			_, err = s.applyRBACChange(r, change)
		}
	}
	r.SetCreated(!existed)
	return body, err
}

// fetchProviderKeys fetches the keys of an issuer of the tenant in the request's path. It keeps its
// slot until the fetch ends, even if the client disconnects, so that fetches cannot pile up.
func (s *Server) fetchProviderKeys(r *web.Request, issuer rbac.Issuer) ([]jose.JSONWebKey, error) {
	release, err := s.acquireProviderSlot(r)
	if err != nil {
		return nil, err
	}
	defer release()
	issuer.Tenant = r.PathValue("tenant")
	return s.config.ProviderKeys.FetchNow(context.WithoutCancel(r.Context()), &issuer)
}

func (s *Server) deleteIssuer(r *web.Request, _ rest.None) (rest.None, error) {
	return nil, s.removeAccess(r, rbac.Change{Issuer: &rbac.Issuer{URL: r.PathValue("issuer")}})
}

// testIssuer fetches an identity provider's keys, which replace the cached keys, and optionally
// verifies a token with them.
func (s *Server) testIssuer(r *web.Request, body api.IssuerTestRequest) (api.IssuerTestResult, error) {
	issuer := s.config.Catalog.Access.Tenant(r.PathValue("tenant")).Issuers[r.PathValue("issuer")]
	if issuer.URL == "" {
		return api.IssuerTestResult{}, fmt.Errorf("issuer %w: %q", rbac.ErrNotFound, r.PathValue("issuer"))
	}
	keys, err := s.fetchProviderKeys(r, issuer)
	if err != nil {
		return api.IssuerTestResult{}, fmt.Errorf("%w; %w", err, web.ErrBusy)
	}
	response := api.IssuerTestResult{KeyIDs: []string{}}
	for _, k := range keys {
		response.KeyIDs = append(response.KeyIDs, k.KeyID)
	}
	if body.Token != "" {
		caller, err := s.verifyToken(r, body.Token)
		if err != nil {
			return api.IssuerTestResult{}, fmt.Errorf("%w token: %v", rbac.ErrInvalid, err)
		}
		response.Caller = s.callerJSON(caller.Identity, caller.Expires)
	}
	return response, nil
}
