package client

import (
	"context"
	"sync"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file collects the operations of a transaction. transact_commit.go sends them, and transact_claims.go
// updates the leases of the claims.

const transactOp = "transact"

// A Tx collects the publishes and acknowledgements of one call of [Client.Transact]. Its methods do not contact
// the broker and are safe for concurrent use. If a method fails, the transaction fails with the same error. After
// the function that received the Tx has returned, the methods fail with ErrClosed.
type Tx struct {
	client *Client

	// mu guards the following fields. They do not change once isClosed is set.
	mu          sync.Mutex
	records     []txRecord
	recordBytes int
	leases      map[*lease]struct{}
	firstErr    error
	isClosed    bool
}

// A txRecord is a record of a transaction whose shard has not been selected yet.
type txRecord struct {
	target            *streamOrCache
	encoded           []byte // with its length and attributes
	shard             uint32
	hasShard, ordered bool
}

// Transact calls fn once, and then commits the publishes and acknowledgements that fn has added to tx, all or
// nothing. Nothing is sent while fn runs, so a slow function delays no reader. If fn returns an error or panics,
// the transaction has no effect, and Transact passes the error or the panic on.
//
// Transact blocks until the transaction is on disk or the context ends. It resends the transaction within the
// limits of [Tuning], and the transaction commits at most once. If the error matches ErrOutcomeUnknown, either
// all or none of the transaction takes effect. After any other error, none of it does:
//
//   - ErrStaleClaim means that a claim was already settled or has lost its lease.
//   - ErrInvalid includes an in-memory stream and a transaction that is too large.
//
// A transaction holds at most 8 MiB of records, including their keys and headers, and 10,000 claims. It involves
// at most 1,024 shards, where a shard counts once for its records and once for each consumer. The records are sent
// as Base64 in one frame, so a lowered max_frame_bytes also limits them. A client commits up to 64 transactions at
// a time, and further calls wait.
func (c *Client) Transact(ctx context.Context, fn func(tx *Tx) error) error {
	if fn == nil {
		return invalidf(transactOp, "", "the function is nil")
	}
	tx := &Tx{client: c}
	if err := tx.collect(fn); err != nil {
		return err
	}
	if tx.firstErr != nil || len(tx.records)+len(tx.leases) == 0 {
		return tx.firstErr
	}
	if c.closeCalled.Load() {
		return closedError(transactOp, "")
	}
	producer, err := c.txProducers.acquire(ctx, c)
	if err != nil {
		return err
	}
	defer c.txProducers.release(producer)
	claims := claimsByConsumer(tx.leases)
	err = claims.beginCommit()
	if err == nil {
		commit := txCommit{client: c, producer: producer, records: tx.records, acks: claims.encode()}
		err = commit.run(ctx)
	}
	claims.endCommit(err == nil)
	return err
}

// collect calls fn and then closes tx.
func (tx *Tx) collect(fn func(*Tx) error) error {
	defer func() {
		tx.mu.Lock()
		defer tx.mu.Unlock()
		tx.isClosed = true
	}()
	return fn(tx)
}

// update calls change with tx.mu held and saves its error, unless the transaction is closed or has failed.
func (tx *Tx) update(change func() error) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.isClosed {
		return closedError(transactOp, "")
	}
	if tx.firstErr == nil {
		tx.firstErr = change()
	}
	return tx.firstErr
}

// Publish adds a record for a durable stream to the transaction, and copies data. The records of a shard get
// consecutive offsets in the order of the calls. A stream's records without a key all go to the same shard.
//
// The error is ErrInvalid for the header of [ID]. The broker compresses the records if their stream has a codec.
func (tx *Tx) Publish(stream string, data []byte, opts ...TxPublishOption) error {
	return tx.update(func() error {
		m := publishInput{records: []BatchRecord{{Data: data}}}
		target, err := tx.client.resolvePublishTarget(stream, &m.publishOptions, opts)
		if err != nil {
			return err
		}
		if err := m.checkTransactional(stream); err != nil {
			return err
		}
		attributesBytes := max(m.attributesBytes(&m.records[0]), 1) // the flags are always present
		size := record.LengthPrefixBytes + attributesBytes + len(data)
		tx.recordBytes += size
		if tx.recordBytes > wire.MaxTransactBytes {
			return invalidf(transactOp, stream, "the records take %d bytes, and the limit is %d; "+
				"use smaller transactions", tx.recordBytes, wire.MaxTransactBytes)
		}
		tx.records = append(tx.records, txRecord{
			target: target, shard: m.shard, hasShard: m.hasShard, ordered: m.ordered,
			encoded: m.appendRecords(make([]byte, 0, size), true),
		})
		return nil
	})
}

// checkTransactional returns ErrInvalid if m cannot be part of a transaction.
func (m *publishInput) checkTransactional(stream string) error {
	if m.id != "" {
		return invalidf(transactOp, stream, "a transaction does not accept the message ID %q; remove it", m.id)
	}
	return m.validate(stream)
}

// Ack adds the acknowledgement of claims to the transaction. They may come from any consumers of this client;
// other claims fail with ErrInvalid. Their leases are renewed during the commit, and the loss of a lease in that
// time ends [Claim.Context] only when Transact returns.
//
// A commit settles the claims as [Group.Ack] does. [Group.Run] then sends no further result for them, and keeps
// the handler's context alive until the handler returns. After an error, the claims remain unsettled: return the
// error from the handler, call [Group.Nack], or repeat the transaction. All of these are safe even after
// ErrOutcomeUnknown, because only one transaction can acknowledge a record.
func (tx *Tx) Ack(claims ...Claim) error {
	return tx.update(func() error {
		if tx.leases == nil {
			tx.leases = make(map[*lease]struct{})
		}
		for _, m := range claims {
			if m.lease == nil || m.lease.delivery.group.client != tx.client {
				return invalidf(transactOp, m.Stream, "offset %d of shard %d did not come from a consumer of this client",
					m.Offset, m.Shard)
			}
			tx.leases[m.lease] = struct{}{}
		}
		if len(tx.leases) > wire.MaxTransactClaims {
			return invalidf(transactOp, "", "there are %d claims, and the limit is %d; use smaller transactions",
				len(tx.leases), wire.MaxTransactClaims)
		}
		return nil
	})
}
