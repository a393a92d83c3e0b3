package shard

import (
	"iter"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/derived"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// Transactions returns the current view of the shard's transactions, which may be nil. Any goroutine may call it.
func (s *Shard) Transactions() *txnindex.View { return s.transactions.View() }

// TransactionState returns the state that package participant changes. Any goroutine may call it.
func (s *Shard) TransactionState() *derived.Transactions { return &s.transactions }

// Producers returns the shard's idempotent producers. The result may only be read, and only on the shard's loop.
func (s *Shard) Producers() *dedup.Producers { return &s.producers.Producers }

// ShardsWithTransactions yields the shards that the host serves and that have an open transaction. It runs
// on the host's loop.
func (h *Host) ShardsWithTransactions() iter.Seq[*Shard] {
	return func(yield func(*Shard) bool) {
		for d := range h.derived.WithTransactions {
			if s := d.Shard.(derivedOwner).Shard; s.UnavailableErr() == nil && !yield(s) {
				return
			}
		}
	}
}

func (a *Append) isTransactional() bool { return a.Transaction.Producer.ID != 0 }

// transactionAllows reports whether a belongs to a joined transaction, or else has a producer without an open one.
func (log *DurableLog) transactionAllows(a *Append) bool {
	x := log.shard.transactions.Index()
	if a.isTransactional() {
		return x != nil && x.Accepts(a.Transaction) && !a.HasIDs && a.Commit == nil
	}
	return x == nil || !a.Idempotent || !x.IsOpen(a.ProducerID)
}

// appendTransactional writes b to the lane as part of a transaction that the index accepts; see txnindex.Index.Add.
func (log *DurableLog) appendTransactional(b *wal.Batch, id txn.ID, d txn.Decision) (*txnindex.Ending, error) {
	state := &log.shard.transactions
	if err := state.Snapshotter().WriteReplayOffset(); err != nil {
		return nil, err
	}
	state.Index().Mark(b, id, d)
	log.lane.extensionsBuf = b.Extensions // keeps the capacity
	if _, err := log.lane.Log().Append(b, wal.OnCommit, log.writer.Token(lane.TokenAppend)); err != nil {
		return nil, err
	}
	return state.Index().Add(b, id, d), nil
}

// markerRecords holds the one empty record of a marker.
var markerRecords [record.LengthPrefixBytes]byte

// markerReserveBytes covers a marker with its extension, which has at most five uvarints. The two offsets of a gap take
// the place of the producer fields.
const markerReserveBytes = wal.MaxBatchOverheadBytes + 64

// AppendMarker appends the marker of an open transaction that the index accepts. It runs on the leader's loop, and
// returns the errors of wal.Lane.Append. The marker overtakes blocked appends, and may use the space that a full disk
// keeps for maintenance, because readers and retention cannot advance without it.
func (log *DurableLog) AppendMarker(l *core.Loop, m txn.Marker) (ending *txnindex.Ending, err error) {
	if err := log.writeGap(l); err != nil {
		return nil, err
	}
	err = log.writeMarker(l, func(b *wal.Batch) (err error) {
		ending, err = log.appendTransactional(b, m.ID, m.Decision)
		return err
	})
	return ending, err
}

// writeMarker reserves space for a marker, lets write mark and append the batch, and advances the shard past it.
func (log *DurableLog) writeMarker(l *core.Loop, write func(*wal.Batch) error) error {
	s := log.shard
	ln := log.lane
	if err := ln.Log().Reserve(markerReserveBytes, true); err != nil {
		return err
	}
	b := &ln.batch
	*b = wal.Batch{
		Kind: wal.KindRecords, Shard: log.id, Base: s.appended, Count: 1, Time: s.host.AppendMicros(l),
		Records: markerRecords[:], Extensions: ln.extensionsBuf[:0], ReservedBytes: markerReserveBytes,
	}
	if err := write(b); err != nil {
		ln.Log().Unreserve(markerReserveBytes)
		return err
	}
	s.appended += b.Gap
	log.tail.bypass(1, int(s.MeanRecordBytes())) // leaves the mean unchanged
	ln.AppendedBytes += uint64(len(b.Extensions)) + lane.BatchOverheadBytes
	s.markDirty(l)
	return nil
}
