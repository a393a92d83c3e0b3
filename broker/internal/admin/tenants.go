package admin

import (
	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/rest"
)

func (s *Server) listTenants(r *web.Request, _ rest.None) (api.List[api.Tenant], error) {
	return web.ListPage(r, s.config.Catalog.Tenants, tenantJSON)
}

func (s *Server) createTenant(r *web.Request, body api.Tenant) (api.Tenant, error) {
	t, created, err := s.config.Catalog.CreateTenant(r.Context(), body.TenantID, body.DisplayName)
	r.SetCreated(created)
	return tenantJSON(t), err
}

func (s *Server) getTenant(r *web.Request, _ rest.None) (api.Tenant, error) {
	t, err := s.config.Catalog.Tenant(r.PathValue("tenant"))
	return tenantJSON(t), err
}

func (s *Server) deleteTenant(r *web.Request, _ rest.None) (rest.None, error) {
	if err := s.config.Catalog.Access.Tenant(r.PathValue("tenant")).AuthorizeDeletion(r.Caller.Grants); err != nil {
		return nil, err
	}
	if err := s.reviewContainerRemoval(r); err != nil {
		return nil, err
	}
	return nil, s.config.Catalog.DeleteTenant(r.Context(), r.PathValue("tenant"))
}

func (s *Server) listNamespaces(r *web.Request, _ rest.None) (api.List[api.Namespace], error) {
	return web.ListPage(r, func(p catalog.Page) ([]catalog.Namespace, string, error) {
		return s.config.Catalog.Namespaces(r.PathValue("tenant"), p)
	}, namespaceJSON)
}

func (s *Server) createNamespace(r *web.Request, body api.Namespace) (api.Namespace, error) {
	n, created, err := s.config.Catalog.CreateNamespace(r.Context(), r.PathValue("tenant"), body.Namespace, body.DisplayName)
	r.SetCreated(created)
	return namespaceJSON(n), err
}

func (s *Server) getNamespace(r *web.Request, _ rest.None) (api.Namespace, error) {
	n, err := s.config.Catalog.Namespace(r.PathValue("tenant"), r.PathValue("namespace"))
	return namespaceJSON(n), err
}

func (s *Server) deleteNamespace(r *web.Request, _ rest.None) (rest.None, error) {
	if err := s.reviewContainerRemoval(r); err != nil {
		return nil, err
	}
	return nil, s.config.Catalog.DeleteNamespace(r.Context(), r.PathValue("tenant"), r.PathValue("namespace"))
}

func tenantJSON(t catalog.Tenant) api.Tenant {
	return api.Tenant{TenantID: t.Name, DisplayName: t.DisplayName}
}

func namespaceJSON(n catalog.Namespace) api.Namespace {
	return api.Namespace{Namespace: n.Name, DisplayName: n.DisplayName}
}
