package client

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// commitInterval is how often a named subscription commits. It limits the work that a crash repeats,
// and the time for which a fenced subscriber continues.
const commitInterval = time.Second

// ErrFenced means that a named subscription can no longer commit, because a newer subscriber has taken
// over its name, or because it was reset or deleted. After a deletion, the error also matches
// ErrNotFound.
var ErrFenced = errors.New("client: subscriber fenced")

// Named makes the broker store the subscription's position under name, so that a later Subscribe with
// that name resumes there. The stream must be durable. A consumer group with the same name is unrelated.
//
// A new name starts at the oldest retained record, or at the position that an option such as
// [FromLatest] gives. These options are ignored if the name already exists.
//
// A record is finished when the program calls Next or NextBatch again. Finished records are committed
// every second, and when the subscription or the client is closed. Delivery is at least once: the record
// that was returned last is delivered again unless [Subscription.Commit] is called, and a crash also
// repeats the records that were finished after the last commit. If retention has deleted records after
// the stored position, the subscription starts with a [*GapError].
//
// A name has one subscriber per shard at a time. A newer subscriber, a reset or a deletion ends the
// subscription with [ErrFenced] at its next commit. That commit has no effect, unless the broker applied it before
// the takeover and the response was lost. A Subscribe that fails may still have taken over the name.
//
// A name belongs to the principal that first subscribes with it. For other principals, Subscribe fails with
// ErrForbidden, unless they have the permission group.manage on the stream.
func Named(name string, opts ...NamedOption) SubscribeOption {
	return readerOptionFunc(func(o *subscribeOptions) error {
		o.name = name
		for _, option := range opts {
			option(o)
		}
		return record.CheckName("subscription", name)
	})
}

// A NamedOption configures a [Named] subscription.
type NamedOption func(*subscribeOptions)

// ManualCommit turns off the automatic commits of a [Named] subscription, so that only
// [Subscription.Commit] advances its position. Use it if records are still being processed when the
// program calls Next again.
func ManualCommit() NamedOption { return func(o *subscribeOptions) { o.manualCommit = true } }

// A namedTarget addresses the stored positions of one name.
type namedTarget struct {
	target      *streamOrCache
	name        string
	incarnation Incarnation // 0 accepts any incarnation
}

// send addresses m to the name, and sends it with retries. op is used only in errors.
func (t *namedTarget) send(
	ctx context.Context, op string, m *wire.NamedRequest, mode retryMode,
) (*wire.NamedPosition, error) {
	m.Scope, m.Name = t.target.scope, t.name
	m.Incarnation = t.incarnation
	return t.target.client.sendRequest[*wire.NamedPosition](ctx, &request{
		message: m, requestID: &m.RequestID, target: t.target, shard: m.Shard,
		retryMode: mode, op: op,
	})
}

// selectShards returns the shards that o selects. It checks that the offsets in o fit the stream.
func (t *namedTarget) selectShards(ctx context.Context, op string, o *subscribeOptions) ([]uint32, error) {
	if o.singleShard {
		return []uint32{o.shard}, nil
	}
	stream := t.target.scope.Stream
	r, err := t.target.client.freshRoute(ctx, t.target, op)
	if err != nil {
		return nil, err
	}
	if r.shardCount > 1 && o.start.Kind == record.StartOffset {
		return nil, invalidf(op, stream, "FromOffset is ambiguous with %d shards; add Shard or use FromOffsets",
			r.shardCount)
	}
	if err := r.checkPositions(op, stream, o.offsets); err != nil {
		return nil, err
	}
	shards := make([]uint32, r.shardCount)
	for i := range shards {
		shards[i] = uint32(i)
	}
	return shards, nil
}

// resolveStart returns the start position that o gives for a shard, or StartDefault if it gives none.
func (t *namedTarget) resolveStart(
	ctx context.Context, op string, o *subscribeOptions, shard uint32,
) (record.Start, error) {
	offset, hasOffset := o.offsets[shard]
	switch {
	case hasOffset:
		return record.Start{Kind: record.StartOffset, Offset: offset}, nil
	case o.fromCursor:
		return record.Start{Kind: record.StartEarliest}, nil
	case o.startTime.IsZero() && o.hasStart:
		return o.start, nil
	case o.startTime.IsZero():
		return record.Start{}, nil
	}
	return t.target.startAtTime(ctx, op, shard, o.startTime)
}

// A committer commits the positions of a named subscription. It is safe for concurrent use.
type committer struct {
	namedTarget
	subscriber uint32
	isManual   bool

	// mu guards shards. Only the subscription's reader writes it, and therefore reads it without mu.
	mu     sync.Mutex
	shards []*shardPosition // indexed like Subscription.shards; nil for an added shard that has not joined yet

	closeOnce sync.Once
	closeErr  error
}

