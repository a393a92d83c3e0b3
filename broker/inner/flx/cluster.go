package flx

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net"
	"strconv"

	"felix/broker/inner/cluster"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/fanout"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file is what clients are told where another broker serves a shard. Publishes and requests to caches need nothing
// of it but the owner in their answer: the shard forwards them.

// A Cluster is the other brokers as clients know them. Its methods may be called on a loop.
type Cluster interface {
	// Brokers returns the brokers that clients should dial, this one first.
	Brokers() []cluster.Endpoint
	// Broker returns the broker that serves a route, or the zero value if there is none or it is unresponsive.
	Broker(shard.Route) cluster.Endpoint
}

// Enter switches the server to cluster mode.
func (s *Server) Enter(c Cluster) { s.cluster.Store(&c) }

// Addrs returns where clients reach this broker: the shared port, then those of the listening cores. host is for a
// broker that has not been told its own.
func (s *Server) Addrs(host string) []string {
	if !s.listener.Addr().Addr().IsUnspecified() {
		host = s.listener.Addr().Addr().String()
	}
	host, port := cmp.Or(s.config.Advertise, host), strconv.Itoa(int(s.listener.Addr().Port()))
	if h, p, err := net.SplitHostPort(host); err == nil {
		host, port = h, p
	}
	addrs := []string{net.JoinHostPort(host, port)}
	for _, own := range s.listener.Ports() {
		addrs = append(addrs, net.JoinHostPort(host, strconv.Itoa(int(own))))
	}
	return addrs
}

func (s *Server) topology() []wire.Broker {
	if c := s.cluster.Load(); c != nil {
		var brokers []wire.Broker
		for _, endpoint := range (*c).Brokers() {
			brokers = append(brokers, wire.Broker(endpoint))
		}
		return brokers
	}
	return s.brokers
}

// Generation orders the owners that a shard, and those of its name before it, have had: by the revision that has
// created the stream, then by the term. Clients ignore an older one.
func Generation(shard *shard.Shard, term uint64) uint64 { return shard.Stream().ID<<24 + term }

// leaderOf returns who serves a shard in a cluster, without a NodeID while nobody does; ok is false outside one.
func (s *Server) leaderOf(shard *shard.Shard) (owner wire.Owner, ok bool) {
	route, ok := shard.Route()
	c := s.cluster.Load()
	if !ok || c == nil {
		return owner, false
	}
	b := (*c).Broker(route)
	return wire.Owner{NodeID: b.NodeID, Addr: b.Addr, Generation: Generation(shard, uint64(route.Term))}, true
}

// forwardedTo is leaderOf for the answers of a loop, which come many at a time.
func (in *ingress) forwardedTo(sh *shard.Shard) wire.Owner {
	route, _ := sh.Route()
	owner := in.owners[route]
	if owner.NodeID == "" {
		if owner, _ = in.server.leaderOf(sh); len(in.owners) > maxOwners || in.owners == nil {
			in.owners = make(map[shard.Route]wire.Owner)
		}
		in.owners[route] = owner
	}
	owner.Generation = Generation(sh, uint64(route.Term))
	return owner
}

// maxOwners bounds the shard owners that a loop caches.
const maxOwners = 1024

// here refuses what is not forwarded, unless this broker serves the shard. It waits while nobody does.
func (st *stream) here(sh *shard.Shard) *refusal {
	if sh.ServedLocally() {
		return nil
	}
	switch node, err := sh.AwaitLeaderOffCore(st.conn.transport.Context()); {
	case err != nil:
		return logRefusal(shard.NoLeader, sh)
	case node != 0:
		return logRefusal(shard.NotLeader, sh)
	}
	return nil
}

// leaderRefusal is logRefusal for the outcomes of a cluster; nil for others.
func leaderRefusal(o shard.Outcome, s *shard.Shard) *refusal {
	name := s.Stream().ShardName(s.Index())
	switch o {
	case shard.NotLeader:
		return &refusal{code: wire.CodeNotLeader, message: "another broker serves " + name, moved: s}
	case shard.NoLeader:
		return &refusal{
			code: wire.CodeShardUnavailable, reason: wire.ReasonOwnerUnavailable, retryAfterMillis: 100,
			message: fmt.Sprintf("%s: %v", name, shard.ErrNoLeader),
		}
	case shard.LeaderLost:
		return refusef(wire.CodeLeadershipLost, "the broker that served %s has gone, or lost its majority, meanwhile", name)
	case shard.Forbidden:
		return refusef(wire.CodeForbidden, "the broker that serves %s does not allow this any more", name)
	}
	return nil
}

