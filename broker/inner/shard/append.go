package shard

import (
	"slices"
	"time"

	"felix/core"
	"felix/wal/record"
)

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