// A shardPosition is the progress of a named subscription in one shard.
type shardPosition struct {
	shard     uint32
	finished  atomic.Uint64 // offset of the first record that the program has not finished
	committed atomic.Uint64 // an offset that the broker's position has reached
	isStored  atomic.Bool   // false for an added shard until its first commit
}

func newShardPosition(shard uint32, offset Offset, isStored bool) *shardPosition {
	p := &shardPosition{shard: shard}
	p.finished.Store(uint64(offset))
	p.committed.Store(uint64(offset))
	p.isStored.Store(isStored)
	return p
}

// subscribeNamed makes one attempt at Subscribe for a named subscription.
func (c *Client) subscribeNamed(ctx context.Context, stream string, o *subscribeOptions) (*Subscription, error) {
	cm := &committer{
		namedTarget: namedTarget{
			target: c.getStreamState(o.namespace, stream), name: o.name, incarnation: o.incarnation,
		},
		subscriber: wire.MinSubscriberID + rand.Uint32N(math.MaxUint32-wire.MinSubscriberID),
		isManual:   o.manualCommit,
	}
	stored, err := cm.open(ctx, o)
	if err != nil {
		return nil, err
	}
	resume := *o
	resume.committer, resume.incarnation = cm, cm.incarnation
	resume.offsets, resume.fromCursor = stored, true
	s, err := c.subscribe(ctx, stream, &resume)
	if err != nil {
		return nil, err
	}
	var gaps []eventFrame
	for i, x := range s.shards {
		from, isOpen := stored[x.shard]
		switch {
		case !isOpen: // the shard was added during this call
			cm.addShard(i, x.shard, s.positions[i])
		case from < s.positions[i]:
			gaps = append(gaps, eventFrame{shardIndex: i, gapFrom: from, gapTo: s.positions[i]})
			s.positions[i] = from
		}
	}
	s.batch = &eventBatch{frames: gaps}
	s.spawn(s.commitLoop)
	return s, nil
}

