package model

import (
	"cmp"
	"time"
)

// A CleanupPolicy says how a stream removes old records. The empty value means CleanupDelete.
type CleanupPolicy string

// The policies have the names of Kafka's cleanup.policy. They are stored in the catalog.
const (
	CleanupDelete        CleanupPolicy = "delete"         // only retention applies
	CleanupCompact       CleanupPolicy = "compact"        // only compaction by key applies
	CleanupCompactDelete CleanupPolicy = "compact,delete" // both apply
)

// The defaults of Compaction are those of Kafka.
const (
	DefaultDeleteRetention = 24 * time.Hour
	DefaultMinDirtyRatio   = 0.5
)

// Compaction configures the compaction by key of a durable stream. Ages are measured from a record's append time.
type Compaction struct {
	Policy CleanupPolicy `json:"policy,omitempty"`
	// MinLag is the age below which a record is neither removed nor causes the removal of another record.
	MinLag time.Duration `json:"min_lag_ns,omitempty"`
	// MaxLag is the age by which a record is compacted, whatever the dirty ratio is. Zero means no limit.
	MaxLag time.Duration `json:"max_lag_ns,omitempty"`
	// DeleteRetention is how long a tombstone stays after the pass that has removed its key's values.
	// Zero means DefaultDeleteRetention, and a negative value means no time.
	DeleteRetention time.Duration `json:"delete_retention_ns,omitempty"`
	// MinDirtyRatio is the share of uncompacted bytes, up to 1, from which a shard is compacted.
	// Zero means DefaultMinDirtyRatio, and a negative value means a share of 0.
	MinDirtyRatio float64 `json:"min_dirty_ratio,omitempty"`
}

// IsEnabled reports whether the stream is compacted by key.
func (c Compaction) IsEnabled() bool {
	return c.Policy == CleanupCompact || c.Policy == CleanupCompactDelete
}

// EffectiveDeleteRetention returns DeleteRetention without its special values.
func (c Compaction) EffectiveDeleteRetention() time.Duration {
	return max(cmp.Or(c.DeleteRetention, DefaultDeleteRetention), 0)
}

// EffectiveMinDirtyRatio returns MinDirtyRatio without its special values.
func (c Compaction) EffectiveMinDirtyRatio() float64 {
	return max(cmp.Or(c.MinDirtyRatio, DefaultMinDirtyRatio), 0)
}
