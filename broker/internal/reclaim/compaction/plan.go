package compaction

import (
	"errors"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/logread"
	"felix/wal"
	"felix/wal/record"
)

// A shard that has reached its dirty ratio waits until it has minDirtyBytes, or for smallPassDelay, so that the
// fixed cost of a pass stays small. The delay is the default of Kafka's log.cleaner.backoff.ms.
const (
	minDirtyBytes  = 4 << 20
	smallPassDelay = 15 * time.Second
)

// dirtyRatioAtLimit applies to a tenant at its storage limit, which could never publish enough to reach a higher
// ratio. It limits the cost to ten bytes written per byte published.
const dirtyRatioAtLimit = 0.1

var errClockUnreliable = errors.New("this broker's clock differs from the clocks of the cluster; correct it")

// A job is the kind of work that a shard needs. Each job includes the previous ones.
type job uint8

const (
	jobNone    job = iota
	jobRelease     // free the data that the directory no longer needs
	jobCopy        // rewrite the history without trimmed records and expired tombstones
	jobCompact     // move dirty records into the history, and remove the records that they supersede
)

// A plan is the state of a shard from which a pass starts.
type plan struct {
	shard.HistoryWriter
	log       logread.Log
	settings  model.Compaction
	bounds    history.Bounds
	directory *history.Directory
	live      wal.ShardContents
	// [dirtyFrom, dirtyTo) are the records of the live log that may be compacted now.
	dirtyFrom, dirtyTo record.Offset
	// forcedTo replaces dirtyTo in a forced pass, which includes the active segment.
	forcedTo         record.Offset
	isAtStorageLimit bool // see Config.IsAtStorageLimit
	isTopic          bool // see model.Settings.IsTopic
	// shrunkSegmentBytes is the limit that a lack of space sets for the active segment, or 0.
	shrunkSegmentBytes int64
	// removesByKey is false if the stream is not compacted or retention is paused. A pass then removes only
	// trimmed records.
	removesByKey bool
}

// newPlan examines a shard. It may block on reads of the directory and of the lane's index.
func (c *Cleaner) newPlan(w shard.HistoryWriter) (p plan, err error) {
	settings := w.Shard.Stream().Settings()
	p = plan{HistoryWriter: w, log: w.Shard.Log(), settings: settings.Compaction, isTopic: settings.IsTopic()}
	p.removesByKey = p.settings.IsEnabled() && !w.Shard.IsRetentionPaused()
	p.bounds, p.directory, err = p.log.Directory()
	if err != nil {
		return p, err
	}
	if !w.Shard.Host().HasReliableClockOffCore() {
		return p, errClockUnreliable
	}
	p.live = p.log.WAL().ContentsOffCore(p.log.ID)
	p.dirtyFrom = max(p.directory.End, w.Start)
	p.dirtyTo, p.forcedTo = p.dirtyFrom, p.dirtyFrom
	if !p.removesByKey || w.Limit <= p.dirtyFrom {
		return p, nil
	}
	p.isAtStorageLimit = c.config.IsAtStorageLimit != nil && c.config.IsAtStorageLimit(p.log.Tenant.Name)
	oldEnd := w.Limit
	if p.settings.MinLag > 0 {
		oldEnd, err = p.log.WAL().OffsetForTimeOffCore(p.log.ID, p.cutoffMicros(p.settings.MinLag))
	}
	p.forcedTo = max(p.dirtyFrom, min(oldEnd, w.Limit))
	if err == nil && p.isTopic {
		oldEnd, err = c.activeSegmentStart(&p, settings.TopicConfig.ActiveSegment())
	}
	p.dirtyTo = max(p.dirtyFrom, min(oldEnd, p.forcedTo))
	return p, p.log.ReadError(err)
}

// cutoffMicros returns the latest stored time that is certainly as old as age, whichever leader has written it.
func (p *plan) cutoffMicros(age time.Duration) int64 {
	return p.NowMicros - age.Microseconds() - p.Shard.Host().SkewAllowance(age, p.ServedFor).Microseconds()
}

// cleanSize returns the size of the history.
func (p *plan) cleanSize() history.Size { return p.directory.SizeFrom(p.Start) }

// decodedBytes estimates the size of all the shard's records without compression.
func (p *plan) decodedBytes() int64 {
	return p.cleanSize().DecodedBytes + p.live.Bytes + p.live.SavedBytes
}

