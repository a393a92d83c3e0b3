package shard

import (
	"context"

	"felix/broker/internal/model"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A SubscriptionView describes the position and lag of a subscription.
type SubscriptionView struct {
	fanout.Stats
	Tail               record.Offset // end of the records that readers may see
	LagRecords         uint64        // records between Position and Tail
	LagBytes           uint64        // queued bytes, plus an estimate for the records not yet queued
	OldestUnreadMicros int64         // append time of the record at Position; 0 if it is not in memory
}

// InspectSubscription returns the position and lag of sub. It runs on the shard's loop and takes well under a
// microsecond. For a record that is not in memory, AppendMicrosOffCore returns the append time.
func (s *Shard) InspectSubscription(sub *fanout.Subscription) SubscriptionView {
	v := SubscriptionView{Stats: sub.Stats(), Tail: s.VisibleEnd()}
	if v.Position < v.Tail {
		v.LagRecords, v.OldestUnreadMicros = uint64(v.Tail-v.Position), s.RingAppendMicros(v.Position)
	}
	v.LagBytes = uint64(max(sub.QueuedBytes(), 0))
	if v.Next < v.Tail {
		v.LagBytes += uint64(v.Tail-v.Next) * uint64(s.ring.MeanRecordBytes())
	}
	return v
}

// LogErr returns the error that stopped the shard's log. It returns nil for a healthy log and for
// an in-memory shard. Any goroutine may call it.
func (s *Shard) LogErr() error {
	if s.log == nil {
		return nil
	}
	return s.log.lane.Log().Err()
}

// StoredBytesOffCore returns the approximate size of the shard on disk. It returns 0 for an
// in-memory shard and for a shard that another node serves. It does not block.
func (s *Shard) StoredBytesOffCore() int64 {
	if s.log == nil || !s.ServedLocally() {
		return 0
	}
	return s.log.lane.Log().ContentsOffCore(s.log.id).Bytes
}

// KeyedStateBytesOffCore returns the size of the live keyed state of a stream's shard, which
// StoredBytesOffCore does not include. It returns 0 if another node serves the shard. It does not block.
func (s *Shard) KeyedStateBytesOffCore() int64 {
	if !s.ServedLocally() {
		return 0
	}
	return s.keyedStateBytes.Load()
}

// Contents returns the offset range, size and timestamps of each shard, in shard order. It may
// block on the disk and on other nodes, and must not be called on an event loop. It returns
// ctx.Err() if ctx ends first.
func (s *Stream) Contents(ctx context.Context) ([]wal.ShardContents, error) {
	current := s.Shards()
	if !s.Config.Durable {
		all, err := Inspect(ctx, current, &contentsCall, ringContentsOf, struct{}{})
		if all == nil {
			all = make([]wal.ShardContents, len(current))
		}
		return all, err
	}
	all := make([]wal.ShardContents, len(current))
	for i, shard := range current {
		wasServed := shard.ServedLocally()
		all[i] = shard.logContents()
		if wasServed && shard.ServedLocally() {
			continue
		}
		var err error
		all[i], err = inspectAtLeader(ctx, shard, &contentsCall, struct{}{})
		if err != nil {
			return all, err
		}
	}
	return all, nil
}

// ringContents summarizes the records in the shard's ring.
func (s *Shard) ringContents() (c wal.ShardContents) {
	c.Bytes, c.FirstTimeMicros, c.LastTimeMicros = s.ring.SizeAndTimeRange()
	c.Start, c.End = s.Bounds()
	c.RecordCount = uint64(c.End - c.Start)
	return c
}

// logContents summarizes the records of a durable shard. If the index lacks the first record's
// timestamp, it reads that record and caches the timestamp until the start offset moves.
func (s *Shard) logContents() wal.ShardContents {
	c := s.Log().Contents()
	if c.FirstTimeMicros != 0 || c.Start == c.End {
		return c
	}
	first := s.log.oldestRecord.Load()
	if first == nil || first.Offset != c.Start {
		page, _, err := s.Log().Read(c.Start, 0, 1, 1)
		if err != nil || len(page) == 0 {
			return c // the record is corrupt or has just been trimmed
		}
		first = &model.Record{Offset: c.Start, AppendMicros: page[0].AppendMicros}
		s.log.oldestRecord.Store(first)
	}
	c.FirstTimeMicros = first.AppendMicros
	return c
}
