package admin

import (
	"context"
	"errors"
	"net/http"
	"slices"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
)

// This file serves the query parameters dry_run and confirm of the requests that delete or skip data. Package impact
// has the design.

// impactParameters documents those parameters. An operation that has them can respond with an api.Impact.
var impactParameters = []parameter{
	{"dry_run", "boolean", "If true, changes nothing and responds with status 202 and the losses."},
	{"confirm", "string", "A token from the dry run. The request fails with ~conflict~ if it would lose more."},
}

// streamImpactParameters are the parameters of a destructive request for one stream.
var streamImpactParameters = append([]parameter{incarnationParameter}, impactParameters...)

func (o *operation) hasImpact() bool { return slices.Contains(o.query, impactParameters[1]) }

// review calls count if the request is a dry run or has a confirmation. It reports whether the request may be executed.
// Otherwise it has written the response.
func review(w http.ResponseWriter, r *http.Request, h Health, count func(context.Context, *impact.Tally) error) bool {
	isDryRun, err := parseBoolParam(r, "dry_run")
	if err != nil {
		writeFailure(w, err)
		return false
	}
	query := r.URL.Query()
	if !isDryRun && !query.Has("confirm") {
		return true
	}
	audit := w.(*auditWriter)
	audit.isRead, audit.wasOnlyReviewed = true, true
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	tally := impact.NewTally(h.KafkaGroups)
	tally.Identify(r.Method, r.URL.Path)
	if name := r.PathValue("stream"); name != "" {
		stream := rbac.ObjectAt(r.PathValue("tenant"), r.PathValue("namespace"), name)
		tally.NamesConsumers = callerOf(r).grants.AllowedActions(stream)&(rbac.GroupConsume|rbac.GroupManage) != 0
	}
	if err := count(ctx, tally); err != nil {
		writeFailure(w, err)
		return false
	}
	if isDryRun {
		writeJSON(w, http.StatusAccepted, tally.Impact())
		return false
	}
	switch err := tally.Check(query.Get("confirm")); {
	case err == nil:
		audit.isRead, audit.wasOnlyReviewed = false, false
		return true
	case errors.Is(err, impact.ErrMalformed):
		writeInvalid(w, "%v", err)
	case errors.Is(err, impact.ErrGrown):
		writeErrorBody(w, http.StatusConflict,
			api.Error{Code: api.CodeConflict, Reason: api.ReasonImpactGrown, Message: err.Error()})
	default:
		writeError(w, http.StatusConflict, api.CodeConflict, err.Error())
	}
	return false
}

// isReviewed reports whether review may call its function count.
func isReviewed(r *http.Request) bool {
	query := r.URL.Query()
	return query.Has("dry_run") || query.Has("confirm")
}

// review is the function review for a request about a group or a named subscription.
func (c *groupHandler) review(count func(context.Context, *impact.Tally) error) bool {
	return review(c.w, c.r, c.health, func(ctx context.Context, t *impact.Tally) error {
		t.Identify(c.stream.ID, c.stream.Incarnation())
		return count(ctx, t)
	})
}

// reviewRemoval reviews the deletion of a stream or a cache.
func (s *Server) reviewRemoval(w http.ResponseWriter, r *http.Request, stream *shard.Stream) bool {
	return review(w, r, s.config.Health, func(ctx context.Context, t *impact.Tally) error {
		t.Identify(stream.ID, stream.Incarnation())
		return t.AddRemoval(ctx, stream)
	})
}

// reviewContainerRemoval reviews the deletion of the namespace in the path, or of the tenant if the path has none.
func (s *Server) reviewContainerRemoval(w http.ResponseWriter, r *http.Request) bool {
	return review(w, r, s.config.Health, func(ctx context.Context, t *impact.Tally) error {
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
func (s *Server) reviewPatch(w http.ResponseWriter, r *http.Request, patch catalog.Patch) bool {
	return review(w, r, s.config.Health, func(ctx context.Context, t *impact.Tally) error {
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
