package cleaner

import (
	"time"

	"felix/broker/internal/txnindex"
	"felix/wal"
	"felix/wal/record"
)

// This file spares the newest records of a Kafka topic; see "Kafka topics" in the package documentation.

const (
	// scarceSegmentBytes limits the active segment while space is scarce. Compacting fewer bytes would free too little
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
	if p.live.Bytes > scarceSegmentBytes && c.isSpaceScarce(p) {
		limits.MaxBytes = scarceSegmentBytes
	}
	// Only an append ends a segment in Kafka, so ages are relative to the last record.
	start, err := p.log.WAL().RetentionStartOffCore(p.log.ID, limits, time.UnixMicro(p.live.LastTimeMicros))
	if err != nil {
		return 0, err
	}
	neededEnd, err := p.endForRetention()
	if err != nil {
		return 0, err
	}
	dueEnd, err := p.endForMaxLag()
	return max(start, neededEnd, dueEnd), err
}

// isSpaceScarce reports whether a large active segment could cause writes to be rejected.
func (c *Cleaner) isSpaceScarce(p *plan) bool {
	return p.isAtStorageLimit || p.Shard.Transactions().AbortedCount() > maxSparedAborts ||
		c.config.IsLowOnDisk != nil && c.config.IsLowOnDisk(p.Shard.LaneID())
}

// endForRetention returns the end of the records that waiting retention needs in the history, or 0. It includes the
// records in the last quarter of their retention, so that the next pass is not due at once.
func (p *plan) endForRetention() (record.Offset, error) {
	if !p.IsRetentionHeld {
		return 0, nil
	}
	if p.Shard.Stream().Settings().Retention.SettledGroups != "" {
		return p.Limit, nil
	}
	r := p.Shard.Retention()
	earlier := wal.Retention{MaxAge: r.MaxAge - r.MaxAge/4, MaxBytes: r.MaxBytes - r.MaxBytes/4}
	return p.log.WAL().RetentionStartOffCore(p.log.ID, earlier, time.UnixMicro(p.NowMicros))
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
