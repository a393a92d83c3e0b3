package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file implements the administration of consumer groups and their dead letters.

// GroupInfo describes the progress of a consumer group in one shard.
type GroupInfo struct {
	Shard              uint32
	Exists             bool   // the group has been created in this shard
	Committed          Offset // all records below this offset are finished
	Tail               Offset // next offset of the shard
	InFlight           uint64 // records that are leased to consumers
	AwaitingRedelivery uint64 // records that are ready to be delivered again
	DeadLetters        uint64 // number of dead letters
	Lag                uint64 // records that were never delivered, including KeyBlocked and excluding Delayed
	Delayed            uint64 // records that wait for their delivery time or for a retry
	KeyBlocked         uint64 // records that wait for an earlier record of their key
	LostRecords        uint64 // total of the unfinished records that retention, a trim or corruption has removed
}

// Describe returns the group's progress in each shard, indexed by shard number.
func (g *Group) Describe(ctx context.Context) ([]GroupInfo, error) {
	responses, err := g.requestAllShards[*wire.GroupInfo](ctx, wire.TypeGroupDescribe, retryIdempotent)
	all := make([]GroupInfo, len(responses))
	for i, v := range responses {
		all[i] = GroupInfo{
			Shard: uint32(i), Exists: v.HasCommitted, Committed: v.Committed, Tail: v.Tail, InFlight: v.InFlight,
			AwaitingRedelivery: v.AwaitingRedelivery, DeadLetters: v.DeadLetters,
			Lag: v.Details.Lag, Delayed: v.Details.Delayed, KeyBlocked: v.Details.KeyBlocked,
			LostRecords: v.Details.LostRecords,
		}
	}
	return all, err
}

// DeadLetters lists the group's dead letters, ordered by shard and offset. The error is ErrNotFound if the group
// does not exist.
func (g *Group) DeadLetters(ctx context.Context) ([]DeadLetter, error) {
	responses, err := g.requestAllShards[*wire.GroupDeadLetterList](ctx, wire.TypeGroupDeadLetters, retryIdempotent)
	var all []DeadLetter
	for shard, v := range responses {
		for _, offset := range v.Offsets {
			all = append(all, DeadLetter{uint32(shard), offset, v.Incarnation})
		}
	}
	if err == nil && len(all) == 0 {
		return nil, g.checkExists(ctx, "group dead letters", g.wireScope(0))
	}
	return all, err
}

// Redrive delivers dead letters again, with their attempts reset. The error is ErrInvalid if there
// is no such dead letter, and ErrIncarnationChanged if the stream was recreated or restored after
// the dead letter was listed. It is ErrPartial if other dead letters of the call were redriven.
//
// In a key-ordered group, Redrive handles one dead letter at a time, by shard and offset, so that the records
// of a key are delivered in order. It does the same if it cannot read the group's settings.
func (g *Group) Redrive(ctx context.Context, letters ...DeadLetter) error {
	parallelism := maxParallelRequests
	if len(letters) > 1 {
		if settings, err := g.Settings(ctx); err != nil || settings.Ordering == OrderByKey {
			parallelism = 1
			letters = slices.SortedFunc(slices.Values(letters), func(a, b DeadLetter) int {
				return cmp.Or(cmp.Compare(a.Shard, b.Shard), cmp.Compare(a.Offset, b.Offset))
			})
		}
	}
	return applyWithParallelism("dead letters", letters, parallelism, func(d DeadLetter) error {
		m := &wire.GroupSettle{Type: wire.TypeGroupRedrive}
		_, err := g.client.sendRequest[*wire.CacheOK](ctx, g.deadLetterRequest(m, d, retryIfNotApplied))
		return err
	})
}

// Discard removes dead letters permanently. The errors are the same as for Redrive. If a response
// is lost, Discard resends the request, which then succeeds even if the dead letter is already
// gone.
func (g *Group) Discard(ctx context.Context, letters ...DeadLetter) error {
	return applyToEach("dead letters", letters, func(d DeadLetter) error { return g.discard(ctx, d) })
}

