package admin

import (
	"maps"
	"slices"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/rbac"
	"felix/broker/rest"
)

func (s *Server) getQuota(r *web.Request, _ rest.None) (api.Quota, error) {
	t, err := s.config.Catalog.Tenant(r.PathValue("tenant"))
	if err != nil {
		return api.Quota{}, err
	}
	report := s.config.Quota(t.Name)
	used := &report.Used
	return api.Quota{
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
	}, nil
}

// setQuota replaces the whole quota of a tenant.
func (s *Server) setQuota(r *web.Request, body rbac.Quota) (api.Quota, error) {
	if _, err := s.applyRBACChange(r, rbac.Change{Quota: &body}); err != nil {
		return api.Quota{}, err
	}
	return s.getQuota(r, nil)
}

func (s *Server) resetQuota(r *web.Request, _ rest.None) (rest.None, error) {
	_, err := s.applyRBACChange(r, rbac.Change{Quota: new(rbac.Quota)})
	return nil, err
}

func (s *Server) setIdentityQuota(r *web.Request, body api.IdentityQuota) (api.IdentityQuota, error) {
	_, err := s.applyRBACChange(r, rbac.Change{IdentityQuota: new(rbac.IdentityQuotaChange(body))})
	return identityQuotaJSON(s.config.Catalog.Access.Tenant(r.PathValue("tenant")), body.Principal), err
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
