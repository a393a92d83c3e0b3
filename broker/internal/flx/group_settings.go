package flx

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/fanout"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

// This file serves the requests of wire.FeatureGroupSettings. They block the stream's reader goroutine.

// A page of dead letters ends after maxDeadPageRecords records, or after the record at which its
// encoding reaches maxDeadPageBytes.
const maxDeadPageRecords, maxDeadPageBytes = 1000, 1 << 20

// groupRequestTimeout limits the wait for the shards of a group. It exceeds the duration of an election.
const groupRequestTimeout = 8 * time.Second

// handleConfigure serves a group_configure request.
func (h *groupHandler) handleConfigure(m *wire.GroupConfigure) error {
	st := h.stream
	// As in the REST API, the permission must cover the stream, not only the group.
	first, rejected := h.resolveShard(wire.GroupScope{Scope: m.Scope, Group: m.Group}, nil)
	if rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	stream := first.Stream()
	if len(m.Settings.RetryDelaysMillis) > queuestate.MaxRetryDelays {
		return st.outbox.rejectWith(invalidRequest("group %s: there are %d retry delays; the limit is %d",
			m.Group, len(m.Settings.RetryDelaysMillis), queuestate.MaxRetryDelays))
	}
	if len(m.Starts) > model.MaxShards {
		return st.outbox.rejectWith(invalidRequest("group %s: there are %d start positions; give at most one per shard",
			m.Group, len(m.Starts)))
	}
	starts := make(service.Starts)
	for _, s := range m.Starts {
		if err := st.session.AwaitShards(stream, s.Shard+1); err != nil {
			return st.outbox.replyStatus(err)
		}
		if s.Shard >= stream.ShardCount() {
			return st.outbox.rejectWith(shardOutOfRangeRejection(stream, s.Shard))
		}
		starts[s.Shard] = s.Start
	}
	h.audit(m, service.PermissionObject(stream, m.Group))
	ctx, cancel := context.WithTimeout(st.conn.transport.Context(), groupRequestTimeout)
	defer cancel()
	replace := func(config *queuestate.Config) { *config = groupConfigFromWire(&m.Settings) }
	_, err := st.conn.server.service.Group(stream, m.Group).Configure(ctx, starts, replace)
	if errors.As(err, new(*service.PartialError)) {
		return st.outbox.rejectWith(&rejection{
			code: wire.CodeShardUnavailable, retryOverride: wire.RetryOutcomeUnknown, message: err.Error(),
		})
	}
	return st.outbox.replyStatus(err)
}

// resolveShard validates and authorizes a request, and returns its shard, which another broker may lead.
func (h *groupHandler) resolveShard(g wire.GroupScope, subresource service.Subresource) (*shard.Shard, *rejection) {
	st := h.stream
	if err := record.CheckName("group", g.Group); err != nil {
		return nil, invalidRequest("%v", err)
	}
	to := newRouteTarget(g.Scope, nil, false, g.Shard, true)
	sh, rejected := st.router.route(&st.request.requiredPermissions, subresource, to)
	if rejected == nil && !sh.Stream().Config.Durable {
		rejected = nonDurableGroupRejection(g.Stream)
	}
	return sh, rejected
}

func groupConfigFromWire(s *wire.GroupSettings) queuestate.Config {
	config := queuestate.Config{
		BlockOnDeadLetter: s.BlockOnDeadLetter, MaxAttempts: s.MaxAttempts, MaxInFlight: s.MaxInFlight,
		Lease: durationFromMillis(s.LeaseMillis),
	}
	if s.OrderByKey {
		config.Ordering = queuestate.OrderingKey
	}
	for _, millis := range s.RetryDelaysMillis {
		config.RetryDelays = append(config.RetryDelays, durationFromMillis(millis))
	}
	return config
}

// buildGroupInfo returns the response to a group_describe request that has succeeded.
func (req *groupRequest) buildGroupInfo(i *queue.Info) *wire.GroupInfo {
	response := &wire.GroupInfo{
		Committed: i.Position, HasCommitted: i.Exists, Tail: i.Tail, InFlight: i.InFlight,
		AwaitingRedelivery: i.AwaitingRedelivery, DeadLetters: i.DeadLetters, RequestID: req.requestID,
	}
	if !req.stream.features.Has(wire.FeatureGroupSettings) {
		response.InFlight += i.Delayed // The published protocol counts a record in a retry delay as in flight.
		return response
	}
	settings := wire.GroupSettings{
		OrderByKey: i.Config.Ordering == queuestate.OrderingKey, BlockOnDeadLetter: i.Config.BlockOnDeadLetter,
		MaxAttempts: i.Config.MaxAttempts, MaxInFlight: i.Config.MaxInFlight,
		LeaseMillis: uint64(i.Config.Lease.Milliseconds()),
	}
	for _, delay := range i.Config.RetryDelays {
		settings.RetryDelaysMillis = append(settings.RetryDelaysMillis, uint64(delay.Milliseconds()))
	}
	limits := queue.LimitsOf(req.Shard)
	lease := min(cmp.Or(i.Config.Lease, limits.Visibility), limits.MaxVisibility)
	response.HasDetails = true
	response.Details = wire.GroupDetails{
		Lag: i.Lag(), Delayed: i.Delayed, KeyBlocked: i.KeyBlocked,
		EffectiveLeaseMillis: uint64(lease.Milliseconds()), Settings: settings,
	}
	if req.stream.features.Has(wire.FeatureGroupLoss) {
		response.Details.LostRecords = i.LostRecords
	}
	return response
}

