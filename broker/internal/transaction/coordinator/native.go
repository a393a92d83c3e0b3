package coordinator

import (
	"context"
	"fmt"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
)

// This file has the requests for the Go client, which sends a whole transaction at once and may send it again. Only the
// coordinator chooses keys. A copy of a request that arrives after its key has expired is thus rejected, however late it is.

type newKeyRequest struct {
	Tenant    string `json:"tenant"`
	Namespace string `json:"namespace"`
	Principal string `json:"principal"`
}

func (r newKeyRequest) randomKey() txn.Key {
	name := fmt.Sprintf("%016x%016x", randomID(), randomID())
	return txn.Key{Tenant: r.Tenant, Namespace: r.Namespace, Name: name, IsNative: true}
}

// NewNativeKey creates a key whose name has 32 random hexadecimal digits. It expires after NativeKeyLifetime without a
// transaction. The key's coordinator is this broker if possible, which saves a round trip in each later call.
func (c *Coordinator) NewNativeKey(ctx context.Context, tenant, namespace, principal string) (txn.Key, error) {
	r := newKeyRequest{Tenant: tenant, Namespace: namespace, Principal: principal}
	s, err := c.Locate(ctx, r.randomKey())
	if err != nil {
		return txn.Key{}, err
	}
	for i := 0; i < shardCount && !s.ServedLocally(); i++ {
		s = s.Stream().Shards()[(s.Index()+1)%shardCount]
	}
	return newKeyMethod.call(ctx, s, r)
}

func (c *Coordinator) serveNewKey(ctx context.Context, s *shard.Shard, r newKeyRequest) (txn.Key, error) {
	key := r.randomKey()
	for shardIndex(key) != s.Index() {
		key = r.randomKey()
	}
	return key, c.runCreating(ctx, s, key, func(t *table) error {
		e, err := t.create(key, r.Principal)
		if err == nil {
			e.saveAdmitted()
		}
		return err
	})
}

// An Attempt is one execution of a transaction of the Go client.
type Attempt struct {
	Key txn.Key `json:"key"` // from NewNativeKey
	// Principal must be the same as for NewNativeKey, because listings reveal the key to others.
	Principal string `json:"principal"`
	// Sequence starts at 1 and increases with each transaction of the key. At most one of its attempts commits.
	Sequence     uint64            `json:"sequence"`
	Participants []txn.Participant `json:"participants"`
	Timeout      time.Duration     `json:"timeout"` // lowered to Settings.MaxTimeout
	// OnProposed, if not nil, receives the attempt's ID before it is stored, but only if this broker is the coordinator.
	// It runs on the goroutine of Begin, possibly more than once, and must not block. Only the result of Begin is final.
	OnProposed func(txn.ID) `json:"-"`
}

type beginResult struct {
	ID           txn.ID `json:"id,omitzero"`
	HasCommitted bool   `json:"committed,omitzero"`
}

// Begin starts an attempt with one write, unless its sequence has committed. It first aborts the key's unfinished attempt.
// Each attempt has its own producer. Without participants, Begin settles the sequence instead: if it has not
// committed, it never will.
//
// Begin returns txn.ErrFenced for an earlier sequence, and for an attempt at a settled one. It returns
// txn.ErrUnknownProducer if the key has expired or was rolled back, which leaves the outcome of earlier attempts unknown.
func (c *Coordinator) Begin(ctx context.Context, a Attempt) (id txn.ID, hasCommitted bool, err error) {
	result, err := beginMethod.callFor(ctx, c, a.Key, a)
	return result.ID, result.HasCommitted, err
}

