package swarm

import (
	"context"
	"fmt"
	"sync"
	"time"

	"felix/core/pace"
)

// This file has the checks and the behaviour that all readers share.

// A sequence checks a reader that receives the shards of a stream in order. It is not safe for concurrent use.
type sequence struct {
	app    *app
	stream *stream
	// skipsSilently means that the client does not report the deleted records that it skips.
	skipsSilently bool
	// onlyFirstShard means that the reader does not read the other shards.
	onlyFirstShard bool

	next      map[uint32]uint64 // by shard: the expected offset; absent before the first record
	mayRepeat map[uint32]bool   // by shard: the next record may be one that was received before
	ended     map[uint32]bool   // by shard: an end marker was received
}

func (a *app) newSequence(s *stream) *sequence {
	return &sequence{
		app: a, stream: s,
		next: make(map[uint32]uint64), mayRepeat: make(map[uint32]bool), ended: make(map[uint32]bool),
	}
}

// receive checks the next record of a shard.
func (q *sequence) receive(at position, c content) {
	q.app.observe(q.stream, at, c)
	next, hasStarted := q.next[at.shard]
	isUnreported := at.offset > next && hasStarted && !q.skipsSilently && q.stream.history.table == nil
	switch {
	case at.offset < next && !q.mayRepeat[at.shard]:
		q.app.failf("stream %s: received %v after offset %d", q.stream.name, at, next-1)
	case isUnreported && q.stream.history.hasTransactions:
		q.stream.history.passedHidden(q.app.name, next, at, false)
	case isUnreported:
		q.app.failf("stream %s: received %v instead of offset %d, and no gap was reported", q.stream.name, at, next)
	case at.offset > next:
		q.stream.history.passed(q.app.name, next, at)
	}
	q.next[at.shard] = at.offset + 1
	delete(q.mayRepeat, at.shard)
	if !q.ended[at.shard] {
		q.app.madeProgress()
	}
	if c.payload == endMarkerDigest {
		q.ended[at.shard] = true
	}
}

// skipTo accepts the client's report that the records before a position are gone.
func (q *sequence) skipTo(at position) {
	q.stream.history.skipped(q.app.name, at)
	q.next[at.shard] = at.offset
}

// passTo accepts that the reader has found no further records before a position.
func (q *sequence) passTo(at position) {
	if next := q.next[at.shard]; at.offset > next {
		q.stream.history.passed(q.app.name, next, at)
		q.next[at.shard] = at.offset
	}
}

// allowRepeats lets each shard continue at an earlier offset once.
func (q *sequence) allowRepeats() {
	for shard := range q.next {
		q.mayRepeat[shard] = true
	}
}

// isComplete reports whether the reader has reached the end markers, or the trial has failed.
func (q *sequence) isComplete() bool {
	if q.app.ctx.Err() != nil {
		return true
	}
	if q.onlyFirstShard {
		return q.ended[0]
	}
	return len(q.ended) == q.stream.shardCount()
}

// A coverage checks readers that share the records of a stream, in any order and with repeats. It is safe for
// concurrent use.
type coverage struct {
	app    *app
	stream *stream
	// missesNothing means that the stream deletes only records that these readers have received.
	missesNothing bool

	mu       sync.Mutex
	received map[position]int // number of deliveries
	ended    map[uint32]bool  // by shard: an end marker was received
}

// newCoverage returns a coverage that the audit will check.
func (a *app) newCoverage(s *stream) *coverage {
	c := &coverage{app: a, stream: s, received: make(map[position]int), ended: make(map[uint32]bool)}
	s.addAudit(c.audit)
	return c
}

// receive checks a delivery.
func (c *coverage) receive(at position, record content) {
	c.app.observe(c.stream, at, record)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.received[at]++
	isMarker := record.payload == endMarkerDigest
	if !isMarker || !c.ended[at.shard] {
		c.app.madeProgress()
	}
	if isMarker {
		c.ended[at.shard] = true
	}
}

// excuse accepts that the record at a position is not delivered.
func (c *coverage) excuse(at position) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.received[at]++
}

func (c *coverage) deliveries(at position) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.received[at]
}

// hasEndMarkers reports whether an end marker was received from every shard.
func (c *coverage) hasEndMarkers() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.ended) == c.stream.shardCount()
}

// audit returns an error unless every stored record before the end markers was received or may have been
// compacted.
func (c *coverage) audit(shards []extent) error {
	model := c.stream.history.table
	known := c.stream.history.positions()
	for shard, stored := range shards {
		if c.missesNothing {
			stored.first = 0
		}
		for offset := stored.first; offset < c.stream.firstMarkers[shard]; offset++ {
			at := position{uint32(shard), offset}
			if c.stream.history.hasTransactions && !known[at] {
				continue
			}
			if c.deliveries(at) == 0 && (model == nil || !model.mayHaveRemoved(at, shards)) {
				return fmt.Errorf("%s has never received %v", c.app.name, at)
			}
		}
	}
	return nil
}

// lag makes a slow reader pause now and then, during the activity phase.
func (a *app) lag() {
	if a.has("slow-readers") && a.chance(0.01) {
		pace.Sleep(a.activity, a.upTo(pick(a.random, 20*time.Millisecond, 200*time.Millisecond, time.Second)))
	}
}

// runSessions calls session until ctx ends or isComplete returns true. A session connects, reads, and returns after
// an error or when its context ends. With interruptions, that context ends early during the activity phase.
func (a *app) runSessions(ctx context.Context, isComplete func() bool, session func(context.Context)) {
	for !isComplete() && ctx.Err() == nil {
		sessionCtx, cancel := context.WithCancel(ctx)
		if a.has("interruptions") && a.activity.Err() == nil {
			time.AfterFunc(a.upTo(pick(a.random, 20*time.Millisecond, 300*time.Millisecond, 2*time.Second)), cancel)
		}
		session(sessionCtx)
		cancel()
		pace.Sleep(ctx, a.upTo(retryPause))
	}
}
