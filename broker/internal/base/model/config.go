package model

import (
	"cmp"
	"math"
	"time"

	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// MaxShards is the maximum number of shards of a stream. A request for all partitions of such a topic stays within
// the limits of the Kafka listener.
const MaxShards = 10_000

// Kind distinguishes streams of records from caches of keys and values. KindQueue is only a label
// and behaves like KindStream. Caches have a separate name space from streams. The numbers are
// stored in the catalog and must not change.
type Kind uint8

const (
	KindStream Kind = 0
	KindQueue  Kind = 1
	KindCache  Kind = 2
)

var kindNames = []string{"Stream", "Queue", "Cache"}

// String returns the kind's name in the REST API.
func (k Kind) String() string { return record.EnumName(kindNames, k) }

// Noun returns "stream" or "cache", for use in messages.
func (k Kind) Noun() string {
	if k == KindCache {
		return "cache"
	}
	return "stream"
}

// ParseKind returns the kind named "Stream" or "Queue". It rejects "Cache", because caches are
// created by a separate request.
func ParseKind(name string) (Kind, bool) {
	return record.ParseEnum[Kind](kindNames[:KindCache], name)
}

// Consistency is the acknowledgement level that was requested for a stream. It is informational:
// every acknowledgement waits for a quorum. The numbers are stored in the catalog and must not
// change.
type Consistency uint8

const (
	ConsistencyLeader Consistency = 0
	ConsistencyQuorum Consistency = 1
)

var consistencyNames = []string{"Leader", "Quorum"}

// String returns the level's name in the REST API.
func (c Consistency) String() string { return record.EnumName(consistencyNames, c) }

// ParseConsistency is the inverse of Consistency.String.
func ParseConsistency(name string) (Consistency, bool) {
	return record.ParseEnum[Consistency](consistencyNames, name)
}

// Delivery is the delivery guarantee that was requested for a stream. It is informational and does
// not affect behaviour. The numbers are stored in the catalog and must not change.
type Delivery uint8

const (
	AtLeastOnce Delivery = 0
	AtMostOnce  Delivery = 1
)

var deliveryNames = []string{"AtLeastOnce", "AtMostOnce"}

// String returns the guarantee's name in the REST API.
func (d Delivery) String() string { return record.EnumName(deliveryNames, d) }

// ParseDelivery is the inverse of Delivery.String.
func ParseDelivery(name string) (Delivery, bool) {
	return record.ParseEnum[Delivery](deliveryNames, name)
}

// UnlimitedAge and UnlimitedSize are the values of Retention.MaxAge and Retention.MaxSizeBytes that set no
// limit, whatever the broker's default is.
const (
	UnlimitedAge  time.Duration = math.MaxInt64
	UnlimitedSize int64         = math.MaxInt64
)

// Retention limits the records that a stream keeps. A zero field selects the broker's default for a
// durable stream, and sets no limit for an in-memory stream. The size limits of in-memory rings apply in
// addition.
type Retention struct {
	// MaxAge is the maximum age of a record, at least one second. It is checked about once a second.
	MaxAge time.Duration `json:"max_age_ns"`
	// MaxSizeBytes is the maximum encoded size of each shard. The newest frame is always kept, and a
	// durable shard may exceed the limit by up to 256 KiB.
	MaxSizeBytes int64 `json:"max_size_bytes"`
	// SettledGroups is a comma-separated list of consumer groups of a durable stream. Records that
	// all listed groups have settled are deleted. This rule deletes nothing while a listed group does
	// not exist. The other limits still apply.
	SettledGroups string `json:"settled_groups,omitempty"`
}

// Effective returns the limits that apply if the broker has the given defaults. A zero field of the
// result sets no limit.
func (r Retention) Effective(defaults Retention) wal.Retention {
	limits := wal.Retention{
		MaxAge: cmp.Or(r.MaxAge, defaults.MaxAge), MaxBytes: cmp.Or(r.MaxSizeBytes, defaults.MaxSizeBytes),
	}
	if limits.MaxAge == UnlimitedAge {
		limits.MaxAge = 0
	}
	if limits.MaxBytes == UnlimitedSize {
		limits.MaxBytes = 0
	}
	return limits
}

// StreamConfig is the configuration with which a stream or cache is created. Only the fields that
// are also in Settings can be changed later. The catalog stores it as JSON.
type StreamConfig struct {
	Tenant    string `json:"tenant"`
	Namespace string `json:"namespace"`
	Name      string `json:"name"`

	Shards  uint32         `json:"shards"` // 1 to MaxShards; 0 means 1
	Routing record.Routing `json:"routing"`
	Kind    Kind           `json:"kind"`
	Durable bool           `json:"durable"` // store records on disk, not only in memory
	// InitialShards is the count at creation if shards were added before the catalog was loaded, and
	// zero otherwise. See Stream.InitialShardCount.
	InitialShards uint32 `json:"initial_shards,omitempty"`
	// OnSlow is the policy for a subscriber whose queue is full. Unless HasOnSlow is set, the zero
	// value means catch_up for a durable stream and the broker's default for an in-memory stream.
	OnSlow    fanout.Policy `json:"on_slow"`
	HasOnSlow bool          `json:"has_on_slow"`
	// FsyncMode determines when an append to a durable stream is acknowledged. Unless HasFsyncMode
	// is set, the zero value means the broker's default.
	FsyncMode    wal.Mode  `json:"fsync_mode"`
	HasFsyncMode bool      `json:"has_fsync_mode"`
	Retention    Retention `json:"retention"`
	// MaxLag is the subscriber lag above which the broker reports a problem. Zero means one minute.
	MaxLag time.Duration `json:"max_lag_ns,omitempty"`
	// DedupWindow is how long a shard remembers a message ID. Zero means DefaultDedupWindow.
	DedupWindow       time.Duration `json:"dedup_window_ns,omitempty"`
	ReplicationFactor uint32        `json:"replication_factor"` // has no effect; the cluster sets the factor
	Consistency       Consistency   `json:"consistency"`
	Delivery          Delivery      `json:"delivery"`
	Region            string        `json:"region"`                 // informational
	DisplayName       string        `json:"display_name,omitempty"` // only for caches

	MaxMessageBytes int         `json:"max_message_bytes,omitempty"` // see Settings
	TopicConfig     TopicConfig `json:"topic_config,omitempty"`
	LogAppendTime   bool        `json:"log_append_time,omitempty"`
	Compression     Compression `json:"compression,omitempty"`
	Compaction      Compaction  `json:"compaction,omitzero"`
	Tiering         Tiering     `json:"tiering,omitzero"`
}

// Settings holds the fields of a StreamConfig that can be changed after creation. The catalog
// stores it as JSON.
type Settings struct {
	OnSlow    fanout.Policy `json:"on_slow"`    // a change affects only new subscriptions
	FsyncMode wal.Mode      `json:"fsync_mode"` // a change affects only later appends
	Retention Retention     `json:"retention"`
	MaxLag    time.Duration `json:"max_lag_ns,omitempty"`

	DedupWindow time.Duration `json:"dedup_window_ns,omitempty"`
	Compression Compression   `json:"compression,omitempty"` // a change affects only later publishes

	DisplayName string `json:"display_name,omitempty"` // only for caches
	// Consistency and Delivery hold the names of the values. Empty means the value in StreamConfig.
	Consistency string `json:"consistency,omitempty"`
	Delivery    string `json:"delivery,omitempty"`

	// MaxMessageBytes limits the size of a record batch as a Kafka producer sends it, that is, after
	// compression. Zero leaves only the broker's frame limit. It does not apply to native publishes, whose
	// clients choose their batch sizes by the frame limit alone.
	MaxMessageBytes int `json:"max_message_bytes,omitempty"`
	// TopicConfig holds the Kafka topic settings that have no field of their own.
	TopicConfig TopicConfig `json:"topic_config,omitempty"`
	// LogAppendTime makes Kafka clients see and search the append time of a record instead of its producer
	// timestamp. A change affects only later appends.
	LogAppendTime bool       `json:"log_append_time,omitempty"`
	Compaction    Compaction `json:"compaction,omitzero"`
	Tiering       Tiering    `json:"tiering,omitzero"`
}

// Settings returns the initial settings of a stream created with c.
func (c *StreamConfig) Settings() Settings {
	return Settings{
		OnSlow: c.OnSlow, FsyncMode: c.FsyncMode, Retention: c.Retention, MaxLag: c.MaxLag, DisplayName: c.DisplayName,
		DedupWindow: c.DedupWindow, MaxMessageBytes: c.MaxMessageBytes, TopicConfig: c.TopicConfig,
		LogAppendTime: c.LogAppendTime,
		Compression:   c.Compression,
		Compaction:    c.Compaction,
		Tiering:       c.Tiering,
	}
}

// SetSettings replaces the changeable fields of c with those of s.
func (c *StreamConfig) SetSettings(s Settings) {
	c.OnSlow = s.OnSlow
	c.FsyncMode = s.FsyncMode
	c.Retention = s.Retention
	c.DisplayName = s.DisplayName
	c.MaxLag = s.MaxLag
	c.DedupWindow = s.DedupWindow
	c.MaxMessageBytes = s.MaxMessageBytes
	c.Compression = s.Compression
	c.Compaction = s.Compaction
	c.Tiering = s.Tiering
	c.TopicConfig = s.TopicConfig
	c.LogAppendTime = s.LogAppendTime
	if s.Consistency != "" {
		c.Consistency, _ = ParseConsistency(s.Consistency)
	}
	if s.Delivery != "" {
		c.Delivery, _ = ParseDelivery(s.Delivery)
	}
}
