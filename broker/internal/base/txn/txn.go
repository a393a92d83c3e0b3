package txn

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/wal/record"
)

// The errors that a Coordinator or a Resource returns, possibly wrapped. They keep their identity between brokers.
var (
	ErrFenced          = errors.New("a later epoch of the producer has replaced this one")
	ErrUnknownProducer = errors.New("the transactional ID does not have this producer ID")
	ErrNotOpen         = errors.New("the producer has no open transaction with this participant")
	ErrStillEnding     = errors.New("the producer's previous transaction is still ending; retry")
	ErrQuotaReached    = errors.New("the tenant has reached a limit on transactions")
	ErrInMemory        = errors.New("an in-memory stream cannot take part in a transaction; use a durable stream")
	// ErrUnavailable means that the request may or may not have been applied, and can be repeated.
	ErrUnavailable = errors.New("the transaction's coordinator is unavailable")
)

// MaxNameBytes limits Key.Name. It equals the limit on the name of a Kafka group, which applications often include in it.
const MaxNameBytes = 512

// A Key is a transactional ID. It has at most one transaction at a time.
type Key struct {
	Tenant    string `json:"tenant"`
	Namespace string `json:"namespace"`
	Name      string `json:"name"` // valid UTF-8
	// IsNative separates the keys of the Go client from those of Kafka clients.
	IsNative bool `json:"native,omitzero"`
}

func (k Key) String() string { return fmt.Sprintf("%s/%s/%s", k.Tenant, k.Namespace, k.Name) }

// A Producer is the client that currently owns a Key. Its ID is in [1, 2^63) and is never used for another key.
type Producer struct {
	ID    uint64 `json:"id"`
	Epoch int16  `json:"epoch"`
}

// An ID identifies one transaction and is never reused, not even after a restore. The zero value means none.
type ID struct {
	Producer Producer `json:"producer"` // as of the transaction's start
	Number   uint64   `json:"number"`   // increases with each transaction of the producer ID
}

// A Transaction has all that is needed to ask the coordinator about a transaction.
type Transaction struct {
	Key Key `json:"key"`
	ID  ID  `json:"id"`
}

// A Decision is the outcome of a transaction. The numbers are stored.
type Decision uint8

// The decisions.
const (
	Undecided Decision = 0
	Commit    Decision = 1
	Abort     Decision = 2
)

func (d Decision) String() string {
	return record.EnumName([]string{"undecided", "commit", "abort"}, d)
}

// A Marker tells a participant the decision for a transaction.
type Marker struct {
	ID       ID       `json:"id"`
	Decision Decision `json:"decision"` // Commit or Abort
}

// A Kind is a type of participant. The numbers are stored.
type Kind uint8

// The kinds of participants.
const (
	Records Kind = 1 // the records of a shard
	Offsets Kind = 2 // the offsets of a Kafka group in the namespace of the transaction's key
	Claims  Kind = 3 // the claims of all work queues of a shard
)

// A Participant names state that a transaction changes. It stays valid when a shard moves, and never refers to a stream
// that was created later with the same name.
type Participant struct {
	Kind   Kind   `json:"kind"`
	Stream uint64 `json:"stream,omitzero"` // the stream's ID, for Records and Claims
	Shard  uint32 `json:"shard,omitzero"`  // the shard's index, for Records and Claims
	Group  string `json:"group,omitzero"`  // for Offsets; valid UTF-8
}

// An Enlistment asks whether participants belong to a producer's open transaction.
type Enlistment struct {
	Key          Key           `json:"key"`
	Producer     Producer      `json:"producer"`
	Participants []Participant `json:"participants"`
	// MayAdd adds the missing participants, and begins a transaction if none is open.
	MayAdd bool `json:"may_add,omitzero"`
}

// A Coordinator decides transactions. Its methods may be called on any broker and are safe for concurrent use. They block
// for a limited time, so they must not be called on an event loop. The caller has authorized the client.
type Coordinator interface {
	// Enlist returns the ID of the open transaction once all participants are stored as part of it. The result is
	// linearizable, so it never comes from a deposed coordinator.
	Enlist(ctx context.Context, e Enlistment) (ID, error)
	// Resolve returns the decision that p must apply, or Undecided while t is open. It returns Abort if t has been forgotten
	// or does not include p. The result is linearizable.
	Resolve(ctx context.Context, t Transaction, p Participant) (Decision, error)
}

// A Resource manages the participants of one Kind. Its methods are called like those of a Coordinator.
type Resource interface {
	// End applies m on the leader of p, and returns nil once the result is committed. It also returns nil if p was deleted,
	// or if a confirmed leader has nothing open for m.ID. It may be repeated at any time.
	End(ctx context.Context, key Key, p Participant, m Marker) error
	// ListOpen returns the open transactions of the participants that this broker leads. Its cost does not depend on the
	// number of participants without transactions.
	ListOpen(ctx context.Context) ([]Open, error)
}

// An Open describes a transaction for which a participant has stored a write but no marker.
type Open struct {
	Transaction
	Participant Participant
	FirstOffset record.Offset // only for Records
	Age         time.Duration // for how long this leader has known the transaction, on its monotonic clock
}

// A Trace is the evidence of a transaction in one record of a participant's log.
type Trace struct {
	Transaction // the key is zero if the record lacks it
	// Participant lacks the stream and the shard, which are those of the log.
	Participant Participant
	HasEnded    bool     // the record applies a marker
	Decision    Decision // of that marker, or Undecided if the record does not show it
}
