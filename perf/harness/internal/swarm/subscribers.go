package swarm

import (
	"context"
	"errors"
	"sync"
	"time"

	"felix/client"
	"felix/core/pace"
)

// This file has the readers that use subscriptions and pages of the Go client.

// subscribeOptions returns options that change how records are sent, but not which records.
func (a *app) subscribeOptions() (options []client.SubscribeOption) {
	if a.chance(0.3) {
		options = append(options, client.WithDetails())
	}
	if a.chance(0.3) {
		options = append(options, client.QueueCapacity(pick(a.random, 1, 16, 4096)))
	}
	return options
}

// subscribe reads all shards of a stream. After an interruption, it resumes at its cursor.
func subscribe(a *app) {
	c := a.connect()
	a.followStream(c, a.newSequence(a.anyStream()))
}

// subscribeMany has enough subscriptions to one shard for the broker to pace their writers.
func subscribeMany(a *app) {
	s, c := a.anyStream(), a.connect()
	var subscribers sync.WaitGroup
	for range a.between(6, 12) {
		q := a.newSequence(s)
		q.onlyFirstShard = true
		subscribers.Go(func() { a.followStream(c, q, client.Shard(0)) })
	}
	subscribers.Wait()
}

// followStream subscribes from the earliest record, and resumes at its cursor until q is complete.
func (a *app) followStream(c *client.Client, q *sequence, options ...client.SubscribeOption) {
	s := q.stream
	var cursor client.Cursor
	a.runSessions(a.ctx, q.isComplete, func(ctx context.Context) {
		var start client.SeekOption = client.FromEarliest()
		if len(cursor.Offsets) > 0 {
			start = client.FromCursor(cursor)
		}
		sub, err := c.Subscribe(ctx, s.name, append(append(a.subscribeOptions(), start), options...)...)
		if err == nil {
			err = a.readSubscription(ctx, sub, q)
			cursor = sub.Cursor()
			a.must("close a subscription", sub.Close())
		}
		a.requireUnderFaults(ctx, "subscribe to "+s.name, err)
		_, isTooOld := errors.AsType[*client.CursorError](err)
		if isTooOld && s.isDurable && !a.deletesRecords() {
			a.failf("stream %s: %v", s.name, err)
		}
		if isTooOld || !s.isDurable && errors.Is(err, client.ErrIncarnationChanged) {
			// The reader starts again. The audit checks that the records that it skips were deleted.
			a.setState("subscribe: %v", err)
			cursor = client.Cursor{}
			clear(q.next)
			return
		}
		a.check(ctx, "subscribe to "+s.name, err)
	})
}

// readSubscription passes records to q until it is complete or the subscription returns an error.
func (a *app) readSubscription(ctx context.Context, sub *client.Subscription, q *sequence) error {
	usesBatches := a.chance(0.3)
	for !q.isComplete() {
		var err error
		if usesBatches {
			var batch client.Batch
			batch, err = sub.NextBatch(ctx)
			if err == nil {
				for offset, payload := range batch.All() {
					q.receive(position{batch.Shard, uint64(offset)}, content{payload: digestOf(payload)})
				}
				batch.Release()
			}
		} else {
			var m client.Msg
			m, err = sub.Next(ctx)
			if err == nil {
				q.receive(position{m.Shard, uint64(m.Offset)}, messageContent(&m))
			}
		}
		if gap, ok := errors.AsType[*client.GapError](err); ok {
			q.acceptGap(gap)
		} else if err != nil {
			return err
		}
		a.lag()
	}
	return nil
}

// acceptGap checks that a reported gap begins where the reader is, and skips it.
func (q *sequence) acceptGap(gap *client.GapError) {
	if !q.stream.history.isDense() {
		q.passTo(position{gap.Shard, uint64(gap.From)})
	}
	if next, hasStarted := q.next[gap.Shard]; hasStarted && uint64(gap.From) > next {
		q.app.failf("stream %s: %v, but the next offset was %d", q.stream.name, gap, next)
	}
	end := position{gap.Shard, uint64(gap.To)}
	if model := q.stream.history.table; model != nil && model.deleteRetention < time.Hour && gap.To == gap.From+1 {
		q.passTo(end) // A tombstone may have expired. The audit checks that the record is gone.
		return
	}
	q.skipTo(end)
}

// subscribeByName reads a stream with a named subscription, which may repeat records after an interruption.
func subscribeByName(a *app) {
	q := a.newSequence(a.durableStream())
	c := a.connect()
	a.runSessions(a.ctx, q.isComplete, func(ctx context.Context) {
		// A fresh subscription can be fenced by an interrupted attempt that reaches the shard late.
		sub, err := c.Subscribe(ctx, q.stream.name, append(a.subscribeOptions(), client.Named("swarm"))...)
		if !a.check(ctx, "subscribe by name", err) {
			return
		}
		q.allowRepeats()
		a.check(ctx, "read a named subscription", a.readSubscription(ctx, sub, q), client.ErrFenced)
		if a.chance(0.5) {
			a.check(a.ctx, "commit a named subscription", sub.Commit(a.ctx), client.ErrFenced)
		}
		a.check(a.ctx, "close a named subscription", sub.Close(), client.ErrFenced)
	})
}

