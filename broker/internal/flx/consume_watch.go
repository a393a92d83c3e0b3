package flx

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/netio/wire"
)

// This file attaches a consumer to its group, and reports seeks, lost records and deletions to it. A consumer
// creates its group once, in every shard. All its later requests need the group to exist.

// A consumerShardRequest is a consumer's request to create or watch its group on one shard. Its response is
// handled on the connection's loop.
type consumerShardRequest struct {
	service.GroupOperation
	consumer  *consumer
	onSuccess func(*core.Loop) // not called if the consumer has stopped
}

func (r *consumerShardRequest) send(l *core.Loop) {
	r.consumer.dispatcher().SubmitGroupDeferred(l, &r.GroupOperation, r)
}

// OnComplete implements service.Completer.
func (r *consumerShardRequest) OnComplete(l *core.Loop) {
	switch c := r.consumer; {
	case c.stopped:
	case r.Request.Head().Outcome != model.Succeeded:
		c.fail(groupRejection(r.Shard, r.Request.Head()))
	default:
		r.onSuccess(l)
	}
}

// cancel cancels the request if it is waiting at its shard.
func (r *consumerShardRequest) cancel(l *core.Loop) {
	r.consumer.dispatcher().CancelPoll(l, &r.GroupOperation)
}

// createGroup creates the group in every shard that does not have it, and then attaches c.
func (c *consumer) createGroup(l *core.Loop) {
	c.pendingGroupCreates = c.consumedShardCount()
	created := func(l *core.Loop) {
		c.pendingGroupCreates--
		if c.pendingGroupCreates == 0 {
			c.sendNotice(wire.ConsumerHeader{IsNotice: true})
			c.attachToGroup(l)
		}
	}
	for i, sh := range c.shards {
		if !c.consumes(i) {
			continue
		}
		r := &consumerShardRequest{consumer: c, onSuccess: created}
		r.Shard = sh
		r.Request = &queue.Member{Header: c.header(), Op: queue.Join}
		r.send(l)
	}
}

// attachToGroup starts to wait for records and for changes to the group.
func (c *consumer) attachToGroup(l *core.Loop) {
	c.groupWatches = make([]*consumerShardRequest, len(c.shards))
	for i, sh := range c.shards {
		if c.consumes(i) {
			c.watchGroup(l, sh, queue.WatchState{})
			c.shardWaits[i].submit(l, false)
		}
	}
}

// watchGroup asks the shard to report when the group is deleted, a seek revokes deliveries or the group loses records.
// known is the state that the consumer has seen. The client is notified of each event, and the
// watch is renewed unless the group was deleted.
func (c *consumer) watchGroup(l *core.Loop, sh *shard.Shard, known queue.WatchState) {
	r := &consumerShardRequest{consumer: c}
	r.Shard = sh
	w := &queue.Watch{
		Header: c.header(), Wait: true, WatchesLoss: c.stream.features.Has(wire.FeatureGroupLoss), WatchState: known,
	}
	w.MustExist = true
	r.Request = w
	r.onSuccess = func(l *core.Loop) {
		if w.RevokedBelowSequence > known.RevokedBelowSequence {
			c.sendNotice(wire.ConsumerHeader{
				IsNotice: true, Shard: sh.Index(), RevokedBelowSequence: w.RevokedBelowSequence,
			})
		}
		if w.Loss != known.Loss {
			c.sendNotice(wire.ConsumerHeader{HasLoss: true, Shard: sh.Index(), Loss: wire.ConsumerLoss(w.Loss)})
		}
		c.watchGroup(l, sh, w.WatchState)
	}
	c.groupWatches[sh.Index()] = r
	r.send(l)
}

// sendNotice queues a frame that reports a change of the group.
func (c *consumer) sendNotice(notice wire.ConsumerHeader) {
	out := &c.stream.writer
	if out.closed || out.sendFailed {
		return
	}
	out.encodedResponses = wire.AppendConsumerHeader(out.encodedResponses, notice)
	c.stream.conn.coreState.queueResponses(c.stream)
	c.stream.conn.loop.WakeOffCore() // the responses of this pass may have been written already
}

// lacksShards reports whether shards were added to the stream after the consumer had started. Any
// goroutine may call it.
func (c *consumer) lacksShards() bool { return int(c.shards[0].Stream().ShardCount()) > len(c.shards) }

// restartOffCore ends the consumer with stale_width. The client then reconnects with its leases, and
// its new consumer includes the added shards.
func (c *consumer) restartOffCore() {
	cause := rejectf(wire.CodeStaleWidth, "shards were added to stream %s; consume group %s again",
		c.shards[0].Stream().Config.Name, c.group)
	_ = c.stream.conn.loop.PostOffCore(core.Func(func(*core.Loop) { c.fail(cause) }))
}
