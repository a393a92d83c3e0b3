package txnindex

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/txn"
	"felix/core/silence"
)

const (
	// MaxOpen limits the transactions that have joined a shard, and separately those that are joining it.
	MaxOpen = 16_384
	// MaxAborted is the number of aborted transactions in a shard's live log at which no further transaction may join.
	// They then take 8 MiB of memory, and about half of that in each snapshot, which the loop encodes.
	MaxAborted = 1 << 18
	// JoinLifetime is the time after which a guard, or a join without a batch, expires. It is three times the limit
	// of a call between brokers.
	JoinLifetime = 30 * time.Second
)

// ErrGuardLost means that a guard has expired, or was set by another leader. The join may be repeated.
var ErrGuardLost = errors.New("the shard's leader has changed while it joined the transaction; retry")

// A guard detects the markers that arrive while the coordinator is being asked about a producer.
type guard struct {
	token uint64
	// minNumber is greater than the txn.ID.Number of each of these markers. The marker of the producer's previous
	// transaction thus does not disturb the next one.
	minNumber uint64
	since     time.Duration
}

// Guard begins a join, and returns the token for Confirm. That is newToken, which must be unique, unless the producer
// already has a guard. now is the loop's time. The error wraps txn.ErrQuotaReached or ErrUnreadable.
func (x *Index) Guard(producerID, newToken uint64, now time.Duration) (token uint64, err error) {
	g, exists := x.guards[producerID]
	switch {
	case x.err != nil:
		return 0, x.err
	case !exists && len(x.guards) >= MaxOpen:
		return 0, fmt.Errorf("%w: %d transactions are joining %s; retry", txn.ErrQuotaReached, len(x.guards), x.name)
	case !exists:
		g.token = newToken
	}
	if x.guards == nil {
		x.guards = make(map[uint64]guard)
	}
	g.since = now
	x.guards[producerID] = g
	return g.token, nil
}

// StandingGuard returns the token of the guard that all native transactions share; see package txn. That is newToken,
// which must be unique, unless the guard is already set.
func (x *Index) StandingGuard(newToken uint64) uint64 {
	x.standing = cmp.Or(x.standing, newToken)
	return x.standing
}

// IsStandingGuard reports whether token belongs to the current standing guard.
func (x *Index) IsStandingGuard(token uint64) bool {
	return token != 0 && token == x.standing && x.err == nil
}

// DropStandingGuard must be called for each abort marker, even if its transaction has not joined.
func (x *Index) DropStandingGuard() { x.standing = 0 }

// Confirm completes a join after the coordinator has enlisted the shard in t. It may be repeated. The error wraps
// ErrGuardLost, txn.ErrNotOpen, txn.ErrStillEnding or txn.ErrQuotaReached.
func (x *Index) Confirm(t txn.Transaction, token uint64, now time.Duration) error {
	producerID := t.ID.Producer.ID
	g, isGuarded := x.guards[producerID]
	isGuarded = isGuarded && g.token == token
	if isGuarded {
		x.removeGuard(producerID)
	}
	m := x.members[producerID]
	switch {
	case x.Accepts(t.ID):
		return nil
	case !isGuarded && !x.IsStandingGuard(token):
		return ErrGuardLost
	case t.ID.Number < g.minNumber || m != nil && t.ID.Number <= m.ID.Number:
		return txn.ErrNotOpen
	case x.IsOpen(producerID):
		return txn.ErrStillEnding
	case len(x.aborted) >= MaxAborted:
		return fmt.Errorf("%w: %s retains %d aborted transactions; lower its retention or run `felix stream trim`",
			txn.ErrQuotaReached, x.name, len(x.aborted))
	case m != nil:
		x.remove(m)
	case len(x.members) >= MaxOpen:
		return fmt.Errorf("%w: %s has %d open transactions; retry when some have ended",
			txn.ErrQuotaReached, x.name, len(x.members))
	}
	x.insert(&member{Transaction: t, first: noOffset, since: now})
	return nil
}

func (x *Index) removeGuard(producerID uint64) {
	delete(x.guards, producerID)
	if len(x.guards) == 0 {
		x.guards = nil // a Go map never shrinks
	}
}

// JoinedOffCore returns the transaction for which the index accepts the batches of a producer.
func (x *Index) JoinedOffCore(key txn.Key, p txn.Producer) (id txn.ID, ok bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	m := x.members[p.ID]
	if m == nil || m.ID.Producer != p || m.Key != key || m.ending != nil || x.View().err != nil {
		return txn.ID{}, false
	}
	return m.ID, true
}

// Leave cancels the joins of a decided transaction. If the index still accepts the transaction afterwards, the caller
// must append its marker. The result is not nil if that has already happened.
func (x *Index) Leave(id txn.ID) *Ending {
	if g, exists := x.guards[id.Producer.ID]; exists {
		g.minNumber = max(g.minNumber, id.Number+1)
		x.guards[id.Producer.ID] = g
	}
	m := x.members[id.Producer.ID]
	if m == nil || m.ID != id {
		return nil
	}
	if m.first == noOffset {
		x.remove(m)
	}
	return m.ending
}

// HasJoins reports whether Expire may have work in the future.
func (x *Index) HasJoins() bool { return len(x.guards) > 0 || len(x.members) > x.open.Len() }

// Expire removes the guards, and the joins without a batch, that have reached JoinLifetime. source reports whether
// a batch may still be in transit, and may be nil.
func (x *Index) Expire(now time.Duration, source silence.Source) {
	for producerID, g := range x.guards {
		if silence.HasExpired(JoinLifetime, now-g.since, source) {
			x.removeGuard(producerID)
		}
	}
	for _, m := range x.members {
		if m.first == noOffset && silence.HasExpired(JoinLifetime, now-m.since, source) {
			x.remove(m)
		}
	}
}
