package admin

import (
	"net/http"

	"felix/broker/api"
)

// Configuration gives access to the broker's settings. The methods are those of broker.Broker.
type Configuration interface {
	// Settings returns every setting with its current value.
	Settings() []api.Setting
	// Reload rereads the configuration and applies the changes that need no restart.
	Reload() (api.ReloadResult, error)
	// CheckReload reports the changes that Reload would make, without applying them.
	CheckReload() (api.ReloadResult, error)
}

func (s *Server) registerSettingsRoutes() {
	s.handle("GET /v1/settings", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, api.List[api.Setting]{Items: s.config.Configuration.Settings()})
	})
	s.handle("GET /v1/reload", s.reload(Configuration.CheckReload))
	s.handle("POST /v1/reload", s.audited("reload", s.reload(Configuration.Reload)))
}

// reload returns a handler that responds with the result of do, which is Reload or CheckReload.
func (s *Server) reload(do func(Configuration) (api.ReloadResult, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		done, err := do(s.config.Configuration)
		if err != nil {
			writeError(w, http.StatusConflict, api.CodeConfigRejected, err.Error())
			return
		}
		w.(*auditWriter).auditBody = done // log the changes in the audit event
		writeJSON(w, http.StatusOK, done)
	}
}
