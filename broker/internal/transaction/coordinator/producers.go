package coordinator

import (
	"context"
	"fmt"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
)

// This file has the requests of Kafka's producers. Init, Add and End return ErrNotCoordinator instead of forwarding the
// request, so that a paused broker cannot deliver it after the client has moved on.

// An InitRequest corresponds to Kafka's InitProducerId.
type InitRequest struct {
	Key       txn.Key
	Principal string        // the client, whose removal aborts its transaction
	Timeout   time.Duration // of each transaction
	// Current is the producer of a client that recovers from an error (KIP-360). It is zero for a new client.
	Current txn.Producer
	// AuthenticatedBy and AccessRevision are the further arguments of rbac.Tenant.HasEnded.
	AuthenticatedBy string
	AccessRevision  uint64
}

// Init fences the earlier producers of a key and returns a new producer. It first aborts the open transaction, and waits
// for the markers of the last one. It returns txn.ErrFenced if another client has replaced r.Current.
func (c *Coordinator) Init(ctx context.Context, r InitRequest) (producer txn.Producer, err error) {
	s, err := c.Locate(ctx, r.Key)
	if err != nil {
		return producer, err
	}
	if r.Timeout < time.Millisecond || r.Timeout > c.config.MaxTimeout {
		return producer, fmt.Errorf("%w: %v is not between 1ms and transaction_max_timeout_ms, which is %v",
			ErrInvalidTimeout, r.Timeout, c.config.MaxTimeout)
	}
	err = c.runCreating(ctx, s, r.Key, func(t *table) (err error) {
		e := t.find(r.Key)
		if e != nil {
			err = e.replaceProducer(r.Current)
		} else {
			e, err = t.create(r.Key, r.Principal)
		}
		if err != nil {
			return err
		}
		e.state = Empty
		e.wasForced = false
		e.previous = r.Current
		e.principal = r.Principal
		e.authenticatedBy = r.AuthenticatedBy
		e.accessRevision = r.AccessRevision
		e.timeout = r.Timeout
		e.saveAdmitted()
		producer = e.producer
		return nil
	})
	return resultOr(producer, err)
}

// resultOr discards the result of a failed operation, which may not have been stored.
func resultOr[R any](result R, err error) (none R, _ error) {
	if err != nil {
		return none, err
	}
	return result, nil
}

// replaceProducer ends the transaction of e and bumps its epoch, unless that has already happened for current.
func (e *entry) replaceProducer(current txn.Producer) error {
	isSameClient := current != txn.Producer{}
	if isSameClient && current != e.producer && !e.isPrevious(current) {
		return fmt.Errorf("%w: %q, producer ID %d, epoch %d", txn.ErrFenced, e.key, current.ID, current.Epoch)
	}
	if e.state == Ongoing {
		e.forceAbort(isSameClient)
	}
	if err := e.requireMarkers(); err != nil {
		return err
	}
	if err := e.table.admit(e.tenant, 0); err != nil {
		return err
	}
	if !e.isPrevious(current) {
		e.bumpEpoch(isSameClient)
	}
	return nil
}

// Enlist implements txn.Coordinator. It waits briefly for the markers of the producer's previous transaction.
func (c *Coordinator) Enlist(ctx context.Context, r txn.Enlistment) (txn.ID, error) {
	return enlistMethod.callFor(ctx, c, r.Key, r)
}

func (c *Coordinator) serveEnlist(ctx context.Context, s *shard.Shard, r txn.Enlistment) (txn.ID, error) {
	return c.enlist(ctx, s, r, 0)
}

// Add is like Enlist with MayAdd, for a request that the client itself sends to the coordinator. connection is a positive
// number that increases with each connection that this process accepts; see EndRequest.
func (c *Coordinator) Add(ctx context.Context, r txn.Enlistment, connection uint64) (txn.ID, error) {
	s, err := c.Locate(ctx, r.Key)
	if err != nil {
		return txn.ID{}, err
	}
	r.MayAdd = true
	return c.enlist(ctx, s, r, connection)
}

func (c *Coordinator) enlist(ctx context.Context, s *shard.Shard, r txn.Enlistment, connection uint64) (txn.ID, error) {
	var id txn.ID
	err := c.runOnEntry(ctx, s, r.Key, func(e *entry) error {
		if err := e.checkProducer(r.Producer); err != nil {
			return err
		}
		if r.MayAdd && (e.state == Ongoing || !e.key.IsNative) {
			if err := e.add(r.Participants); err != nil {
				return err
			}
		}
		if e.state != Ongoing || !e.includes(r.Participants...) {
			return fmt.Errorf("%w: %q", txn.ErrNotOpen, e.key)
		}
		e.connection = max(e.connection, connection)
		id = e.id
		return nil
	})
	return resultOr(id, err)
}

