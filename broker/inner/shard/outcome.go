package shard

import (
	"felix/wal/record"
)

// Outcome is how an Append ended.
type Outcome uint8

const (
	// Pending: Done has not been called.
	Pending Outcome = 0
	// Appended: the records are at Base, Base+1, ...; for an empty batch Base is the tail.
	Appended Outcome = 1
	// Duplicate: the batch was appended before, at Base; nothing was appended.
	Duplicate Outcome = 2
	// SequenceGap: Sequence is above the expected one, which is in Expected.
	SequenceGap Outcome = 3
	// UnknownProducer: the shard knows no batch of the producer, and Sequence is not 0.
	UnknownProducer Outcome = 4
	// SequenceExpired: the batch is older than those remembered.
	SequenceExpired Outcome = 5
	// SequenceReused: the sequence is remembered with other payloads, at Base; nothing was appended.
	SequenceReused Outcome = 6
	// StreamDeleted: the stream was deleted.
	StreamDeleted Outcome = 7
	// Overloaded: too many appends wait at the shard, or this one waited until its Deadline, or an earlier batch of its
	// producer was refused and may be retried; nothing was appended.
	Overloaded Outcome = 8
	// DiskFull: the log has no room on its disk; nothing was appended. It resumes by itself.
	DiskFull Outcome = 9
	// TooLarge: the batch is beyond what the log takes at once; nothing was appended.
	TooLarge Outcome = 10
	// StorageFailed: the log has stopped after a disk error, or its end is not known after damage; nothing was
	// appended.
	StorageFailed Outcome = 11
	// OutcomeUnknown: the disk failed after the log had taken the batch. The next start finds out whether it was
	// written.
	OutcomeUnknown Outcome = 12
	// OffsetMismatch: the shard's next offset, which is in Base, is not the one that Commit.Expected names.
	OffsetMismatch Outcome = 13
	// Succeeded: a CacheRequest or a GroupRequest has its answer.
	Succeeded Outcome = 14
	// KeyMemoryFull: the keys of all caches take the memory that they may, and this one is new.
	KeyMemoryFull Outcome = 15
	// PossiblyStale: the log has lost changes, perhaps to this key, which has not been written since.
	PossiblyStale Outcome = 16
	// CounterOverflow: the sum would leave the range of 64 bits; the counter is as it was.
	CounterOverflow Outcome = 17
	// OffsetOutOfRange: the shard has no such offset, not yet or no more.
	OffsetOutOfRange Outcome = 18
	// NotDelivered: the group has not handed out the record, or has forgotten that in a crash.
	NotDelivered Outcome = 19
	// StaleClaim: the delivery that the request names does not stand any more.
	StaleClaim Outcome = 20
	// DeadLetterNotFound: the record is no dead letter of the group.
	DeadLetterNotFound Outcome = 21
	// TooManyGroups: the group is new, and the shard or its core has reached its limit of groups.
	TooManyGroups Outcome = 22
	// DeadLettersFull: the group has as many bytes of dead letters as it may.
	DeadLettersFull Outcome = 23

	// NotLeader: another node serves the shard, and the request is none that is forwarded; nothing was changed.
	NotLeader Outcome = 24
	// NoLeader: nobody has served the shard for as long as requests wait; nothing was changed.
	NoLeader Outcome = 25
	// LeaderLost: the leader has gone, or lost its majority, with the request under way. It may have been applied.
	LeaderLost Outcome = 26
	// Forbidden: the node that serves the shard does not allow the caller what this one has.
	Forbidden Outcome = 27
	// GroupNotFound: the request needs an existing group, and the shard does not have it.
	GroupNotFound Outcome = 28
)

var outcomeNames = []string{
	"pending", "appended", "duplicate", "sequence_gap", "unknown_producer", "sequence_expired", "sequence_reused",
	"stream_gone", "overloaded", "disk_full", "too_large", "storage_failed", "outcome_unknown",
	"offset_mismatch", "answered", "keys_full", "doubtful", "sum_overflow",
	"offset_outside", "not_handed_out", "stale_claim", "no_dead_letter", "too_many_groups", "letters_full",
	"not_leader", "no_leader", "leader_lost", "forbidden", "group_gone",
}

// String returns the name in log lines.
func (o Outcome) String() string { return record.NameOf(outcomeNames, o) }
