package flx

import (
	"cmp"
	"slices"
	"time"

	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/netio/flow"
	"felix/wal/record"
)

// This file renews the leases of records that are crossing a slow link. A client cannot renew a record that it has
// not received, so a record that takes longer than its lease would be redelivered forever. The renewals stop when the
// transfer stops. A failed renewal only causes a redelivery, so its response is discarded.

const (
	// transitChecksPerLease is how often a transfer is checked in the time of one lease.
	transitChecksPerLease = 5
	// minTransitCheckInterval limits the work that a client can cause with very short leases.
	minTransitCheckInterval = 200 * time.Millisecond
	// maxTransitRuns limits the search for each settle. Older runs are no longer renewed.
	maxTransitRuns = 128
)

func transitCheckInterval(lease time.Duration) time.Duration {
	return max(lease/transitChecksPerLease, minTransitCheckInterval)
}

// A transitRun is a range of records that was sent to a consumer in one delivery.
type transitRun struct {
	shard      uint32
	deliveryID uint64
	from, to   record.Offset
}

// transitLeases holds the records that a streaming consumer may not have received yet. It belongs to the
// connection's loop.
type transitLeases struct {
	consumer *consumer
	runs     []transitRun // in the order of the stream; at most maxTransitRuns
	timer    core.Timer
	progress flow.SendProgress // at the last check
}

// add registers the records of a claim that were encoded for the client.
func (t *transitLeases) add(l *core.Loop, claim *groupClaim) {
	for _, run := range claim.Claims {
		t.runs = append(t.runs, transitRun{claim.Shard.Index(), claim.DeliveryID, run.From, run.To})
	}
	t.runs = t.runs[max(len(t.runs)-maxTransitRuns, 0):]
	if !t.timer.Armed() {
		t.progress = flow.SendProgress{}
		l.Arm(&t.timer, transitCheckInterval(t.consumer.visibilityTimeout), t.check)
	}
}

// removeReceived removes the records that a settle names, and all earlier records. It must be called before the settle
// is submitted, because a renewal after a nack would lease the record again.
func (t *transitLeases) removeReceived(p *shardSettle) {
	if r, ok := p.Request.(*queue.Settle); ok {
		t.removeUpTo(p.Shard, r.DeliveryID, r.Offset)
	}
	for i := range p.Settlements {
		t.removeUpTo(p.Shard, p.Settlements[i].DeliveryID, p.Settlements[i].To-1)
	}
}

func (t *transitLeases) removeUpTo(s *shard.Shard, deliveryID uint64, last record.Offset) {
	i := slices.IndexFunc(t.runs, func(run transitRun) bool {
		return run.deliveryID == deliveryID && run.shard == s.Index() && run.from <= last && last < run.to
	})
	if i < 0 {
		return
	}
	t.runs[i].from = last + 1
	if t.runs[i].from == t.runs[i].to {
		i++
	}
	t.runs = slices.Delete(t.runs, 0, i)
}

// check renews the leases if the stream has a backlog that is moving. They then end at most one visibility timeout
// after the last progress.
func (t *transitLeases) check(l *core.Loop) {
	c := t.consumer
	if len(t.runs) == 0 || c.stopped {
		return
	}
	interval, earlier := transitCheckInterval(c.visibilityTimeout), t.progress
	l.Arm(&t.timer, interval, t.check)
	t.progress = c.stream.send.SendProgress()
	if !t.progress.HasAdvancedSince(earlier) || c.visibilityTimeout <= interval {
		return
	}
	for _, run := range t.runs {
		request := &queue.SettleBatch{Header: c.header(), Settlements: []queue.Settlement{{
			Op: queue.Extend, DeliveryID: run.deliveryID, From: run.from, To: run.to,
			Delay: c.visibilityTimeout - interval,
		}}}
		c.dispatcher().SubmitGroupDeferred(l, &service.GroupOperation{Request: request, Shard: c.shards[run.shard]}, nil)
	}
}

// renewWhileWriting renews the leases of a poll while its response makes progress, until stop is called. It does
// nothing for a forwarded poll without a visibility timeout, because only the leader knows its lease.
func (req *groupRequest) renewWhileWriting() (stop func()) {
	st, poll, s := req.stream, req.poll, req.Shard
	lease := cmp.Or(poll.GrantedLease, poll.Lease)
	if lease == 0 {
		return func() {}
	}
	claims := slices.Clone(poll.Claims)
	header := queue.Header{Group: poll.Group, ForwardToLeader: poll.ForwardToLeader, CallerIdentity: poll.CallerIdentity}
	renew := core.Func(func(l *core.Loop) {
		for _, run := range claims {
			for offset := run.From; offset < run.To; offset++ {
				request := &queue.Settle{
					Header: header, Op: queue.Extend, Offset: offset, Attempts: uint32(run.Attempts), Delay: lease,
				}
				st.conn.coreState.dispatcher.SubmitGroupDeferred(l, &service.GroupOperation{Request: request, Shard: s}, nil)
			}
		}
	})
	return st.watchWrite(transitCheckInterval(lease), func(hasAdvanced bool) {
		if hasAdvanced {
			_ = st.conn.loop.PostOffCore(renew) // An error means that the broker has stopped.
		}
	})
}
