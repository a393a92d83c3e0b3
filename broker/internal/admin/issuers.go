package admin

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/api"
	"felix/broker/rbac"
)

func issuersOf(t *rbac.Tenant, _ *rbac.Grants) (list []rbac.Issuer) {
	for _, url := range slices.Sorted(maps.Keys(t.Issuers)) {
		list = append(list, t.Issuers[url])
	}
	return list
}

// createIssuer adds or replaces an identity provider. It first fetches the provider's keys and
// rejects an invalid configuration, but it accepts a provider that is merely unreachable.
func (s *Server) createIssuer(w http.ResponseWriter, r *http.Request) {
	var body rbac.Issuer
	if !readBody(w, r, &body) {
		return
	}
	body.Revision = 0
	change := rbac.Change{Issuer: &body}
	t := s.config.Catalog.Access.Tenant(r.PathValue("tenant"))
	_, existed := t.Issuers[body.URL]
	_, err := t.CheckChange(callerOf(r).grants, &change, s.config.Now().Unix())
	if err == nil {
		_, err = s.fetchProviderKeys(r, body)
		if !errors.Is(err, rbac.ErrInvalid) && !errors.Is(err, errBusy) {
			_, err = s.applyRBACChange(r, change)
		}
	}
	writeCreated(w, !existed, body, err)
}

// fetchProviderKeys fetches the keys of an issuer of the tenant in the request's path. It keeps its
// slot until the fetch ends, even if the client disconnects, so that fetches cannot pile up.
func (s *Server) fetchProviderKeys(r *http.Request, issuer rbac.Issuer) ([]jose.JSONWebKey, error) {
	release, err := s.acquireProviderSlot(r)
	if err != nil {
		return nil, err
	}
	defer release()
	issuer.Tenant = r.PathValue("tenant")
	return s.config.ProviderKeys.FetchNow(context.WithoutCancel(r.Context()), &issuer)
}

func (s *Server) deleteIssuer(w http.ResponseWriter, r *http.Request) {
	_, err := s.applyRBACChange(r, rbac.Change{Issuer: &rbac.Issuer{URL: r.PathValue("issuer")}, Remove: true})
	writeNoContent(w, err)
}

// testIssuer fetches an identity provider's keys, which replace the cached keys, and optionally
// verifies a token with them.
func (s *Server) testIssuer(w http.ResponseWriter, r *http.Request) {
	var body api.IssuerTestRequest
	if !readBody(w, r, &body) {
		return
	}
	issuer := s.config.Catalog.Access.Tenant(r.PathValue("tenant")).Issuers[r.PathValue("issuer")]
	if issuer.URL == "" {
		writeFailure(w, fmt.Errorf("issuer %w: %q", rbac.ErrNotFound, r.PathValue("issuer")))
		return
	}
	keys, err := s.fetchProviderKeys(r, issuer)
	if err != nil {
		writeFailure(w, fmt.Errorf("%w; %w", err, errBusy))
		return
	}
	response := api.IssuerTestResult{KeyIDs: []string{}}
	for _, k := range keys {
		response.KeyIDs = append(response.KeyIDs, k.KeyID)
	}
	if body.Token != "" {
		caller, err := s.verifyToken(r, body.Token)
		if err != nil {
			writeFailure(w, fmt.Errorf("%w token: %v", rbac.ErrInvalid, err))
			return
		}
		response.Caller = s.callerJSON(caller.Identity, caller.Expires)
	}
	writeJSON(w, http.StatusOK, response)
}
