package admin

import (
	"net/http"

	"felix/broker/api"
	"felix/broker/internal/catalog"
)

func (s *Server) listTenants(w http.ResponseWriter, r *http.Request) {
	writeList(w, r, s.config.Catalog.Tenants, tenantJSON)
}

func (s *Server) createTenant(w http.ResponseWriter, r *http.Request) {
	var body api.Tenant
	if !readBody(w, r, &body) {
		return
	}
	t, created, err := s.config.Catalog.CreateTenant(r.Context(), body.TenantID, body.DisplayName)
	writeCreated(w, created, tenantJSON(t), err)
}

func (s *Server) getTenant(w http.ResponseWriter, r *http.Request) {
	t, err := s.config.Catalog.Tenant(r.PathValue("tenant"))
	writeResult(w, tenantJSON(t), err)
}

func (s *Server) deleteTenant(w http.ResponseWriter, r *http.Request) {
	err := s.config.Catalog.Access.Tenant(r.PathValue("tenant")).AuthorizeDeletion(callerOf(r).grants)
	if err != nil {
		writeFailure(w, err)
	} else if s.reviewContainerRemoval(w, r) {
		writeNoContent(w, s.config.Catalog.DeleteTenant(r.Context(), r.PathValue("tenant")))
	}
}

func (s *Server) listNamespaces(w http.ResponseWriter, r *http.Request) {
	writeList(w, r, func(p catalog.Page) ([]catalog.Namespace, string, error) {
		return s.config.Catalog.Namespaces(r.PathValue("tenant"), p)
	}, namespaceJSON)
}

func (s *Server) createNamespace(w http.ResponseWriter, r *http.Request) {
	var body api.Namespace
	if !readBody(w, r, &body) {
		return
	}
	n, created, err := s.config.Catalog.CreateNamespace(r.Context(), r.PathValue("tenant"), body.Namespace, body.DisplayName)
	writeCreated(w, created, namespaceJSON(n), err)
}

func (s *Server) getNamespace(w http.ResponseWriter, r *http.Request) {
	n, err := s.config.Catalog.Namespace(r.PathValue("tenant"), r.PathValue("namespace"))
	writeResult(w, namespaceJSON(n), err)
}

func (s *Server) deleteNamespace(w http.ResponseWriter, r *http.Request) {
	if s.reviewContainerRemoval(w, r) {
		writeNoContent(w,
			s.config.Catalog.DeleteNamespace(r.Context(), r.PathValue("tenant"), r.PathValue("namespace")))
	}
}

func tenantJSON(t catalog.Tenant) api.Tenant {
	return api.Tenant{TenantID: t.Name, DisplayName: t.DisplayName}
}

func namespaceJSON(n catalog.Namespace) api.Namespace {
	return api.Namespace{Namespace: n.Name, DisplayName: n.DisplayName}
}
