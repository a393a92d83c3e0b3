package admin

import (
	"net/http"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/rest"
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

// reloadHandler returns a handler that calls reloadFunc, which is Reload or CheckReload, and
// responds with the result.
func (s *Server) reloadHandler(
	reloadFunc func(Configuration) (api.ReloadResult, error),
) web.Handler[rest.None, api.ReloadResult] {
	return func(r *web.Request, _ rest.None) (api.ReloadResult, error) {
		done, err := reloadFunc(s.config.Configuration)
		if err != nil {
			return done, web.NewError(http.StatusConflict, api.CodeConfigRejected, err.Error())
		}
		r.Writer.AuditBody = done // log the changes in the audit event
		return done, nil
	}
}

func (s *Server) listSettings(*web.Request, rest.None) (api.List[api.Setting], error) {
	return api.List[api.Setting]{Items: s.config.Configuration.Settings()}, nil
}
