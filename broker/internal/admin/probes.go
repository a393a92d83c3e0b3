package admin

import (
	"net/http"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/rest"
)

func (s *Server) getLive(r *web.Request, _ rest.None) (rest.Object, error) {
	live := s.config.IsLive()
	r.Writer.Status = probeStatus(live)
	return rest.Object{"live": live}, nil
}

// getReady serves /ready. The route is public, but details are included only for callers who may
// see them.
func (s *Server) getReady(r *web.Request, _ rest.None) (api.Readiness, error) {
	response, caller := s.config.Readiness(), r.Caller
	switch inSync := r.URL.Query().Get("in_sync"); inSync {
	case "", "false":
	case "true":
		if reason := outOfSyncReason(s.config.Node.Report()); reason != "" {
			response.Ready = false
			response.Reasons = append(response.Reasons, reason)
		}
	default:
		return api.Readiness{}, web.Invalidf("in_sync is %q; give true or false", inSync)
	}
	if s.authenticate(r) != nil {
		caller.Grants = nil
	}
	if response.Reasons == nil || !health.CanViewCluster(caller.Grants) {
		response.Reasons = []string{} // the reasons contain file names and addresses
	}
	response.Problems = health.VisibleProblems(caller.Grants, response.Problems)
	r.Writer.Status = probeStatus(response.Ready)
	return response, nil
}

// probeStatus returns the HTTP status for a liveness or readiness probe.
func probeStatus(healthy bool) int {
	if healthy {
		return http.StatusOK
	}
	return http.StatusServiceUnavailable
}

func (s *Server) getMetrics(r *web.Request, _ rest.None) (rest.Binary, error) {
	r.Writer.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	s.config.WriteMetrics(r.Writer)
	return nil, nil
}
