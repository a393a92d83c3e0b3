package admin

import (
	"net/http"

	"felix/broker/inner/flx"
	"felix/broker/rbac"
)

// Quota is the JSON of what a tenant may use of each broker, and what it uses of this one. 0 bounds nothing.
type Quota struct {
	TenantID string `json:"tenant_id"`
	rbac.Quota
	Source string    `json:"from"` // default, configured, or set: by PUT, for all but the rates that it leaves out
	Used   flx.Usage `json:"used"`
}

func (s *Server) getQuota(w http.ResponseWriter, r *http.Request) {
	t, err := s.config.Catalog.Tenant(r.PathValue("tenant"))
	answer := Quota{TenantID: t.Name}
	if err == nil {
		answer.Quota, answer.Source, answer.Used = s.config.Quota(t.Name)
	}
	answerOne(w, answer, err)
}

// putQuota replaces the quota of a tenant; DELETE leaves what is configured.
func (s *Server) putQuota(w http.ResponseWriter, r *http.Request) {
	var body rbac.Quota
	if r.Method != http.MethodDelete && !readBody(w, r, &body) {
		return
	}
	_, err := s.change(r, rbac.Change{Quota: &body})
	switch {
	case err != nil || r.Method == http.MethodDelete:
		answerDeleted(w, err)
	default:
		s.getQuota(w, r)
	}
}
