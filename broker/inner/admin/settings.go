package admin

import "net/http"

// Configuration is the settings of this broker; felix.Broker explains the methods.
type Configuration interface {
	Settings() []Setting
	Reload() (ReloadResult, error)
	CheckReload() (ReloadResult, error)
}

// A Setting is one value of the configuration. None is a secret: settings only name the files that hold those.
type Setting struct {
	Key        string `json:"key"`
	Value      string `json:"value"`  // in force
	Origin     string `json:"origin"` // default, felix.yaml:3, environment FELIX_AUTH or flag --auth
	Default    string `json:"default"`
	Help       string `json:"help"`
	Reloadable bool   `json:"reloadable"`
	Pending    string `json:"pending"` // the value that waits for a restart; empty for none
}

// ReloadResult is the outcome of a reload.
type ReloadResult struct {
	Changed        []SettingChange `json:"changed"`
	PendingRestart []SettingChange `json:"waiting"`         // for a restart, since this reload or an earlier one
	Notes          []string        `json:"notes,omitempty"` // why an edit may have had no effect
}

// A SettingChange is a setting with another value, or a file of credentials with other content.
type SettingChange struct {
	Key  string `json:"key"`
	From string `json:"from"`
	To   string `json:"to"`
}

func (s *Server) routeSettings() {
	s.serve("GET /v1/settings", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, List[Setting]{Items: s.config.Configuration.Settings()})
	})
	s.serve("GET /v1/reload", s.reload(Configuration.CheckReload))
	s.serve("POST /v1/reload", s.audited("reload", s.reload(Configuration.Reload)))
}

func (s *Server) reload(do func(Configuration) (ReloadResult, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		done, err := do(s.config.Configuration)
		if err != nil {
			writeError(w, http.StatusConflict, "config_refused", err.Error())
			return
		}
		w.(*outcome).body = done // the audit trail says what has changed
		writeJSON(w, http.StatusOK, done)
	}
}
