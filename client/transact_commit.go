package client

import (
	"context"
	"errors"
	"sync"

	"felix/netio/wire"
	"felix/wal/record"
)

// maxTxProducers limits the transactions that a client commits at a time, because the brokers store each producer.
const maxTxProducers = 64

// A txProducer numbers a series of transactions, so that the brokers recognize a resent transaction.
type txProducer struct {
	// names holds, by node, the name that was issued for the transactions that are first sent to that node. A broker
	// issues names that it coordinates itself, which saves three round trips between brokers in each transaction.
	names map[string]string
	// node selects the name from the first attempt until a transaction commits, and is otherwise nil. The next
	// attempt or transaction thus aborts an attempt that was left open.
	node     *string
	sequence uint64 // of the latest transaction
}

// A txProducerPool lends a producer to each transaction. It is safe for concurrent use.
type txProducerPool struct {
	slots chan struct{} // semaphore with the capacity maxTxProducers
	mu    sync.Mutex
	idle  []*txProducer // a stack, so that surplus producers expire; guarded by mu
}

// acquire blocks until a producer is available, ctx ends or c closes.
func (p *txProducerPool) acquire(ctx context.Context, c *Client) (*txProducer, error) {
	select {
	case p.slots <- struct{}{}:
	case <-ctx.Done():
		return nil, contextError(transactOp, "", ctx)
	case <-c.closing:
		return nil, closedError(transactOp, "")
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.idle) == 0 {
		return &txProducer{names: make(map[string]string)}, nil
	}
	producer := p.idle[len(p.idle)-1]
	p.idle = p.idle[:len(p.idle)-1]
	return producer, nil
}

func (p *txProducerPool) release(producer *txProducer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.idle = append(p.idle, producer)
	<-p.slots
}

// A txCommit sends one transaction until its outcome is known or the retry policy gives up.
type txCommit struct {
	client   *Client
	producer *txProducer
	records  []txRecord
	acks     []wire.TransactAck

	routes         map[*streamOrCache]*txRoute // of the current attempt
	maybeCommitted bool                        // an attempt has an unknown outcome
}

// A txRoute is the route by which one attempt distributes the records of a stream.
type txRoute struct {
	*route
	keylessShard uint32
	batchOfShard map[uint32]int // indexes into wire.Transact.Batches
}

// run returns the result of Client.Transact.
func (x *txCommit) run(ctx context.Context) error {
	x.producer.sequence++
	err := x.sendWithRetry(ctx)
	if err == nil {
		x.producer.node = nil
		return nil
	}
	e := *asError(transactOp, "", err)
	if !x.maybeCommitted {
		return &e
	}
	// An earlier attempt may have committed, or may still be in flight. An empty request makes the outcome final.
	result, err := x.send(ctx, x.client.entry(), &wire.Transact{})
	switch {
	case err != nil && ctx.Err() != nil:
		return outcomeUnknownError(transactOp, "", context.Cause(ctx))
	case err != nil && e.Retry == RetryOutcomeUnknown:
		return &e
	case err != nil:
		// The result does not wrap e, whose sentinels would imply that nothing was applied.
		return &Error{Op: transactOp, Retry: RetryOutcomeUnknown, Message: "last attempt: " + e.Error()}
	case result.IsCommitted:
		return nil
	case errors.Is(&e, ErrOutcomeUnknown):
		return unavailableError(transactOp, "", errors.New("the commit was interrupted, and the transaction was aborted"))
	}
	return &e
}

func (x *txCommit) sendWithRetry(ctx context.Context) error {
	var retries retryState
	for {
		err := x.attempt(ctx)
		if err == nil {
			return nil
		}
		if !errors.Is(err, ErrStaleClaim) {
			for t := range x.routes {
				t.invalidateRoute() // A shard may have moved, or its stream may have been recreated.
			}
		}
		// One failover can interrupt a transaction once for each of its shards, so only overload counts
		// towards Tuning.Attempts.
		mode := retryAtLeastOnce
		if errors.Is(err, ErrOverloaded) {
			mode = retryIdempotent
		}
		if err := x.client.waitForRetry(ctx, &retries, mode, transactOp, "", err); err != nil {
			return err
		}
	}
}

