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
	s.registerRoute("GET /v1/settings", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, api.List[api.Setting]{Items: s.config.Configuration.Settings()})
	})
	s.registerRoute("GET /v1/reload", s.reloadHandler(Configuration.CheckReload))
	s.registerRoute("POST /v1/reload", s.withAudit("reload", s.reloadHandler(Configuration.Reload)))
}

// reloadHandler returns a handler that calls reloadFunc, which is Reload or CheckReload, and
// responds with the result.
func (s *Server) reloadHandler(reloadFunc func(Configuration) (api.ReloadResult, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		done, err := reloadFunc(s.config.Configuration)
		if err != nil {
			writeError(w, http.StatusConflict, api.CodeConfigRejected, err.Error())
			return
		}
		w.(*auditWriter).auditBody = done // log the changes in the audit event
		writeJSON(w, http.StatusOK, done)
	}
}
