package admin

import (
	"maps"
	"net/http"
	"slices"

	"felix/broker/api"
	"felix/broker/rbac"
)

func (s *Server) getQuota(w http.ResponseWriter, r *http.Request) {
	t, err := s.config.Catalog.Tenant(r.PathValue("tenant"))
	if err != nil {
		writeFailure(w, err)
		return
	}
	report := s.config.Quota(t.Name)
	used := &report.Used
	writeJSON(w, http.StatusOK, api.Quota{
		TenantID: t.Name, QuotaLimits: report.Effective, Sources: report.Sources, Set: report.Stored,
		Used: api.Usage{
			PublishBytesPerSec:   used.PublishBytesPerSec,
			PublishRecordsPerSec: used.PublishRecordsPerSec,
			DeliverBytesPerSec:   used.DeliverBytesPerSec,
			Connections:          used.Connections,
			Subscriptions:        used.Subscriptions,
			Streams:              used.Streams,
			Shards:               used.Shards,
			StoredBytes:          used.StoredBytes,
			Namespaces:           used.Namespaces,
			AutoCreatedStreams:   used.AutoCreatedStreams,
			Groups:               used.Groups,
			Keys:                 used.Keys,
			RecordsInFlight:      used.RecordsInFlight,
			TransactionalIDs:     used.TransactionalIDs,
		},
	})
}

// putQuota replaces a tenant's quota (PUT) or resets it to the broker's configuration (DELETE).
func (s *Server) putQuota(w http.ResponseWriter, r *http.Request) {
	var body rbac.Quota
	if r.Method != http.MethodDelete && !readBody(w, r, &body) {
		return
	}
	_, err := s.applyRBACChange(r, rbac.Change{Quota: &body})
	switch {
	case err != nil || r.Method == http.MethodDelete:
		writeNoContent(w, err)
	default:
		s.getQuota(w, r)
	}
}

func (s *Server) setIdentityQuota(w http.ResponseWriter, r *http.Request) {
	var body api.IdentityQuota
	if !readBody(w, r, &body) {
		return
	}
	_, err := s.applyRBACChange(r, rbac.Change{IdentityQuota: new(rbac.IdentityQuotaChange(body))})
	writeResult(w, identityQuotaJSON(s.config.Catalog.Access.Tenant(r.PathValue("tenant")), body.Principal), err)
}

func identityQuotaJSON(t *rbac.Tenant, principal string) api.IdentityQuota {
	q := t.IdentityQuotas[principal]
	return api.IdentityQuota{
		Principal: principal, PublishBytesPerSec: &q.PublishBytesPerSec, DeliverBytesPerSec: &q.DeliverBytesPerSec,
	}
}

func identityQuotasOf(t *rbac.Tenant, _ *rbac.Grants) (quotas []api.IdentityQuota) {
	for _, principal := range slices.Sorted(maps.Keys(t.IdentityQuotas)) {
		quotas = append(quotas, identityQuotaJSON(t, principal))
	}
	return quotas
}
