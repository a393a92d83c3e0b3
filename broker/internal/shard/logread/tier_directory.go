package logread

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// This file reads the root of a tiered shard's directory. Nothing in it accesses the object store.

// ErrTierDirectory reports that the local replica has no usable directory of a shard's tiered records. It is not a
// *wal.CorruptionError, which would make readers skip records that the store still has.
var ErrTierDirectory = errors.New("the directory of the tiered records is unreadable")

var errBeingRepaired = errors.New("it is being repaired from another replica, so retry")

// A tierRoot is the decoded value of model.SlotTierDirectory.
type tierRoot struct {
	*tier.Directory
	lane     *wal.Lane
	revision uint64
}

// Clear frees the directories.
func (c *HistoryCache) Clear() {
	c.Cache.Clear()
	c.tierRoot.Store(nil)
	c.corruptCopies.Store(nil)
}

// TierDirectory returns the current bounds and directory of a durable shard of a stream. The directory covers at least
// [Start, End) of the bounds, and is empty if the shard retains no tiered record. The call blocks on the disk if the
// directory has changed. The error wraps ErrTierDirectory, or is history.ErrChanging or a result of RemovalErr.
// The bounds are valid even then.
func (log Log) TierDirectory() (bounds history.Bounds, _ *tier.Directory, _ error) {
	lane := log.WAL()
	for range history.MaxAttempts {
		bounds = history.ReadBounds(lane, log.ID)
		if !bounds.IsTiered || bounds.Start >= bounds.End {
			log.History.tierRoot.Store(nil)
			return bounds, new(tier.Directory), log.RemovalErr()
		}
		if d := log.cachedTierDirectory(bounds); d != nil {
			return bounds, d, log.RemovalErr()
		}
		d, err := readTierRoot(lane, log.ID, bounds)
		if history.ReadBounds(lane, log.ID).Revision != bounds.Revision {
			continue
		}
		if err != nil {
			return bounds, nil, log.tierRootError(bounds, err)
		}
		log.History.tierRoot.Store(&tierRoot{d, lane, bounds.Revision})
		return bounds, d, log.RemovalErr()
	}
	return bounds, nil, history.ErrChanging
}

// cachedTierDirectory returns the directory that belongs to bounds, or nil if it has not been loaded.
func (log Log) cachedTierDirectory(bounds history.Bounds) *tier.Directory {
	root := log.History.tierRoot.Load()
	if root == nil || root.lane != log.WAL() || root.revision != bounds.Revision {
		return nil
	}
	return root.Directory
}

func readTierRoot(lane *wal.Lane, id uint64, bounds history.Bounds) (*tier.Directory, error) {
	value, _, _, err := lane.ReadSnapshotSlotOffCore(id, model.SlotTierDirectory)
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok {
		return nil, fmt.Errorf("segment %s is corrupt", corrupt.Segment)
	}
	if err != nil {
		return nil, err
	}
	d, err := tier.ParseDirectory(value)
	if err != nil {
		return nil, err
	}
	// Recovery skips a corrupt slot in the active segment, which leaves an earlier directory.
	if d.Start() > bounds.Start || d.End() < bounds.End {
		return nil, fmt.Errorf("it covers offsets [%d, %d) instead of [%d, %d)",
			d.Start(), d.End(), bounds.Start, bounds.End)
	}
	return d, nil
}

func (log Log) tierRootError(bounds history.Bounds, cause error) error {
	err := fmt.Errorf("%s: %w: %w", log.Name(), ErrTierDirectory, cause)
	switch {
	case log.RemovalErr() != nil:
		return log.RemovalErr()
	case errors.Is(cause, record.ErrUnknownFormat):
		return err
	case log.RequestRepair():
		return fmt.Errorf("%w; %w", err, errBeingRepaired)
	}
	return fmt.Errorf("%w; restore the broker from its backup, or discard those records by trimming the shard to "+
		"offset %d", err, bounds.LiveStart)
}

