package shard

import (
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// MaxKeyBytes is the maximum length of the key of a cache value, a counter or keyed state. It also limits
// the routing key in the metadata of a stored batch, of which it is half. A longer routing key is stored
// only in the records.
const MaxKeyBytes = 32 << 10

// MaxKeyExpansionBytes is the largest result of KeyExpansionLimit.
const MaxKeyExpansionBytes = 4 << 20

// minKeyExpansionBytes and keyExpansionFactor are explained at KeyExpansionLimit.
const minKeyExpansionBytes, keyExpansionFactor = 1 << 20, 4

// KeyExpansionLimit returns how much a batch or a commit may grow when its key is copied into each
// record or change. contentBytes is its size before that. Without a limit, a long key and many empty
// records would turn a small request into gigabytes. The limit is 1 MiB, which is enough for a thousand
// copies of a 1 KiB key, or four times contentBytes if that is more.
func KeyExpansionLimit(contentBytes int) int {
	return min(max(minKeyExpansionBytes, keyExpansionFactor*contentBytes), MaxKeyExpansionBytes)
}

// KeyExpansionBytes returns how much the batch grows when the shard copies its key into each record.
func (a *Append) KeyExpansionBytes() int64 {
	if a.Key == nil || a.HasAttributes {
		return 0
	}
	return int64(a.RecordCount) * int64(1+record.FieldBytes(len(a.Key)))
}

// RepeatedKeyBytes is KeyExpansionBytes without the one copy of the key that the request itself contains.
func (a *Append) RepeatedKeyBytes() int64 { return max(a.KeyExpansionBytes()-int64(len(a.Key)), 0) }

// keyedRecords returns the records of a batch without attributes, each with the batch's key as an attribute. The
// Python and Rust clients send one key per batch, and the copies let every reader receive it. The result is valid
// until the next call.
func (h *Host) keyedRecords(a *Append) []byte {
	records := a.AppendKeyedRecords(slices.Grow(h.keyedRecordsBuf[:0], len(a.Records)+int(a.KeyExpansionBytes())))
	if cap(records) <= maxKeyedRecordsBufferBytes {
		h.keyedRecordsBuf = records
	}
	return records
}

// AppendKeyedRecords appends the records of a batch without attributes to dst, each with the batch's key.
func (a *Append) AppendKeyedRecords(dst []byte) []byte {
	key := string(a.Key)
	for payload := range record.All(a.Records) {
		dst = record.AppendWithAttributes(dst, key, true, nil, payload)
	}
	return dst
}

// maxKeyedRecordsBufferBytes limits the buffer that keyedRecords reuses. Larger batches allocate.
const maxKeyedRecordsBufferBytes = 1 << 20

// AppendCompleter receives the outcome of an Append.
type AppendCompleter interface {
	// OnAppended is called exactly once per Append, on the shard's loop, possibly before
	// Shard.Append returns. Ownership of a and its Records returns to the caller. OnAppended may
	// call Shard.Append.
	OnAppended(l *core.Loop, a *Append)
}

// An Append is a request to append one batch of records to a shard. The caller sets the request
// fields, passes it to Shard.Append, and must not access it again until Done is called.
type Append struct {
	Shard       *Shard // the target shard; lets the caller route the request to the owning core
	Records     []byte // RecordCount validated records of (u32 length, payload); the shard copies them
	RecordCount uint32 // number of records; 0 appends nothing and returns the end offset in BaseOffset
	// HasAttributes reports whether each record starts with validated attributes. See record.SplitAttributes.
	HasAttributes bool
	// Timestamps summarizes records with attributes. The caller sets it while it validates them. If it is zero,
	// the shard has to walk the records on its loop.
	Timestamps record.Timestamps
	// Compressed, if not nil, is forwarded and stored instead of Records. It is the body that kafkabatch.Validate or
	// kafkabatch.Compress has returned for them. It requires MayStoreCompressed, and records without delivery times.
	Compressed []byte
	// HasNoDelays reports that the caller has found no record with a delivery time, which saves the shard a walk of
	// the records on its loop.
	HasNoDelays bool
	// HasIDs makes the shard drop the messages whose IDs it has stored within the stream's window. It must be
	// the result of record.CheckIDs for a batch with attributes, and cannot be combined with Commit.
	HasIDs bool
	// Idempotent makes the shard append the batch at most once per ProducerID and Sequence.
	Idempotent           bool
	ProducerID, Sequence uint64
	// RecordSequence, if not zero, replaces Sequence for a producer that has epochs and numbers its
	// records. It requires Idempotent and FromKafka.
	RecordSequence dedup.RecordSequence
	// MayResume lets a producer that the shard does not know start at any RecordSequence. The caller
	// must have established that the producer will not send an earlier batch again.
	MayResume bool
	// FromKafka marks a batch of a Kafka client, which finds the leader by itself and derives all
	// offsets from BaseOffset. The batch fails with NotLeader instead of being forwarded, and its message
	// IDs have no effect. It excludes HasIDs and Commit.
	FromKafka bool
	// DelaysRedirect lets a former leader forward a batch that has a RecordSequence; see route.Traits.
	DelaysRedirect bool
	// Key is the routing key of the batch, or nil. Unless HasAttributes
	// is set, the shard stores the key with each record, and RepeatedKeyBytes must not exceed
	// MaxKeyExpansionBytes.
	Key []byte
	// Publisher is the name of the publishing principal, or empty. It has at most
	// record.MaxPublisherBytes.
	Publisher string
	// Commit optionally adds a condition or state changes to the batch. It requires a durable
	// stream.
	Commit *Commit
	// Transaction, if not zero, makes the batch part of a transaction that the shard has joined; see package
	// participant. The batch is then synced in every fsync mode. It excludes HasIDs and Commit.
	Transaction txn.ID
	Done        AppendCompleter
	// Deadline is the loop time at which the batch fails with Overloaded if backpressure from a
	// subscriber or a busy log still blocks it. Zero means no deadline.
	Deadline time.Duration
	route.ForwardState

	// Response fields.
	Outcome model.Outcome
	// BaseOffset is the offset of the batch's first record. It is set with the outcomes Appended,
	// Duplicate, SequenceReused and OffsetMismatch.
	BaseOffset       record.Offset
	ExpectedSequence uint64 // the producer's next sequence number; set with SequenceGap
	// StartOffset is the shard's oldest offset when the batch arrived. It is set only for FromKafka.
	StartOffset record.Offset
	// LogAppendMillis is the append time in Unix milliseconds if the batch was stored with
	// model.Settings.LogAppendTime. It is not set for a Duplicate, or for a forwarded batch without FromKafka.
	LogAppendMillis int64
	// Duplicates lists the records that were dropped because of their message IDs. It is set with the
	// outcomes Appended and Duplicate. BaseOffset then refers to the first of the other records.
	Duplicates record.Duplicates

	routedTo     *Shard  // the shard for which the append has left the queue, possibly after a move, or nil
	waitingShard *Shard  // the shard that is delaying the response
	next         *Append // link in an appendQueue
	// deferredOutcome is the outcome to report once the state that it depends on is committed.
	deferredOutcome model.Outcome
}

// endOffset returns the offset up to which the shard must be committed before the append can
// complete. That is the end of its records or, after an offset mismatch, the offset that the
// response reports.
func (a *Append) endOffset() record.Offset {
	if a.deferredOutcome == model.OffsetMismatch {
		return a.BaseOffset
	}
	return a.BaseOffset + record.Offset(a.StoredRecordCount())
}

// finish sets the outcome and calls Done. The shard must not access a afterwards.
func (a *Append) finish(l *core.Loop, o model.Outcome) {
	a.Outcome = a.FinalOutcome(o)
	a.Done.OnAppended(l, a)
}

// An appendQueue is an intrusive FIFO list of appends. appender.blocked lists appends blocked by
// backpressure, and DurableLog.awaitingDisk lists appends that wait for the disk. Each append holds a
// publish slot, which limits the length. HostConfig.MaxBlockedRequests also limits appender.blocked.
type appendQueue struct {
	first, last *Append
	length      int
}

func (h *appendQueue) push(a *Append) {
	if h.last == nil {
		h.first = a
	} else {
		h.last.next = a
	}
	h.last = a
	h.length++
}

// pushFront inserts a at the head of the queue, which undoes a pop.
func (h *appendQueue) pushFront(a *Append) {
	a.next = h.first
	h.first = a
	if h.last == nil {
		h.last = a
	}
	h.length++
}

func (h *appendQueue) pop() *Append {
	a := h.first
	h.first, a.next = a.next, nil
	if h.first == nil {
		h.last = nil
	}
	h.length--
	return a
}

// withoutDuplicates returns the records of a that are not in a.Duplicates. The result is valid until the
// next call of this method or of keyedRecords.
func (h *Host) withoutDuplicates(a *Append, b *dedup.Batch) []byte {
	if len(a.Duplicates) == 0 {
		return a.Records
	}
	records := b.AppendWithout(h.keyedRecordsBuf[:0], a.Duplicates)
	if cap(records) <= maxKeyedRecordsBufferBytes {
		h.keyedRecordsBuf = records
	}
	return records
}

// StoredRecordCount returns the number of the batch's records that are not duplicates.
func (a *Append) StoredRecordCount() uint32 { return a.RecordCount - a.Duplicates.RecordCount() }

// StoredBytes returns the size of the batch's records that are not duplicates, without their length
// prefixes.
func (a *Append) StoredBytes() int {
	stored := len(a.Records) - record.LengthPrefixBytes*int(a.RecordCount)
	index, rest := uint32(0), a.Records
	for _, d := range a.Duplicates {
		for ; index < d.Index+d.Count; index++ {
			var b []byte
			b, rest = record.Next(rest)
			if index >= d.Index {
				stored -= len(b)
			}
		}
	}
	return stored
}
