package shard

import (
	"time"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// CacheOp is what a CacheRequest does. Values and counters share keys, not data.
type CacheOp uint8

const (
	GetValue    CacheOp = 0
	PutValue    CacheOp = 1
	DeleteValue CacheOp = 2
	GetCounter  CacheOp = 3
	AddCounter  CacheOp = 4
)

// CacheCondition is what PutValue and DeleteValue depend on.
type CacheCondition uint8

const (
	Always CacheCondition = 0
	// IfAbsent: there is no value under the key, or it has expired.
	IfAbsent CacheCondition = 1
	// IfVersion: the value under the key has the version that the request names.
	IfVersion CacheCondition = 2
)

// MaxTTL bounds how long a value may live that expires.
const MaxTTL = 50 * 365 * 24 * time.Hour

// A CacheRequest asks for, or changes, what a cache's shard holds under one key. The caller fills in the first group,
// hands it to Shard.SubmitCache and leaves it alone until Done is called.
type CacheRequest struct {
	Shard *Shard // for the caller's use on the way to the owner
	Op    CacheOp
	Key   []byte // at most MaxKeyBytes
	Value []byte // PutValue: copied before Done is called
	// TTL is how long a put value lives, from 1 ms to MaxTTL. Zero means until it is deleted.
	TTL       time.Duration
	Condition CacheCondition
	Version   record.Offset // IfVersion
	Delta     int64         // AddCounter
	// Idempotent writes count once per ProducerID, shard and Sequence; a repeated one gets the first answer, but for the
	// value that a DeleteValue has found, which none of them has. A producer has one of them on its way at a time.
	Idempotent           bool
	ProducerID, Sequence uint64
	// MaxResultBytes refuses to answer with a longer value than so many bytes: with TooLarge, its size in Size, and nothing
	// changed. Zero takes any.
	MaxResultBytes int
	Done           CacheCompleter
	ForwardState

	// The answer. Nothing has changed unless Outcome is Answered or OutcomeUnknown.
	Outcome    Outcome
	ValueBytes int // of the value that was found
	// Applied: the condition held, and the change was made.
	Applied bool
	// Found: there was a value under the key, or the counter has been written. A put and an add look before their
	// change.
	Found bool
	// CurrentVersion is the version of the value: of the one that was put, else of the one that was found.
	CurrentVersion record.Offset
	// Result is the value found by GetValue and DeleteValue. Its memory is the request's and is used again by the next
	// SubmitCache.
	Result  []byte
	Counter int64 // GetCounter, AddCounter: with this delta
	// ExpectedSequence is the sequence that comes next, with SequenceGap.
	ExpectedSequence uint64

	store       *cacheStore
	servedTerm  wal.Term      // in which it was
	wroteChange bool          // a change was written
	onDisk      bool          // the value is in the log only: at offset at; the request is reads[place] of the store
	valueOffset record.Offset // while cold
	readIndex   int
	readErr     error // of that read
}

// CacheCompleter receives the answer to a CacheRequest.
type CacheCompleter interface {
	// OnCacheResponse runs exactly once per CacheRequest, on the loop of the shard, possibly before Shard.SubmitCache returns:
	// once everything is committed that the answer speaks of. From then on r belongs to the caller again. It may call
	// Shard.SubmitCache.
	OnCacheResponse(l *core.Loop, r *CacheRequest)
}