// dueJob returns the work that the shard needs now. A forced pass ignores the dirty ratio and all waiting times,
// except for the minimum lag and the retention of tombstones.
func (p *plan) dueJob(isForced bool) job {
	isSpaced := func(interval time.Duration) bool { return isForced || p.isLastPassOlderThan(interval) }
	switch {
	case p.isInterrupted():
		return jobCopy
	case p.dirtyFrom < p.dirtyTo && (isForced || p.isDirtyEnough()):
		return jobCompact
	case p.isExpired(p.directory.OldestKeptMicros) && isSpaced(p.settings.EffectiveDeleteRetention()/4):
		return jobCopy
	case p.hasTrimmedRecords() && isSpaced(p.Shard.Host().Config().PurgeAfter/2):
		return jobCopy
	case p.hasUnreleasedData():
		return jobRelease
	}
	return jobNone
}

// isLastPassOlderThan also returns true if the clock has moved back since the last pass.
func (p *plan) isLastPassOlderThan(age time.Duration) bool {
	sincePass := p.NowMicros - p.directory.PassMicros
	return sincePass >= age.Microseconds() || sincePass < 0
}

// isInterrupted reports whether the last pass ended within the old chunks or within a commit.
func (p *plan) isInterrupted() bool {
	return p.directory.FirstWritten > 0 || p.directory.End > p.bounds.End
}

func (p *plan) isDirtyEnough() bool {
	if p.hasReachedMaxLag() {
		return true
	}
	dirtyBytes := float64(p.live.Bytes) * float64(p.dirtyTo-p.dirtyFrom) / float64(max(p.live.End-p.live.Start, 1))
	ratio := dirtyBytes / max(dirtyBytes+float64(p.cleanSize().StoredBytes), 1)
	if p.isAtStorageLimit && ratio >= dirtyRatioAtLimit {
		return true
	}
	if ratio < p.settings.EffectiveMinDirtyRatio() {
		return false
	}
	return dirtyBytes >= minDirtyBytes ||
		p.isLastPassOlderThan(smallPassDelay) && p.hasDirtyRecordOlderThan(p.settings.MinLag+smallPassDelay)
}

// passStartAge returns the age of a dirty record at which the maximum lag starts a pass. The pass should end within
// half of the lag. The lag of a native stream includes that time, whereas Kafka starts when the lag has passed.
func (p *plan) passStartAge() time.Duration {
	if p.isTopic {
		return p.settings.MaxLag
	}
	return p.settings.MaxLag / 2
}

func (p *plan) hasReachedMaxLag() bool {
	return p.settings.MaxLag > 0 && p.hasDirtyRecordOlderThan(p.passStartAge())
}

// hasDirtyRecordOlderThan also returns true if the age is unknown, because an early pass does no harm.
func (p *plan) hasDirtyRecordOlderThan(age time.Duration) bool {
	young, err := p.log.WAL().OffsetForTimeOffCore(p.log.ID, p.NowMicros-age.Microseconds())
	return err != nil || young > p.dirtyFrom || p.isClockBehind() && p.ServedFor > age
}

// isClockBehind reports whether the last record was appended in the future of this broker's clock.
func (p *plan) isClockBehind() bool {
	return p.live.LastTimeMicros-p.NowMicros > time.Minute.Microseconds()
}

// isExpired reports whether a tombstone with the given history.Run.KeptMicros may be removed. That is never so in a
// stream that has gained shards; see "Added shards" in the package documentation.
func (p *plan) isExpired(keptMicros int64) bool {
	return keptMicros != 0 && p.removesByKey && !p.Shard.Stream().HasGrown() &&
		keptMicros <= p.cutoffMicros(p.settings.EffectiveDeleteRetention())
}

// hasTrimmedRecords reports whether a trim has ended inside a chunk.
func (p *plan) hasTrimmedRecords() bool {
	i := p.directory.Find(p.Start)
	return i < len(p.directory.Chunks) && p.directory.Chunks[i].From < p.Start
}

func (p *plan) hasUnreleasedData() bool {
	start, end, _ := p.log.WAL().RangeOffCore(p.log.CleanedID())
	return p.bounds.LiveStart < p.bounds.End || start < min(end, p.directory.FirstPosition(p.Start))
}