// handleDeadRead serves a group_dead_read request. Memory and quotas are charged as for stream_read.
func (h *groupHandler) handleDeadRead(m *wire.GroupDeadRead) error {
	st := h.stream
	if rejected := st.outbox.requireDedicatedStream(m.MessageType()); rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	sh, rejected := h.resolveShard(m.GroupScope, service.GroupSubresource(m.Group))
	if rejected == nil {
		sh, rejected = st.router.requireLeader(sh)
	}
	if rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	response := &wire.GroupDeadRecords{Incarnation: sh.Stream().Incarnation(), RequestID: m.RequestID}
	read := func() (memoryBytes int64) {
		memoryBytes, rejected = h.readDeadPage(sh, m, response)
		return memoryBytes
	}
	discard := func() { response.Records = nil }
	reservedBytes, err := st.shares.ReadWithinBudget(st.send.Context(), st.shares.PageReads, read, discard)
	if err != nil {
		return err
	}
	defer func() { st.shares.Responses.Release(reservedBytes) }()
	if rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	frame := wire.AppendMessage(make([]byte, 0, reservedBytes/2), response)
	response.Records = nil // only the frame stays in memory during the write
	reservedBytes = st.resizeReservation(reservedBytes, len(frame))
	return st.outbox.writeLargeResponse(frame)
}

// readDeadPage fills page with the dead letters that m requests. It returns an upper limit on the memory
// of the records and of their encoding.
func (h *groupHandler) readDeadPage(sh *shard.Shard, m *wire.GroupDeadRead, page *wire.GroupDeadRecords) (
	int64, *rejection,
) {
	ctx, cancel := context.WithTimeout(h.stream.conn.transport.Context(), groupRequestTimeout)
	defer cancel()
	letters, err := h.stream.conn.server.service.Group(sh.Stream(), m.Group).DeadLetters(ctx, sh)
	if err != nil {
		return 0, rejectionFor(err)
	}
	letters = slices.DeleteFunc(letters, func(letter service.DeadLetter) bool { return letter.Offset < m.From })
	jsonBytes := 0
	for _, letter := range letters {
		if len(page.Records) == maxDeadPageRecords || jsonBytes >= maxDeadPageBytes {
			break
		}
		item := wire.GroupDeadRecord{StreamRecord: wire.StreamRecord{Offset: letter.Offset}}
		jsonBytes += recordOverheadBytes // for the fields that a wire.StreamRecord lacks
		dead, err := queue.ReadDeadLetterOffCore(h.stream.conn.transport.Context(), sh, letter.DeadLetter)
		switch {
		case errors.As(err, new(*wal.CorruptionError)), errors.As(err, new(*wal.TrimmedError)),
			errors.As(err, new(*fanout.CursorError)):
			item.Lost = true
		case err != nil:
			return 0, logReadRejection(err)
		default:
			r := &model.Record{
				Payload: dead.Payload, HasAttributes: dead.HasAttributes, Key: dead.Key, Publisher: dead.Publisher,
			}
			item.Key, item.Headers, item.Payload = r.Split()
			item.Meta = r.Meta()
			if item.Key == nil {
				item.Key = r.Key
			}
			item.HasKey = item.Key != nil
			item.Publisher = dead.Publisher
			item.TimestampMicros = uint64(max(dead.AppendedMicros, 0))
			item.Attempts = dead.Attempts
			item.Reason = queue.DeadLetterReason(dead)
			item.DeadLetteredMicros = uint64(max(dead.DeadLetteredMicros, 0))
			jsonBytes += recordJSONBytes(r)
		}
		page.Records = append(page.Records, item)
	}
	page.More = len(page.Records) < len(letters)
	// A large dead letter may exceed the frame only if it is alone.
	if len(page.Records) > 1 && jsonBytes > maxPageJSONBytes {
		page.Records = slices.Delete(page.Records, len(page.Records)-1, len(page.Records))
		page.More = true
	}
	return 2 * int64(jsonBytes), nil
}
