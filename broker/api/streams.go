package api

import (
	"time"
)

// A Stream describes the settings and contents of a stream. It is the response of
// /v1/tenants/{tenant}/namespaces/{namespace}/streams. [StreamRequest] explains the settings.
type Stream struct {
	Stream string `json:"stream"`
	Kind   string `json:"kind"`
	Shards uint32 `json:"shards"`
	// ReplicationFactor is the number of voting replicas that every shard has now. It is 1 on a
	// standalone broker, in a cluster of fewer than three brokers, and for data that is kept in memory.
	ReplicationFactor uint32     `json:"replication_factor"`
	Retention         *Retention `json:"retention,omitempty"` // nil if the broker's default applies
	Consistency       string     `json:"consistency"`
	Delivery          string     `json:"delivery"`
	Durable           bool       `json:"durable"`
	Region            string     `json:"region,omitempty"`
	Routing           string     `json:"routing,omitempty"` // empty means "modulo"
	OnSlow            string     `json:"on_slow"`
	FsyncMode         string     `json:"fsync_mode,omitempty"`      // empty for an in-memory stream
	MaxLagSeconds     uint32     `json:"max_lag_seconds,omitempty"` // zero means 60
	// DedupWindowSeconds is how long the stream remembers message IDs. Zero means 120.
	DedupWindowSeconds uint32 `json:"dedup_window_seconds,omitempty"`
	// Compression is the form in which new records are stored. Empty means "producer".
	Compression string `json:"compression,omitempty"`
	// Compaction has the effective settings of compaction by key. It is omitted if the stream has set none.
	Compaction *KeyCompaction `json:"compaction,omitempty"`
	// Tiering has the settings of a tiered stream. It is omitted for a stream that was never tiered.
	Tiering *Tiering `json:"tiering,omitempty"`
	// MaxMessageBytes is the Kafka topic setting max.message.bytes. It does not limit native publishes.
	MaxMessageBytes int `json:"max_message_bytes,omitempty"`
	// LogAppendTime is true if Kafka clients see the append time of new records as their timestamp.
	LogAppendTime bool `json:"log_append_time,omitempty"`
	// TopicConfig has the other settings that Kafka clients have stored with the topic, as NAME=VALUE.
	TopicConfig []string `json:"topic_config,omitempty"`

	// Contents summarizes the records in all shards. It is set in responses to GET and trim requests,
	// unless the broker could not collect the numbers in time.
	Contents *StreamContents `json:"contents,omitempty"`
	// ShardContents has the contents of each shard, indexed by shard. It is omitted from lists.
	ShardContents []StreamContents `json:"shard_contents,omitempty"`

	// ShedFrames counts the unacknowledged publishes that the broker has dropped under overload since
	// it started. ShedRecords counts the records in those publishes.
	ShedFrames  uint64 `json:"shed_frames,omitempty"`
	ShedRecords uint64 `json:"shed_records,omitempty"`
}

// StreamContents summarizes the records stored in one shard, or in all shards of a stream.
type StreamContents struct {
	Records uint64 `json:"records"`
	// Bytes is the approximate size of the records, including per-batch overhead.
	Bytes int64 `json:"bytes"`
	// SavedBytes is about how much larger the records would be without compression.
	SavedBytes int64 `json:"saved_bytes,omitempty"`
	// TieredBytes is the approximate size of the records that are only in the object store. Bytes excludes them.
	TieredBytes int64 `json:"tiered_bytes,omitempty"`
	// UncompactedBytes is the size of the records of a compacted stream that no pass has covered yet.
	UncompactedBytes int64 `json:"uncompacted_bytes,omitempty"`
	// LastCompaction is the end of the last pass of compaction by key. For several shards it is the latest.
	LastCompaction time.Time `json:"last_compaction,omitzero"`
	// FirstOffset is the offset of the oldest record. For a whole stream, it is the minimum over the
	// non-empty shards.
	FirstOffset uint64 `json:"first_offset"`
	// NextOffset is the offset of the next record. For a whole stream, it is the maximum over the non-empty shards.
	NextOffset uint64 `json:"next_offset"`
	// LastOffset is the offset of the newest record. It is omitted unless a restore or a recovery has skipped the
	// offsets after that record.
	LastOffset *uint64 `json:"last_offset,omitempty"`
	// LastStableOffset is the offset at which an open transaction holds readers back. It is omitted if there is no
	// such transaction, and for a whole stream.
	LastStableOffset *uint64 `json:"last_stable_offset,omitempty"`
	// FirstTime and LastTime are the append times of the oldest and the newest record.
	FirstTime time.Time `json:"first_time,omitzero"`
	LastTime  time.Time `json:"last_time,omitzero"`
}