func (g *Group) discard(ctx context.Context, d DeadLetter) error {
	m := &wire.GroupSettle{Type: wire.TypeGroupDiscard, MustExist: true}
	q := g.deadLetterRequest(m, d, retryAtLeastOnce)
	q.op = "group discard"
	try := func(ctx context.Context) (wire.Message, error) {
		response, err := q.sendOnce(ctx)
		if errors.Is(err, ErrOutcomeUnknown) {
			m.MustExist = false // This attempt may have removed the dead letter.
		}
		return response, err
	}
	response, err := retryLoop(g.client, ctx, q.retryMode, q.op, g.stream, try)
	_, err = expectResponse[*wire.CacheOK](q.op, g.stream, response, err)
	return err
}

// deadLetterRequest addresses m to a dead letter and returns the request that sends it.
func (g *Group) deadLetterRequest(m *wire.GroupSettle, d DeadLetter, mode retryMode) *request {
	m.GroupScope = g.wireScope(d.Shard)
	m.Incarnation = d.Incarnation
	m.Offset = d.Offset
	return g.newRequest(m, &m.RequestID, d.Shard, mode)
}

// Delete deletes the group with its position and its dead letters. Its current consumers end with
// ErrGroupDeleted; a new Group creates it again. The error is ErrNotFound when there is no such
// group.
func (g *Group) Delete(ctx context.Context) error {
	responses, err := g.requestAllShards[*wire.GroupDeleted](ctx, wire.TypeGroupDelete, retryIfNotApplied)
	if err != nil || slices.ContainsFunc(responses, func(v *wire.GroupDeleted) bool { return v.Existed }) {
		return err
	}
	return g.notFoundError("group delete")
}

func (g *Group) notFoundError(op string) error {
	return &Error{
		Op: op, Stream: g.stream, Code: wire.CodeNotFound, Retry: RetryFatal,
		Message: fmt.Sprintf("there is no group %q", g.name),
	}
}

// requestAllShards sends a group request of the given message type to every shard and returns the
// responses by shard. If any shard fails, it returns only an error.
func (g *Group) requestAllShards[T wire.Message](ctx context.Context, kind string, mode retryMode) ([]T, error) {
	r, err := g.client.freshRoute(ctx, g.getStreamState(), "group")
	if err != nil {
		return nil, err
	}
	responses, shards := make([]T, r.shardCount), make([]uint32, r.shardCount)
	for i := range shards {
		shards[i] = uint32(i)
	}
	sendToShard := func(shard uint32) (err error) {
		m := &wire.GroupRequest{Type: kind, GroupScope: g.wireScope(shard)}
		responses[shard], err = g.client.sendRequest[T](ctx, g.newRequest(m, &m.RequestID, shard, mode))
		return err
	}
	if mode == retryIdempotent {
		err = forEachParallel(shards, sendToShard)
	} else {
		err = applyToEach("shards", shards, sendToShard)
	}
	if err != nil {
		return nil, err
	}
	return responses, nil
}

// Create creates the group at the given start position instead of at the oldest record. Shards in
// which the group already exists are unchanged. It takes the same options as Seek.
func (g *Group) Create(ctx context.Context, from ...SeekOption) error {
	return g.seek(ctx, true, from)
}

// Seek moves the group's position to [FromEarliest], [FromLatest], [FromTime], [FromOffset],
// [FromOffsets] or [FromCursor]. It moves every shard unless [Shard] or the given offsets select
// only some shards. All consumers lose their leases in those shards, and dead letters are kept. The
// broker notifies the consumers as it responds, so another consumer may yield a prefetched record
// while its notice is in flight. The error is ErrNotFound if the group does not exist.
//
// Shards move independently. If only some of them moved, the error matches ErrOutcomeUnknown and
// ErrPartial; Describe shows the positions. The same holds for Create, Delete, Redrive and Discard.
func (g *Group) Seek(ctx context.Context, to ...SeekOption) error { return g.seek(ctx, false, to) }

func (g *Group) seek(ctx context.Context, ifNew bool, options []SeekOption) error {
	seeks, err := g.resolveSeeks(ctx, "group seek", options)
	if err != nil {
		return err
	}
	if !ifNew {
		if err := g.checkExists(ctx, "group seek", seeks[0].GroupScope); err != nil {
			return err
		}
	}
	return applyToEach("shards", seeks, func(m *wire.GroupSeek) error {
		m.OnlyIfNewGroup = ifNew
		position, err := g.client.sendRequest[*wire.GroupPosition](ctx,
			g.newRequest(m, &m.RequestID, m.Shard, retryIfNotApplied))
		if err == nil {
			// The broker's notice travels over another stream and may arrive after Seek has returned.
			g.mu.Lock()
			g.revokeDeliveries(m.Shard, position.RevokedBelowSequence)
			g.unlockAndFlush(false)
		}
		return err
	})
}

