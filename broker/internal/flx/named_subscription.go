package flx

import (
	"context"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/rbac"
	"felix/netio/wire"
)

// This file serves the requests for the stored positions of named subscriptions. They take the path of
// consumer group requests. The records themselves are delivered by an ordinary subscribe request.

const (
	// A page of named subscriptions has at most maxNamedPageNames names and maxNamedPagePositions
	// positions, or one name. It is then smaller than 64 KiB, unless one name has more positions.
	maxNamedPageNames     = 100
	maxNamedPagePositions = 2000
	// namedListTimeout limits the wait for the shards of a listing. It exceeds the duration of an election.
	namedListTimeout = 10 * time.Second
)

// handleNamed validates and routes a request for a stored position, and queues it in the outbox.
func (h *groupHandler) handleNamed(m *wire.NamedRequest) {
	st := h.stream
	req, r := newGroupRequest[queue.Admin](st)
	req.isNamed = true
	req.rejection = req.routeNamed(m, r)
	if req.rejection == nil && st.request.requiredPermissions.Actions == rbac.GroupManage {
		h.audit(m, service.PermissionObject(req.Shard.Stream()))
	}
	st.pendingRequests.addRequest()
	st.outbox.enqueue(req)
}

// routeNamed authorizes and validates m, and sets the Request r and the shard of req. It returns nil on
// success.
func (req *groupRequest) routeNamed(m *wire.NamedRequest, r *queue.Admin) *rejection {
	st := req.stream
	if st.draining.Load() {
		return errDraining
	}
	target := newRouteTarget(m.Scope, nil, false, m.Shard, true)
	sh, rejected := st.router.route(&st.request.requiredPermissions, nil, target)
	if rejected != nil {
		return rejected
	}
	if err := service.CheckNamedSubscription(sh.Stream(), m.Name); err != nil {
		return rejectionFor(err)
	}
	if (m.Type == wire.TypeNamedOpen || m.Type == wire.TypeNamedCommit) && m.Subscriber < queue.MinSubscriberID {
		return invalidRequest("subscriber is %d; use a random number of at least %d",
			m.Subscriber, queue.MinSubscriberID)
	}
	switch m.Type {
	case wire.TypeNamedOpen:
		*r = service.OpenPosition(m.Name, m.Subscriber, m.Start)
	case wire.TypeNamedCommit:
		*r = service.CommitPosition(m.Name, m.Subscriber, m.Offset, m.Create)
	case wire.TypeNamedReset:
		*r = service.ResetPosition(m.Name, m.Start)
	case wire.TypeNamedDelete:
		*r = service.DeletePosition(m.Name)
	}
	st.session.IdentifySubscriber(r, sh.Stream())
	req.incarnation = sh.Stream().Incarnation()
	req.Shard, rejected = st.router.requireLeader(sh)
	return rejected
}

// buildNamedResponse returns the response to a completed request for a stored position.
func (req *groupRequest) buildNamedResponse() wire.Message {
	if req.rejection == nil {
		req.rejection = groupRejection(req.Shard, req.Header)
		if req.Outcome == model.StaleClaim || req.Outcome == model.GroupNotFound {
			req.rejection.reason = wire.ReasonSubscriberFenced
		}
	}
	if req.rejection != nil {
		return req.stream.rejectionMessage(req.rejection, req.requestID)
	}
	r := req.Request.(*queue.Admin)
	return &wire.NamedPosition{
		Offset: r.Position, Changed: r.Applied, Incarnation: req.incarnation, RequestID: req.requestID,
	}
}

// listNamed responds with a page of a stream's named subscriptions. It blocks on the stream's shards.
func (h *groupHandler) listNamed(m *wire.NamedList) error {
	st := h.stream
	stream, rejected := st.router.resolveExisting(&st.request.requiredPermissions, nil,
		[]byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream))
	if rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	if len(m.Cursor) > wire.MaxNameBytes {
		return st.outbox.rejectWith(invalidRequest("the cursor has %d bytes; use the next_cursor of the previous page",
			len(m.Cursor)))
	}
	ctx, cancel := context.WithTimeout(st.conn.transport.Context(), namedListTimeout)
	defer cancel()
	limit := min(max(maxNamedPagePositions/int(stream.ShardCount()), 1), maxNamedPageNames)
	page, next, err := service.ListNamedSubscriptions(ctx, stream, queue.Selection{After: m.Cursor, Limit: limit})
	if err != nil {
		return st.outbox.rejectWith(rejectionFor(err))
	}
	response := &wire.NamedPage{NextCursor: next}
	for _, s := range page {
		entry := wire.NamedSubscription{Name: s.Name, Lag: s.Lag, LostRecords: s.LostRecords}
		for i := range s.Shards {
			entry.Positions = append(entry.Positions, s.Shards[i].Position)
		}
		response.Subscriptions = append(response.Subscriptions, entry)
	}
	return st.outbox.reply(response)
}
