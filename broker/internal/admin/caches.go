package admin

import (
	"context"
	"net/http"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
)

// toStreamRequest returns the settings that a cache has in common with a stream, so that the same
// code can validate both.
func toStreamRequest(b *api.CacheRequest) *api.StreamRequest {
	return &api.StreamRequest{Stream: b.Cache, Shards: b.Shards, ReplicationFactor: b.ReplicationFactor,
		Consistency: b.Consistency, Durable: b.Durable, FsyncMode: b.FsyncMode}
}

func (s *Server) listCaches(w http.ResponseWriter, r *http.Request) {
	writeListWithStats(w, r, s.config.Catalog.Caches.List, s.cacheWithStatsJSON)
}

func (s *Server) createCache(w http.ResponseWriter, r *http.Request) {
	var body api.CacheRequest
	if !readBody(w, r, &body) {
		return
	}
	config, err := parseStreamConfig(toStreamRequest(&body))
	if err != nil {
		writeInvalid(w, "%v", err)
		return
	}
	if err := s.checkReplicationFactor(body.ReplicationFactor); err != nil {
		writeFailure(w, err)
		return
	}
	config.Tenant, config.Namespace = r.PathValue("tenant"), r.PathValue("namespace")
	config.Kind = model.KindCache
	if body.DisplayName != nil {
		config.DisplayName = *body.DisplayName
	}
	cache, created, err := s.config.Catalog.CreateStream(r.Context(), config)
	if err != nil {
		writeFailure(w, err)
		return
	}
	writeCreated(w, created, s.cacheJSON(cache), nil)
}

func (s *Server) getCache(w http.ResponseWriter, r *http.Request) {
	cache, err := s.findCache(r)
	if err != nil {
		writeFailure(w, err)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), storageStatsTimeout)
	defer cancel()
	writeJSON(w, http.StatusOK, s.cacheWithStatsJSON(ctx, cache))
}

func (s *Server) findCache(r *http.Request) (*shard.Stream, error) {
	return s.config.Catalog.Caches.Get(r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("cache"))
}

func (s *Server) patchCache(w http.ResponseWriter, r *http.Request) {
	var body api.CacheRequest
	if !readBody(w, r, &body) {
		return
	}
	if err := s.checkReplicationFactor(body.ReplicationFactor); err != nil {
		writeFailure(w, err)
		return
	}
	cache, err := s.findCache(r)
	if err != nil {
		writeFailure(w, err)
		return
	}
	patch, err := parseStreamPatch(toStreamRequest(&body), cache)
	if err == nil {
		patch.DisplayName = body.DisplayName
		c := &cache.Config
		cache, err = s.config.Catalog.Caches.Patch(r.Context(), c.Tenant, c.Namespace, c.Name, patch)
	}
	if err != nil {
		writeFailure(w, err)
		return
	}
	writeJSON(w, http.StatusOK, s.cacheJSON(cache))
}

func (s *Server) deleteCache(w http.ResponseWriter, r *http.Request) {
	tenant, namespace, name := r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("cache")
	var body api.CacheDeletion
	if r.ContentLength != 0 && !readBody(w, r, &body) {
		return
	}
	if body.Cache != name && !isPublishedCLI(r) {
		writeInvalid(w, `nothing was deleted; to delete the cache with all its keys, send the body {"cache": %.100q}; `+
			`to delete a key such as "..", use the query parameter key`, name)
		return
	}
	cache, err := s.findCache(r)
	if err != nil {
		writeFailure(w, err)
	} else if s.reviewRemoval(w, r, cache) {
		writeNoContent(w, s.config.Catalog.Caches.Delete(r.Context(), tenant, namespace, name))
	}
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
