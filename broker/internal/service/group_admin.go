package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/parallel"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

const (
	// maxParallelGroupCalls is the number of shards that a GroupAdmin searches or calls at a time.
	maxParallelGroupCalls = 16
	// maxLocalGroupChanges is the number of changes that a GroupAdmin has in flight if this broker leads their shards.
	// It lets many changes share a commit group.
	maxLocalGroupChanges = 512
)

// A GroupAdmin inspects and changes one consumer group or named subscription in all shards of a durable stream. Its
// caller has authorized the request. The methods block on the shards' leaders until their context ends.
//
// Each shard applies a change by itself. If a change fails after it may have reached a shard, the error is a
// *PartialError, and repeating the call completes the change. After any other error, no shard has changed.
type GroupAdmin struct {
	service *Service
	stream  *shard.Stream
	name    string
}

// Group returns the administration of a group, which need not exist. The name of a named subscription starts with
// record.SubscriptionPrefix.
func (s *Service) Group(stream *shard.Stream, name string) GroupAdmin {
	return GroupAdmin{service: s, stream: stream, name: name}
}

// A PartialError reports that a change has failed after it may have been applied to some shards.
type PartialError struct {
	Progress string // describes the shards that were changed
	Cause    error
}

// Error returns the progress, followed by the cause.
func (e *PartialError) Error() string { return e.Progress + "; then: " + e.Cause.Error() }

// Starts holds positions by the index of their shard, which must exist.
type Starts map[uint32]record.Start

// A GroupPosition selects a position in any shard.
type GroupPosition struct {
	Start record.Start
	// Time, if it is not zero, selects the first record that was appended at or after that time. Without such a record,
	// Start applies if FallsBackToStart is set. Otherwise the position is the end of the shard at the time of the
	// lookup, because "latest" would skip the records that arrive afterwards.
	Time             time.Time
	FallsBackToStart bool
}

// Resolve returns the position in each of the shards.
func (p GroupPosition) Resolve(ctx context.Context, shards []*shard.Shard) (Starts, error) {
	resolved := slices.Repeat([]record.Start{p.Start}, len(shards))
	if !p.Time.IsZero() {
		lookups, ctx := errgroup.WithContext(ctx)
		lookups.SetLimit(maxParallelGroupCalls)
		for i, sh := range shards {
			lookups.Go(func() (err error) {
				resolved[i], err = p.startAtTime(ctx, sh)
				return err
			})
		}
		if err := lookups.Wait(); err != nil {
			return nil, err
		}
	}
	starts := make(Starts, len(shards))
	for i, sh := range shards {
		starts[sh.Index()] = resolved[i]
	}
	return starts, nil
}

func (p GroupPosition) startAtTime(ctx context.Context, sh *shard.Shard) (record.Start, error) {
	if err := ctx.Err(); err != nil {
		return record.Start{}, err
	}
	first, isFound, err := inspect.OffsetForTime(ctx, sh, p.Time.UnixMicro())
	if err != nil {
		return record.Start{}, fmt.Errorf("look up offset by time in shard %d: %w", sh.Index(), err)
	}
	if !isFound && p.FallsBackToStart {
		return p.Start, nil
	}
	return record.Start{Kind: record.StartOffset, Offset: max(first, sh.Stream().FirstOffset())}, nil
}

// Describe returns the state of the group in each shard, and whether any shard has the group. The result has at least
// as many elements as the stream had shards before the call.
func (g GroupAdmin) Describe(ctx context.Context) (infos []queue.Info, exists bool, err error) {
	count := int(g.stream.ShardCount())
	views, _, err := queue.List(ctx, g.stream, queue.Selection{Name: g.name, Limit: 1})
	if err != nil {
		return nil, false, fmt.Errorf("describe group %s of stream %s: %w", g.name, g.stream.Config.Name, err)
	}
	infos = make([]queue.Info, max(count, len(views)))
	for _, v := range views {
		infos[v.Shard] = v.Info
	}
	return infos, len(views) > 0, nil
}

// IsCreated reports whether the first shard has the group. Create reaches that shard last, and Delete reaches it first.
func (g GroupAdmin) IsCreated(ctx context.Context) (bool, error) {
	calls := g.call(ctx, g.stream.Shards()[:1], queue.Admin{Op: queue.Describe}, nil)
	return calls[0].Info.Exists, calls[0].err
}

// Seek moves the group in the shards of starts, and creates it where it is missing. With onlyIfNew, it skips the shards
// that have the group. It reports whether it has changed any shard.
func (g GroupAdmin) Seek(ctx context.Context, starts Starts, onlyIfNew bool) (moved bool, err error) {
	calls := g.call(ctx, g.shardsOf(starts), queue.Admin{Op: queue.Seek, OnlyIfNewGroup: onlyIfNew}, starts)
	change := progress{effect: "shards have the new position", total: len(calls)}
	return change.add(calls)
}

// SeekEach is like Seek, but returns an error or nil for each shard.
func (g GroupAdmin) SeekEach(ctx context.Context, starts Starts) map[uint32]error {
	errs, shards := make(map[uint32]error), g.shardsOf(starts)
	for i, c := range g.call(ctx, shards, queue.Admin{Op: queue.Seek}, starts) {
		errs[shards[i].Index()] = c.err
	}
	return errs
}

func (g GroupAdmin) shardsOf(starts Starts) (shards []*shard.Shard) {
	for _, index := range slices.Sorted(maps.Keys(starts)) {
		shards = append(shards, g.stream.Shards()[index])
	}
	return shards
}

