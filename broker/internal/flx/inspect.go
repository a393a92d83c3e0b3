package flx

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/core"
	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file reports the state and lag of subscriptions, and the state of shards.

const (
	// subscriptionsPerInspectTask limits the subscriptions that a loop inspects in one task, so
	// that its shards can make progress between tasks.
	subscriptionsPerInspectTask = 256
	// inspectEntryBytes is an upper limit on the JSON size of one entry in a list of subscriptions,
	// with three names of maximum length.
	inspectEntryBytes = 1 << 10
)

// A subscriptionRegistry holds the open subscriptions of a server. It is safe for concurrent use,
// and the data path does not use it.
type subscriptionRegistry struct {
	// subscriber ID to *subscription; limited by Limits.Subscriptions per connection
	byID   sync.Map
	lastID atomic.Uint64
}

// add assigns sub its subscriber ID and registers it.
func (r *subscriptionRegistry) add(sub *subscription) {
	sub.subscriberID = r.lastID.Add(1)
	r.byID.Store(sub.subscriberID, sub)
}

func (r *subscriptionRegistry) remove(sub *subscription) { r.byID.Delete(sub.subscriberID) }

// list returns the subscriptions for which match is true, in no particular order. It does not block
// concurrent adds and removes.
func (r *subscriptionRegistry) list(match func(*subscription) bool) []*subscription {
	var list []*subscription
	for _, sub := range r.byID.Range {
		if sub := sub.(*subscription); match(sub) {
			list = append(list, sub)
		}
	}
	return list
}

// Subscriptions returns a page of the subscriptions that match q, sorted by stream, shard and
// subscriber ID. more reports whether further pages follow. It blocks until the shards' loops have
// responded or ctx ends.
func (s *Server) Subscriptions(
	ctx context.Context, q service.SubscriptionQuery,
) (page []service.SubscriptionInfo, more bool, err error) {
	limit := q.Limit
	if limit <= 0 {
		limit = wire.DefaultSubscriptionsPageSize
	}
	limit = min(limit, wire.MaxSubscriptionsPageSize)
	// Build one list at a time, because a long list is expensive in memory and CPU time.
	select {
	case s.subscriptionListSemaphore <- struct{}{}:
	case <-ctx.Done():
		return nil, false, context.Cause(ctx)
	}
	subs := s.subscribers.list(func(sub *subscription) bool { return sub.matches(&q) })
	subs, more = firstSubscriptions(subs, limit)
	subs = slices.Clone(subs) // frees the long list
	// The rest can wait for the disk, which must not delay the lists of other tenants.
	<-s.subscriptionListSemaphore
	page = make([]service.SubscriptionInfo, len(subs))
	err = s.inspectSubscriptions(ctx, subs, func(i int, now time.Duration, v inspect.SubscriptionView) {
		page[i] = subs[i].info(now, v)
	})
	if err != nil {
		return nil, false, err
	}
	for i := range page {
		sub := &page[i]
		if sub.LagRecords > 0 && sub.NextRecordAppendMicros == 0 && ctx.Err() == nil {
			sub.NextRecordAppendMicros = inspect.AppendMicros(subs[i].shard, sub.NextOffset)
		}
		if sub.NextRecordAppendMicros != 0 {
			sub.LagDuration = max(s.config.Now().Sub(time.UnixMicro(sub.NextRecordAppendMicros)), 0)
		}
	}
	return page, more, nil
}

// A SubscriberConn is the connection of a subscription. It remains usable after the subscription has ended.
type SubscriberConn interface {
	// WasDropped reports whether the broker has ended the connection after a timeout or to free memory.
	WasDropped() bool
}

