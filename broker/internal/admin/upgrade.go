package admin

import (
	"net/http"

	"felix/broker/api"
)

func (s *Server) getUpgrade(w http.ResponseWriter, r *http.Request) {
	writeJSON(w, http.StatusOK, s.config.UpgradeStatus(r.Context()))
}

// finalizeUpgrade begins a finalization. The catalog audits the change.
func (s *Server) finalizeUpgrade(w http.ResponseWriter, r *http.Request) {
	var body api.FinalizeRequest
	if !readBody(w, r, &body) {
		return
	}
	if err := s.config.BeginFinalization(r.Context(), body.Version); err != nil {
		writeFailure(w, err)
		return
	}
	s.getUpgrade(w, r)
}
