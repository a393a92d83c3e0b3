package admin

import (
	"context"
	"errors"
	"net/http"
	"slices"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
)

// This file serves the query parameters dry_run and confirm of the requests that delete or skip data. Package impact
// has the design.

// errDryRun ends a request to which review has responded.
var errDryRun = errors.New("the request is a dry run")

// review calls count if the request is a dry run or has a confirmation. It returns nil if the request may be executed.
// It responds to a dry run itself, and then returns errDryRun.
func review(r *web.Request, h Health, count func(context.Context, *impact.Tally) error) error {
	isDryRun, err := r.ParseBool("dry_run")
	query := r.URL.Query()
	if err != nil || !isDryRun && !query.Has("confirm") {
		return err
	}
	w := r.Writer
	w.IsRead, w.SkipsAudit = true, true
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	tally := impact.NewTally(h.KafkaGroups)
	tally.Identify(r.Method, r.URL.Path)
	if name := r.PathValue("stream"); name != "" {
		stream := rbac.ObjectAt(r.PathValue("tenant"), r.PathValue("namespace"), name)
		tally.NamesConsumers = r.Caller.Grants.AllowedActions(stream)&(rbac.GroupConsume|rbac.GroupManage) != 0
	}
	if err := count(ctx, tally); err != nil {
		return err
	}
	if isDryRun {
		web.WriteJSON(w, http.StatusAccepted, tally.Impact())
		return errDryRun
	}
	err = tally.Check(query.Get("confirm"))
	switch {
	case err == nil:
		w.IsRead, w.SkipsAudit = false, false
		return nil
	case errors.Is(err, impact.ErrMalformed):
		return web.Invalidf("%v", err)
	}
	conflict := web.NewError(http.StatusConflict, api.CodeConflict, err.Error())
	if errors.Is(err, impact.ErrGrown) {
		conflict.Reason = api.ReasonImpactGrown
	}
	return conflict
}

// isReviewed reports whether review may call its function count.
func isReviewed(r *web.Request) bool {
	query := r.URL.Query()
	return query.Has("dry_run") || query.Has("confirm")
}

// review is the function review for a request about a group or a named subscription.
func (c *groupHandler) review(count func(context.Context, *impact.Tally) error) error {
	return review(c.r, c.health, func(ctx context.Context, t *impact.Tally) error {
		t.Identify(c.stream.ID, c.stream.Incarnation())
		return count(ctx, t)
	})
}

// reviewRemoval reviews the deletion of a stream or a cache.
func (s *Server) reviewRemoval(r *web.Request, stream *shard.Stream) error {
	return review(r, s.config.Health, func(ctx context.Context, t *impact.Tally) error {
		t.Identify(stream.ID, stream.Incarnation())
		return t.AddRemoval(ctx, stream)
	})
}

// reviewContainerRemoval reviews the deletion of the namespace in the path, or of the tenant if the path has none.
func (s *Server) reviewContainerRemoval(r *web.Request) error {
	return review(r, s.config.Health, func(ctx context.Context, t *impact.Tally) error {
		c, namespace := s.config.Catalog, r.PathValue("namespace")
		tenant, err := c.Tenant(r.PathValue("tenant"))
		var found catalog.Namespace
		if err == nil && namespace != "" {
			found, err = c.Namespace(tenant.Name, namespace)
		}
		if err != nil {
			return err
		}
		t.Identify(tenant.Revision, found.Revision)
		streams := slices.AppendSeq(slices.Collect(c.Streams.Each), c.Caches.Each)
		return t.AddRemoval(ctx, slices.DeleteFunc(streams, func(s *shard.Stream) bool {
			return s.Config.Tenant != tenant.Name || namespace != "" && s.Config.Namespace != namespace
		})...)
	})
}

// reviewPatch reviews a change of a stream's settings.
func (s *Server) reviewPatch(r *web.Request, patch catalog.Patch) error {
	return review(r, s.config.Health, func(ctx context.Context, t *impact.Tally) error {
		c, stream := s.config.Catalog, patch.Target
		var next model.Settings
		check := patch
		check.ValidateOnly = true
		check.Update = func(settings *model.Settings) error {
			err := patch.Update(settings)
			next = *settings
			return err
		}
		_, err := c.Streams.Patch(ctx, stream.Config.Tenant, stream.Config.Namespace, stream.Config.Name, check)
		if err != nil {
			return err
		}
		defaults := c.StreamDefaults().Retention
		from, to := impact.CleanupOf(stream, stream.Settings(), defaults), impact.CleanupOf(stream, next, defaults)
		t.Identify(stream.ID, stream.Incarnation(), from, to)
		if stream.Shards()[0].IsRetentionPaused() {
			return nil // the end of the pause has its own review
		}
		return t.AddCleanup(ctx, stream, from, to)
	})
}