// EachSubscription calls visit for every subscription, in no particular order, on the caller's
// goroutine. It queries the shards' loops in batches, and returns an error if ctx ends first.
func (s *Server) EachSubscription(
	ctx context.Context, visit func(*shard.Shard, service.SubscriptionInfo, SubscriberConn),
) error {
	all := s.subscribers.list(func(*subscription) bool { return true })
	infos := make([]service.SubscriptionInfo, min(len(all), 8*subscriptionsPerInspectTask))
	for subs := range slices.Chunk(all, 8*subscriptionsPerInspectTask) {
		if err := s.inspectSubscriptions(ctx, subs, func(i int, now time.Duration, v inspect.SubscriptionView) {
			infos[i] = subs[i].info(now, v)
		}); err != nil {
			return err
		}
		for i, sub := range subs {
			visit(sub.shard, infos[i], sub.conn.transport)
		}
	}
	return nil
}

// matches reports whether the query selects the subscription.
func (sub *subscription) matches(q *service.SubscriptionQuery) bool {
	c := &sub.shard.Stream().Config
	switch {
	case q.TenantID != "" && q.TenantID != c.Tenant, q.Namespace != "" && q.Namespace != c.Namespace,
		q.Stream != "" && q.Stream != c.Name,
		q.HasShard && q.Shard != sub.shard.Index(), q.Dropping && sub.Stats().DroppedRecords == 0,
		q.Principal != "" && q.Principal != sub.clientStream.session.Principal:
		return false
	}
	return !q.HasAfter || sub.cursor().Compare(q.After) > 0
}

// firstSubscriptions returns the first limit elements of subs in cursor order, and reports whether
// there were more. It overwrites subs.
func firstSubscriptions(subs []*subscription, limit int) (first []*subscription, more bool) {
	order := func(a, b *subscription) int { return a.cursor().Compare(b.cursor()) }
	kept := subs[:0]
	for _, sub := range subs {
		if len(kept) >= limit && more && order(sub, kept[limit-1]) > 0 {
			continue // sorts after a full page
		}
		kept = append(kept, sub)
		if len(kept) == 2*limit { // amortizes each sort over limit candidates
			slices.SortFunc(kept, order)
			kept, more = kept[:limit], true
		}
	}
	slices.SortFunc(kept, order)
	if len(kept) > limit {
		kept, more = kept[:limit], true
	}
	return kept, more
}

func (sub *subscription) cursor() service.SubscriptionCursor {
	c := &sub.shard.Stream().Config
	return service.SubscriptionCursor{
		TenantID: c.Tenant, Namespace: c.Namespace, Stream: c.Name,
		Shard: sub.shard.Index(), SubscriberID: sub.subscriberID,
	}
}

// info describes the subscription. It must be called on the shard's loop.
func (sub *subscription) info(now time.Duration, v inspect.SubscriptionView) service.SubscriptionInfo {
	return service.SubscriptionInfo{
		SubscriptionCursor:     sub.cursor(),
		SubscriptionID:         sub.ID,
		ConnectionID:           sub.conn.id,
		RemoteAddr:             sub.conn.transport.RemoteAddr().String(),
		Principal:              sub.clientStream.session.Principal,
		ClientName:             sub.clientStream.session.ClientName,
		DequeuedRecords:        v.TakenRecords,
		NextRecordAppendMicros: v.OldestUnreadMicros,
		OverflowPolicy:         sub.Policy,
		State:                  sub.stateName(v.State),
		QueueDepth:             v.QueuedFrames,
		QueueCapacity:          sub.QueueFrames,
		DroppedRecords:         v.DroppedRecords,
		NextOffset:             v.Position,
		TailOffset:             v.Tail,
		LagRecords:             v.LagRecords,
		LagBytes:               v.LagBytes,
		Age:                    now - sub.registeredAt,
	}
}

