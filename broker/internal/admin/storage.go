package admin

import (
	"cmp"
	"context"
	"net/http"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/rest"
)

// Storage reports and purges the storage of all brokers. The methods are those of purge.Manager.
type Storage interface {
	// Report returns the disk use of all brokers and the state of the latest purge.
	Report(context.Context) api.StorageReport
	// Purge starts a purge and does not wait for it. A streamID of 0 selects all streams.
	Purge(streamID uint64) error
}

func (s *Server) getStorage(r *web.Request, _ rest.None) (api.StorageReport, error) {
	return s.storageReport(r.Context()), nil
}

func (s *Server) resumeRetention(r *web.Request, _ rest.None) (api.StorageReport, error) {
	c := s.config.Catalog
	configured := c.ConfiguredRetention()
	count := func(ctx context.Context, t *impact.Tally) error { return t.AddPendingRetention(ctx, c, configured) }
	if err := review(r, s.config.Health, count); err != nil {
		return api.StorageReport{}, err
	}
	err := c.UpdateAcceptedRetention(r.Context(), func(model.Retention) model.Retention { return configured })
	if err == nil {
		err = c.ResumeRetention(r.Context())
	}
	if err != nil {
		return api.StorageReport{}, err
	}
	return s.storageReport(r.Context()), nil
}

func (s *Server) storageReport(ctx context.Context) api.StorageReport {
	report := s.config.Storage.Report(ctx)
	report.RetentionPaused = s.config.Catalog.IsRetentionPaused()
	return report
}

func (s *Server) purgeStorage(r *web.Request, _ rest.None) (api.StorageReport, error) {
	var streamID uint64
	if query := r.URL.Query(); query.Has("tenant_id") || query.Has("namespace") || query.Has("stream") {
		tenant, namespace := cmp.Or(query.Get("tenant_id"), "default"), cmp.Or(query.Get("namespace"), "default")
		name := query.Get("stream")
		if name == "" {
			return api.StorageReport{}, web.Invalidf(
				"the parameter stream is missing or empty; name a stream, or omit all parameters")
		}
		stream, err := s.config.Catalog.Streams.Get(tenant, namespace, name)
		if err != nil {
			return api.StorageReport{}, err
		}
		if !stream.Compaction().IsEnabled() {
			return api.StorageReport{}, web.Invalidf(
				"stream %q is not compacted by key; change its policy, or purge without a stream", name)
		}
		if s.config.Catalog.IsRetentionPaused() {
			return api.StorageReport{}, web.NewError(http.StatusConflict, api.CodeConflict,
				"compaction by key is paused after a restore or a recovery; "+
					"run `felix storage resume-retention` first, or purge without a stream")
		}
		streamID = stream.ID
		r.Writer.AuditBody = map[string]string{"tenant_id": tenant, "namespace": namespace, "stream": name}
	}
	if err := s.config.Storage.Purge(streamID); err != nil {
		return api.StorageReport{}, web.NewError(http.StatusServiceUnavailable, api.CodeUnavailable,
			"start purge: "+err.Error())
	}
	r.Writer.Status = http.StatusAccepted
	return s.storageReport(r.Context()), nil
}