// Retention determines when a stream deletes its oldest records. A limit of zero means that the
// broker's default applies.
type Retention struct {
	MaxAgeSeconds uint64 `json:"max_age_seconds,omitempty"`
	MaxSizeBytes  uint64 `json:"max_size_bytes,omitempty"`
	// UnlimitedAge means that no age limit applies, not even the broker's default.
	UnlimitedAge bool `json:"unlimited_age,omitempty"`
	// UnlimitedSize means that no size limit applies, not even the broker's default.
	UnlimitedSize bool `json:"unlimited_size,omitempty"`
	// SettledByGroups lists consumer groups. A record is deleted once all these groups have processed it.
	SettledByGroups []string `json:"settled,omitempty"`
}

// A StreamRequest creates a stream (POST) or changes its settings (PATCH). A PATCH may include
// Stream, Kind, Shards, Durable, Region and Routing only with their current values.
type StreamRequest struct {
	// Stream is the name of the stream.
	Stream string `json:"stream,omitempty"`
	// Kind is "Stream" or "Queue". The broker stores it but does not act on it.
	Kind *string `json:"kind,omitempty"`
	// Shards is the shard count. The default is 1. A change can only raise it.
	Shards *uint32 `json:"shards,omitempty"`
	// ReplicationFactor must not exceed the cluster's replication factor, or 1 on a standalone broker.
	// It has no other effect, because all durable data has the cluster's factor.
	ReplicationFactor *uint32 `json:"replication_factor,omitempty"`
	// Retention replaces all retention limits of the stream.
	Retention *RetentionRequest `json:"retention,omitempty"`
	// Consistency is "Leader" or "Quorum". The broker stores it but does not act on it.
	Consistency *string `json:"consistency,omitempty"`
	// Delivery is "AtLeastOnce" or "AtMostOnce". The broker stores it but does not act on it.
	Delivery *string `json:"delivery,omitempty"`
	// Durable stores the records on disk, and is true by default. With false, a restart or a change of leader loses
	// them.
	Durable *bool `json:"durable,omitempty"`
	// Region is a free-form label. The broker stores it but does not act on it.
	Region *string `json:"region,omitempty"`
	// Routing selects how keys are mapped to shards: "modulo" (the default) or "jump_hash".
	Routing *string `json:"routing,omitempty"`
	// OnSlow is the policy for a subscriber whose queue is full: "drop_new", "drop_old", "block" or
	// "catch_up". The last reads from the log, so it needs a durable stream and is the default there.
	OnSlow *string `json:"on_slow,omitempty"`
	// FsyncMode selects when a durable stream is synced to disk: "on_commit", "periodic" or "none".
	FsyncMode *string `json:"fsync_mode,omitempty"`
	// MaxLagSeconds is the consumer lag above which the broker reports a problem. The default is 60.
	MaxLagSeconds *uint32 `json:"max_lag_seconds,omitempty"`
	// LogAppendTime selects whether Kafka clients see the append time of new records instead of the producer's
	// timestamp. The default is false.
	LogAppendTime *bool `json:"log_append_time,omitempty"`
	// DedupWindowSeconds is how long the stream remembers message IDs, at most 86,400. Zero selects the
	// default of 120.
	DedupWindowSeconds *uint32 `json:"dedup_window_seconds,omitempty"`
	// Compression is the form in which a durable stream stores new records. With "producer", the default, a batch
	// stays as its producer sent it. The other values are "uncompressed", "zstd", "lz4", "snappy" and "gzip".
	Compression *string `json:"compression,omitempty"`
	// Compaction configures compaction by key. A PATCH changes only the fields that it includes.
	Compaction *KeyCompaction `json:"compaction,omitempty"`
	// Tiering configures the upload to the object store. A PATCH changes only the fields that it includes.
	Tiering *Tiering `json:"tiering,omitzero"`
}

// Tiering holds the settings with which a durable stream keeps its older records in the object store. [Retention]
// then limits all records, and the local limits apply to uploaded records on the brokers' disks. A response has all fields.
type Tiering struct {
	// Enabled turns the upload on. It requires an object store, and excludes compaction by key.
	// The value false also removes the local limits.
	Enabled *bool `json:"enabled,omitzero"`
	// LocalMaxAgeSeconds is the age at which an uploaded record leaves the disks. Zero, the default, means no limit.
	LocalMaxAgeSeconds *uint64 `json:"local_max_age_seconds,omitzero"`
	// LocalMaxSizeBytes is the size of each shard beyond which uploaded records leave the disks. Zero, the default,
	// means no limit.
	LocalMaxSizeBytes *uint64 `json:"local_max_size_bytes,omitzero"`
}

