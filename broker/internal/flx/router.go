package flx

import (
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/netio/wire"
	"felix/wal/record"
)

// A shardRouter selects the shard that a request is for, and detects clients that route by an
// outdated shard count. It belongs to the stream's reader goroutine.
type shardRouter struct {
	stream *clientStream

	layouts    map[string]shardLayout // from publish_width messages, by scopeKey
	lastStream *shard.Stream          // the stream of the previous request
	lastLayout shardLayout            // the entry of layouts for lastStream
}

// maxShardLayouts limits the layouts that a client stream remembers. At the limit all are
// forgotten, and keyed batches are routed without a check for a stale shard count.
const maxShardLayouts = 1024

// A shardLayout is the shard count and routing function that a client assumes for a stream. FLX1
// calls it the width.
type shardLayout struct {
	shardCount uint32
	routing    record.Routing
}

// A routeTarget holds the fields of a request that select its shard.
type routeTarget struct {
	tenant, namespace, stream []byte
	key                       []byte
	hasKey                    bool // distinguishes an empty key from no key
	shard                     uint32
	hasShard                  bool
	layout                    shardLayout        // the layout by which the client chose shard; zero if unknown
	incarnation               record.Incarnation // expected by the client; zero accepts any
	// keepsEarlierLayout routes the key by the client's shard count if the stream has grown since.
	keepsEarlierLayout bool
}

func newRouteTarget(s wire.Scope, key []byte, hasKey bool, shard uint32, hasShard bool) routeTarget {
	return routeTarget{
		tenant: []byte(s.TenantID), namespace: []byte(s.Namespace), stream: []byte(s.Stream),
		key: key, hasKey: hasKey, shard: shard, hasShard: hasShard, incarnation: s.Incarnation,
	}
}

// checkIncarnation rejects a request whose offsets belong to another incarnation of s.
func checkIncarnation(s *shard.Stream, expected record.Incarnation) *rejection {
	if expected == 0 || expected == s.Incarnation() {
		return nil
	}
	r := rejectf(wire.CodeInvalidRequest, "stream %s is incarnation %d, not %d: it was recreated, "+
		"restored or emptied by a restart; discard saved offsets and start again from the earliest "+
		"or latest record", s.Config.Name, s.Incarnation(), expected)
	r.reason = wire.ReasonIncarnationMismatch
	return r
}

func shardOutOfRangeRejection(s *shard.Stream, shard uint32) *rejection {
	return rejectf(wire.CodeInvalidRequest, "shard %d is out of range: stream %s has %d shards", shard, s.Config.Name,
		len(s.Shards()))
}

// scopeKey joins three names into a map key. The separator is NUL, which valid names cannot
// contain.
func scopeKey[S ~string | ~[]byte](tenant, namespace, name S) string {
	return string(tenant) + "\x00" + string(namespace) + "\x00" + string(name)
}

// resolve looks up a stream or cache by name and checks that the session has the required
// permission. If the broker auto-creates, a publish or a service registration creates a missing
// stream. Every request creates a missing cache, because applications read a cache before they fill it.
func (sr *shardRouter) resolve(
	need *rbac.Requirement, subresource service.Subresource, tenant, namespace, name []byte,
) (*shard.Stream, *rejection) {
	publishes := need.Actions&rbac.StreamPublish != 0 && !need.AnyActionSuffices
	if !publishes && need.ObjectKind != "cache" {
		return sr.resolveExisting(need, subresource, tenant, namespace, name)
	}
	found, err := sr.stream.session.Resolve(need, subresource, tenant, namespace, name)
	return found, rejectionFor(err)
}

// resolveExisting is like resolve for a request that must not create a stream.
func (sr *shardRouter) resolveExisting(
	need *rbac.Requirement, subresource service.Subresource, tenant, namespace, name []byte,
) (*shard.Stream, *rejection) {
	found, _, err := sr.stream.session.ResolveExisting(need, subresource, tenant, namespace, name)
	return found, rejectionFor(err)
}

