package client

import (
	"errors"
	"fmt"
	"log/slog"

	"felix/netio/wire"
)

// This file handles the records that a stream deletes before a consumer group has finished them.

// A LossError reports that retention, a trim or corruption has removed records that a consumer group had not
// finished. It is the equivalent of a subscription's [GapError], but has a count instead of a range, because a group
// finishes records in any order. The consumer continues with the remaining records. See [OnLoss].
type LossError struct {
	Stream  string
	Group   string
	Shard   uint32
	Records uint64 // number of records lost since the previous report
}

// Error describes the loss.
func (e *LossError) Error() string {
	return fmt.Sprintf("client: group consume %q: shard %d: group %q lost %d unfinished records to retention, "+
		"a trim or corruption", e.Stream, e.Shard, e.Group, e.Records)
}

// OnLoss sets the function that is called when the group has lost records. By default, [Group.Run] passes the loss to
// the function of [OnError], and [Group.Messages] logs it with [slog.Default].
//
// A loss is reported to each connected consumer, or else to the next consumer that connects. A consumer that stops or
// loses its connection at that moment can miss the report; [GroupInfo.LostRecords] always has the total. report runs on
// a goroutine that is waiting for its next record, so several calls may run at once.
func OnLoss(report func(*LossError)) GroupOption {
	return func(g *Group) error {
		if report == nil {
			return errors.New("the function of OnLoss is nil")
		}
		g.onLoss = report
		return nil
	}
}

// handleLoss drops the deleted records of a shard, and queues a report if the group has lost further records.
func (g *Group) handleLoss(cs *consumerStream, shard uint32, loss wire.ConsumerLoss) {
	g.mu.Lock()
	if cs.losses == nil {
		cs.losses = make(map[uint32]wire.ConsumerLoss)
	}
	known := loss.ReportedRecords
	if previous, ok := cs.losses[shard]; ok {
		known = previous.Records
	}
	cs.losses[shard] = loss
	if loss.Records > known {
		if g.unreportedLosses == nil {
			g.unreportedLosses = make(map[uint32]uint64)
		}
		g.unreportedLosses[shard] += loss.Records - known
	}
	for h := range g.heldDeliveries {
		if h.shard == shard {
			g.dropDeletedRecords(h, loss)
		}
	}
	g.unlockAndFlush(false)
	g.wakeReader()
}

// dropDeletedRecords ends the leases of h below the shard's start offset. It releases only prefetched records, because
// an ordered group must hold back the successor of a record whose handler may still be running. The caller must hold
// g.mu.
func (g *Group) dropDeletedRecords(h *groupDelivery, loss wire.ConsumerLoss) {
	if h.redriven || h.baseOffset >= loss.StartOffset {
		return
	}
	var prefetched []*lease
	for i := range h.leases {
		switch l := &h.leases[i]; {
		case !l.open || l.offset >= loss.StartOffset:
		case l.passedToApplication && l.offset >= loss.TrimOffset:
			// A group that lags by the whole retention period would finish nothing if its handlers were canceled.
		case l.passedToApplication:
			g.markLeaseLost(l, "a trim has deleted the record")
		default:
			prefetched = append(prefetched, l)
		}
	}
	g.releaseLeases(prefetched...)
	g.enqueueSettle(&settleRequest{}) // lets the broker send more records
}

// dropLeasesOfDeletedStream ends all leases. The consumer must be disconnected.
func (g *Group) dropLeasesOfDeletedStream() {
	g.mu.Lock()
	defer g.mu.Unlock()
	for h := range g.heldDeliveries {
		for i := range h.leases {
			if l := &h.leases[i]; l.open {
				g.markLeaseLost(l, "the stream was deleted")
			}
		}
	}
}

// markStreamMissing records that a running consumer has failed with notFound, unless only its group is missing.
// The mark expires, because a broker with an outdated catalog can report an existing stream as missing.
func (g *Group) markStreamMissing(notFound error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.groupExists && !errors.Is(notFound, ErrGroupDeleted) {
		g.streamMissingUntil = g.client.elapsed() + maxNotFoundRetryTimeout
	}
}

// explainNotFound adds ErrStreamDeleted to an ErrNotFound if the stream was missing recently. If the stream is
// recreated while the consumer retries, the broker reports only that the group is missing.
func (g *Group) explainNotFound(err error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	e, ok := errors.AsType[*Error](err)
	if !ok || e.Code != wire.CodeNotFound || g.client.elapsed() >= g.streamMissingUntil {
		return err
	}
	return &Error{Op: e.Op, Stream: e.Stream, Code: e.Code, Reason: e.Reason, Retry: RetryFatal, Err: ErrStreamDeleted}
}

// unlockAndReportLosses releases g.mu and passes the queued losses to the application.
func (g *Group) unlockAndReportLosses() {
	losses := g.unreportedLosses
	g.unreportedLosses = nil
	g.mu.Unlock()
	for shard, records := range losses {
		loss := &LossError{Stream: g.stream, Group: g.name, Shard: shard, Records: records}
		if g.onLoss == nil {
			slog.Warn("client: a consumer group lost records", "err", loss)
			continue
		}
		g.onLoss(loss)
	}
}