// open takes over the name in the shards that o selects, and returns the stored positions by shard.
func (cm *committer) open(ctx context.Context, o *subscribeOptions) (map[uint32]Offset, error) {
	const op = "subscribe"
	shards, err := cm.selectShards(ctx, op, o)
	if err != nil {
		return nil, err
	}
	openShard := func(shard uint32, o *subscribeOptions) (*wire.NamedPosition, error) {
		start, err := cm.resolveStart(ctx, op, o, shard)
		if err != nil {
			return nil, err
		}
		if start.Kind == record.StartDefault {
			start.Kind = record.StartEarliest
		}
		m := &wire.NamedRequest{Type: wire.TypeNamedOpen, Shard: shard, Subscriber: cm.subscriber, Start: start}
		return cm.send(ctx, op, m, retryIdempotent)
	}
	// The start options apply only to a new name. The response to the open cannot be relied on to show that, because an
	// open that is repeated after a lost response finds the name that its first attempt has created.
	isNew := false
	if len(shards) > 1 && (o.hasStart || !o.startTime.IsZero() || len(o.offsets) > 0) {
		if isNew, err = cm.isMissing(ctx, op, shards[0]); err != nil {
			return nil, err
		}
	}
	first, err := openShard(shards[0], o)
	if err != nil {
		return nil, err
	}
	cm.incarnation = first.Incarnation
	if !first.Changed && !isNew {
		// The name exists. A shard without a position was added later, and none of its records may be skipped.
		o = &subscribeOptions{}
	}
	cm.shards = make([]*shardPosition, len(shards))
	cm.shards[0] = newShardPosition(shards[0], first.Offset, true)
	err = forEachParallel(shards[1:], func(shard uint32) error {
		position, err := openShard(shard, o)
		if err == nil {
			cm.shards[shard] = newShardPosition(shard, position.Offset, true)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	stored := make(map[uint32]Offset, len(shards))
	for _, p := range cm.shards {
		stored[p.shard] = Offset(p.committed.Load())
	}
	return stored, nil
}

// isMissing reports whether the name has no position in the shard. It must be called before the name is opened.
// It sends a commit, which the broker rejects with ErrFenced. That error also matches ErrNotFound if there is no position.
func (cm *committer) isMissing(ctx context.Context, op string, shard uint32) (bool, error) {
	m := &wire.NamedRequest{Type: wire.TypeNamedCommit, Shard: shard, Subscriber: cm.subscriber}
	_, err := cm.send(ctx, op, m, retryIdempotent)
	if errors.Is(err, ErrFenced) {
		return errors.Is(err, ErrNotFound), nil
	}
	return false, err
}

// addShard starts to track a shard that was added to the stream. Only the reader calls it.
func (cm *committer) addShard(index int, shard uint32, offset Offset) {
	cm.mu.Lock()
	defer cm.mu.Unlock()
	for len(cm.shards) <= index {
		cm.shards = append(cm.shards, nil)
	}
	cm.shards[index] = newShardPosition(shard, offset, false)
}

// finishReturned marks the records that Next has returned from the current frame as finished.
func (s *Subscription) finishReturned() {
	if cm := s.committer; cm != nil && !cm.isManual && s.frame != nil {
		index := s.frame.shardIndex
		cm.shards[index].finished.Store(uint64(s.positions[index]))
	}
}

// commit stores the positions that have advanced. With verify, it sends a request even if there are
// none, to learn whether the subscriber is fenced. Calls may overlap, because the broker ignores a commit
// that would move a position back.
func (cm *committer) commit(ctx context.Context, verify bool) error {
	cm.mu.Lock()
	first := cm.shards[0]
	advanced := slices.DeleteFunc(slices.Clone(cm.shards), func(p *shardPosition) bool {
		return p == nil || p.finished.Load() <= p.committed.Load()
	})
	cm.mu.Unlock()
	commitShard := func(p *shardPosition) error {
		finished := p.finished.Load()
		_, err := cm.send(ctx, "commit", &wire.NamedRequest{
			Type: wire.TypeNamedCommit, Shard: p.shard, Subscriber: cm.subscriber,
			Offset: Offset(finished), Create: !p.isStored.Load(),
		}, retryRepeatable)
		if err == nil {
			p.committed.Store(finished)
			p.isStored.Store(true)
		}
		return err
	}
	// The first commit to an added shard may create its position, which must not revive a deleted name.
	mayCreate := slices.ContainsFunc(advanced, func(p *shardPosition) bool { return !p.isStored.Load() })
	if mayCreate || verify && len(advanced) == 0 {
		if err := commitShard(first); err != nil {
			return err
		}
	}
	return forEachParallel(advanced, commitShard)
}

// commitLoop commits periodically until the subscription ends. A permanent failure ends the subscription.
func (s *Subscription) commitLoop() {
	for s.client.sleep(s.ctx, "commit", s.stream, commitInterval) == nil {
		err := s.committer.commit(s.ctx, true)
		if err == nil || s.ctx.Err() != nil {
			continue
		}
		if e, ok := errors.AsType[*Error](err); ok && e.Retry == RetryFatal {
			s.stop(err)
			return
		}
		s.client.config.logger.Warn("client: commit of a named subscription failed; retrying",
			"stream", s.stream, "name", s.committer.name, "error", err)
	}
}

// Commit stores the position after all records that Next and NextBatch have returned, including the last
// record. It blocks until the position is as durable as a publish to the stream, or the context ends. It
// must not be called concurrently with Next.
//
// The error is [ErrFenced] if the subscriber has lost its name, ErrIncarnationChanged if the stream was
// recreated, and ErrInvalid if the subscription is not [Named]. Shards commit independently, so some
// positions may have advanced after an error. Commit may be repeated.
func (s *Subscription) Commit(ctx context.Context) error {
	cm := s.committer
	if cm == nil {
		return invalidf("commit", s.stream, "the subscription has no name; subscribe with the option Named")
	}
	for i, p := range cm.shards {
		if p != nil {
			p.finished.Store(uint64(s.positions[i]))
		}
	}
	err := cm.commit(ctx, true)
	if errors.Is(err, ErrFenced) {
		s.stop(err)
	}
	return err
}

// commitAtClose makes the last commit of a named subscription. Later calls return the same result.
func (s *Subscription) commitAtClose(ctx context.Context) error {
	cm := s.committer
	cm.closeOnce.Do(func() {
		cause := context.Cause(s.ctx)
		if errors.Is(cause, ErrStreamDeleted) || errors.Is(cause, ErrIncarnationChanged) {
			return // the positions were deleted with the stream
		}
		timeout := s.client.config.CloseTimeout
		ctx, cancel := context.WithTimeoutCause(ctx, timeout,
			fmt.Errorf("the broker did not store the position within %v", timeout))
		defer cancel()
		cm.closeErr = cm.commit(ctx, false)
		if cm.closeErr != nil && ctx.Err() != nil {
			// Another shard or a periodic commit may have stored its position.
			cm.closeErr = outcomeUnknownError("commit", s.stream, context.Cause(ctx))
		}
	})
	return cm.closeErr
}

// commitSubscriptions makes the last commit of all named subscriptions when the client closes.
func (c *Client) commitSubscriptions(ctx context.Context) error {
	c.mu.Lock()
	all := slices.Collect(maps.Keys(c.subscriptions))
	c.mu.Unlock()
	named := slices.DeleteFunc(all, func(s *Subscription) bool { return s.committer == nil })
	return forEachParallel(named, func(s *Subscription) error { return s.commitAtClose(ctx) })
}
