package flx

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/health"
	"felix/broker/inner/auth"
	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/wire"
)

// This file decides who may do what. What each request needs is in rights.Requests, and one without a row is refused
// (stream.message). Every request that names a stream or a cache finds it here, and nothing else of the package asks
// the catalog for one, so that no request can forget the question: it is judged before the catalog is asked, so that a
// refusal is the same whether the thing exists, and before first use creates it.
//
// What goes on by itself is judged again when the epoch of its session has moved (Server.judge): streams,
// subscriptions, watches, polls, consumers and services.

// What is not looked up for each message, such as what binary frames need.
var (
	publishing = requestRequirements[wire.TypePublish]
	serving    = requestRequirements["serve"]
	reading    = requestRequirements[wire.TypeCacheGet] // for the answer to cache_delete
)

var errSessionEnded = &refusal{
	code: wire.CodeDraining, message: "what this stream authenticated with has ended; open another stream",
}

// grants returns what the stream's client may do now, and the epoch for which that holds. It may wait for a change of
// the catalog, and is not for loops.
func (st *stream) grants() (*rbac.Grants, uint64, *refusal) {
	grants, epoch, err := st.session.Load().Grants()
	switch {
	case err == nil:
		return grants, epoch, nil
	case errors.Is(err, auth.ErrSessionExpired):
		st.conn.renew()
		return nil, 0, errSessionEnded
	}
	return nil, 0, &refusal{code: wire.CodeRevoked, message: err.Error()}
}

// may refuses what the stream's client may not do.
func (st *stream) may(need *rbac.Requirement, on rbac.Object) *refusal {
	grants, _, refused := st.grants()
	if refused != nil {
		return refused
	}
	return st.audited(forbidden(grants.Authorize(*need, on)), need, on)
}

// could reports whether the stream's client may do something that it has not asked for.
func (st *stream) could(need rbac.Requirement, on rbac.Object) bool {
	grants, _, refused := st.grants()
	return refused == nil && grants.Authorize(need, on) == nil
}

// cause says who the stream's client is, as far as that is known.
func (st *stream) cause() catalog.Cause {
	return catalog.Cause{
		At: st.conn.server.config.Now().UTC(), Principal: st.principal, Of: st.tenant,
		From: st.conn.transport.RemoteAddr().String(),
	}
}

// audited adds a refusal, if there is one, to the audit trail and to those of its client. need is nil where no right
// would help.
func (st *stream) audited(r *refusal, need *rbac.Requirement, on rbac.Object) *refusal {
	if r == nil {
		return nil
	}
	st.audit(catalog.Event{Tenant: st.tenant, Action: r.code.String(), Reason: r.message})
	counted := health.Rejection{Tenant: st.tenant, Principal: st.principal, Reason: r.message}
	if need != nil {
		counted.Action, counted.Object = need.ActionAndObject(on)
		counted.Reason = fmt.Sprintf("%s lacks %s on %s", st.principal, counted.Action, counted.Object)
	}
	st.countRefusal(counted)
	return r
}

func (st *stream) audit(v catalog.Event) {
	v.Cause = st.cause()
	st.conn.server.catalog.NoteRepeated(v)
}

func forbidden(err error) *refusal {
	if err == nil {
		return nil
	}
	return &refusal{code: wire.CodeForbidden, message: err.Error()}
}

// isForeign refuses what belongs to another tenant than the stream authenticated for, whoever its client is.
func (st *stream) isForeign(tenant []byte) *refusal {
	if string(tenant) == st.tenant {
		return nil
	}
	return st.audited(refusef(wire.CodeForbidden, "tenant %q is not the one this stream authenticated for (%q)",
		brief(tenant), st.tenant), nil, "")
}

// renewAfter is how long a connection goes on after the first refusal for an identity that has ended: time for what is
// on its way to be answered, and less than clients go on trying.
const renewAfter = time.Second

// renew closes the connection after renewAfter, as a broker does that drains. Clients keep their streams for as long as
// these live, however often one refuses them. It is called by the readers of streams and by Server.judge.
func (c *conn) renew() {
	if c.renewing.Swap(true) {
		return
	}
	ctx, due := c.transport.Context(), make(chan struct{})
	err := c.loop.PostOffCore(core.Func(func(l *core.Loop) {
		l.Arm(new(core.Timer), renewAfter, func(*core.Loop) { close(due) })
	}))
	if err != nil {
		return // the broker ends
	}
	c.server.goroutines.Go(func() {
		select {
		case <-due:
			ctx, cancel := context.WithTimeout(ctx, c.server.limits.Load().AckWait) // a shard may wait for its disk for ever
			defer cancel()
			c.shutdown(ctx, c.server.config.DrainLinger)
		case <-ctx.Done():
		}
	})
}

// A scopeCache is the last stream or cache of the catalog that a client's stream has named, and what may be done with
// it, so that a run of publishes to one looks it up and is judged once.
type scopeCache struct {
	tenant, namespace, name []byte
	stream                  *shard.Stream
	caches                  bool        // the name is that of a cache
	rights                  rbac.Action // with all of it, as a cache or as a stream
	epoch                   uint64      // of the session, for which rights holds
	width                   width       // as the client has told it; shards 0 when it has not
}

