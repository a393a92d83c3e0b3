package monitor

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
)

// maxDescribedTransactions limits the requests to coordinators per sample. Further transactions have no owner.
const maxDescribedTransactions = 100

// minReportedAge is the age from which a transaction is reported if it may keep a full disk from being freed.
const minReportedAge = time.Second

// addOpenTransactions reports the transactions that hold back readers of the local shards. streams is parallel to
// t.streams. It waits at most peerQueryTimeout for the coordinators.
func (s *trafficSampler) addOpenTransactions(t *trafficSnapshot, streams []*shard.Stream) error {
	transactions := s.config.Service.Transactions
	if !transactions.IsInUse() {
		return nil
	}
	oldest, err := participant.OldestByStream(s.config.Hosts)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), peerQueryTimeout)
	defer cancel()
	type description struct {
		coordinator.Description
		err error
	}
	descriptions := map[txn.Key]description{}
	for i, stream := range streams {
		open := oldest[stream.ID]
		t.oldestTransactionAge = max(t.oldestTransactionAge, open.Age)
		isSame := func(u health.StreamUsage) bool { return u.StreamName == t.streams[i].StreamName }
		mayFillDisk := t.streams[i].Overrun.Bytes > 0 || slices.ContainsFunc(t.largestStreams, isSame)
		if open.Age < health.MaxTransactionAge.Duration() && (open.Age < minReportedAge || !mayFillDisk) {
			continue
		}
		d, isKnown := descriptions[open.Key]
		if !isKnown && len(descriptions) < maxDescribedTransactions && ctx.Err() == nil {
			d.Description, d.err = transactions.Describe(ctx, open.Key)
			descriptions[open.Key] = d
		}
		t.streams[i].OpenTransaction = health.OpenTransaction{
			ID: health.Sanitize(open.Key.Name), IsNative: open.Key.IsNative, Number: open.ID.Number,
			Principal: health.Sanitize(d.Principal), IsDecided: d.ID == open.ID && d.State != coordinator.Ongoing,
			Age: health.SecondsOf(open.Age), Shard: open.Participant.Shard, Broker: s.config.NodeName,
			FirstOffset: uint64(open.FirstOffset), ProtectedBytes: unstableBytes(stream),
			IsCoordinatorDown: errors.Is(d.err, txn.ErrUnavailable),
		}
	}
	return nil
}

// unstableBytes estimates the size of the records from the last stable offsets on, in the local shards of a stream.
func unstableBytes(stream *shard.Stream) (bytes int64) {
	for _, s := range stream.Shards() {
		if log := s.Log(); s.ServedLocally() {
			bytes += log.WAL().EstimateBytesOffCore(log.ID, s.Transactions().StableEnd(math.MaxUint64), math.MaxUint64)
		}
	}
	return bytes
}

func emitTransactionMetrics(stats coordinator.Stats, oldestAge time.Duration, emit emitFunc) {
	emit("felix_transactions_committed_total", float64(stats.Committed))
	emit("felix_transactions_aborted_total", float64(stats.Aborted))
	emit("felix_transactions_timed_out_total", float64(stats.TimedOut))
	emit("felix_transactions_resolved_total", float64(stats.Resolved))
	emit("felix_transactions_open", float64(stats.Open))
	emit("felix_transactions_oldest_open_seconds", oldestAge.Seconds())
}
