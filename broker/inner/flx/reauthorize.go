package flx

import (
	"context"
	"time"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/wire"
)

// Package service authorizes each request; requestRequirements lists the permissions that it needs.
// This file ends the operations that outlive their request once the client has lost the permission
// for them: streams, subscriptions, watches, polls, consumers and responders.

// What is not looked up for each message, such as what binary frames need.
var (
	publishing = requestRequirements[wire.TypePublish]
	serving    = requestRequirements["serve"]
	reading    = requestRequirements[wire.TypeCacheGet] // for the answer to cache_delete
)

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

// resolve is service.Session.Resolve with the error converted for the client.
func (st *stream) resolve(
	need *rbac.Requirement, of service.Subresource, tenant, namespace, name []byte,
) (*shard.Stream, *refusal) {
	found, err := st.session.Resolve(need, of, tenant, namespace, name)
	return found, refusalFor(err)
}

// createStream serves a stream_create request.
func (st *stream) createStream(m *wire.StreamCreate) error {
	return st.replyStatus(st.session.CreateStream(&st.need, shard.StreamConfig{
		Tenant: m.TenantID, Namespace: m.Namespace, Name: m.Stream, Shards: m.Shards, Durable: !m.InMemory,
		// A value above the range of int64 becomes negative here, and the catalog rejects it.
		Retention: shard.Retention{MaxAge: time.Duration(m.MaxAgeNanos), MaxSizeBytes: int64(m.MaxBytes)},
	}))
}

// deleteStream serves a stream_delete request.
func (st *stream) deleteStream(m *wire.StreamDelete) error {
	return st.replyStatus(st.session.DeleteStream(&st.need, m.TenantID, m.Namespace, m.Stream))
}

// replyStatus responds with ok if err is nil, and otherwise with the error.
func (st *stream) replyStatus(err error) error {
	if err != nil {
		return st.refuseFor(refusalFor(err))
	}
	return st.reply(&wire.OK{})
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
		epoch, r, g := st.session.Epoch(), st.responder.Load(), st.consumer.Load()
		if st.judged != epoch || r != nil && r.judged != epoch || g != nil && g.judged != epoch {
			list = append(list, st)
		}
	}
	return list
}

// judge ends the stream when its session is revoked, and what it serves, consumes or polls without the right to.
func (st *stream) judge() {
	grants, epoch, err := st.session.Grants()
	if err != nil {
		if err != service.ErrSessionExpired {
			st.cut(refusalFor(err))
		}
		return
	}
	st.judged = epoch
	if r := st.responder.Load(); r != nil {
		if why := st.lost(&r.judged, "serve", service.ObjectOf(r.shard.Stream())); why != nil {
			r.post(func(l *core.Loop) { r.leave(l, why) })
		}
	}
	if c := st.consumer.Load(); c != nil {
		if why := st.lost(&c.judged, wire.TypeGroupConsume, service.ObjectOf(c.shards[0].Stream(), c.group)); why != nil {
			_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) { c.fail(why) }))
		}
	}
	if st.calls.Load() > 0 {
		_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
			for a := range st.polls {
				if grants.Authorize(requestRequirements[wire.TypeGroupPoll], service.ObjectOf(a.Shard.Stream(), a.Group)) != nil {
					a.end(l) // the next one is refused
				}
			}
		}))
	}
}

// judge ends the subscription when its client may not read any more what it brings.
func (sub *subscription) judge() {
	stop, st := sub.stop.Load(), sub.client
	if stop == nil || sub.judged == st.session.Epoch() {
		return // or it is about to begin, and will be judged then
	}
	request, on := wire.TypeSubscribe, service.ObjectOf(sub.shard.Stream())
	if w := sub.watch; w != nil {
		request, on = wire.TypeCacheWatch, service.KeySubresource(w.Key, w.Prefix)(on)
	}
	if why := st.lost(&sub.judged, request, on); why != nil {
		(*stop)(why)
	}
}

// lost says why the client may not go on with what it once asked for; nil when it may, and judged is then the epoch for
// which it may. A session that has ended takes its connection along, and its client goes on elsewhere.
func (st *stream) lost(judged *uint64, request string, on rbac.Object) *refusal {
	epoch, err := st.session.Reauthorize(requestRequirements[request], on)
	if epoch != 0 {
		*judged = epoch
	}
	return refusalFor(err)
}

// cut ends the stream, and tells its client why.
func (st *stream) cut(why *refusal) {
	if st.why.CompareAndSwap(nil, why) {
		st.drain()
	}
}
