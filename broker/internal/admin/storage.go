package admin

import (
	"cmp"
	"context"
	"net/http"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/base/model"
)

// Storage reports and purges the storage of all brokers. The methods are those of purge.Manager.
type Storage interface {
	// Report returns the disk use of all brokers and the state of the latest purge.
	Report(context.Context) api.StorageReport
	// Purge starts a purge and does not wait for it. A streamID of 0 selects all streams.
	Purge(streamID uint64) error
}

func (s *Server) registerStorageRoutes() {
	s.registerRoute("GET /v1/storage", func(w http.ResponseWriter, r *http.Request) {
		writeJSON(w, http.StatusOK, s.storageReport(r.Context()))
	})
	s.registerRoute("POST /v1/storage/purge", s.withAudit("compact_storage", s.purgeStorage))
	s.registerRoute("POST /v1/storage/resume-retention", s.resumeRetention)
}

func (s *Server) resumeRetention(w http.ResponseWriter, r *http.Request) {
	c := s.config.Catalog
	configured := c.ConfiguredRetention()
	count := func(ctx context.Context, t *impact.Tally) error { return t.AddPendingRetention(ctx, c, configured) }
	if !review(w, r, s.config.Health, count) {
		return
	}
	err := c.UpdateAcceptedRetention(r.Context(), func(model.Retention) model.Retention { return configured })
	if err == nil {
		err = c.ResumeRetention(r.Context())
	}
	if err != nil {
		writeFailure(w, err)
		return
	}
	writeJSON(w, http.StatusOK, s.storageReport(r.Context()))
}

func (s *Server) storageReport(ctx context.Context) api.StorageReport {
	report := s.config.Storage.Report(ctx)
	report.RetentionPaused = s.config.Catalog.IsRetentionPaused()
	return report
}

func (s *Server) purgeStorage(w http.ResponseWriter, r *http.Request) {
	var streamID uint64
	if query := r.URL.Query(); query.Has("tenant_id") || query.Has("namespace") || query.Has("stream") {
		tenant, namespace := cmp.Or(query.Get("tenant_id"), "default"), cmp.Or(query.Get("namespace"), "default")
		name := query.Get("stream")
		if name == "" {
			writeInvalid(w, "the parameter stream is missing or empty; name a stream, or omit all parameters")
			return
		}
		stream, err := s.config.Catalog.Streams.Get(tenant, namespace, name)
		if err != nil {
			writeFailure(w, err)
			return
		}
		if !stream.Compaction().IsEnabled() {
			writeInvalid(w, "stream %q is not compacted by key; change its policy, or purge without a stream", name)
			return
		}
		if s.config.Catalog.IsRetentionPaused() {
			writeError(w, http.StatusConflict, api.CodeConflict,
				"compaction by key is paused after a restore or a recovery; "+
					"run `felix storage resume-retention` first, or purge without a stream")
			return
		}
		streamID = stream.ID
		w.(*auditWriter).auditBody = map[string]string{"tenant_id": tenant, "namespace": namespace, "stream": name}
	}
	if err := s.config.Storage.Purge(streamID); err != nil {
		writeError(w, http.StatusServiceUnavailable, api.CodeUnavailable, "start purge: "+err.Error())
		return
	}
	writeJSON(w, http.StatusAccepted, s.storageReport(r.Context()))
}
