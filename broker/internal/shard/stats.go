package shard

import (
	"time"

	"felix/broker/internal/base/meter"
	"felix/wal"
	"felix/wal/record"
)

// This file exposes the measurements on which package inspect builds.

// ShardStats is a snapshot of a shard's watermarks and queue lengths.
type ShardStats struct {
	Appended, Committed, Delivered record.Offset

	ChangelogEnd        record.Offset // 0 without a changelog
	RequestedTrim       record.Offset // the highest start offset that an operator has requested here
	BlockedAppends      int           // appends blocked by backpressure
	AppendsAwaitingDisk int           // appends that wait for the disk
	Producers           int           // tracked idempotent producers
	Subscriptions       int
}

// Stats returns the shard's current statistics. It runs on the shard's loop.
func (s *Shard) Stats() ShardStats {
	st := ShardStats{
		Appended: s.appended, Committed: s.committed, Delivered: s.delivered,
		BlockedAppends: s.appender.blocked.length, Producers: s.producers.Len(),
		Subscriptions: len(s.topic.Subscriptions()),
	}
	if s.log != nil {
		st.RequestedTrim = s.log.requestedTrim
		st.AppendsAwaitingDisk = s.log.awaitingDisk.length
	}
	if s.changelog != nil {
		st.ChangelogEnd = s.changelog.NextOffset()
	}
	return st
}

// RecordPublishMetrics adds an appended batch and its acknowledgement latency to the shard's traffic metrics.
// The batch may have been forwarded to another node. It runs on the loop that has completed a.
func (s *Shard) RecordPublishMetrics(a *Append, took time.Duration) {
	if a.routedTo != nil {
		s = a.routedTo
	}
	if s.traffic == nil {
		s.traffic = new(meter.Publishes) // allocated lazily to keep idle shards small
	}
	count := uint64(a.StoredRecordCount())
	if s.traffic.Add(count, uint64(a.StoredBytes()), took) {
		s.traffic.SampleKeys(a.Records, count, a.Key, a.HasAttributes)
	}
}

// TakeTraffic returns the publishes and the number of delivered records since the previous call, and merges the
// acknowledgement latencies into acks. The deliveries include those to subscriptions that have ended meanwhile. It runs
// on the shard's loop.
func (s *Shard) TakeTraffic(acks *meter.LatencyHistogram) (published meter.Sample, deliveredRecords uint64) {
	if s.traffic != nil {
		published = s.traffic.TakeSample(acks)
	}
	if published.Records > 0 {
		s.UpdateUsage()
	}
	taken := s.topic.Totals().TakenByWriters
	deliveredRecords = taken - min(s.sampledTakenRecords, taken) // the total falls when the shard stops serving
	s.sampledTakenRecords = taken
	return published, deliveredRecords + s.fetches.RecordCount.Swap(0)
}

// CountDeliveriesOffCore adds records that a reader has received to the shard's traffic. Subscriptions and fetches
// count their own records.
func (s *Shard) CountDeliveriesOffCore(records uint64) { s.fetches.RecordCount.Add(records) }

// HasVolatileData reports whether an in-memory shard holds records, keys, IDs or producer state. It runs on the
// shard's loop.
func (s *Shard) HasVolatileData() bool {
	start, end := s.Bounds()
	return start != end || s.measureUsage().Keys > 0 || s.producers.Len() > 0 || s.ids.Table != nil
}

// KeyedStateBytesOffCore returns the size of the live keyed state of a stream's shard, which
// inspect.StoredBytes does not include. It returns 0 if another node serves the shard. It does not block.
func (s *Shard) KeyedStateBytesOffCore() int64 {
	if !s.ServedLocally() {
		return 0
	}
	return s.keyedStateBytes.Load()
}

// An oldestRecord caches the append time of a shard's first record for one start offset and one state of its history.
type oldestRecord struct {
	start           record.Offset
	historyRevision uint64
	appendMicros    int64
}

// ContentsOffCore summarizes the shard's records. If the index lacks the first record's
// timestamp, it reads that record and caches the timestamp until a trim or a compaction. It may block on the disk.
func (log *DurableLog) ContentsOffCore() wal.ShardContents {
	s := log.shard
	c := s.Log().Contents()
	if c.FirstTimeMicros != 0 || c.Start == c.End {
		return c
	}
	if c.Start < s.Log().RemoteEnd() {
		c.FirstTimeMicros = s.Log().AppendMicros(c.Start)
		return c
	}
	first := log.oldestRecord.Load()
	revision := s.Log().HistoryBounds().Revision
	if first == nil || first.start != c.Start || first.historyRevision != revision {
		page, _, err := s.Log().TryRead(c.Start, 0, 1, 1)
		if err != nil || len(page) == 0 {
			return c // the record is corrupt or has just been trimmed
		}
		first = &oldestRecord{start: c.Start, historyRevision: revision, appendMicros: page[0].AppendMicros}
		log.oldestRecord.Store(first)
	}
	c.FirstTimeMicros = first.appendMicros
	return c
}
