package shard

import (
	"time"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// KeyedOp is what a KeyedRequest does. Values and counters share keys, not data.
type KeyedOp uint8

const (
	GetValue KeyedOp = iota
	PutValue
	DeleteValue
	GetCounter
	AddCounter
)

// KeyedCondition is what PutValue and DeleteValue depend on.
type KeyedCondition uint8

const (
	Always KeyedCondition = iota
	// IfAbsent: there is no value under the key, or it has expired.
	IfAbsent
	// IfVersion: the value under the key has the version that the request names.
	IfVersion
)

// MaxTTL bounds how long a value may live that expires.
const MaxTTL = 50 * 365 * 24 * time.Hour

// A KeyedRequest asks for, or changes, what a cache's shard holds under one key. The caller fills in the first group,
// hands it to Shard.AskKeyed and leaves it alone until Done is called.
type KeyedRequest struct {
	Shard *Shard // for the caller's use on the way to the owner
	Op    KeyedOp
	Key   []byte // at most MaxKeyBytes
	Value []byte // PutValue: copied before Done is called
	// TTL is how long a put value lives, from 1 ms to MaxTTL. Zero means until it is deleted.
	TTL     time.Duration
	If      KeyedCondition
	Version record.Offset // IfVersion
	Delta   int64         // AddCounter
	// Idempotent writes count once per ProducerID, shard and Sequence; a repeated one gets the first answer, but for the
	// value that a DeleteValue has found, which none of them has. A producer has one of them on its way at a time.
	Idempotent           bool
	ProducerID, Sequence uint64
	// MaxResult refuses to answer with a longer value than so many bytes: with TooLarge, its size in Size, and nothing
	// changed. Zero takes any.
	MaxResult int
	Done      KeyedCompleter
	Passage

	// The answer. Nothing has changed unless Outcome is Answered or OutcomeUnknown.
	Outcome Outcome
	Size    int // of the value that was found
	// Applied: the condition held, and the change was made.
	Applied bool
	// Found: there was a value under the key, or the counter has been written. A put and an add look before their
	// change.
	Found bool
	// Current is the version of the value: of the one that was put, else of the one that was found.
	Current record.Offset
	// Result is the value found by GetValue and DeleteValue. Its memory is the request's and is used again by the next
	// AskKeyed.
	Result []byte
	Sum    int64 // GetCounter, AddCounter: with this delta
	// Expected is the sequence that comes next, with SequenceGap.
	Expected uint64

	store  *keyedStore
	served wal.Term      // in which it was
	noted  bool          // a change was written
	cold   bool          // the value is in the log only: at offset at; the request is reads[place] of the store
	at     record.Offset // while cold
	place  int
	failed error // of that read
}

// KeyedCompleter receives the answer to a KeyedRequest.
type KeyedCompleter interface {
	// OnAnswered runs exactly once per KeyedRequest, on the loop of the shard, possibly before Shard.AskKeyed returns:
	// once everything is committed that the answer speaks of. From then on r belongs to the caller again. It may call
	// Shard.AskKeyed.
	OnAnswered(l *core.Loop, r *KeyedRequest)
}
