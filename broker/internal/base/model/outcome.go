package model

import (
	"errors"

	"felix/wal"
	"felix/wal/record"
)

// Outcome is the result of an Append, CacheRequest or GroupRequest. The numbers are sent between
// brokers and must not change.
type Outcome uint8

const (
	// Pending means that the request has not completed. Internally it also means "not rejected".
	Pending Outcome = 0
	// Appended means that the records have consecutive offsets from BaseOffset. For an empty batch, BaseOffset
	// is the end offset.
	Appended Outcome = 1
	// Duplicate means that the batch was already appended at BaseOffset, and was not appended again.
	Duplicate Outcome = 2
	// SequenceGap means that Sequence is greater than ExpectedSequence.
	SequenceGap Outcome = 3
	// UnknownProducer means that the shard has no state for the producer and Sequence is not 0.
	UnknownProducer Outcome = 4
	// SequenceExpired means that the sequence number is too old to check for a duplicate. For a
	// RecordSequence it means that the records are stored, at offsets that the shard has forgotten.
	SequenceExpired Outcome = 5
	// SequenceReused means that the sequence number was already used for different contents, at
	// BaseOffset. Nothing was appended.
	SequenceReused Outcome = 6
	// StreamDeleted means that the stream or cache was deleted.
	StreamDeleted Outcome = 7
	// Overloaded means that too many requests are queued at the shard, the append's Deadline has
	// passed, or an earlier batch of the same producer was rejected and may be retried. Nothing was
	// appended.
	Overloaded Outcome = 8
	// DiskFull means that the log's disk has no free space. Nothing was appended. Writes resume
	// automatically when space is freed.
	DiskFull Outcome = 9
	// TooLarge means that the batch exceeds the log's size limit, or that a value exceeds
	// MaxResultBytes. Nothing was changed.
	TooLarge Outcome = 10
	// StorageFailed means that the log has stopped after a disk error, or that corruption has made
	// its end unknown. Nothing was appended.
	StorageFailed Outcome = 11
	// OutcomeUnknown means that the disk failed after the log had accepted the write. Recovery at
	// the next start determines whether the write survived.
	OutcomeUnknown Outcome = 12
	// OffsetMismatch means that the shard's next offset, returned in BaseOffset, differs from
	// Commit.ExpectedOffset.
	OffsetMismatch Outcome = 13
	// Succeeded means that a CacheRequest or GroupRequest was executed and its response fields are
	// set.
	Succeeded Outcome = 14
	// KeyMemoryFull means that a new key was rejected because its tenant may use no more memory
	// for state.
	KeyMemoryFull Outcome = 15
	// PossiblyStale means that the log has lost changes that may have affected the key, and the key
	// has not been written since.
	PossiblyStale Outcome = 16
	// CounterOverflow means that the result would not fit in an int64. The counter is unchanged.
	CounterOverflow Outcome = 17
	// OffsetOutOfRange means that the offset has been trimmed or has not been written yet.
	OffsetOutOfRange Outcome = 18
	// NotDelivered means that the group has not delivered the record, or lost the delivery in a
	// crash.
	NotDelivered Outcome = 19
	// StaleClaim means that the delivery named in the request is no longer current.
	StaleClaim Outcome = 20
	// DeadLetterNotFound means that the group has no dead letter at the offset.
	DeadLetterNotFound Outcome = 21
	// TooManyGroups means that a new group would exceed the limit of the shard or its core.
	TooManyGroups Outcome = 22
	// DeadLettersFull means that the group has reached queue.Limits.DeadLetterBytes or its tenant's storage quota.
	DeadLettersFull Outcome = 23

	// NotLeader means that another node serves the shard and this kind of request is not forwarded.
	// Nothing was changed.
	NotLeader Outcome = 24
	// NoLeader means that the request timed out while the shard had no leader. Nothing was changed.
	NoLeader Outcome = 25
	// LeaderLost means that the leader failed or lost its quorum while the request was in flight.
	// The request may have been applied.
	LeaderLost Outcome = 26
	// Forbidden means that the leader denied a forwarded request that this node had authorized, or that a
	// named subscription belongs to another principal.
	Forbidden Outcome = 27
	// GroupNotFound means that the request requires an existing group and the shard has no such
	// group.
	GroupNotFound Outcome = 28
	// KeyQuotaReached means that a new key would exceed the tenant's quota of keys.
	KeyQuotaReached Outcome = 29
	// GroupQuotaReached means that a new group would exceed the tenant's quota of groups.
	GroupQuotaReached Outcome = 30
	// GroupMemoryFull means that a new group was rejected because its tenant may use no more memory
	// for state.
	GroupMemoryFull Outcome = 31
	// Moved means that a move has fenced or replaced the shard, and that the sender of a forwarded request
	// did not know its outcome. Nothing was changed. Only other brokers receive it, and they retry.
	Moved Outcome = 32
	// GroupBusy means that a group cannot start to order its records by key, because it has unsettled records.
	GroupBusy Outcome = 33
	// IDMemoryFull means that a batch has new message IDs and its tenant may use no more memory for state.
	// Nothing was appended.
	IDMemoryFull Outcome = 34
	// StaleEpoch means that the shard has a batch from a later epoch of the producer. Nothing was appended.
	StaleEpoch Outcome = 35
	// NotInTransaction means that the shard has not joined the batch's transaction under its current leader, or that the
	// transaction has ended. Nothing was appended.
	NotInTransaction Outcome = 36
	// TierUnavailable means that the request needs a tiered record, and has failed with ErrTierUnavailable.
	TierUnavailable Outcome = 37
	// TierLost means that the request needs a tiered record, and has failed with ErrTierLost.
	TierLost Outcome = 38
)