// requireLeader returns a rejection unless this broker leads the shard. It is used for requests
// that cannot be forwarded to the leader. It waits for the end of a move, so the caller must continue
// with the returned shard, which is never nil.
func (sr *shardRouter) requireLeader(sh *shard.Shard) (*shard.Shard, *rejection) {
	conn := sr.stream.conn
	err := conn.server.service.RequireLeader(conn.transport.Context(), sh)
	return sh.Current(), rejectionFor(err)
}

// route authorizes a request and returns its shard. An explicit shard takes precedence over the
// key, and a request with neither goes to shard 0.
func (sr *shardRouter) route(
	need *rbac.Requirement, subresource service.Subresource, to routeTarget,
) (*shard.Shard, *rejection) {
	s, rejected := sr.resolve(need, subresource, to.tenant, to.namespace, to.stream)
	if rejected != nil {
		return nil, rejected
	}
	if err := sr.stream.session.AwaitShards(s, sr.assumedShards(s, &to)); err != nil {
		return nil, rejectionFor(err)
	}
	return sr.selectShard(s, &to)
}

// layoutOf returns the layout by which the client has routed a request, or zero if it is unknown.
func (sr *shardRouter) layoutOf(s *shard.Stream, to *routeTarget) shardLayout {
	if to.hasShard {
		return to.layout
	}
	if s != sr.lastStream {
		sr.lastStream, sr.lastLayout = s, shardLayout{}
		if len(sr.layouts) > 0 {
			sr.lastLayout = sr.layouts[scopeKey(to.tenant, to.namespace, to.stream)]
		}
	}
	return sr.lastLayout
}

// assumedShards returns the number of shards that s has at least, according to a request.
func (sr *shardRouter) assumedShards(s *shard.Stream, to *routeTarget) uint32 {
	switch {
	case to.hasShard:
		return max(to.layout.shardCount, to.shard+1)
	case to.hasKey:
		return sr.layoutOf(s, to).shardCount
	}
	return 1
}

// selectShard is the part of route that follows the lookup of the stream s. It never blocks.
func (sr *shardRouter) selectShard(s *shard.Stream, to *routeTarget) (*shard.Shard, *rejection) {
	if rejected := checkIncarnation(s, to.incarnation); rejected != nil {
		return nil, rejected
	}
	all := s.Shards()
	shards := uint32(len(all))
	w := sr.layoutOf(s, to)
	stale := w.shardCount != 0 && (w.shardCount != shards || w.routing != s.Config.Routing)
	routedShards := shards
	if stale && (to.hasShard || to.keepsEarlierLayout) &&
		w.routing == s.Config.Routing && w.shardCount >= s.InitialShardCount() && w.shardCount < shards {
		// The stream has grown, and all shards of the earlier layout still exist.
		stale, routedShards = false, w.shardCount
	}
	switch {
	case stale && (to.hasShard || to.hasKey):
		return nil, rejectf(wire.CodeStaleWidth,
			"stream %s has %d shards (%s), but the client routed by %d (%s); refresh the shard count",
			to.stream, shards, s.Config.Routing, w.shardCount, w.routing)
	case to.hasShard && to.shard >= shards:
		return nil, shardOutOfRangeRejection(s, to.shard)
	case to.hasShard:
		return all[to.shard], nil
	}
	return all[record.ShardOf(s.Config.Routing, to.key, to.hasKey, routedShards)], nil
}

// setShardLayout handles a publish_width message, which declares the layout by which the client
// routes keyed batches. The message has no response.
func (sr *shardRouter) setShardLayout(m *wire.PublishWidth) {
	if m.TenantID != sr.stream.session.Tenant || len(m.Namespace) > wire.MaxNameBytes ||
		len(m.Stream) > wire.MaxStreamNameBytes {
		return // no valid publish can use this name
	}
	if sr.layouts == nil || len(sr.layouts) >= maxShardLayouts {
		sr.layouts = make(map[string]shardLayout)
	}
	sr.layouts[scopeKey(m.TenantID, m.Namespace, m.Stream)] = shardLayout{m.Shards, m.Routing}
	sr.lastStream = nil // invalidates lastLayout
}
