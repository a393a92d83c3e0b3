package flx

import (
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/netio/wire"
)

// A metadataHandler serves requests that create, delete or describe streams, shards and
// subscriptions. It runs on the stream's reader goroutine.
type metadataHandler struct {
	stream *clientStream
}

// createStream serves a stream_create request.
func (h *metadataHandler) createStream(m *wire.StreamCreate) error {
	st := h.stream
	return st.outbox.replyStatus(st.session.CreateStream(&st.request.requiredPermissions, model.StreamConfig{
		Tenant: m.TenantID, Namespace: m.Namespace, Name: m.Stream, Shards: m.Shards, Durable: !m.InMemory,
		LogAppendTime: m.LogAppendTime, Compression: model.Compression(m.Compression),
		// A value above the range of int64 becomes negative here, and the catalog rejects it.
		Retention:   model.Retention{MaxAge: time.Duration(m.MaxAgeNanos), MaxSizeBytes: int64(m.MaxBytes)},
		DedupWindow: time.Duration(m.DedupWindowNanos),
		Compaction:  compactionOf(m),
		Tiering: model.Tiering{
			IsEnabled: m.Tiered, LocalMaxAge: time.Duration(m.LocalMaxAgeNanos), LocalMaxBytes: int64(m.LocalMaxBytes),
		},
	}))
}

// compactionOf returns the compaction settings of a stream_create request. The catalog validates them.
func compactionOf(m *wire.StreamCreate) model.Compaction {
	c := model.Compaction{
		MinLag: time.Duration(m.MinCompactionLagNanos),
		MaxLag: time.Duration(m.MaxCompactionLagNanos),
		// An overflow would be valid here, and would mean no time.
		DeleteRetention: time.Duration(min(m.DeleteRetentionNanos, math.MaxInt64)),
	}
	switch {
	case m.Compact && (m.MaxAgeNanos != 0 || m.MaxBytes != 0):
		c.Policy = model.CleanupCompactDelete
	case m.Compact:
		c.Policy = model.CleanupCompact
	}
	return c
}

// growStream serves a stream_grow request.
func (h *metadataHandler) growStream(m *wire.StreamGrow) error {
	st := h.stream
	return st.outbox.replyStatus(
		st.session.GrowStream(&st.request.requiredPermissions, m.TenantID, m.Namespace, m.Stream, m.Shards))
}

// deleteStream serves a stream_delete request.
func (h *metadataHandler) deleteStream(m *wire.StreamDelete) error {
	st := h.stream
	return st.outbox.replyStatus(st.session.DeleteStream(&st.request.requiredPermissions, m.TenantID, m.Namespace, m.Stream))
}

func (h *metadataHandler) handleStreamShards(m *wire.StreamShards) error {
	st := h.stream
	view := &wire.StreamShardsView{RequestID: m.RequestID}
	tenant, namespace, name := []byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream)
	mayPublish := st.session.Allows(publishRequirement, rbac.ObjectAt(tenant, namespace, name))
	var s *shard.Stream
	var futureShards uint32
	var err error
	if m.Create && mayPublish {
		s, err = st.session.Resolve(&publishRequirement, nil, tenant, namespace, name)
	} else {
		s, futureShards, err = st.session.ResolveExisting(&st.request.requiredPermissions, nil, tenant, namespace, name)
	}
	if err == nil {
		err = st.session.AwaitShards(s, m.KnownShards)
	}
	rejected := rejectionFor(err)
	switch {
	case rejected == nil:
		view.Shards, view.Routing = uint32(len(s.Shards())), s.Config.Routing
		if st.features.Has(wire.FeatureDeduplication) {
			view.IDShards = s.InitialShardCount()
		}
		if st.features.Has(wire.FeatureExtendedResponses) {
			view.MaxRecordBytes = uint32(st.session.MaxRecordBytes(s))
			view.RequiresKeys = s.Compaction().IsEnabled()
		}
	case rejected.isAccessDenied():
		return st.outbox.reject(rejected.code, rejected.message)
	case st.features.Has(wire.FeatureExtendedResponses):
		view.Rejection = *st.toWireError(rejected)
	case mayPublish:
		// The published clients request the shard count before their first publish and cannot set
		// Create. They get the count that the publish will create the stream with.
		view.Shards = futureShards
	}
	return st.outbox.reply(view) // 0 shards means that the stream was not found
}

func (h *metadataHandler) handleCacheShards(m *wire.CacheShards) error {
	st := h.stream
	view := &wire.CacheShardsView{RequestID: m.RequestID}
	tenant, namespace, name := []byte(m.TenantID), []byte(m.Namespace), []byte(m.Cache)
	var s *shard.Stream
	var futureShards uint32
	var err error
	if m.NoCreate && st.features.Has(wire.FeatureExtendedResponses) {
		s, futureShards, err = st.session.ResolveExisting(&st.request.requiredPermissions, nil, tenant, namespace, name)
	} else {
		s, err = st.session.Resolve(&st.request.requiredPermissions, nil, tenant, namespace, name)
	}
	view.Creatable = futureShards > 0
	rejected := rejectionFor(err)
	switch {
	case rejected == nil:
		view.Shards = uint32(len(s.Shards()))
	case rejected.isAccessDenied():
		return st.outbox.reject(rejected.code, rejected.message)
	case rejected.code != wire.CodeNotFound && st.features.Has(wire.FeatureExtendedResponses):
		view.Rejection = *st.toWireError(rejected)
	case rejected.code == wire.CodeLimitExceeded, rejected.code == wire.CodeOverloaded:
		return st.outbox.rejectWith(rejected) // The published clients would report 0 shards as an unknown cache.
	}
	return st.outbox.reply(view)
}

// handleShardOwners serves a shard_owners request. A standalone broker presents each core as a broker, so
// that cluster-aware clients connect to the port of the core that owns the shard. In a cluster, the
// owner is on the node that leads the shard's lane.
func (h *metadataHandler) handleShardOwners(m *wire.ShardOwners) error {
	st := h.stream
	view := &wire.ShardOwnersView{RequestID: m.RequestID}
	need := requestRequirements[wire.TypeStreamShards]
	if m.Kind == wire.ShardKindCache {
		need = requestRequirements[wire.TypeCacheShards]
	}
	s, rejected := st.router.resolve(&need, nil, []byte(m.TenantID), []byte(m.Namespace), []byte(m.Name))
	switch {
	case rejected == nil:
		shards := s.Shards()
		view.Owners = make([]wire.ShardOwner, len(shards))
		for i, shard := range shards {
			view.Owners[i] = st.conn.server.ownerOf(shard)
		}
	case rejected.isAccessDenied():
		return st.outbox.reject(rejected.code, rejected.message)
	case rejected.code == wire.CodeLimitExceeded, rejected.code == wire.CodeOverloaded:
		return st.outbox.rejectWith(rejected) // An empty list would mean that the name is unknown.
	}
	return st.outbox.reply(view)
}
