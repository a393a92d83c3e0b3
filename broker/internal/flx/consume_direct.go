package flx

import (
	"strings"

	"felix/core"
	"felix/netio/wire"
)

// This file serves direct consumers (see wire.GroupConsume.Shards). Such a consumer has a client stream
// to each leader, so only the client knows how many records it holds. The broker therefore reports
// the offers of the stream's shards, and claims records only when the client asks for them.
//
//	waiting   the shardWait is at its shard
//	offered   the client has received wire.ShardReady
//	claiming  the client has sent wire.SettleClaim; the wait is in consumer.readyShards or has the claim

// checkShardMask validates wire.GroupConsume.Shards for a stream with the given number of shards.
func checkShardMask(m *wire.GroupConsume, shardCount int) *rejection {
	switch {
	case m.Shards == "":
		return nil
	case strings.Trim(m.Shards, "01") != "" || !strings.Contains(m.Shards, "1"):
		return invalidRequest("group %s: shards must have a 0 or 1 for each shard, and at least one 1", m.Group)
	case len(m.Shards) != shardCount:
		return rejectf(wire.CodeStaleWidth, "group %s: shards has %d digits, but stream %s has %d shards",
			m.Group, len(m.Shards), m.Stream, shardCount)
	}
	return nil
}

// isDirect reports whether the client claims records itself.
func (c *consumer) isDirect() bool { return c.shardMask != "" }

// consumes reports whether the client stream receives the records of the shard with the given index.
func (c *consumer) consumes(index int) bool { return !c.isDirect() || c.shardMask[index] == '1' }

// consumedShardCount returns the number of shards whose records the client stream receives.
func (c *consumer) consumedShardCount() int {
	return len(c.shards) - strings.Count(c.shardMask, "0")
}

// offer tells the client that the shard of w has records. status holds further flags.
func (w *shardWait) offer(status wire.ShardStatus) {
	w.offered = true
	w.consumer.sendShardStatus(w, status|wire.ShardReady)
}

// sendShardStatus queues a status frame for the shard of w.
func (c *consumer) sendShardStatus(w *shardWait, status wire.ShardStatus) {
	out := &c.stream.writer
	if out.closed || out.sendFailed {
		return
	}
	header := wire.ConsumerHeader{Status: status, Shard: w.Shard.Index()}
	if status&wire.ShardReady != 0 {
		header.OfferedRecords = uint32(w.unclaimedRecords)
	}
	out.encodedResponses = wire.AppendConsumerHeader(out.encodedResponses, header)
	c.stream.conn.coreState.queueResponses(c.stream)
}

// applyShardControls applies the client's wire.SettleClaim and wire.SettleDecline operations.
func (c *consumer) applyShardControls(l *core.Loop, controls []wire.Settle) {
	for _, s := range controls {
		if !c.isDirect() || int(s.Shard) >= len(c.shards) || !c.consumes(int(s.Shard)) {
			c.fail(invalidRequest("group %s: this client stream does not claim from shard %d", c.group, s.Shard))
			return
		}
		w := &c.shardWaits[s.Shard]
		switch {
		case c.stopped:
		case s.Op == wire.SettleClaim && (!w.offered || s.RecordCount == 0):
			c.fail(invalidRequest("group %s: a claim needs an offer of shard %d and at least one record", c.group, s.Shard))
		case s.Op == wire.SettleClaim:
			w.offered = false
			w.ignoresSoloRecords = false
			w.requestedRecords = int(min(s.RecordCount, uint32(c.maxHeldRecords)))
			w.holdsOtherRecords = s.From != 0
			c.readyShards.Add(w)
		case w.offered:
			w.declineOffer(l)
		case w.ignoresSoloRecords:
			w.ignoresSoloRecords = false
			w.cancel(l)
		}
	}
}

// claimRequested starts the oldest claim that the client has asked for.
func (c *consumer) claimRequested(l *core.Loop) {
	if c.canClaim() {
		w := c.readyShards.Next(l.Now())
		c.startClaim(l, w.requestedRecords, w.holdsOtherRecords)
	}
}

// endRequestedClaim reports the end of a claim of n records to the client. If the shard had offered more
// records, the rest is offered again without a reservation, which saves a wait. Otherwise the wait is
// resubmitted.
func (claim *groupClaim) endRequestedClaim(l *core.Loop, n int) {
	w := claim.shardWait
	c := w.consumer
	status := wire.ShardClaimEnded
	if c.soloDeliveryInProgress {
		c.soloDeliveryInProgress = false // The client pauses its claims.
		status |= wire.ShardSoloDelivery
	}
	if claim.SoloDeliveryPending {
		status |= wire.ShardSkipsSoloRecords
	}
	if claim.leavesOfferedRecords(n) {
		w.offer(status)
		return
	}
	c.sendShardStatus(w, status)
	w.submit(l, claim.SoloDeliveryPending)
}