// names returns where streams or caches are found.
func (s *Server) names(caches bool) *catalog.Catalog {
	if caches {
		return s.caches
	}
	return s.catalog
}

// A part is what of a stream or cache a request is about. Nil stands for all of it.
type part func(whole rbac.Object) rbac.Object

func groupOf(name string) part {
	return func(stream rbac.Object) rbac.Object { return stream + rbac.ObjectAt(name) }
}

// keysOf is one entry of a cache, or those whose keys begin with a prefix.
func keysOf(key string, isPrefix bool) part {
	return func(cache rbac.Object) rbac.Object {
		if isPrefix {
			return cache.KeyPrefix(key)
		}
		return cache.Key(key)
	}
}

// find returns the stream or cache that a request names, nil when there is none. What was allowed to the whole of it is
// not judged again before the session's epoch moves.
func (st *stream) find(need *rbac.Requirement, of part, tenant, namespace, name []byte) (*shard.Stream, *refusal) {
	s := &st.scope
	same := s.stream != nil && !s.stream.Deleted() && bytes.Equal(name, s.name) && bytes.Equal(namespace, s.namespace) &&
		bytes.Equal(tenant, s.tenant)
	if same && s.rights&need.Actions == need.Actions && s.epoch == st.session.Load().Epoch() {
		return s.stream, nil
	}
	caches := need.ObjectKind == "cache"
	same = same && s.caches == caches
	grants, epoch, refused := st.grants()
	if refused == nil {
		refused = st.isForeign(tenant)
	}
	if refused != nil {
		return nil, refused
	}
	whole := rbac.ObjectAt(tenant, namespace, name)
	on := whole
	if of != nil && whole != "" {
		on = of(whole)
	}
	if refused := forbidden(grants.Authorize(*need, on)); refused != nil {
		if whole == "" {
			return nil, invalid("nothing can have the name %s/%s", brief(namespace), brief(name))
		}
		return nil, st.audited(refused, need, on)
	}
	if !same {
		found := st.conn.server.names(caches).Resolve(tenant, namespace, name)
		if found == nil {
			return nil, nil
		}
		st.remember(caches, found, tenant, namespace, name)
	}
	s.rights, s.epoch = grants.Allowed(whole), epoch
	if caches {
		s.rights &= rbac.AllCacheActions
	} else {
		s.rights &^= rbac.AllCacheActions
	}
	return s.stream, nil
}

// resolve is find for requests upon which the catalog may create the stream or cache.
func (st *stream) resolve(need *rbac.Requirement, of part, tenant, namespace, name []byte) (*shard.Stream, *refusal) {
	found, refused := st.find(need, of, tenant, namespace, name)
	if found != nil || refused != nil {
		return found, refused
	}
	if need.AnyAction { // for whoever will use it, and not for those who only look
		uses := *need
		uses.Actions &^= rbac.NamespaceView
		if !st.could(uses, rbac.ObjectAt(tenant, namespace, name)) {
			return nil, notFound(need.ObjectKind, string(tenant), string(namespace), string(name))
		}
	}
	caches := need.ObjectKind == "cache"
	names := st.conn.server.names(caches)
	ctx := catalog.WithCause(st.conn.transport.Context(), st.cause())
	found, err := names.Ensure(ctx, string(tenant), string(namespace), string(name))
	if err != nil {
		return nil, refusalFor(err)
	}
	st.remember(caches, found, tenant, namespace, name)
	if known, refused := st.find(need, of, tenant, namespace, name); known != nil || refused != nil {
		return known, refused
	}
	return found, nil // deleted meanwhile
}

// inspected returns the stream or cache that a shard_inspect names, of any tenant; nil when there is none.
func (st *stream) inspected(m *wire.ShardInspect) (*shard.Stream, *refusal) {
	if refused := st.may(&st.need, rbac.Cluster); refused != nil {
		return nil, refused
	}
	names := st.conn.server.names(m.Kind == wire.ShardKindCache)
	return names.Resolve([]byte(m.TenantID), []byte(m.Namespace), []byte(m.Name)), nil
}

// change serves the requests that create and delete a stream.
func (st *stream) change(s wire.Scope, request wire.Message) error {
	refused := st.may(&st.need, rbac.ObjectAt(s.TenantID, s.Namespace, s.Stream))
	if refused == nil {
		refused = st.isForeign([]byte(s.TenantID))
	}
	ctx, streams := catalog.WithCause(st.conn.transport.Context(), st.cause()), st.conn.server.catalog
	if refused == nil && !streams.AutoCreates() {
		refused = refusef(wire.CodeForbidden,
			"clients may not create or delete streams here: auto_create is off; use the admin listener")
	}
	if refused != nil {
		return st.refuseFor(refused)
	}
	var err error
	if m, ok := request.(*wire.StreamCreate); ok {
		err = streams.CreateWhole(ctx, shard.StreamConfig{
			Tenant: s.TenantID, Namespace: s.Namespace, Name: s.Stream, Shards: m.Shards, Durable: !m.InMemory,
			// What is beyond an int64 is negative here, and refused.
			Retention: shard.Retention{MaxAge: time.Duration(m.MaxAgeNanos), MaxSizeBytes: int64(m.MaxBytes)},
		})
	} else {
		err = streams.DeleteStream(ctx, s.TenantID, s.Namespace, s.Stream)
	}
	if err != nil {
		return st.refuseFor(refusalFor(err))
	}
	return st.reply(&wire.OK{})
}

