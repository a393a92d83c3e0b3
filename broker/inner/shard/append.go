package shard

import (
	"slices"
	"time"

	"felix/core"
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

// MaxKeyBytes bounds the key of a batch: half of what the log can keep with one besides its records.
const MaxKeyBytes = record.MaxKeyBytes

// MaxKeyCopyBytes limits how much a batch grows when its key is copied into each record. Without
// a limit, a long key and many empty records would turn a small frame into gigabytes.
const MaxKeyCopyBytes = 4 << 20

// KeyCopyBytes returns how much the batch grows when the shard copies its key into each record.
func (a *Append) KeyCopyBytes() int64 {
	if a.Key == nil || a.Attributed {
		return 0
	}
	return int64(a.Count) * int64(len(a.Key)+record.AttributesBytes("", true, nil))
}

// storedRecords returns the records of a in the form that the shard stores, and whether they have
// attributes. Published clients send one key per batch. It becomes an attribute of each record, so
// that it reaches every reader. The result is valid until the next call.
func (h *Host) storedRecords(a *Append) (records []byte, attributed bool) {
	growth := int(a.KeyCopyBytes())
	if growth == 0 {
		return a.Records, a.Attributed
	}
	records = slices.Grow(h.keyedRecordsBuf[:0], len(a.Records)+growth)
	key := string(a.Key)
	for payload := range record.All(a.Records) {
		records = record.AppendWithAttributes(records, key, true, nil, payload)
	}
	if cap(records) <= maxKeyedRecordsBufferBytes {
		h.keyedRecordsBuf = records
	}
	return records, true
}

// maxKeyedRecordsBufferBytes limits the buffer that storedRecords reuses. Larger batches allocate.
const maxKeyedRecordsBufferBytes = 1 << 20

// Completer receives the outcome of an Append.
type Completer interface {
	// OnAppended runs exactly once per Append, on the loop of the shard, possibly before Shard.Append returns. From
	// then on a and its Records belong to the caller again. It may call Shard.Append.
	OnAppended(l *core.Loop, a *Append)
}

// An Append is one batch for one shard. The caller fills in the first group, hands it to Shard.Append and leaves it
// alone until Done is called.
type Append struct {
	Shard   *Shard // for the caller's use on the way to the owner
	Records []byte // Count x (u32 len, payload), checked; copied once
	Count   uint32 // 0 appends nothing and is answered with the tail
	// Attributed says that each record begins with its attributes, which were checked (record.Split).
	Attributed bool
	// Idempotent batches are appended once per ProducerID, shard and Sequence.
	Idempotent           bool
	ProducerID, Sequence uint64
	// Key is what the batch was routed by, nil for none, in at most MaxKeyBytes; Publisher who published it, empty for
	// nobody, in at most record.MaxPublisherBytes. Unless the batch is Attributed, the shard
	// stores the key with each record; KeyCopyBytes must not exceed MaxKeyCopyBytes.
	Key       []byte
	Publisher string
	// Commit is what else the batch does or depends on, on a durable stream; nil for nothing.
	Commit *Commit
	Done   Completer
	// Deadline is when, on the clock of the loops, the batch is refused as Overloaded if it still waits to be appended:
	// held back by a subscriber or by a busy log. Zero means never.
	Deadline time.Duration
	ForwardState

	// The answer.
	Outcome          Outcome
	Base             record.Offset // Appended, Duplicate, SequenceReused, OffsetMismatch
	ExpectedSequence uint64        // SequenceGap

	heldBy          *Shard  // that holds its answer back
	next            *Append // in appendQueue
	deferredOutcome Outcome // the answer, once what it speaks of is durable
}

// endOffset returns one past the last record; of a refused one what its refusal speaks of.
func (a *Append) endOffset() record.Offset {
	if a.deferredOutcome == OffsetMismatch {
		return a.Base
	}
	return a.Base + record.Offset(a.Count)
}

// finish gives the answer. a is not touched after.
func (a *Append) finish(l *core.Loop, o Outcome) {
	a.Outcome = a.finalOutcome(o)
	a.Done.OnAppended(l, a)
}

// An appendQueue holds appends that wait, oldest first: Shard.held those that subscribers or a busy log hold back,
// shardLog.pending those that wait for the disk. They are those of publishes that hold a slot, so their number is
// bounded there; HostConfig.MaxHeld is the second bound of those held.
type appendQueue struct {
	first, last *Append
	n           int
}

func (h *appendQueue) push(a *Append) {
	if h.last == nil {
		h.first = a
	} else {
		h.last.next = a
	}
	h.last = a
	h.n++
}

// pushFront puts back what pop returned.
func (h *appendQueue) pushFront(a *Append) {
	a.next = h.first
	h.first = a
	if h.last == nil {
		h.last = a
	}
	h.n++
}

func (h *appendQueue) pop() *Append {
	a := h.first
	h.first, a.next = a.next, nil
	if h.first == nil {
		h.last = nil
	}
	h.n--
	return a
}
