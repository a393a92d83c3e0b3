package service

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/silence"
	"felix/wal/record"
)

// An operation is the dispatch state of a cache or group request. Unlike a publish, it needs no slot
// and has a timeout of its own.
type operation struct {
	roundTrip   roundTrip
	shard       *shard.Shard // set only if the operation has a timeout, like handler
	handler     Handler
	deadline    deadlineLink[*operation]
	submittedAt time.Duration
	timedOut    bool
}

// submitWithTimeout dispatches an operation that times out after Limits.AckWait.
func (d *Dispatcher) submitWithTimeout(l *core.Loop, op *operation, s *shard.Shard, request executor, h Handler) {
	op.shard = s
	op.handler = h
	op.timedOut = false
	op.submittedAt = l.Now()
	d.inFlightOperations.push(l, &op.deadline, op)
	d.inFlightOperations.armTimer(l, d.service.limits.Load().AckWait)
	d.dispatch(l, &op.roundTrip, s.Owner(), sendDirect, request, op)
}

// OnComplete implements Completer. It cancels the timeout and notifies the handler.
func (op *operation) OnComplete(l *core.Loop) {
	op.roundTrip.origin.inFlightOperations.remove(&op.deadline)
	op.handler.OnComplete(l)
}

// expireOperations times out the operations that have waited for Limits.AckWait.
func (d *Dispatcher) expireOperations(l *core.Loop) {
	timeout := d.service.limits.Load().AckWait
	for op := d.inFlightOperations.popExpired(l, timeout); op != nil; op = d.inFlightOperations.popExpired(l, timeout) {
		if !silence.HasExpired(timeout, l.Now()-op.submittedAt, op.shard.Current().Lane().SilenceOffCore) {
			d.inFlightOperations.push(l, &op.deadline, op)
			continue
		}
		op.timedOut = true
		op.handler.OnTimeout(l, TimeoutError(op.shard, timeout))
	}
	d.inFlightOperations.armTimer(l, timeout)
}

// A CacheOperation is a request for a cache, a counter or the keyed state of a stream. The caller
// fills in the cache.Request, except for Done. It may be submitted again after it has completed.
type CacheOperation struct {
	cache.Request
	// CommittedOffset is an offset below which the response reflects every commit. It is set only for
	// reads of a stream's keyed state.
	CommittedOffset record.Offset

	op operation
}

// SubmitCache dispatches a cache operation. h may be called before SubmitCache returns.
func (d *Dispatcher) SubmitCache(l *core.Loop, c *CacheOperation, h Handler) {
	c.Shard = c.Shard.Current()
	d.submitWithTimeout(l, &c.op, c.Shard, c, h)
}

// SubmitCacheWithoutTimeout is like SubmitCache for a caller that enforces its own timeout.
func (d *Dispatcher) SubmitCacheWithoutTimeout(l *core.Loop, c *CacheOperation, done Completer) {
	c.Shard = c.Shard.Current()
	d.dispatch(l, &c.op.roundTrip, c.Shard.Owner(), sendDirect, c, done)
}

// TimedOut reports whether OnTimeout has been called. Call it on the core that submitted c.
func (c *CacheOperation) TimedOut() bool { return c.op.timedOut }

func (c *CacheOperation) execute(l *core.Loop) {
	c.Done = c
	if c.readsStreamState() {
		// Take the offset before the lookup. The response may wait for the disk or a quorum, and it
		// does not reflect the commits that arrive meanwhile.
		c.CommittedOffset = c.Shard.Stats().Committed
	}
	cache.Submit(l, c.Shard, &c.Request)
}

// OnCacheResponse implements cache.Completer. Only the shard calls it.
func (c *CacheOperation) OnCacheResponse(l *core.Loop, _ *cache.Request) {
	if c.readsStreamState() && c.Found {
		// The commit that wrote the value may still have been in flight at the lookup.
		c.CommittedOffset = max(c.CommittedOffset, c.CurrentVersion+1)
	}
	c.op.roundTrip.respond(l)
}

func (c *CacheOperation) readsStreamState() bool {
	return c.Shard.Stream().Config.Kind != model.KindCache
}