// inspectSubscriptions calls visit for each element of subs on the loop of its shard, with its
// index and the loop's time. If it returns an error, the loops may still be calling visit.
func (s *Server) inspectSubscriptions(ctx context.Context, subs []*subscription,
	visit func(i int, now time.Duration, v inspect.SubscriptionView)) error {
	byCore := make([][]int, len(s.coreGroup.Loops()))
	for i, sub := range subs {
		owner := sub.shard.Owner()
		byCore[owner] = append(byCore[owner], i)
	}
	done := make(chan struct{}, len(subs)) // never blocks a loop
	waiting := 0
	for owner, indexes := range byCore {
		for part := range slices.Chunk(indexes, subscriptionsPerInspectTask) {
			err := s.postWithContext(ctx, core.ID(owner), core.Func(func(l *core.Loop) {
				for _, i := range part {
					visit(i, l.Now(), inspect.Subscription(subs[i].shard, &subs[i].Subscription))
				}
				done <- struct{}{}
			}))
			if err != nil {
				return err
			}
			waiting++
		}
	}
	for range waiting {
		select {
		case <-done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// postRetryInterval is how long postWithContext waits before it retries a full inbox.
const postRetryInterval = 5 * time.Millisecond

// postWithContext is like Loop.PostOffCore but gives up when ctx ends, so that a stalled loop
// cannot block monitoring requests.
func (s *Server) postWithContext(ctx context.Context, to core.ID, t core.Task) error {
	loop := s.coreGroup.Loop(to)
	for !loop.TryPostOffCore(t) {
		if s.ctx.Err() != nil {
			return core.ErrClosed
		}
		pause := time.NewTimer(postRetryInterval)
		select {
		case <-pause.C:
		case <-ctx.Done():
			pause.Stop()
			return context.Cause(ctx)
		}
	}
	return nil
}

// MaxLag returns the greatest lag of a subscription in records. It waits for the loops until ctx ends.
func (s *Server) MaxLag(ctx context.Context) (records uint64, err error) {
	subs := s.subscribers.list(func(*subscription) bool { return true })
	lags := make([]uint64, len(subs))
	if err := s.inspectSubscriptions(ctx, subs,
		func(i int, _ time.Duration, v inspect.SubscriptionView) { lags[i] = v.LagRecords }); err != nil {
		return 0, err
	}
	for _, lag := range lags {
		records = max(records, lag)
	}
	return records, nil
}

// SubscriptionStates counts the open subscriptions by SubscriptionInfo.State.
func (s *Server) SubscriptionStates() map[string]int64 {
	states := map[string]int64{statePeerBlocked: 0}
	for state := fanout.Joining; state <= fanout.Ended; state++ {
		states[state.String()] = 0
	}
	s.subscribers.list(func(sub *subscription) bool {
		states[sub.stateName(sub.Stats().State)]++
		return false
	})
	return states
}

// listSubscriptions serves a subscriptions_list request. The page covers all tenants of this
// broker.
func (h *metadataHandler) listSubscriptions(m *wire.SubscriptionsList) error {
	st := h.stream
	if err := st.session.Authorize(&st.request.requiredPermissions, rbac.ClusterObject); err != nil {
		return st.outbox.rejectWith(rejectionFor(err))
	}
	if rejected := st.outbox.requireDedicatedStream(m.MessageType()); rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	if m.HasLimit && (m.Limit < 1 || m.Limit > wire.MaxSubscriptionsPageSize) {
		return st.outbox.reject(wire.CodeInvalidRequest,
			fmt.Sprintf("limit is %d; it must be 1 to %d", m.Limit, wire.MaxSubscriptionsPageSize))
	}
	server := st.conn.server
	q := service.SubscriptionQuery{
		SubscriptionFilter: service.SubscriptionFilter(m.Filter),
		After: service.SubscriptionCursor{
			TenantID: m.Cursor.TenantID, Namespace: m.Cursor.Namespace, Stream: m.Cursor.Stream,
			Shard: m.Cursor.Shard, SubscriberID: m.Cursor.SubscriberID,
		},
		HasAfter: m.HasCursor,
		Limit:    wire.DefaultSubscriptionsPageSize,
	}
	if m.HasLimit {
		q.Limit = int(m.Limit)
	}
	q.Limit = max(min(q.Limit, server.service.Limits().FrameBytes/inspectEntryBytes-1), 1)
	ctx := st.send.Context()
	reservedBytes := int64(q.Limit * 2 * inspectEntryBytes) // the entries and their JSON encoding
	if err := st.shares.Responses.Reserve(ctx, reservedBytes); err != nil {
		return err
	}
	defer st.shares.Responses.Release(reservedBytes)
	page, more, err := server.Subscriptions(ctx, q)
	if errors.Is(err, core.ErrClosed) {
		return st.outbox.reject(wire.CodeDraining, "broker is shutting down; connect to another broker")
	}
	if err != nil {
		return err // the connection is going away
	}
	response := &wire.SubscriptionsListInfo{RequestID: m.RequestID,
		Subscriptions: make([]wire.SubscriptionEntry, len(page))}
	for i := range page {
		response.Subscriptions[i] = subscriptionEntry(&page[i])
	}
	if more {
		last := &response.Subscriptions[len(page)-1]
		response.NextCursor = wire.SubscriptionCursor{Scope: last.Scope, Shard: last.Shard, SubscriberID: last.SubscriberID}
		response.HasNextCursor = true
	}
	return st.outbox.writeLargeResponse(wire.AppendMessage(nil, response))
}

// subscriptionEntry converts the description of a subscription to its FLX1 representation. FLX1 has
// no name for the catch_up overflow policy.
func subscriptionEntry(i *service.SubscriptionInfo) wire.SubscriptionEntry {
	policy := i.OverflowPolicy
	if policy == fanout.CatchUp {
		policy = fanout.Block
	}
	return wire.SubscriptionEntry{
		Scope: wire.Scope{TenantID: i.TenantID, Namespace: i.Namespace, Stream: i.Stream},
		Shard: i.Shard, SubscriberID: i.SubscriberID, SubscriptionID: i.SubscriptionID,
		HasSubscriptionID: true, ConnectionID: i.ConnectionID, ClientAddr: i.RemoteAddr, Principal: i.Principal,
		OverflowPolicy: policy.String(), QueueDepth: uint64(i.QueueDepth), QueueCapacity: uint64(i.QueueCapacity),
		DroppedRecords: i.DroppedRecords, Position: i.NextOffset, HasPosition: true, Tail: i.TailOffset,
		AgeMillis: uint64(max(i.Age, 0) / time.Millisecond),
	}
}

// inspectShard serves a shard_inspect request with this broker's view of a shard. It never creates
// the stream.
func (h *metadataHandler) inspectShard(m *wire.ShardInspect) error {
	st := h.stream
	found, err := st.session.LookupAnyTenant(&st.request.requiredPermissions, m.Kind == wire.ShardKindCache,
		m.TenantID, m.Namespace, m.Name)
	if err != nil {
		return st.outbox.rejectWith(rejectionFor(err))
	}
	if found == nil {
		rejected := notFoundRejection(m.Kind.String(), m.TenantID, m.Namespace, m.Name)
		return st.outbox.rejectWith(rejected)
	}
	if m.Shard >= uint32(len(found.Shards())) {
		return st.outbox.rejectWith(shardOutOfRangeRejection(found, m.Shard))
	}
	shard := found.Shards()[m.Shard]
	result := make(chan record.Offset, 1)
	ctx := st.conn.transport.Context()
	if st.conn.server.postWithContext(ctx, shard.Owner(),
		core.Func(func(*core.Loop) { result <- shard.Stats().Appended })) != nil {
		return st.outbox.reject(wire.CodeDraining, "broker is shutting down; connect to another broker")
	}
	var tail record.Offset
	select {
	case tail = <-result:
	case <-ctx.Done():
		return context.Cause(ctx) // a stalled loop must not leak this goroutine
	}
	view := wire.ShardView{NodeID: st.conn.server.config.NodeID, Shards: uint32(len(found.Shards())), Role: "leader",
		Phase: "active", Serving: true, Tail: tail, HasTail: true}
	switch err := inspect.LogErr(shard); {
	case found.Deleted():
		view.Phase, view.Serving, view.NotServingReason = "closed", false, "deleted"
	case !shard.ServedLocally():
		view.Role, view.Serving, view.NotServingReason = "follower", false, "not_leader"
	case err != nil:
		view.Phase, view.Serving, view.NotServingReason, view.NotServingDetail = "failed", false, "storage", err.Error()
	}
	return st.outbox.reply(&wire.ShardInspectInfo{View: view, RequestID: m.RequestID})
}