// remember notes what was found. What may be done with it is judged at the next request.
func (st *stream) remember(caches bool, found *shard.Stream, tenant, namespace, name []byte) {
	s := &st.scope
	s.tenant = append(s.tenant[:0], tenant...)
	s.namespace = append(s.namespace[:0], namespace...)
	s.name = append(s.name[:0], name...)
	s.stream, s.caches, s.epoch, s.width = found, caches, 0, width{}
	if len(st.widths) > 0 {
		s.width = st.widths[scopeKey(tenant, namespace, name)]
	}
}

// scopeKey joins a scope; names hold no NUL where they name something that exists.
func scopeKey[S ~string | ~[]byte](tenant, namespace, name S) string {
	return string(tenant) + "\x00" + string(namespace) + "\x00" + string(name)
}

// judgeInterval is how long something may go on that its client may do no more.
const judgeInterval = 500 * time.Millisecond

// judge ends what goes on by itself and is allowed no more.
func (s *Server) judge() {
	ticker := time.NewTicker(judgeInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-s.ctx.Done():
			return
		}
		for _, c := range s.connections() {
			for _, st := range c.unjudged() {
				st.judge()
			}
		}
		s.subscribers.list(func(sub *subscription) bool {
			sub.judge()
			return false
		})
	}
}

// unjudged returns the streams whose session's epoch has moved.
func (c *conn) unjudged() (list []*stream) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for st := range c.streams {
		if !st.authenticated.Load() {
			continue
		}
		epoch, r, g := st.session.Load().Epoch(), st.responder.Load(), st.consumer.Load()
		if st.judged != epoch || r != nil && r.judged != epoch || g != nil && g.judged != epoch {
			list = append(list, st)
		}
	}
	return list
}

// judge ends the stream when its session is revoked, and what it serves, consumes or polls without the right to.
func (st *stream) judge() {
	grants, epoch, refused := st.grants()
	if refused != nil {
		if refused != errSessionEnded {
			st.cut(refused)
		}
		return
	}
	st.judged = epoch
	if r := st.responder.Load(); r != nil {
		if why := st.lost(&r.judged, "serve", objectOf(r.shard.Stream())); why != nil {
			r.post(func(l *core.Loop) { r.leave(l, why) })
		}
	}
	if c := st.consumer.Load(); c != nil {
		if why := st.lost(&c.judged, wire.TypeGroupConsume, objectOf(c.shards[0].Stream(), c.group)); why != nil {
			_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) { c.fail(why) }))
		}
	}
	if st.calls.Load() > 0 {
		_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
			for a := range st.polls {
				if grants.Authorize(requestRequirements[wire.TypeGroupPoll], objectOf(a.shard.Stream(), a.Group)) != nil {
					a.end(l) // the next one is refused
				}
			}
		}))
	}
}

// judge ends the subscription when its client may not read any more what it brings.
func (sub *subscription) judge() {
	stop, st := sub.stop.Load(), sub.client
	if stop == nil || sub.judged == st.session.Load().Epoch() {
		return // or it is about to begin, and will be judged then
	}
	request, on := wire.TypeSubscribe, objectOf(sub.shard.Stream())
	if w := sub.watch; w != nil {
		request, on = wire.TypeCacheWatch, keysOf(w.Key, w.Prefix)(on)
	}
	if why := st.lost(&sub.judged, request, on); why != nil {
		(*stop)(why)
	}
}

// lost says why the client may not go on with what it once asked for; nil when it may, and judged is then the epoch for
// which it may. A session that has ended takes its connection along, and its client goes on elsewhere.
func (st *stream) lost(judged *uint64, request string, on rbac.Object) *refusal {
	grants, epoch, refused := st.grants()
	switch refused {
	case nil:
		*judged = epoch
		return forbidden(grants.Authorize(requestRequirements[request], on))
	case errSessionEnded:
		return nil
	}
	return refused
}

// objectOf names a stream or cache, or a group of the stream.
func objectOf(s *shard.Stream, group ...string) rbac.Object {
	c := &s.Config
	return rbac.ObjectAt(append([]string{c.Tenant, c.Namespace, c.Name}, group...)...)
}

// cut ends the stream, and tells its client why.
func (st *stream) cut(why *refusal) {
	if st.why.CompareAndSwap(nil, why) {
		st.drain()
	}
}

// letGo ends a use of the stream's session: its own, or that of a subscription, which may outlive it.
func (st *stream) letGo() {
	if st.uses.Add(-1) == 0 {
		st.conn.server.config.Sessions.Close(st.session.Load())
	}
}
