package flx

import (
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/netio/wire"
	"felix/wal/record"
)

// A shardRouter selects the shard that a request is for, and detects clients that route by an
// outdated shard count. It belongs to the stream's reader goroutine.
type shardRouter struct {
	stream *clientStream

	widths      map[string]width // shard counts from publish_width messages, by scopeKey
	widthStream *shard.Stream    // the stream of the previous request
	width       width            // the entry of widths for widthStream
}

// maxWidths bounds the widths a stream remembers; beyond it they are forgotten, and keyed batches are routed by what
// the broker knows.
const maxWidths = 1024

type width struct {
	shards  uint32
	routing record.Routing
}

// A target is what a request says about the shard it is for.
type target struct {
	tenant, namespace, stream []byte
	key                       []byte
	hasKey                    bool // an empty key is a key
	shard                     uint32
	hasShard                  bool
	width                     width              // by which shard was chosen; zero when it is not known
	incarnation               record.Incarnation // that the client expects; zero accepts any
}

func targetOf(s wire.Scope, key []byte, hasKey bool, shard uint32, hasShard bool) target {
	return target{[]byte(s.TenantID), []byte(s.Namespace), []byte(s.Stream), key, hasKey, shard, hasShard, width{},
		s.Incarnation}
}

// checkIncarnation rejects a request whose offsets belong to another incarnation of s.
func checkIncarnation(s *shard.Stream, expected record.Incarnation) *refusal {
	if expected == 0 || expected == s.Incarnation() {
		return nil
	}
	r := refusef(wire.CodeInvalidRequest, "stream %s is incarnation %d, not %d: it was recreated, "+
		"restored or emptied by a restart; discard saved offsets and start again from the earliest "+
		"or latest record", s.Config.Name, s.Incarnation(), expected)
	r.reason = wire.ReasonIncarnationMismatch
	return r
}

func noShard(s *shard.Stream, shard uint32) *refusal {
	return refusef(wire.CodeInvalidRequest, "shard %d is out of range: stream %s has %d", shard, s.Config.Name,
		len(s.Shards))
}

// scopeKey joins a scope; names hold no NUL where they name something that exists.
func scopeKey[S ~string | ~[]byte](tenant, namespace, name S) string {
	return string(tenant) + "\x00" + string(namespace) + "\x00" + string(name)
}

// resolve is service.Session.Resolve with the error converted for the client.
func (sr *shardRouter) resolve(
	need *rbac.Requirement, of service.Subresource, tenant, namespace, name []byte,
) (*shard.Stream, *refusal) {
	found, err := sr.stream.session.Resolve(need, of, tenant, namespace, name)
	return found, refusalFor(err)
}

// requireLeader rejects a request that shards do not forward, unless this broker leads the shard.
func (sr *shardRouter) requireLeader(sh *shard.Shard) *refusal {
	return refusalFor(service.RequireLeader(sr.stream.conn.transport.Context(), sh))
}

// route picks the shard. An explicit shard beats the key; no key is shard 0.
func (sr *shardRouter) route(need *rbac.Requirement, of service.Subresource, to target) (*shard.Shard, *refusal) {
	s, refused := sr.resolve(need, of, to.tenant, to.namespace, to.stream)
	if refused == nil {
		refused = checkIncarnation(s, to.incarnation)
	}
	if refused != nil {
		return nil, refused
	}
	shards := uint32(len(s.Shards))
	if s != sr.widthStream {
		sr.widthStream, sr.width = s, width{}
		if len(sr.widths) > 0 {
			sr.width = sr.widths[scopeKey(to.tenant, to.namespace, to.stream)]
		}
	}
	w := sr.width
	if to.hasShard {
		w = to.width
	}
	stale := w.shards != 0 && (w.shards != shards || w.routing != s.Config.Routing)
	switch {
	case len(to.key) > shard.MaxKeyBytes:
		return nil, refusef(wire.CodeInvalidRequest, "the key has %d bytes; give at most %d", len(to.key),
			shard.MaxKeyBytes)
	case stale && (to.hasShard || to.hasKey):
		return nil, refusef(wire.CodeStaleWidth,
			"stream %s has %d shards (%s), the client routed by %d (%s); ask the width again",
			to.stream, shards, s.Config.Routing, w.shards, w.routing)
	case to.hasShard && to.shard >= shards:
		return nil, noShard(s, to.shard)
	case to.hasShard:
		return s.Shards[to.shard], nil
	case !to.hasKey:
		return s.Shards[0], nil
	}
	return s.ShardFor(to.key, true), nil
}

// setWidth remembers the width that the client routes the keyed batches of this stream by. It is not answered.
func (sr *shardRouter) setWidth(m *wire.PublishWidth) {
	if m.TenantID != sr.stream.session.Tenant || len(m.Namespace) > wire.MaxNameBytes || len(m.Stream) > wire.MaxNameBytes {
		return // no batch of this stream reaches such a name
	}
	if sr.widths == nil || len(sr.widths) >= maxWidths {
		sr.widths = make(map[string]width)
	}
	sr.widths[scopeKey(m.TenantID, m.Namespace, m.Stream)] = width{m.Shards, m.Routing}
	sr.widthStream = nil // the next request looks its width up again
}
