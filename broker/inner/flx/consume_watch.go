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

// A shardRequest is a request of a consumer whose response is handled on the session's loop.
type shardRequest struct {
	service.GroupOperation
	consumer *consumer
	handle   func(*core.Loop) // runs after success, unless the consumer has ended
}

func (r *shardRequest) send(l *core.Loop) {
	r.Group = r.consumer.group
	r.Relay = true
	r.consumer.dispatcher().SubmitGroupDeferred(l, &r.GroupOperation, r)
}

// OnComplete implements service.Completer.
func (r *shardRequest) OnComplete(l *core.Loop) {
	switch c := r.consumer; {
	case c.over:
	case r.Outcome != shard.Succeeded:
		c.fail(groupRefusal(r.Shard, &r.GroupRequest))
	default:
		r.handle(l)
	}
}

// end ends the request if it is waiting.
func (r *shardRequest) end(l *core.Loop) { r.consumer.dispatcher().CancelPoll(l, &r.GroupOperation) }

// createGroup creates the group in every shard that does not have it, and then attaches c.
func (c *consumer) createGroup(l *core.Loop) {
	c.creating = len(c.shards)
	created := func(l *core.Loop) {
		c.creating--
		if c.creating == 0 {
			c.sendNotice(0, 0)
			c.attach(l)
		}
	}
	for _, sh := range c.shards {
		r := &shardRequest{consumer: c, handle: created}
		r.Shard = sh
		r.Op = shard.GroupSeek
		r.IfNew = true
		r.Start = record.Start{Kind: record.StartEarliest}
		r.send(l)
	}
}

// attach starts to wait for records and for changes to the group.
func (c *consumer) attach(l *core.Loop) {
	c.watches = make([]*shardRequest, len(c.shards))
	for i, shard := range c.shards {
		c.watch(l, shard, 0)
		c.waits[i].wait(l, false)
	}
}

// watch waits until the group is deleted, or a seek revokes more deliveries than the client knows of.
func (c *consumer) watch(l *core.Loop, sh *shard.Shard, known uint64) {
	r := &shardRequest{consumer: c}
	r.Shard = sh
	r.GroupRequest = shard.GroupRequest{
		Op: shard.GroupWatch, Wait: true, MustExist: true, RevokedBelow: known,
	}
	r.handle = func(l *core.Loop) {
		if r.RevokedBelow > known {
			c.sendNotice(sh.Index(), r.RevokedBelow)
		}
		c.watch(l, sh, r.RevokedBelow)
	}
	c.watches[sh.Index()] = r
	r.send(l)
}

func (c *consumer) sendNotice(shard uint32, revokedBelow uint64) {
	out := &c.stream.writer
	if out.over || out.broken {
		return
	}
	notice := wire.ConsumerHeader{IsNotice: true, Shard: shard, RevokedBelow: revokedBelow}
	out.encoded = wire.AppendConsumerHeader(out.encoded, notice)
	c.stream.conn.coreState.queueResponses(c.stream)
	c.stream.conn.loop.WakeOffCore() // the responses of this pass may have been written already
}
