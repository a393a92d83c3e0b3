package admin

import (
	"net/http"

	"felix/broker/api"
)

// Configuration is the settings of this broker; felix.Broker explains the methods.
type Configuration interface {
	Settings() []api.Setting
	Reload() (api.ReloadResult, error)
	CheckReload() (api.ReloadResult, error)
}

func (s *Server) registerSettingsRoutes() {
	s.handle("GET /v1/settings", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, api.List[api.Setting]{Items: s.config.Configuration.Settings()})
	})
	s.handle("GET /v1/reload", s.reload(Configuration.CheckReload))
	s.handle("POST /v1/reload", s.audited("reload", s.reload(Configuration.Reload)))
}

func (s *Server) reload(do func(Configuration) (api.ReloadResult, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		done, err := do(s.config.Configuration)
		if err != nil {
			writeError(w, http.StatusConflict, api.CodeConfigRejected, err.Error())
			return
		}
		w.(*auditWriter).auditBody = done // the audit trail says what has changed
		writeJSON(w, http.StatusOK, done)
	}
}