// PeekTierDirectory returns the directory of the last call of TierDirectory, or nil. It does not block. The result may
// be out of date, so it is suitable only for statistics. A leader loads the directory about once a second.
func (log Log) PeekTierDirectory() *tier.Directory {
	if log.History == nil {
		return nil
	}
	if root := log.History.tierRoot.Load(); root != nil {
		return root.Directory
	}
	return nil
}

// MayNeedObject returns false if the loaded root shows that no retained record is in an object. It does not block, and
// is suitable only for monitoring.
func (log Log) MayNeedObject(key string) bool {
	bounds, d := log.HistoryBounds(), log.PeekTierDirectory()
	if d == nil || d.End() < bounds.End {
		return bounds.Start < bounds.End
	}
	return slices.ContainsFunc(tier.EntriesFrom(d.Entries, bounds.Start), func(e tier.Entry) bool {
		return e.Level >= tier.LevelPage || e.Key() == key
	})
}

// tieredRetentionStart implements RetentionStart for a tiered shard, given the result for its live log. Below the live
// log, it deletes whole entries of the root.
func (log Log) tieredRetentionStart(r wal.Retention, now time.Time, ofLiveLog record.Offset) (record.Offset, error) {
	bounds, d, err := log.TierDirectory()
	if ofLiveLog > bounds.LiveStart { // otherwise local retention may have caused the result
		return ofLiveLog, nil
	}
	if err != nil {
		return 0, err
	}
	var cutoffMicros, keepBytes int64 = math.MinInt64, math.MaxInt64
	if r.MaxAge > 0 {
		cutoffMicros = now.Add(-r.MaxAge).UnixMicro()
	}
	if r.MaxBytes > 0 {
		// An estimate could delete too much, so the records that await their upload are measured.
		pendingBytes, err := log.WAL().MeasureBytesOffCore(log.ID, max(d.End(), bounds.End), math.MaxUint64)
		if err != nil {
			return 0, err
		}
		keepBytes = r.MaxBytes - pendingBytes
	}
	return min(d.RetentionStart(cutoffMicros, keepBytes), bounds.LiveStart), nil
}

// RemoteEnd returns the offset below which the shard's records are only in the object store, or 0 if there are no such
// records. It does not block.
func (log Log) RemoteEnd() record.Offset {
	if log.History == nil {
		return 0
	}
	return remoteEnd(log.HistoryBounds())
}

func remoteEnd(bounds history.Bounds) record.Offset {
	if !bounds.IsTiered || bounds.Start >= bounds.LiveStart {
		return 0
	}
	return bounds.LiveStart
}

// addRemote extends the summary of a live log by the records that are only in the object store, except for their size.
func (log Log) addRemote(c *wal.ShardContents, bounds history.Bounds) {
	if bounds.Start >= c.Start {
		return
	}
	c.RecordCount += log.RecordsBetween(bounds.Start, c.Start)
	c.Start = bounds.Start
	c.FirstTimeMicros = 0
	if d := log.PeekTierDirectory(); d != nil && c.Start < d.End() {
		c.FirstTimeMicros = d.EstimateAppendMicros(c.Start)
		c.LastTimeMicros = cmp.Or(c.LastTimeMicros, d.Entries[len(d.Entries)-1].LastAppendMicros)
	}
}

// estimateAppendMicros implements AppendMicros for an offset below RemoteEnd.
func (log Log) estimateAppendMicros(from record.Offset) int64 {
	_, d, err := log.TierDirectory()
	if err != nil {
		return 0
	}
	return d.EstimateAppendMicros(from)
}

// hasUploaded reports whether the object store probably has the record at an offset. It does not block.
func (log Log) hasUploaded(offset record.Offset) bool {
	if log.History == nil {
		return false
	}
	bounds := log.HistoryBounds()
	if !bounds.IsTiered || offset >= bounds.End {
		return false
	}
	d := log.cachedTierDirectory(bounds)
	if d == nil {
		return true // the leader loads the directory within a second
	}
	entries := tier.EntriesFrom(d.Entries, offset)
	return len(entries) > 0 && entries[0].StoredBytes > 0
}
