package flx

import (
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file attaches a consumer to its group, and reports seeks and deletions to it. A consumer
// creates its group once, in every shard. All its later requests need the group to exist.

// A shardRequest is a consumer's request to create or watch its group on one shard. Its response is
// handled on the connection's loop.
type shardRequest struct {
	service.GroupOperation
	consumer  *consumer
	onSuccess func(*core.Loop) // not called if the consumer has stopped
}

func (r *shardRequest) send(l *core.Loop) {
	r.Group = r.consumer.group
	r.ForwardToLeader = true
	r.consumer.dispatcher().SubmitGroupDeferred(l, &r.GroupOperation, r)
}

// OnComplete implements service.Completer.
func (r *shardRequest) OnComplete(l *core.Loop) {
	switch c := r.consumer; {
	case c.stopped:
	case r.Outcome != shard.Succeeded:
		c.fail(groupRejection(r.Shard, &r.GroupRequest))
	default:
		r.onSuccess(l)
	}
}

// cancel cancels the request if it is waiting at its shard.
func (r *shardRequest) cancel(l *core.Loop) { r.consumer.dispatcher().CancelPoll(l, &r.GroupOperation) }

// createGroup creates the group in every shard that does not have it, and then attaches c.
func (c *consumer) createGroup(l *core.Loop) {
	c.pendingCreates = len(c.shards)
	created := func(l *core.Loop) {
		c.pendingCreates--
		if c.pendingCreates == 0 {
			c.sendNotice(0, 0)
			c.attach(l)
		}
	}
	for _, sh := range c.shards {
		r := &shardRequest{consumer: c, onSuccess: created}
		r.Shard = sh
		r.Op = shard.GroupSeek
		r.OnlyIfNewGroup = true
		r.Start = record.Start{Kind: record.StartEarliest}
		r.send(l)
	}
}

// attach starts to wait for records and for changes to the group.
func (c *consumer) attach(l *core.Loop) {
	c.watches = make([]*shardRequest, len(c.shards))
	for i, shard := range c.shards {
		c.watchGroup(l, shard, 0)
		c.waits[i].submit(l, false)
	}
}

// watchGroup waits for the group to be deleted, or for a seek to raise the shard's RevokedBelowSequence
// above known. It notifies the client and, after a seek, watches again.
func (c *consumer) watchGroup(l *core.Loop, sh *shard.Shard, known uint64) {
	r := &shardRequest{consumer: c}
	r.Shard = sh
	r.GroupRequest = shard.GroupRequest{
		Op: shard.GroupWatch, Wait: true, MustExist: true, RevokedBelowSequence: known,
	}
	r.onSuccess = func(l *core.Loop) {
		if r.RevokedBelowSequence > known {
			c.sendNotice(sh.Index(), r.RevokedBelowSequence)
		}
		c.watchGroup(l, sh, r.RevokedBelowSequence)
	}
	c.watches[sh.Index()] = r
	r.send(l)
}

// sendNotice notifies the client that a shard's deliveries with a sequence below
// revokedBelow are revoked.
// A notice with both arguments zero reports that the group has been created.
func (c *consumer) sendNotice(shard uint32, revokedBelow uint64) {
	out := &c.stream.writer
	if out.closed || out.broken {
		return
	}
	notice := wire.ConsumerHeader{IsNotice: true, Shard: shard, RevokedBelowSequence: revokedBelow}
	out.encoded = wire.AppendConsumerHeader(out.encoded, notice)
	c.stream.conn.coreState.queueResponses(c.stream)
	c.stream.conn.loop.WakeOffCore() // the responses of this pass may have been written already
}
