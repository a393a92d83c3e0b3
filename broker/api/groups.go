package api

import "time"

// A Group describes a consumer group, with its counts summed over all shards of the stream. It is the
// response of .../streams/{stream}/groups.
type Group struct {
	Group string `json:"group"`
	// KafkaState is the state of a Kafka consumer group, such as "Stable" or "Empty". It is omitted for a native
	// group. A Kafka group is named "kafka:" followed by its percent-encoded ID.
	KafkaState string `json:"kafka_state,omitempty"`
	// Members is the number of consumers on all brokers that have a consumer stream open, or that are
	// connected and have polled in the last minute.
	Members int `json:"members,omitempty"`
	GroupCounts
	MaxInFlight  uint32       `json:"max_in_flight,omitempty"`  // per shard; zero means the broker's default
	RetryDelays  []string     `json:"retry_delays,omitempty"`   // see [GroupRequest.RetryDelays]
	Ordering     string       `json:"ordering,omitempty"`       // "key", or omitted if the group is unordered
	OnDeadLetter string       `json:"on_dead_letter,omitempty"` // "block" or "continue", with key order
	MaxAttempts  uint16       `json:"max_attempts,omitempty"`   // zero means the broker's default
	Lease        string       `json:"lease,omitempty"`          // a Go duration; omitted for the broker's default
	Shards       []GroupShard `json:"shards,omitempty"`         // omitted from lists
}

// GroupCounts counts the records of a consumer group by delivery state.
type GroupCounts struct {
	// Lag is the number of records that have not been delivered yet. It includes the records that are
	// blocked by key, but not the delayed records.
	Lag uint64 `json:"lag"`
	// InFlight is the number of records that are leased to a consumer.
	InFlight uint64 `json:"in_flight"`
	// Delayed is the number of records that wait for their delivery time or for a retry.
	Delayed uint64 `json:"delayed,omitempty"`
	// KeyBlocked is the number of records that wait for an earlier record of their key.
	KeyBlocked uint64 `json:"key_blocked,omitempty"`
	// BacklogFull is set if the group has stopped reading a shard, because it can hold back no more delayed
	// or blocked records.
	BacklogFull bool `json:"backlog_full,omitempty"`
	// AwaitingRedelivery is the number of records that are due to be delivered again.
	AwaitingRedelivery uint64 `json:"awaiting_redelivery"`
	// DeadLetters and DeadLetterBytes are the number and total size of the dead-lettered records.
	DeadLetters     uint64 `json:"dead_letters"`
	DeadLetterBytes uint64 `json:"dead_letter_bytes"`
	// LostRecords is the number of records that retention or corruption removed before they were processed.
	LostRecords uint64 `json:"lost"`
	// OldestUnprocessedTime is the append time of the oldest unprocessed record, or zero if there is none.
	// The record may be a delayed record.
	OldestUnprocessedTime time.Time `json:"oldest_time,omitzero"`
}

// A GroupShard describes a consumer group's progress in one shard.
type GroupShard struct {
	Shard    uint32 `json:"shard"`
	Position uint64 `json:"position"` // all records below this offset have been processed
	Tail     uint64 `json:"tail"`     // offset that the next published record will get
	GroupCounts
}