// KeyCompaction holds the settings with which a durable stream keeps only the latest record of each key. They
// have the meaning of Kafka's topic settings. A response has all fields. A duration is at most 100 years.
type KeyCompaction struct {
	// Policy is "delete" (the default: only retention applies), "compact" (only compaction applies, and the
	// stream must have no retention limit of its own) or "compact,delete" (both apply).
	Policy *string `json:"policy,omitempty"`
	// MinLagMillis is the age below which a record is not compacted. The default is 0.
	MinLagMillis *uint64 `json:"min_lag_ms,omitempty"`
	// MaxLagMillis is the age by which a record is compacted. Zero, the default, means no deadline.
	MaxLagMillis *uint64 `json:"max_lag_ms,omitempty"`
	// DeleteRetentionMillis is how long a tombstone stays after it was first compacted. The default is 24 hours.
	DeleteRetentionMillis *uint64 `json:"delete_retention_ms,omitempty"`
	// MinDirtyRatio is the share of uncompacted bytes, from 0 to 1, at which a shard is compacted. The default is 0.5.
	MinDirtyRatio *float64 `json:"min_dirty_ratio,omitempty"`
}

// A RetentionRequest sets the [Retention] of a stream. A nil limit selects the broker's default. Zero
// is rejected because it could mean either "keep nothing" or "keep everything".
type RetentionRequest struct {
	MaxAgeSeconds   *uint64  `json:"max_age_seconds,omitempty"`
	MaxSizeBytes    *uint64  `json:"max_size_bytes,omitempty"`
	SettledByGroups []string `json:"settled,omitempty"`
	// UnlimitedAge turns off the broker's default age limit. It excludes MaxAgeSeconds.
	UnlimitedAge bool `json:"unlimited_age,omitempty"`
	// UnlimitedSize turns off the broker's default size limit. It excludes MaxSizeBytes.
	UnlimitedSize bool `json:"unlimited_size,omitempty"`
}

// A TrimRequest deletes the oldest records of a stream (POST .../streams/{stream}/trim). Exactly one
// of BeforeOffset, BeforeTime and All must be set.
type TrimRequest struct {
	BeforeOffset *uint64    `json:"before_offset,omitempty"` // delete records with a lower offset
	BeforeTime   *time.Time `json:"before_time,omitempty"`   // delete records appended earlier
	All          bool       `json:"all,omitempty"`           // delete all records
	Shard        *uint32    `json:"shard,omitempty"`         // nil trims every shard
}

// A Subscription describes one client's subscription to one shard. It is an item of
// GET .../namespaces/{namespace}/subscriptions and GET .../streams/{stream}/subscriptions.
type Subscription struct {
	Stream         string `json:"stream"`
	Shard          uint32 `json:"shard"`
	SubscriberID   uint64 `json:"subscriber_id"`   // identifies the subscription within its shard
	SubscriptionID uint64 `json:"subscription_id"` // identifies the subscription within its connection
	Connection     uint64 `json:"connection"`      // ID of the client's connection
	Peer           string `json:"peer"`            // network address of the client
	// State is "joining", "live", "catching_up", "blocked", "blocked_by_peer" or "ended".
	State          string `json:"state"`
	Policy         string `json:"policy"`      // slow-subscriber policy; see [StreamRequest.OnSlow]
	QueueDepth     int    `json:"depth"`       // number of frames in the send queue
	QueueCapacity  int    `json:"capacity"`    // maximum number of frames in the send queue
	DroppedRecords uint64 `json:"dropped"`     // number of records dropped because the queue was full
	Position       uint64 `json:"position"`    // offset of the next record to send
	Tail           uint64 `json:"tail"`        // offset that the next published record will get
	LagRecords     uint64 `json:"lag_records"` // number of records not yet sent
	LagBytes       uint64 `json:"lag_bytes"`   // estimated size of the records not yet sent
	AgeMillis      uint64 `json:"age_ms"`      // time since the subscription began

	// Name is the name that the client gave itself, or else its principal and host.
	Name string `json:"name"`
	// Lag is the age of the record at Position.
	Lag Seconds `json:"lag_seconds"`
}
