package admin

import (
	"context"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/rest"
)

// toStreamRequest returns the settings that a cache has in common with a stream, so that the same
// code can validate both.
func toStreamRequest(b *api.CacheRequest) *api.StreamRequest {
	return &api.StreamRequest{Stream: b.Cache, Shards: b.Shards, ReplicationFactor: b.ReplicationFactor,
		Consistency: b.Consistency, Durable: b.Durable, FsyncMode: b.FsyncMode}
}

func (s *Server) listCaches(r *web.Request, _ rest.None) (api.List[api.Cache], error) {
	return listWithStats(r, s.config.Catalog.Caches.List, s.cacheWithStatsJSON)
}

func (s *Server) createCache(r *web.Request, body api.CacheRequest) (api.Cache, error) {
	config, err := parseStreamConfig(toStreamRequest(&body))
	if err != nil {
		return api.Cache{}, web.Invalidf("%v", err)
	}
	if err := s.config.Node.CheckReplicationFactor(body.ReplicationFactor); err != nil {
		return api.Cache{}, err
	}
	config.Tenant, config.Namespace = r.PathValue("tenant"), r.PathValue("namespace")
	config.Kind = model.KindCache
	if body.DisplayName != nil {
		config.DisplayName = *body.DisplayName
	}
	cache, created, err := s.config.Catalog.CreateStream(r.Context(), config)
	if err != nil {
		return api.Cache{}, err
	}
	r.SetCreated(created)
	return s.cacheJSON(cache), nil
}

func (s *Server) getCache(r *web.Request, _ rest.None) (api.Cache, error) {
	cache, err := r.FindCache()
	if err != nil {
		return api.Cache{}, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), storageStatsTimeout)
	defer cancel()
	return s.cacheWithStatsJSON(ctx, cache), nil
}

func (s *Server) patchCache(r *web.Request, body api.CacheRequest) (api.Cache, error) {
	if err := s.config.Node.CheckReplicationFactor(body.ReplicationFactor); err != nil {
		return api.Cache{}, err
	}
	cache, err := r.FindCache()
	if err != nil {
		return api.Cache{}, err
	}
	patch, err := parseStreamPatch(toStreamRequest(&body), cache)
	if err != nil {
		return api.Cache{}, err
	}
	if update := patch.Update; body.DisplayName != nil {
		patch.Update = func(settings *model.Settings) error {
			settings.DisplayName = *body.DisplayName
			return update(settings)
		}
	}
	c := &cache.Config
	cache, err = s.config.Catalog.Caches.Patch(r.Context(), c.Tenant, c.Namespace, c.Name, patch)
	if err != nil {
		return api.Cache{}, err
	}
	return s.cacheJSON(cache), nil
}

func (s *Server) deleteCache(r *web.Request, body api.CacheDeletion) (rest.None, error) {
	tenant, namespace, name := r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("cache")
	if body.Cache != name && !isPublishedCLI(r) {
		return nil, web.Invalidf(`nothing was deleted; to delete the cache with all its keys, send the body `+
			`{"cache": %.100q}; to delete a key such as "..", use the query parameter key`, name)
	}
	cache, err := r.FindCache()
	if err == nil {
		err = s.reviewRemoval(r, cache)
	}
	if err != nil {
		return nil, err
	}
	return nil, s.config.Catalog.Caches.Delete(r.Context(), tenant, namespace, name)
}

// cacheWithStatsJSON describes a cache, including its entry counts if they can be collected
// before ctx ends.
func (s *Server) cacheWithStatsJSON(ctx context.Context, stream *shard.Stream) api.Cache {
	response := s.cacheJSON(stream)
	if c, err := cache.CountsOffCore(ctx, stream); err == nil {
		response.Contents = &api.CacheContents{Values: c.Values, Counters: c.Counters, Bytes: c.Bytes}
	}
	return response
}

func (s *Server) cacheJSON(cache *shard.Stream) api.Cache {
	c := s.streamJSON(cache)
	return api.Cache{Cache: c.Stream, DisplayName: cache.Settings().DisplayName, Shards: c.Shards,
		ReplicationFactor: c.ReplicationFactor, Consistency: c.Consistency, Durable: c.Durable, FsyncMode: c.FsyncMode}
}