// NumOutcomes is the number of outcomes. Every lower value is valid.
const NumOutcomes = len(outcomeNames)

var outcomeNames = [...]string{
	"pending", "appended", "duplicate", "sequence_gap", "unknown_producer", "sequence_expired", "sequence_reused",
	"stream_deleted", "overloaded", "disk_full", "too_large", "storage_failed", "outcome_unknown",
	"offset_mismatch", "succeeded", "key_memory_full", "possibly_stale", "counter_overflow",
	"offset_out_of_range", "not_delivered", "stale_claim", "dead_letter_not_found", "too_many_groups",
	"dead_letters_full", "not_leader", "no_leader", "leader_lost", "forbidden", "group_not_found",
	"key_quota_reached", "group_quota_reached", "group_memory_full", "moved", "group_busy",
	"id_memory_full", "stale_epoch", "not_in_transaction", "tier_unavailable", "tier_lost",
}

// String returns the outcome's name for log lines.
func (o Outcome) String() string { return record.EnumName(outcomeNames[:], o) }

// ErrNotLeader reports that this broker does not serve the shard, because another node leads its
// lane or the lane has no leader.
var ErrNotLeader = errors.New("this broker is not the shard's leader")

// The errors of reads of tiered records. A reader must not skip the records after either of them.
var (
	// ErrTierUnavailable reports that the object store has not delivered the records yet. The read may be retried.
	ErrTierUnavailable = errors.New("the object store has not delivered the tiered records; " +
		"retry, and check `felix bucket status`")
	// ErrTierLost reports a failure that lasts until an operator intervenes, such as a missing or corrupt object.
	ErrTierLost = errors.New("the tiered records are unreadable; check `felix bucket status`, " +
		"and then restore their object, continue at a later offset, or trim the stream")
)

// A RejectedError carries the Outcome of a write that was rejected before it reached the log.
type RejectedError struct{ Outcome Outcome }

func (e RejectedError) Error() string { return "write rejected: " + e.Outcome.String() }

// OutcomeOfLogError maps an error from a lane to an Outcome.
func OutcomeOfLogError(err error) Outcome {
	switch {
	case errors.Is(err, wal.ErrBusy):
		return Overloaded
	case errors.Is(err, wal.ErrDiskFull):
		return DiskFull
	case errors.Is(err, wal.ErrTooLarge):
		return TooLarge
	}
	if rejected, ok := errors.AsType[RejectedError](err); ok {
		return rejected.Outcome
	}
	return StorageFailed
}