// refusalMessage is the answer that refuses a request with an id: a redirect where the client
// follows one, else an error.
func (st *stream) refusalMessage(r *refusal, id uint64) wire.Message {
	shared := st.features.Has(wire.FeatureSharedStream)
	if r.moved != nil {
		if owner, _ := st.conn.server.leaderOf(r.moved); owner.NodeID != "" {
			if st.features.Has(wire.FeatureRedirect) && !shared {
				return (*wire.NotLeader)(&owner)
			}
			r = refusef(r.code, "%s: %s at %s", r.message, owner.NodeID, owner.Addr)
		}
	}
	e := st.errorFor(r)
	e.RequestID, e.HasRequestID = id, id > 0 && shared
	return e
}

// finishMoved ends the events of a shard that another broker serves now.
func (sub *subscription) finishMoved() {
	_, _ = sub.shard.AwaitLeaderOffCore(sub.events.Context()) // else the client asks
	if !sub.client.features.Has(wire.FeatureShardMoved) {
		sub.close(sub.client.errorFor(logRefusal(shard.NotLeader, sub.shard)))
		return
	}
	owner, _ := sub.conn.server.leaderOf(sub.shard)
	sub.close(&wire.ShardMoved{
		SubscriptionID: sub.ID, NodeID: owner.NodeID, Addr: owner.Addr, Generation: owner.Generation,
		ResumeFrom: sub.Stats().Next, HasResumeFrom: sub.watch == nil && sub.Policy == fanout.CatchUp,
	})
}

// keyedNeeds maps each replicate.KeyedOp to the request type whose rights it needs.
var keyedNeeds = [...]string{
	shard.GetValue: wire.TypeCacheGet, shard.PutValue: wire.TypeCachePut,
	shard.DeleteValue: wire.TypeCacheDelete,
	shard.GetCounter:  wire.TypeCounterGet, shard.AddCounter: wire.TypeCounterAdd,
}

// MayForwarded authorizes a request that another broker has forwarded; see replicate.Directory.
func (s *Server) MayForwarded(caller []byte, of *shard.Stream, r *shard.CacheRequest) bool {
	grants, err := s.config.Sessions.GrantsOf(caller)
	switch {
	case err != nil || grants.Tenant != of.Config.Tenant:
		return false
	case r == nil:
		return grants.Authorize(publishing, objectOf(of)) == nil
	case of.Config.Kind != shard.KindCache:
		return r.Op == shard.GetValue && grants.Authorize(requestRequirements[wire.TypeStateGet], objectOf(of)) == nil
	}
	return int(r.Op) < len(keyedNeeds) &&
		grants.Authorize(requestRequirements[keyedNeeds[r.Op]], objectOf(of).Key(string(r.Key))) == nil
}

// ShareUsage makes the quotas of tenants those of the whole cluster. exchange tells the other brokers a note and
// returns theirs. It follows MeasureUsage.
func (s *Server) ShareUsage(exchange func(note []byte) [][]byte) {
	a, mine := &s.accounts, map[string]*Usage{}
	a.mu.Lock()
	for name, t := range a.byName {
		if q := *t.bounds.Load(); q != (rbac.Quota{}) {
			mine[name] = new(t.usage())
		}
	}
	a.mu.Unlock()
	var note []byte
	if len(mine) > 0 {
		s.measure(mine)
		note, _ = json.Marshal(mine) // numbers by names
	}

	notes, others := exchange(note), map[string]Usage{}
	for _, note := range notes {
		var theirs map[string]Usage
		_ = json.Unmarshal(note, &theirs) // an empty one has none
		for name, u := range theirs {
			if others[name] = others[name].plus(u); mine[name] == nil {
				a.leave(a.enter(name)) // what it stores here is told from now on
			}
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for name, t := range a.byName {
		u := others[name]
		t.elsewhere.Store(&u)
		if q := t.quota.Load(); q != nil {
			q.Share(flow.Volume{Bytes: u.PublishBytes, Records: u.PublishRecords}, 1+len(notes))
		}
		if q := t.reads.Load(); q != nil {
			q.Share(flow.Volume{Bytes: u.DeliverBytes}, 1+len(notes))
		}
	}
}

// plus adds what a tenant uses of another broker. Streams and shards are the same on all.
func (u Usage) plus(o Usage) Usage {
	u.PublishBytes, u.PublishRecords = u.PublishBytes+o.PublishBytes, u.PublishRecords+o.PublishRecords
	u.Connections, u.Subscriptions = u.Connections+o.Connections, u.Subscriptions+o.Subscriptions
	u.DeliverBytes, u.StoredBytes = u.DeliverBytes+o.DeliverBytes, u.StoredBytes+o.StoredBytes
	return u
}

// others returns what the tenant used of the other brokers a second ago.
func (t *account) others() Usage { return *cmp.Or(t.elsewhere.Load(), new(Usage)) }
