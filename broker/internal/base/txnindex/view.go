package txnindex

import (
	"errors"
	"iter"
	"math"
	"sort"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/wal"
	"felix/wal/record"
)

// ErrUnreadable means that unreadable records may contain the marker of a transaction.
var ErrUnreadable = errors.New("the outcome of a transaction is unreadable")

// noOffset is greater than every offset.
const noOffset = record.Offset(math.MaxUint64)

// An Aborted describes an aborted transaction. All transactional batches of its producer in [First, Marker) belong to it.
type Aborted struct {
	ProducerID    uint64
	First, Marker record.Offset
}

type abortedEntry struct {
	Aborted
	// stableEnd is the last stable offset just before the marker. No later entry begins before it, which ends a search.
	stableEnd record.Offset
}

// A Visibility tells a reader of committed records how to treat a batch.
type Visibility uint8

// The results of View.Classify.
const (
	Unstable Visibility = iota // the reader must stop before the batch
	Visible
	Hidden // a marker or aborted records
)

// A View is an immutable state of an Index, which any goroutine may use. A nil View is valid, and describes a shard
// that has had no transaction.
type View struct {
	start     record.Offset
	firstOpen record.Offset // or noOffset
	end       record.Offset // the end of the last committed transactional batch
	aborted   []abortedEntry
	hidden    runList
	err       error
}

// Unloaded is the view of a shard whose index has been discarded.
var Unloaded = &View{firstOpen: noOffset, err: model.ErrNotLeader}

// Err returns nil if committed records may be read. Otherwise the error wraps ErrUnreadable or model.ErrNotLeader.
func (v *View) Err() error {
	if v == nil {
		return nil
	}
	return v.err
}

// Start returns an offset below which the live log has no records, and aborted transactions are forgotten.
func (v *View) Start() record.Offset {
	if v == nil {
		return 0
	}
	return v.start
}

// HasOpen reports whether a transaction holds the last stable offset.
func (v *View) HasOpen() bool { return v != nil && v.firstOpen != noOffset }

// StableEnd returns the last stable offset, given a high watermark that was read before the view was taken.
func (v *View) StableEnd(committed record.Offset) record.Offset {
	if v == nil {
		return committed
	}
	return min(committed, v.firstOpen)
}

// Classify returns the visibility of a batch of the live log that was read after the view was taken. It fails with the
// result of Err, with a *wal.TrimmedError, or with the error of txn.InfoOf.
func (v *View) Classify(b *wal.Batch) (Visibility, error) {
	switch {
	case v != nil && (v.err != nil || b.Base >= v.firstOpen):
		return Unstable, v.err
	case !b.IsTransactional:
		return Visible, nil
	case v == nil || b.Base >= v.end:
		return Unstable, nil
	case b.Base < v.start:
		return Unstable, &wal.TrimmedError{Shard: b.Shard, Start: v.start}
	case v.CountHidden(b.Base, b.Base+1) == 0:
		return Visible, nil
	case b.IsMarker || v.hidden.isExact(v.hidden.search(b.Base)):
		return Hidden, nil
	}
	info, err := txn.InfoOf(b)
	if err != nil {
		return Unstable, err
	}
	for a := range v.Aborted(b.Base, b.Base+1) {
		if a.ProducerID == info.ID.Producer.ID {
			return Hidden, nil
		}
	}
	return Visible, nil
}

// Aborted yields the aborted transactions that overlap [from, to), in the order of their markers. The result is
// complete for a range between Start and the last stable offset.
func (v *View) Aborted(from, to record.Offset) iter.Seq[Aborted] {
	return func(yield func(Aborted) bool) {
		if v == nil || from >= to {
			return
		}
		for _, a := range abortedFrom(v.aborted, from) {
			if a.stableEnd >= to || a.First < to && !yield(a.Aborted) {
				return
			}
		}
	}
}

// abortedFrom returns the entries whose markers are at or after the given offset.
func abortedFrom(list []abortedEntry, from record.Offset) []abortedEntry {
	return list[sort.Search(len(list), func(i int) bool { return list[i].Marker >= from }):]
}

// AbortedCount returns the number of aborted transactions, which MaxAborted limits.
func (v *View) AbortedCount() int {
	if v == nil {
		return 0
	}
	return len(v.aborted)
}

// HiddenEnd returns the offset after the last committed marker, or 0. It may exceed the last stable offset.
func (v *View) HiddenEnd() record.Offset {
	if v == nil {
		return 0
	}
	return v.hidden.end()
}

// CountHidden returns the number of markers and aborted records in [from, to), including those that have been trimmed.
// If an end of the range is older than the newest exactRuns runs of hidden offsets, the result is an upper bound.
func (v *View) CountHidden(from, to record.Offset) uint64 {
	if v == nil {
		return 0
	}
	return v.hidden.countBetween(from, to)
}

// CountVisible returns the number of the offsets in [from, to) that CountHidden does not count.
func (v *View) CountVisible(from, to record.Offset) uint64 {
	return uint64(max(from, to)-from) - v.CountHidden(from, to)
}

// SkipHidden returns the first offset at or after from that may not be hidden.
func (v *View) SkipHidden(from record.Offset) record.Offset {
	if v == nil {
		return from
	}
	rs := v.hidden
	for i := rs.search(from); i < len(rs) && rs[i].from <= from && rs.isExact(i); i++ {
		from = rs[i].to
	}
	return from
}
