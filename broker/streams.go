package broker

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/wal/record"
)

// StreamKind distinguishes streams, work queues and caches.
type StreamKind uint8

// The values of StreamKind.
const (
	KindStream = StreamKind(model.KindStream)
	KindQueue  = StreamKind(model.KindQueue)
	KindCache  = StreamKind(model.KindCache)
)

// String returns "Stream", "Queue" or "Cache".
func (k StreamKind) String() string { return model.Kind(k).String() }

// Routing selects how a record's key is mapped to a shard.
type Routing = record.Routing

// The values of Routing.
const (
	RoutingModulo   = record.RoutingModulo   // the default
	RoutingJumpHash = record.RoutingJumpHash // moves few keys when the shard count grows
)

// StreamConfig is the configuration with which Broker.CreateStream creates a stream or a cache. Only Name is
// required. The REST API has further settings, and can change the settings of an existing stream.
type StreamConfig struct {
	Tenant    string // empty means DefaultName
	Namespace string // empty means DefaultName
	Name      string

	Kind    StreamKind
	Shards  uint32 // 1 to 10,000; 0 means 1
	Routing Routing

	// InMemory keeps the records in memory only, so that a restart or a change of leader loses them.
	InMemory bool
	// Durable states that the records must be stored on disk, which is the default. It excludes InMemory.
	Durable bool

	// OnSlow is the policy for a subscriber whose queue is full. Unless HasOnSlow is set, the zero
	// value means CatchUp for a durable stream and Config.SubQueuePolicy for an in-memory stream.
	OnSlow    OverflowPolicy
	HasOnSlow bool
	// FsyncMode determines when a publish to a durable stream is acknowledged. Unless HasFsyncMode
	// is set, the zero value means LogConfig.FsyncMode.
	FsyncMode    FsyncMode
	HasFsyncMode bool

	Retention  Retention
	Compaction Compaction
	Tiering    Tiering
	// Compression is the form in which a durable stream stores new records: "producer" (the default),
	// "uncompressed", "zstd", "lz4", "snappy" or "gzip".
	Compression string
	// MaxLag is the subscriber lag above which the broker reports a problem. Zero means one minute.
	MaxLag time.Duration
	// DedupWindow is how long a shard remembers a message ID. Zero selects the default in docs/reference/limits.md.
	DedupWindow time.Duration
	// MaxMessageBytes limits a record batch of a Kafka producer, after compression. Zero leaves only the
	// broker's frame limit.
	MaxMessageBytes int
	// LogAppendTime makes Kafka clients see the append time of a record instead of its producer's timestamp.
	LogAppendTime bool
}

// Retention limits the records that a stream keeps. A zero field selects LogConfig.Retention for a durable
// stream, and sets no limit for an in-memory stream. The value math.MaxInt64 always means no limit.
type Retention struct {
	// MaxAge is the maximum age of a record, at least one second.
	MaxAge time.Duration
	// MaxSizeBytes is the maximum encoded size of each shard. The newest batch is always kept.
	MaxSizeBytes int64
	// SettledGroups is a comma-separated list of consumer groups of a durable stream. Records that
	// all listed groups have settled are deleted. The other limits still apply.
	SettledGroups string
}

// Compaction configures the compaction by key of a durable stream, which docs/guides/compaction describes.
type Compaction struct {
	// Policy is "delete" (the default, which does not compact), "compact" or "compact,delete".
	Policy string
	// MinLag is the age below which a record is neither removed nor causes the removal of another record.
	MinLag time.Duration
	// MaxLag is the age by which a record is compacted, whatever the dirty ratio is. Zero means no limit.
	MaxLag time.Duration
	// DeleteRetention is how long a tombstone stays after the pass that has removed its key's values.
	// Zero means 24 hours, and a negative value means no time.
	DeleteRetention time.Duration
	// MinDirtyRatio is the share of uncompacted bytes, up to 1, from which a shard is compacted.
	// Zero means 0.5, and a negative value means a share of 0.
	MinDirtyRatio float64
}

// Tiering configures the upload of a durable stream to the object store, which
// docs/operations/object-storage/tiered-streams.md describes.
// Retention limits all records of a tiered stream. The local limits apply to uploaded records on the brokers' disks.
type Tiering struct {
	Enabled bool
	// LocalMaxAge is the age, at least one second, at which an uploaded record leaves the disks. Zero means no limit.
	LocalMaxAge time.Duration
	// LocalMaxBytes is the size of each shard beyond which uploaded records leave the disks. Zero means no limit.
	LocalMaxBytes int64
}

// CreateStream creates a stream, and its tenant and namespace if they do not exist. It succeeds if the
// stream already exists with the same configuration.
func (b *Broker) CreateStream(ctx context.Context, config StreamConfig) error {
	if config.Durable && config.InMemory {
		return fmt.Errorf("create stream %q: it cannot be both durable and in memory; set only one of the two",
			config.Name)
	}
	return b.catalog.CreateStreamWithParents(ctx, config.toModel())
}

// toModel converts c to the form that the catalog stores. The types are separate, so that the stored
// format and the stable API can change independently.
func (c StreamConfig) toModel() model.StreamConfig {
	return model.StreamConfig{
		Tenant:          cmp.Or(c.Tenant, DefaultName),
		Namespace:       cmp.Or(c.Namespace, DefaultName),
		Name:            c.Name,
		Kind:            model.Kind(c.Kind),
		Shards:          c.Shards,
		Routing:         c.Routing,
		Durable:         !c.InMemory,
		OnSlow:          c.OnSlow,
		HasOnSlow:       c.HasOnSlow,
		FsyncMode:       c.FsyncMode,
		HasFsyncMode:    c.HasFsyncMode,
		MaxLag:          c.MaxLag,
		DedupWindow:     c.DedupWindow,
		MaxMessageBytes: c.MaxMessageBytes,
		LogAppendTime:   c.LogAppendTime,
		Retention:       model.Retention(c.Retention),
		Compression:     model.Compression(c.Compression),
		Compaction: model.Compaction{
			Policy:          model.CleanupPolicy(c.Compaction.Policy),
			MinLag:          c.Compaction.MinLag,
			MaxLag:          c.Compaction.MaxLag,
			DeleteRetention: c.Compaction.DeleteRetention,
			MinDirtyRatio:   c.Compaction.MinDirtyRatio,
		},
		Tiering: model.Tiering{
			IsEnabled:     c.Tiering.Enabled,
			LocalMaxAge:   c.Tiering.LocalMaxAge,
			LocalMaxBytes: c.Tiering.LocalMaxBytes,
		},
	}
}