func (e *entry) includes(list ...txn.Participant) bool {
	for _, p := range list {
		if _, ok := e.participants[p]; !ok {
			return false
		}
	}
	return true
}

// add stores the missing participants, and begins a transaction for them if none is open.
func (e *entry) add(list []txn.Participant) error {
	if err := e.requireMarkers(); err != nil {
		return err
	}
	added, err := e.admitParticipants(list)
	switch {
	case err != nil || len(added) == 0:
		return err
	case e.state == Ongoing:
		e.include(added)
		e.write(false, changes{e.putChunk(added)})
	default:
		e.begin(added)
	}
	return nil
}

// An EndRequest corresponds to Kafka's EndTxn.
type EndRequest struct {
	Key      txn.Key
	Producer txn.Producer
	Decision txn.Decision // Commit or Abort
	// BumpsEpoch gives the next transaction a new epoch (KIP-890), so that no late request can affect it.
	BumpsEpoch bool
	// Connection is numbered as for Add, or 0 if it is unknown. Without BumpsEpoch, a request does not identify its
	// transaction. However, a client abandons a connection before it repeats a request. If the open transaction has used
	// a newer connection, the request may therefore be a late copy, and fails with ErrOldConnection.
	Connection uint64
}

// End stores the decision for the producer's open transaction, and returns the producer for the next one. It does not wait
// for the markers. It may be repeated until the next transaction begins or Init is called. After txn.ErrUnavailable,
// txn.ErrStillEnding or ErrOldConnection, the outcome is unknown.
func (c *Coordinator) End(ctx context.Context, r EndRequest) (next txn.Producer, err error) {
	if err := checkDecision(r.Decision); err != nil {
		return next, err
	}
	s, err := c.Locate(ctx, r.Key)
	if err != nil {
		return next, err
	}
	err = c.runOnEntry(ctx, s, r.Key, func(e *entry) error {
		err := e.end(r)
		next = e.producer
		return err
	})
	return resultOr(next, err)
}

func checkDecision(d txn.Decision) error {
	if d != txn.Commit && d != txn.Abort {
		return fmt.Errorf("%w: invalid decision %v", ErrInvalidState, d)
	}
	return nil
}

func (e *entry) end(r EndRequest) error {
	// After such a request, the client has abandoned its transaction and takes the epoch from the response.
	startsAfresh := r.BumpsEpoch && r.Decision == txn.Abort
	if e.isPrevious(r.Producer) && e.state != Empty && (!e.wasForced || startsAfresh) {
		return e.checkRepeated(r.Decision)
	}
	if err := e.checkProducer(r.Producer); err != nil {
		return err
	}
	switch {
	case e.state == Ongoing:
		return e.endOpen(r)
	case startsAfresh:
		return e.abortEmpty()
	case r.BumpsEpoch && r.Producer != e.id.Producer:
		return fmt.Errorf("%w: %q has no transaction to commit", ErrInvalidState, e.key)
	}
	return e.checkRepeated(r.Decision)
}

// checkRepeated returns an error unless d is the decision for the last transaction.
func (e *entry) checkRepeated(d txn.Decision) error {
	if d != e.state.decision() {
		return fmt.Errorf("%w: %q cannot %v in the state %v", ErrInvalidState, e.key, d, e.state)
	}
	return nil
}

func (e *entry) endOpen(r EndRequest) error {
	if !r.BumpsEpoch && r.Connection != 0 {
		if err := e.checkConnection(r.Connection); err != nil {
			return err
		}
	}
	if r.Decision == txn.Commit {
		if err := e.mayCommit(); err != nil {
			return err
		}
	}
	if r.BumpsEpoch {
		e.bumpEpoch(true)
	}
	e.decide(r.Decision)
	return nil
}

// checkConnection returns an error if a request to end the open transaction may come from an abandoned connection. After a
// load, the transaction's connections are unknown. The client must then repeat the request on the same connection, which
// shows that it still reads the responses there.
func (e *entry) checkConnection(connection uint64) error {
	switch {
	case connection < e.connection:
		return ErrOldConnection
	case e.isResumed && e.connection == 0 && connection != e.challenged:
		e.challenged = connection
		return txn.ErrStillEnding
	}
	return nil
}

// abortEmpty aborts a transaction that has not reached the coordinator. The new epoch rejects its writes in flight.
func (e *entry) abortEmpty() error {
	if err := e.requireMarkers(); err != nil {
		return err
	}
	if err := e.table.admit(e.tenant, 0); err != nil {
		return err
	}
	e.bumpEpoch(true)
	e.state = CompleteAbort
	e.wasForced = false
	e.saveAdmitted()
	return nil
}
