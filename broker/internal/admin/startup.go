package admin

import (
	"net/http"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
)

// serveStartup serves every request that arrives before Activate. Credentials cannot be verified
// without the catalog, so all TCP callers are anonymous. They learn only the phase and its
// percentage.
func (s *Server) serveStartup(w http.ResponseWriter, r *http.Request) {
	progress := s.startupProgress()
	reasons := []string{}
	if connOf(r).viaUnixSocket {
		reasons = append(reasons, progress.String())
	} else {
		progress.Detail = "" // it contains the addresses of peers
	}
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	switch {
	case isRead && r.URL.Path == "/live":
		// A restart would only repeat the recovery, or wait for the same peers.
		web.WriteJSON(w, http.StatusOK, map[string]bool{"live": true})
	case isRead && r.URL.Path == "/ready":
		readiness := api.Readiness{Reasons: reasons, Problems: []health.Problem{}, Startup: &progress}
		web.WriteJSON(w, http.StatusServiceUnavailable, readiness)
	default:
		w.Header().Set("Retry-After", "1")
		web.WriteError(w, web.NewError(http.StatusServiceUnavailable, api.CodeStarting,
			"the broker is "+progress.String()))
	}
}