// A GroupOperation is a request for a consumer group on one shard. The caller fills in Shard and the
// Request, except for Done. The shard's core owns the Request from the submission until the
// completion. Afterwards no other core refers to the operation, and the caller may submit it again.
type GroupOperation struct {
	Request queue.Request
	Shard   *shard.Shard

	op operation

	// The remaining fields belong to the core that submitted the operation, except for cancellation
	// while it is in flight.
	done               Completer
	cancellation       roundTrip
	awaitsResponse     bool // the request has not returned from its shard
	awaitsCancellation bool // the cancellation has not returned from the shard
}

// SubmitGroup dispatches a group operation. h may be called before SubmitGroup returns. A poll never
// times out, because it may be waiting for records; the caller ends it with CancelPoll.
func (d *Dispatcher) SubmitGroup(l *core.Loop, g *GroupOperation, h Handler) {
	if _, isPoll := g.Request.(*queue.Poll); isPoll {
		d.submitCancelable(l, g, sendDirect, h)
		return
	}
	g.Shard = g.Shard.Current()
	d.submitWithTimeout(l, &g.op, g.Shard, g, h)
}

// SubmitGroupDeferred dispatches a group operation that has no timeout. The operation and its
// completion always run as separate tasks, even on the same core, so done can submit the next
// operation without recursion. If done is nil, the response is discarded.
func (d *Dispatcher) SubmitGroupDeferred(l *core.Loop, g *GroupOperation, done Completer) {
	d.submitCancelable(l, g, sendDeferred, done)
}

// submitCancelable dispatches an operation that CancelPoll can end.
func (d *Dispatcher) submitCancelable(l *core.Loop, g *GroupOperation, mode sendMode, done Completer) {
	if g.InFlight() {
		panic("BUG: service: a group operation was submitted while it was in flight")
	}
	g.Shard = g.Shard.Current()
	g.done = done
	g.awaitsResponse = true
	if done != nil {
		done = (*groupResponse)(g)
	}
	d.dispatch(l, &g.op.roundTrip, g.Shard.Owner(), mode, g, done)
}

// CancelPoll makes a waiting poll or watch complete. It does nothing if g has completed. The poll may
// still get records or an offer, if its shard responds before the cancellation arrives. In that case
// g completes only after the cancellation has returned, because the shard's core accesses g for it.
func (d *Dispatcher) CancelPoll(l *core.Loop, g *GroupOperation) {
	if !g.awaitsResponse || g.awaitsCancellation {
		return
	}
	g.awaitsCancellation = true
	cancellation := (*pollCancellation)(g)
	d.dispatch(l, &g.cancellation, g.Shard.Owner(), sendDeferred, cancellation, cancellation)
}

// InFlight reports whether a poll or a deferred operation has been submitted and has not completed.
// Call it on the core that submitted g.
func (g *GroupOperation) InFlight() bool { return g.awaitsResponse || g.awaitsCancellation }

// completeIfReturned completes g once neither the request nor a cancellation is at the shard.
func (g *GroupOperation) completeIfReturned(l *core.Loop) {
	if !g.InFlight() {
		g.done.OnComplete(l)
	}
}

// A groupResponse is the Completer for the request of a GroupOperation.
type groupResponse GroupOperation

// OnComplete implements Completer.
func (r *groupResponse) OnComplete(l *core.Loop) {
	r.awaitsResponse = false
	(*GroupOperation)(r).completeIfReturned(l)
}

// A pollCancellation is the executor and the Completer for the cancellation of a GroupOperation.
type pollCancellation GroupOperation

func (c *pollCancellation) execute(l *core.Loop) {
	queue.Cancel(l, c.Shard, c.Request)
	c.cancellation.respond(l)
}

// OnComplete implements Completer.
func (c *pollCancellation) OnComplete(l *core.Loop) {
	c.awaitsCancellation = false
	(*GroupOperation)(c).completeIfReturned(l)
}

// TimedOut reports whether OnTimeout has been called. Call it on the core that submitted g.
func (g *GroupOperation) TimedOut() bool { return g.op.timedOut }

func (g *GroupOperation) execute(l *core.Loop) {
	g.Request.Head().Done = g
	queue.Submit(l, g.Shard, g.Request)
}

// OnGroupResponse implements queue.Completer. Only the shard calls it.
func (g *GroupOperation) OnGroupResponse(l *core.Loop, _ queue.Request) {
	g.op.roundTrip.respond(l)
}
