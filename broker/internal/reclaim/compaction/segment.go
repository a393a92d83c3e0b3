package compaction

import (
	"math"
	"time"

	"felix/broker/internal/base/txnindex"
	"felix/wal"
	"felix/wal/record"
)

// This file spares the newest records of a Kafka topic; see "Kafka topics" in the package documentation.

const (
	// scarceSegmentBytes is the lowest limit that a lack of space sets. Compacting fewer bytes would free too little
	// space to justify the loss of a topic's recent changes.
	scarceSegmentBytes = 256 << 10
	// extraRecordBytes is how much larger than in Kafka a small record with two headers is stored.
	extraRecordBytes = 12
)

// maxSparedAborts is the number of uncompacted aborted transactions above which space counts as scarce. Tests lower it.
var maxSparedAborts = txnindex.MaxAborted / 2

// activeSegmentStart returns the offset of the first record of a topic that only a forced pass may compact. It may
// block on reads of the lane's index.
func (c *Cleaner) activeSegmentStart(p *plan, limits wal.Retention) (record.Offset, error) {
	limits.MaxAge += p.Shard.Host().SkewAllowance(limits.MaxAge, p.ServedFor)
	limits.MaxBytes += min(limits.MaxBytes, extraRecordBytes*int64(p.live.RecordCount))
	if affordable := c.affordableSegmentBytes(p); affordable < min(p.live.Bytes, limits.MaxBytes) {
		limits.MaxBytes, p.shrunkSegmentBytes = affordable, affordable
	}
	// Only an append ends a segment in Kafka, so ages are relative to the last record.
	start, err := p.log.WAL().RetentionStartOffCore(p.log.ID, limits, time.UnixMicro(p.live.LastTimeMicros))
	if err != nil {
		return 0, err
	}
	dueEnd, err := p.endForMaxLag()
	return max(start, dueEnd), err
}

// affordableSegmentBytes returns the size above which an active segment could cause writes to be rejected.
func (c *Cleaner) affordableSegmentBytes(p *plan) int64 {
	switch {
	case p.isAtStorageLimit || p.Shard.Transactions().AbortedCount() > maxSparedAborts:
		return scarceSegmentBytes
	case c.config.MaxSegmentBytes == nil || p.live.Bytes <= scarceSegmentBytes:
		return math.MaxInt64
	}
	return max(c.config.MaxSegmentBytes(p.Shard.LaneID()), scarceSegmentBytes)
}

// logShrunkSegment warns that a pass covers records that Kafka would keep. It logs about one line per minute.
func (c *Cleaner) logShrunkSegment(p *plan) {
	const cost, burst = time.Minute, 10 * time.Minute
	if c.shrinkLogRate.Take(c.config.Elapsed(), cost, burst-cost, burst) != 0 {
		return
	}
	c.config.Log.Warn("compaction: compacting recent records of a topic early, so a consumer that is behind can miss "+
		"changes; free disk space, raise the tenant's storage limit, or abort fewer transactions",
		"shard", p.Shard.Target().Name(), "kept_bytes", p.shrunkSegmentBytes,
		"at_storage_limit", p.isAtStorageLimit, "aborted_transactions", p.Shard.Transactions().AbortedCount())
}

// endForMaxLag returns the end of the records that the maximum lag requires a pass to cover, or 0. It includes the
// records of half that age, so that the next pass is not due at once.
func (p *plan) endForMaxLag() (record.Offset, error) {
	switch {
	case !p.hasReachedMaxLag():
		return 0, nil
	case p.isClockBehind():
		return p.Limit, nil
	}
	return p.log.WAL().OffsetForTimeOffCore(p.log.ID, p.NowMicros-p.settings.MaxLag.Microseconds()/2)
}

// isLastOfTopic reports whether e is the last record of a topic's partition.
func (p *plan) isLastOfTopic(e *entry) bool { return p.isTopic && e.offset+1 == p.live.End }