// subscribeByPattern reads all streams with one subscription.
func subscribeByPattern(a *app) {
	c := a.connect()
	sequences := make(map[string]*sequence)
	incarnations := make(map[string]client.Incarnation)
	for _, s := range a.streams {
		sequences[s.name] = a.newSequence(s)
	}
	isComplete := func() bool {
		for _, q := range sequences {
			if !q.isComplete() {
				a.setState("only these shards of stream %s have ended: %v", q.stream.name, q.ended)
				return false
			}
		}
		return true
	}
	// An in-memory stream starts again after a restart. Its new incarnation can begin with a record or with a gap.
	follow := func(q *sequence, incarnation client.Incarnation) {
		if name := q.stream.name; !q.stream.isDurable && incarnations[name] != incarnation {
			incarnations[name] = incarnation
			clear(q.next)
		}
	}
	var cursor client.PatternCursor
	a.runSessions(a.ctx, isComplete, func(ctx context.Context) {
		options := []client.PatternOption{client.FromEarliest(), client.FromPatternCursor(cursor)}
		for _, option := range a.subscribeOptions() {
			options = append(options, option.(client.ReceiveOption))
		}
		sub, err := c.SubscribePattern(ctx, "*", options...)
		if !a.check(ctx, "subscribe to a pattern", err) {
			return
		}
		defer sub.Close()
		defer func() { cursor = sub.Cursor() }()
		for m, err := range sub.All(ctx) {
			gap, isGap := errors.AsType[*client.GapError](err)
			q := sequences[m.Stream] // nil for a short-lived stream
			switch {
			case isGap && sequences[gap.Stream] != nil:
				follow(sequences[gap.Stream], sub.Cursor().Streams[gap.Stream].Incarnation)
				sequences[gap.Stream].acceptGap(gap)
			case isGap:
			case !a.check(ctx, "read a pattern", err):
				return
			case q != nil:
				follow(q, m.Incarnation)
				q.receive(position{m.Shard, uint64(m.Offset)}, messageContent(&m))
				if len(m.Data) == len(endMarker) && isComplete() {
					return
				}
			}
			a.lag()
		}
	})
}

// readPages reads the shards of a stream in turn, with random limits, and looks up some records by their time.
func readPages(a *app) {
	q := a.newSequence(a.durableStream())
	q.skipsSilently = true
	c := a.connect()
	a.pollShards(q, func(shard uint32) (found bool) {
		limits := client.ReadOptions{MaxRecords: pick(a.random, 0, 7, 500), MaxBytes: pick(a.random, 0, 5000, 300_000)}
		page, err := c.ReadPage(a.ctx, q.stream.name, shard, client.Offset(q.next[shard]), limits)
		if cursor, ok := errors.AsType[*client.CursorError](err); ok && !cursor.InFuture {
			q.skipTo(position{shard, uint64(cursor.Available)})
			return true
		}
		if !a.check(a.ctx, "read a page", err) {
			return false
		}
		if len(page.Records) == 0 {
			q.passTo(position{shard, uint64(page.Next)})
			return false
		}
		for _, r := range page.Records {
			q.receive(position{shard, uint64(r.Offset)}, recordContent(&r))
		}
		if a.chance(0.1) {
			a.checkOffsetForTime(c, q.stream, shard, pick(a.random, page.Records...))
		}
		return true
	})
}

// checkOffsetForTime checks that a search for the time of r finds no later record, unless r was deleted.
func (a *app) checkOffsetForTime(c *client.Client, s *stream, shard uint32, r client.Record) {
	offset, ok, err := c.OffsetForTime(a.ctx, s.name, shard, r.Time)
	if !a.check(a.ctx, "search by time", err) {
		return
	}
	if !ok || offset > r.Offset {
		s.history.passed(a.name+" in a search by time", uint64(r.Offset), position{shard, uint64(r.Offset) + 1})
	}
}

// pollShards calls read for each unfinished shard in turn until q is complete. It pauses if no call finds records.
func (a *app) pollShards(q *sequence, read func(shard uint32) (found bool)) {
	for !q.isComplete() {
		found := false
		for shard := range uint32(q.stream.shardCount()) {
			if !q.ended[shard] && read(shard) {
				found = true
			}
			a.lag()
		}
		if !found {
			pace.Sleep(a.ctx, 100*time.Millisecond)
		}
	}
}