// A GroupRequest creates or reconfigures a consumer group (POST .../groups). Creating a group that
// already exists does not move it.
type GroupRequest struct {
	// Group is the name of the group to create.
	Group string `json:"group,omitempty"`
	// Start is "earliest" or "latest". Offset or Time takes precedence over it. A new group starts at
	// "earliest" by default.
	Start string `json:"start,omitempty"`
	// Offset is the offset to start at. It requires Shard if the stream has several shards.
	Offset *uint64 `json:"offset,omitempty"`
	// Time starts the group at the first record that was appended at or after this time.
	Time time.Time `json:"time,omitzero"`
	// Shard restricts the start position to one shard. Nil means all shards.
	Shard *uint32 `json:"shard,omitempty"`
	// MaxInFlight limits the records in flight per shard.
	MaxInFlight *uint32 `json:"max_in_flight,omitempty"`
	// RetryDelays are the delays after the first, second and later failed deliveries, as Go durations
	// such as "10s".
	RetryDelays *[]string `json:"retry_delays,omitempty"`
	// Ordering is "none", or "key" to deliver the records of each key one at a time. A change to "key" fails
	// while the group has unsettled records.
	Ordering string `json:"ordering,omitempty"`
	// OnDeadLetter is "continue", or "block" to hold back the key of a dead letter until the dead letter is
	// redriven or discarded. "block" requires the ordering "key".
	OnDeadLetter string `json:"on_dead_letter,omitempty"`
	// MaxAttempts is the number of deliveries after which a record becomes a dead letter. Zero selects the
	// broker's setting.
	MaxAttempts *uint16 `json:"max_attempts,omitempty"`
	// Lease is the lease time of consumers that specify none, as a Go duration. "0s" selects the broker's
	// setting.
	Lease string `json:"lease,omitempty"`
}

// A DeadLetter is a record that a consumer group no longer tries to deliver. It is an item of
// GET .../groups/{group}/dead-letters. If the record cannot be read, for example because of
// corruption, only Shard, Offset and ReadError are set.
type DeadLetter struct {
	Shard    uint32 `json:"shard"`
	Offset   uint64 `json:"offset"`
	Attempts uint16 `json:"attempts"` // number of delivery attempts
	// Reason is "attempts" (all attempts failed), "consumer" (a consumer dead-lettered the record) or
	// "too_large" (the record is too large to deliver).
	Reason    string    `json:"reason,omitempty"`
	Time      time.Time `json:"time,omitzero"`       // when the record was dead-lettered
	Appended  time.Time `json:"appended,omitzero"`   // when the record was published
	Publisher string    `json:"publisher,omitempty"` // principal that published the record
	// ReadError is the reason why the record could not be read. Its content is then missing, but a later request may
	// succeed.
	ReadError string `json:"read_error,omitempty"`
	RecordContent
}

// A DeadLetterRequest selects the dead letters to redrive or discard (POST .../dead-letters/redrive
// or .../dead-letters/discard). Exactly one of Offset and All must be set.
type DeadLetterRequest struct {
	Shard  *uint32 `json:"shard,omitempty"` // nil means shard 0 with Offset, and every shard with All
	Offset *uint64 `json:"offset,omitempty"`
	All    bool    `json:"all,omitempty"`
}

// A DeadLetterResult is the response to a [DeadLetterRequest].
type DeadLetterResult struct {
	AffectedCount int `json:"changed"` // number of dead letters that were redriven or discarded
}

// A ResetPreview describes the effect of moving a consumer group. It is the response of GET .../groups/{group}/reset.
type ResetPreview struct {
	// Incarnation distinguishes the stream from other streams with the same name.
	Incarnation uint64 `json:"incarnation"`
	// Members is the number of the group's consumers. A Kafka group can be reset only without members.
	Members int                 `json:"members"`
	Shards  []ShardResetPreview `json:"shards"` // the selected shards, in order
}

// A ShardResetPreview describes the effect of a reset in one shard. A native group can process records out of order, so
// RepeatedRecords is an upper limit while it has unsettled records. In a shard without a current offset, every record
// counts as unprocessed.
type ShardResetPreview struct {
	ShardReset
	SkippedRecords  uint64 `json:"skipped"`  // number of unprocessed records that the group will not receive
	RepeatedRecords uint64 `json:"repeated"` // number of records that the group will receive again
}

