package cache

import (
	"iter"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// Op is the operation of a Request. A value and a counter may have the same key and stay
// independent. The numbers are sent between brokers and must not change.
type Op uint8

const (
	GetValue      Op = 0
	PutValue      Op = 1
	DeleteValue   Op = 2
	GetCounter    Op = 3
	AddCounter    Op = 4
	DeleteCounter Op = 5
	// ListCounters returns one page of the counters whose keys start with Request.Key.
	ListCounters Op = 6

	opCount = 7
)

// IsRead reports whether op changes nothing, so that it is safe to repeat.
func (op Op) IsRead() bool { return op == GetValue || op == GetCounter || op == ListCounters }

func (op Op) isForCounter() bool { return op >= GetCounter }

func (op Op) isDelete() bool { return op == DeleteValue || op == DeleteCounter }

// Condition is the precondition of a PutValue or DeleteValue. The numbers are sent between
// brokers and must not change.
type Condition uint8

const (
	// Always applies the write unconditionally.
	Always Condition = 0
	// IfAbsent requires that the key has no value, or only an expired value.
	IfAbsent Condition = 1
	// IfVersion requires that the key's value has the version Request.Version.
	IfVersion Condition = 2
)

// MaxTTL is the longest time to live that a value or counter may be given.
const MaxTTL = 50 * 365 * 24 * time.Hour

// A Request reads or writes one key of a cache shard. The caller sets the request fields,
// passes it to Submit, and must not access it again until Done is called.
type Request struct {
	Shard *shard.Shard // the target shard; lets the caller route the request to the owning core
	Op    Op
	Key   []byte // at most shard.MaxKeyBytes
	Value []byte // for PutValue; the shard copies it before Done is called
	// TTL is the time to live for PutValue and AddCounter, from 1 ms to MaxTTL. Zero means that the
	// value does not expire. AddCounter applies it only to a counter that has no expiry yet.
	TTL       time.Duration
	Condition Condition
	Version   record.Offset // the required version, for IfVersion
	Delta     int64         // the amount to add, for AddCounter
	// Cursor is the position of a ListCounters request, or 0 for the first page.
	Cursor uint64
	// Idempotent makes the shard apply a write at most once per ProducerID and Sequence. A retry
	// gets the original response. An idempotent DeleteValue never returns the deleted value. A
	// producer may have only one idempotent write in flight.
	Idempotent           bool
	ProducerID, Sequence uint64
	// MaxResultBytes limits the size of Result. If the value is larger, the request changes nothing
	// and fails with TooLarge, and ValueBytes has the size. Zero means no limit.
	MaxResultBytes int
	Done           Completer
	route.ForwardState

	// Response fields. The cache is unchanged unless Outcome is Succeeded, OutcomeUnknown or
	// LeaderLost.
	Outcome    model.Outcome
	ValueBytes int // size of the value that was found
	// Applied reports whether the condition held and the write was applied.
	Applied bool
	// Found reports whether the value or counter existed before the request.
	Found bool
	// CurrentVersion is the version of the value that was put, or else of the value that was found.
	CurrentVersion record.Offset
	// Result is the value found by GetValue or DeleteValue, or the page of ListCounters (see Page).
	// The next Submit with this request reuses its memory.
	Result  []byte
	Counter int64 // the counter after AddCounter, or the counter that was found
	// ExpectedSequence is the producer's next sequence number. It is set with SequenceGap.
	ExpectedSequence uint64

	store         *store
	servedTerm    wal.Term      // the term in which the request was served
	wroteChange   bool          // the request appended a change, or repeats a request that did
	needsDiskRead bool          // the value is not in memory and must be read from the log
	valueOffset   record.Offset // if needsDiskRead: the offset of the value in the log
	diskReadIndex int           // if needsDiskRead: the index in store.diskReads
	readErr       error         // if needsDiskRead: the error of the read
}

// Page returns the counters of a completed ListCounters request, and the Cursor of the next page.
// more is false for the last page.
func (r *Request) Page() (counters iter.Seq[cachestate.ListedCounter], nextCursor uint64, more bool) {
	nextCursor = uint64(r.Counter)
	return cachestate.ListedCounters(r.Result), nextCursor, nextCursor < cachestate.EndCursor
}

// Completer receives the response to a Request.
type Completer interface {
	// OnCacheResponse is called exactly once per Request, on the shard's loop, after all state
	// that the response depends on is committed. That may be before Submit returns.
	// Ownership of r returns to the caller. OnCacheResponse may call Submit.
	OnCacheResponse(l *core.Loop, r *Request)
}