// attempt routes and sends the transaction, and returns nil if it has committed.
func (x *txCommit) attempt(ctx context.Context) error {
	x.routes = make(map[*streamOrCache]*txRoute)
	m := &wire.Transact{Acks: x.acks}
	for i := range x.records {
		if err := x.addRecord(ctx, m, &x.records[i]); err != nil {
			return err
		}
	}
	b := x.selectBroker(m)
	result, err := x.send(ctx, b, m)
	if err == nil && result.NewProducer != "" {
		if x.maybeCommitted {
			return &Error{Retry: RetryFatal, Err: errProducerStateLost}
		}
		x.producer.names[*x.producer.node] = result.NewProducer
		result, err = x.send(ctx, b, m)
	}
	if err == nil && !result.IsCommitted {
		return unavailableError(transactOp, "", errProducerStateLost)
	}
	return err
}

// addRecord appends a record to the batch of its shard.
func (x *txCommit) addRecord(ctx context.Context, m *wire.Transact, rec *txRecord) error {
	r, err := x.routeOf(ctx, rec.target)
	if err != nil {
		return err
	}
	key, _, _ := record.SplitAttributes(rec.encoded[record.LengthPrefixBytes:])
	shard := r.keylessShard
	if rec.hasShard {
		shard = rec.shard
	} else if key != nil || rec.ordered {
		shard = record.ShardOf(r.routing, key, key != nil, r.shardCount)
	}
	index, exists := r.batchOfShard[shard]
	if !exists {
		index = len(m.Batches)
		r.batchOfShard[shard] = index
		m.Batches = append(m.Batches, wire.TransactBatch{
			Scope: rec.target.scope, Shard: shard, Shards: r.shardCount, Routing: r.routing,
		})
	}
	batch := &m.Batches[index]
	batch.Records = append(batch.Records, rec.encoded...)
	batch.Count++
	return nil
}

// routeOf returns the same route for a stream throughout an attempt. Like a publish, it waits for the records
// that the client has routed by an earlier shard count.
func (x *txCommit) routeOf(ctx context.Context, t *streamOrCache) (*txRoute, error) {
	if r := x.routes[t]; r != nil {
		return r, nil
	}
	r, err := t.getRoute(ctx, transactOp)
	if err != nil {
		return nil, err
	}
	x.routes[t] = &txRoute{
		route: r, keylessShard: t.roundRobinCounter.Add(1) % r.shardCount, batchOfShard: make(map[uint32]int),
	}
	return x.routes[t], t.awaitEarlierLayouts(ctx, r.shardCount)
}

// selectBroker returns the leader of the first batch, which saves forwarding it. Any broker can serve m.
func (x *txCommit) selectBroker(m *wire.Transact) *remoteBroker {
	if len(m.Batches) == 0 {
		return x.client.entry()
	}
	return x.routes[x.records[0].target].holderOrForwarder(x.client, m.Batches[0].Shard).broker
}

// withoutLargeBatches shortens a request that has no producer. A broker does not execute such a request, but issues a
// producer for the namespace of its first batch.
func withoutLargeBatches(m *wire.Transact) *wire.Transact {
	const maxBytes = 16 << 10 // A new TCP connection sends about this much in one round trip.
	bytes := 0
	for _, batch := range m.Batches {
		bytes += len(batch.Records)
	}
	if bytes <= maxBytes {
		return m
	}
	first := m.Batches[0]
	first.Records = record.AppendWithAttributes(nil, "", false, nil, nil)
	first.Count = 1
	return &wire.Transact{Sequence: m.Sequence, Batches: []wire.TransactBatch{first}}
}

// send sends m with the transaction's producer and sequence number, and waits for the response.
func (x *txCommit) send(ctx context.Context, b *remoteBroker, m *wire.Transact) (*wire.TransactResult, error) {
	if ctx.Err() != nil || x.client.callCtx.Err() != nil {
		return nil, x.client.canceledError(ctx, transactOp, "")
	}
	s, err := b.getRequestStreamOrInterim(ctx)
	if err != nil {
		return nil, err
	}
	if x.producer.node == nil {
		x.producer.node = new(s.conn.node)
	}
	m.Producer, m.Sequence = x.producer.names[*x.producer.node], x.producer.sequence
	if m.Producer == "" {
		m = withoutLargeBatches(m)
	}
	q := request{message: m, requestID: &m.RequestID, op: transactOp}
	response, err := q.roundTrip(ctx, s, "")
	result, isResult := response.(*wire.TransactResult)
	if err == nil && !isResult {
		err = outcomeUnknownError(transactOp, "", errUnexpectedResponse)
	}
	// A proxy can end a stream in a way that looks like a broker that has not read the request.
	isUnanswered := errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, errNoResponse)
	if isUnanswered && m.Producer != "" {
		x.maybeCommitted = true
	}
	return result, err
}
