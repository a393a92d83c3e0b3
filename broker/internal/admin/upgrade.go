package admin

import (
	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/rest"
)

func (s *Server) getUpgrade(r *web.Request, _ rest.None) (api.UpgradeStatus, error) {
	return s.config.UpgradeStatus(r.Context()), nil
}

// finalizeUpgrade begins a finalization. The catalog audits the change.
func (s *Server) finalizeUpgrade(r *web.Request, body api.FinalizeRequest) (api.UpgradeStatus, error) {
	if err := s.config.BeginFinalization(r.Context(), body.Version); err != nil {
		return api.UpgradeStatus{}, err
	}
	return s.getUpgrade(r, nil)
}