// A ShardReset moves a consumer group in one shard.
type ShardReset struct {
	Shard uint32 `json:"shard,omitzero"` // the number of the shard; omitted for shard 0
	// CurrentOffset is the group's position before the reset. A preview omits it if the group has no position in the
	// shard, and a request then requires that the group still has none.
	CurrentOffset *uint64 `json:"current_offset,omitzero"`
	// NewOffset is the group's position after the reset. It is omitted if it is 0. If retention has deleted that record,
	// the group continues with the oldest record.
	NewOffset uint64 `json:"new_offset,omitzero"`
}

// A GroupResetRequest moves a consumer group (POST .../groups/{group}/reset). It has either a position in Start,
// Offset or Time, or the offsets of a [ResetPreview] in Shards.
type GroupResetRequest struct {
	// Start is "earliest" or "latest". Offset or Time takes precedence over it.
	Start string `json:"start,omitzero"`
	// Offset is the new position. It requires Shard if the stream has several shards.
	Offset *uint64 `json:"offset,omitzero"`
	// Time selects the first record that was appended at or after this time.
	Time time.Time `json:"time,omitzero"`
	// Shard restricts Start, Offset or Time to one shard. Nil means all shards.
	Shard *uint32 `json:"shard,omitzero"`
	// Shards lists each shard at most once. The limits of a request body allow 400 shards.
	Shards []ShardReset `json:"shards,omitzero"`
	// IgnoreCurrentOffsets applies the offsets in Shards even if the group has moved since the preview.
	IgnoreCurrentOffsets bool `json:"ignore_current_offsets,omitzero"`
}

// A KafkaGroup describes a Kafka consumer group on all topics on which the caller may see it. It is the response of
// GET .../namespaces/{namespace}/kafka-groups/{group}.
type KafkaGroup struct {
	Group    string `json:"group"`    // "kafka:" followed by the percent-encoded ID
	State    string `json:"state"`    // as in Kafka, such as "Stable" or "Empty"
	Protocol string `json:"protocol"` // the rebalance protocol: "classic" or "consumer"
	Members  int    `json:"members"`  // number of members
	Lag      uint64 `json:"lag"`      // number of records after the committed offsets, summed over Topics
	// Topics lists the topics that the group subscribes to or has offsets for, sorted by name.
	Topics []KafkaGroupTopic `json:"topics"`
	// PartitionCount is the number of partitions that have a committed offset or an owner.
	PartitionCount int `json:"partition_count"`
	// Partitions is the requested page of those partitions.
	Partitions []KafkaGroupPartition `json:"partitions"`
}

// A KafkaGroupTopic summarizes a Kafka consumer group on one topic.
type KafkaGroupTopic struct {
	Topic       string `json:"topic"`
	Lag         uint64 `json:"lag"`       // number of records after the committed offsets
	LostRecords uint64 `json:"lost"`      // number of those records that retention has deleted; Lag excludes them
	MayReset    bool   `json:"may_reset"` // the caller has the permission to reset the group on this topic
}

// A KafkaGroupPartition describes a Kafka consumer group in one partition.
type KafkaGroupPartition struct {
	Topic           string            `json:"topic"`
	Partition       uint32            `json:"partition"`
	CommittedOffset *uint64           `json:"committed_offset,omitzero"` // omitted if the group has committed none
	EndOffset       uint64            `json:"end_offset"`                // offset that the next record will get
	Lag             uint64            `json:"lag"`                       // zero without a committed offset
	Owner           *KafkaGroupMember `json:"owner,omitzero"`            // omitted if no member has the partition
	// OldestUnprocessedTime is the append time of the first record after the committed offset, if it can be read.
	OldestUnprocessedTime time.Time `json:"oldest_time,omitzero"`
}

// A KafkaGroupMember identifies a member of a Kafka consumer group.
type KafkaGroupMember struct {
	MemberID   string `json:"member_id"`
	InstanceID string `json:"instance_id,omitzero"` // the group.instance.id of a static member
	ClientID   string `json:"client_id"`
	Host       string `json:"host"` // the address from which the member has joined
}