// Delete deletes the group with its dead letters, and reports whether any shard had it.
func (g GroupAdmin) Delete(ctx context.Context) (existed bool, err error) {
	shards, request := g.stream.Shards(), queue.Admin{Op: queue.Delete}
	calls := g.call(ctx, shards[:1], request, nil)
	if calls[0].err == nil {
		calls = append(calls, g.call(ctx, shards[1:], request, nil)...)
	}
	change := progress{effect: "shards have deleted the group", total: len(shards)}
	return change.add(calls)
}

// A DeadLetter is a dead letter together with the index of its shard.
type DeadLetter struct {
	queuestate.DeadLetter
	Shard uint32
}

// DeadLetters returns the group's dead letters in the given shards, ordered by shard and offset. The error is an
// *Error.
func (g GroupAdmin) DeadLetters(ctx context.Context, shards ...*shard.Shard) (letters []DeadLetter, err error) {
	responses, err := g.query(ctx, shards, queue.ListDeadLetters)
	for i, r := range responses {
		for _, letter := range r.DeadLetters {
			letters = append(letters, DeadLetter{letter, shards[i].Index()})
		}
	}
	return letters, err
}

// ClearDeadLetters redrives or discards dead letters in the given order, and returns the number that it has found.
// op is queue.Redrive or queue.DiscardDeadLetter.
func (g GroupAdmin) ClearDeadLetters(ctx context.Context, op queue.AdminOp, letters []DeadLetter) (int, error) {
	change := progress{effect: "dead letters were discarded", total: len(letters)}
	if op == queue.Redrive {
		change.effect = "dead letters were redriven"
	}
	for batch := range slices.Chunk(letters, maxLocalGroupChanges) {
		shards, requests := make([]*shard.Shard, len(batch)), make([]*queue.Admin, len(batch))
		for i, letter := range batch {
			shards[i] = g.stream.Shards()[letter.Shard]
			requests[i] = &queue.Admin{Group: g.name, Op: op, Offset: letter.Offset}
		}
		if err := g.service.DoGroups(ctx, shards, requests); err != nil {
			change.unknown = len(batch)
			return change.changed, change.annotate(err)
		}
		calls := make([]groupCall, len(batch))
		for i, r := range requests {
			calls[i] = groupCall{r, GroupError(shards[i], g.name, &r.Status)}
		}
		if _, err := change.add(calls); err != nil {
			return change.changed, err
		}
	}
	return change.changed, nil
}

// query sends a read-only operation to each of the shards. The error is an *Error.
func (g GroupAdmin) query(ctx context.Context, shards []*shard.Shard, op queue.AdminOp) ([]*queue.Admin, error) {
	requests := make([]*queue.Admin, len(shards))
	for i := range requests {
		requests[i] = &queue.Admin{Group: g.name, Op: op}
	}
	if err := g.service.DoGroups(ctx, shards, requests); err != nil {
		return nil, errorf(KindNoLeader, "group %s: a shard did not respond; try again: %v", g.name, err)
	}
	for i, r := range requests {
		if err := GroupError(shards[i], g.name, &r.Status); err != nil {
			return nil, err
		}
	}
	return requests, nil
}

// A groupCall is a request to the leader of one shard, with its result.
type groupCall struct {
	*queue.Admin
	// err is an *Error if the leader has responded with a failure. After any other error, the effect is unknown.
	err error
}

// call executes a copy of request on the leader of each shard, in any order. If starts has a position for the shard,
// it replaces the request's Start.
func (g GroupAdmin) call(ctx context.Context, shards []*shard.Shard, request queue.Admin, starts Starts) []groupCall {
	limit := maxLocalGroupChanges
	if slices.ContainsFunc(shards, func(sh *shard.Shard) bool { return !sh.ServedLocally() }) {
		limit = maxParallelGroupCalls
	}
	calls := make([]groupCall, len(shards))
	parallel.ForEach(len(shards), limit, func(i int) {
		r := request
		r.Group = g.name
		if start, ok := starts[shards[i].Index()]; ok {
			r.Start = start
		}
		err := r.CallLeaderOffCore(ctx, shards[i])
		if err == nil {
			err = GroupError(shards[i], g.name, &r.Status)
		}
		calls[i] = groupCall{&r, err}
	})
	return calls
}

// A progress counts the steps of a change, such as its shards.
type progress struct {
	effect   string // follows the counts in an error, as in "2 of 4 shards have the new position"
	total    int
	upToDate int // steps that needed no call
	changed  int
	unknown  int // steps that may have taken effect
}

// add counts the results of calls. It reports whether any call has set Applied, and returns the first error.
func (p *progress) add(calls []groupCall) (applied bool, err error) {
	for _, c := range calls {
		switch {
		case c.err == nil && (c.Applied || c.Op == queue.SetUp):
			p.changed++
			applied = applied || c.Applied
		case c.err == nil:
		case !errors.As(c.err, new(*Error)), c.Outcome == model.OutcomeUnknown, c.Outcome == model.LeaderLost:
			p.unknown++
		}
		err = cmp.Or(err, c.err)
	}
	return applied, p.annotate(err)
}

// annotate turns the error of a change into a *PartialError, unless the change has certainly had no effect.
func (p *progress) annotate(err error) error {
	if err == nil || p.changed+p.unknown == 0 {
		return err
	}
	text := fmt.Sprintf("%d of %d %s", p.upToDate+p.changed, p.total, p.effect)
	if p.unknown > 0 {
		text += fmt.Sprintf(", and possibly %d more", p.unknown)
	}
	return &PartialError{Progress: text, Cause: err}
}
