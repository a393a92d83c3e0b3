package flx

import (
	"time"

	"felix/broker/inner/service"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/wire"
)

// Package service authorizes each request; requestRequirements lists the permissions that it needs.
// This file ends the operations that outlive their request once the client has lost the permission
// for them: streams, subscriptions, watches, polls, consumers and responders.

// reauthorizeInterval is how long something may go on that its client may do no more.
const reauthorizeInterval = 500 * time.Millisecond

// reauthorizeLoop ends what goes on by itself and is allowed no more.
func (s *Server) reauthorizeLoop() {
	ticker := time.NewTicker(reauthorizeInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-s.ctx.Done():
			return
		}
		for _, c := range s.connections() {
			for _, st := range c.streamsToReauthorize() {
				st.reauthorizer.checkStream()
			}
		}
		s.subscribers.list(func(sub *subscription) bool {
			sub.reauthorize()
			return false
		})
	}
}

// streamsToReauthorize returns the streams whose session's epoch has moved.
func (c *conn) streamsToReauthorize() (list []*clientStream) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for st := range c.streams {
		if !st.authenticated.Load() {
			continue
		}
		epoch, r, g := st.session.PermissionEpoch(), st.calls.responder.Load(), st.groups.consumer.Load()
		if st.reauthorizer.checkedEpoch != epoch || r != nil && r.authorizedEpoch != epoch || g != nil && g.authorizedEpoch != epoch {
			list = append(list, st)
		}
	}
	return list
}

// A reauthorizer checks a stream's long-running operations again after the client's permissions
// have changed. It runs on the goroutine of Server.reauthorizeLoop.
type reauthorizer struct {
	stream *clientStream

	checkedEpoch uint64 // session epoch for which the stream was last checked
}

// checkStream ends the stream when its session is revoked, and what it serves, consumes or polls without the right to.
func (z *reauthorizer) checkStream() {
	st := z.stream
	grants, epoch, err := st.session.Grants()
	if err != nil {
		if err != service.ErrSessionExpired {
			st.abort(rejectionFor(err))
		}
		return
	}
	z.checkedEpoch = epoch
	if r := st.calls.responder.Load(); r != nil {
		if cause := z.checkOperation(&r.authorizedEpoch, "serve", service.PermissionObject(r.shard.Stream())); cause != nil {
			r.post(func(l *core.Loop) { r.leave(l, cause) })
		}
	}
	if c := st.groups.consumer.Load(); c != nil {
		if cause := z.checkOperation(&c.authorizedEpoch, wire.TypeGroupConsume, service.PermissionObject(c.shards[0].Stream(), c.group)); cause != nil {
			_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) { c.fail(cause) }))
		}
	}
	if st.pending.count.Load() > 0 {
		_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
			for poll := range st.groups.polls {
				if grants.Authorize(requestRequirements[wire.TypeGroupPoll], service.PermissionObject(poll.Shard.Stream(), poll.Group)) != nil {
					poll.cancelPoll(l) // the next one is refused
				}
			}
		}))
	}
}

// reauthorize ends the subscription when its client may not read any more what it brings.
func (sub *subscription) reauthorize() {
	stop, st := sub.cancel.Load(), sub.client
	if stop == nil || sub.authorizedEpoch == st.session.PermissionEpoch() {
		return // or it is about to begin, and will be judged then
	}
	request, object := wire.TypeSubscribe, service.PermissionObject(sub.shard.Stream())
	if w := sub.watch; w != nil {
		request, object = wire.TypeCacheWatch, service.KeySubresource(w.Key, w.IsPrefix)(object)
	}
	if cause := st.reauthorizer.checkOperation(&sub.authorizedEpoch, request, object); cause != nil {
		(*stop)(cause)
	}
}

// checkOperation says why the client may not go on with what it once asked for; nil when it may, and judged is then the epoch for
// which it may. A session that has ended takes its connection along, and its client goes on elsewhere.
func (z *reauthorizer) checkOperation(authorizedEpoch *uint64, request string, object rbac.Object) *rejection {
	epoch, err := z.stream.session.Reauthorize(requestRequirements[request], object)
	if epoch != 0 {
		*authorizedEpoch = epoch
	}
	return rejectionFor(err)
}