// checkExists returns ErrNotFound if no shard has the group. A single shard cannot decide that, because a group may
// exist in only some shards. The other shards need to be available only if the shard in first does not have the group.
func (g *Group) checkExists(ctx context.Context, op string, first wire.GroupScope) error {
	m := &wire.GroupRequest{Type: wire.TypeGroupDescribe, GroupScope: first}
	info, err := g.client.sendRequest[*wire.GroupInfo](ctx,
		g.newRequest(m, &m.RequestID, m.Shard, retryIdempotent))
	if err != nil || info.HasCommitted {
		return err
	}
	shards, err := g.Describe(ctx)
	if err != nil || slices.ContainsFunc(shards, func(i GroupInfo) bool { return i.Exists }) {
		return err
	}
	return g.notFoundError(op)
}

// resolveSeeks returns a request for each shard that options give a position. There is at least one.
func (g *Group) resolveSeeks(ctx context.Context, op string, options []SeekOption) ([]*wire.GroupSeek, error) {
	var o subscribeOptions
	if err := applyReaderOptions(&o, options); err != nil {
		return nil, invalidf(op, g.stream, "%v", err)
	}
	r, err := g.client.freshRoute(ctx, g.getStreamState(), op)
	if err != nil {
		return nil, err
	}
	for shard := range o.offsets {
		if shard >= r.shardCount {
			return nil, invalidf(op, g.stream, "FromOffsets names shard %d; the stream has shards 0 to %d",
				shard, r.shardCount-1)
		}
	}
	var seeks []*wire.GroupSeek
	for shard := range r.shardCount {
		m := &wire.GroupSeek{GroupScope: g.wireScope(shard), Start: o.start}
		m.Incarnation = o.incarnation
		if offset, ok := o.offsets[shard]; ok {
			m.Start = record.Start{Kind: record.StartOffset, Offset: offset}
		}
		if m.Start.Kind != record.StartDefault && (!o.singleShard || shard == o.shard) {
			seeks = append(seeks, m)
		}
	}
	if len(seeks) == 0 || len(seeks) > 1 && o.start.Kind == record.StartOffset {
		return nil, invalidf(op, g.stream, "no start position for each of the %d shards; "+
			"use FromEarliest, FromLatest, FromTime or FromOffsets, or Shard with FromOffset", r.shardCount)
	}
	// Resolve all times first, so that a failed lookup moves no shard.
	err = forEachParallel(seeks, func(m *wire.GroupSeek) (err error) {
		if _, named := o.offsets[m.Shard]; !named && !o.startTime.IsZero() {
			m.Start, err = g.getStreamState().startAtTime(ctx, op, m.Shard, o.startTime)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return seeks, nil
}

// applyToEach calls change for all items in parallel. If some calls succeed and others fail, it
// returns ErrPartial, with noun as the name for the items in the message. If no call succeeds and
// any outcome is unknown, it returns ErrOutcomeUnknown.
func applyToEach[T any](noun string, items []T, change func(T) error) error {
	return applyWithParallelism(noun, items, maxParallelRequests, change)
}

// applyWithParallelism is like applyToEach, with at most the given number of concurrent changes.
func applyWithParallelism[T any](noun string, items []T, parallelism int, change func(T) error) error {
	var applied atomic.Int64
	var unknown atomic.Pointer[error]
	err := forEachWithParallelism(items, parallelism, func(item T) error {
		err := change(item)
		if err == nil {
			applied.Add(1)
		} else if errors.Is(err, ErrOutcomeUnknown) {
			unknown.Store(&err)
		}
		return err
	})
	switch {
	case err == nil:
		return nil
	case applied.Load() > 0:
		return partialError(err, fmt.Sprintf("applied to %d of %d %s", applied.Load(), len(items), noun))
	case unknown.Load() != nil:
		return *unknown.Load()
	}
	return err
}