func (c *Coordinator) serveBegin(ctx context.Context, s *shard.Shard, a Attempt) (result beginResult, err error) {
	switch {
	case !a.Key.IsNative || a.Sequence == 0:
		return result, fmt.Errorf("%w: an attempt needs a native key and a positive sequence", ErrInvalidState)
	case len(a.Participants) > 0 && a.Timeout < time.Millisecond:
		return result, fmt.Errorf("%w: %v", ErrInvalidTimeout, a.Timeout)
	}
	var markers error
	err = c.runOnEntry(ctx, s, a.Key, func(e *entry) (err error) {
		result, err = e.attempt(a)
		markers = e.requireMarkers()
		return err
	})
	if err == nil {
		awaitBriefly(ctx, markers)
	}
	return result, err
}

func (e *entry) attempt(a Attempt) (none beginResult, _ error) {
	isRepeated := a.Sequence == e.sequence
	switch {
	case a.Principal != e.principal:
		return none, fmt.Errorf("%w: %q belongs to another principal", txn.ErrUnknownProducer, e.key)
	case isRepeated && !e.isSettled && e.state.decision() == txn.Commit:
		return beginResult{ID: e.id, HasCommitted: true}, nil
	case a.Sequence < e.sequence, isRepeated && e.isSettled && len(a.Participants) > 0:
		return none, fmt.Errorf("%w: sequence %d of %q has ended", txn.ErrFenced, a.Sequence, e.key)
	case e.state == Ongoing:
		e.forceAbort(false)
	}
	if len(a.Participants) == 0 {
		return none, e.settle(a.Sequence)
	}
	if err := e.requireMarkers(); err != nil {
		return none, err
	}
	participants, err := e.admitParticipants(a.Participants)
	if err != nil {
		return none, err
	}
	e.sequence = a.Sequence
	e.isSettled = false
	e.timeout = min(a.Timeout, e.table.config.MaxTimeout)
	e.bumpEpoch(false)
	e.begin(participants)
	if a.OnProposed != nil {
		a.OnProposed(e.id)
	}
	return beginResult{ID: e.id}, nil
}

// settle prevents further attempts at a sequence that has not committed. On a full disk, that is possible once after each
// transaction, so that the client gets a definite result but cannot use up the reserve.
func (e *entry) settle(sequence uint64) error {
	switch {
	case !e.isSettled:
		e.sequence = sequence
		e.isSettled = true
		e.save()
	case sequence > e.sequence:
		if err := e.table.admit(e.tenant, 0); err != nil {
			return err
		}
		e.sequence = sequence
		e.saveAdmitted()
	}
	return nil
}

type decideRequest struct {
	Transaction  txn.Transaction `json:"transaction"`
	Decision     txn.Decision    `json:"decision"`
	AwaitMarkers bool            `json:"await_markers,omitzero"`
}

// Decide stores d for an attempt that is still open, and returns the attempt's stored decision. With awaitMarkers it then
// waits up to 2 s for the markers, and succeeds either way. After any error, the outcome is unknown. The error is
// txn.ErrFenced if a later attempt has replaced t.
func (c *Coordinator) Decide(
	ctx context.Context, t txn.Transaction, d txn.Decision, awaitMarkers bool,
) (stored txn.Decision, err error) {
	return decideMethod.callFor(ctx, c, t.Key, decideRequest{Transaction: t, Decision: d, AwaitMarkers: awaitMarkers})
}

func (c *Coordinator) serveDecide(ctx context.Context, s *shard.Shard, r decideRequest) (stored txn.Decision, err error) {
	if err := checkDecision(r.Decision); err != nil {
		return stored, err
	}
	var markers error
	err = c.runOnEntry(ctx, s, r.Transaction.Key, func(e *entry) error {
		if !e.key.IsNative || e.state == Empty || e.id != r.Transaction.ID {
			return fmt.Errorf("%w: %q has begun another attempt", txn.ErrFenced, e.key)
		}
		if e.state == Ongoing {
			if err := e.endOpen(EndRequest{Decision: r.Decision}); err != nil {
				return err
			}
		}
		stored = e.state.decision()
		markers = e.requireMarkers()
		return nil
	})
	if err == nil && r.AwaitMarkers {
		awaitBriefly(ctx, markers)
	}
	return stored, err
}
