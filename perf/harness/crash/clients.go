package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"felix/client"
	"felix/wal/record"
)

// These constants shape the load of one publisher.
const (
	maxBatchesInFlight    = 8 // per publisher
	maxBatchRecords       = 32
	maxSmallRecordBytes   = 600
	maxLargeRecordBytes   = 200_000
	batchesPerLargeRecord = 100
	keysPerSender         = 16
)

// publishRetryTimeout limits how long a publish waits for the broker to restart.
const publishRetryTimeout = 2 * time.Minute

// A pendingBatch is a batch in flight. It holds recordCount records with consecutive sequence
// numbers, starting at firstSequence.
type pendingBatch struct {
	result        chan publishResult // capacity 1
	firstSequence uint32
	recordCount   int
}

// A publishResult is the ack or the error of a publish.
type publishResult struct {
	ack client.Ack
	err error
}

// A publisher sends random batches and registers them with the oracle, which later checks that the
// broker stored them correctly. It is not safe for concurrent use.
type publisher struct {
	oracle          *oracle
	guarantee       deliveryGuarantee
	senderID        uint32
	clientPublisher *client.Publisher
	rand            *rand.Rand
	keys            [][]byte
	pendingBatches  []pendingBatch // oldest first

	mustSucceed bool // every batch must be acknowledged, even across a kill
}

func newPublisher(l *oracle, c *client.Client, stream string, m deliveryGuarantee, source *rand.Rand) (*publisher, error) {
	var opts []client.PublisherOption
	switch m {
	case atMostOnce:
		opts = append(opts, client.AtMostOnce())
	case atLeastOnce:
		opts = append(opts, client.AtLeastOnce())
	}
	p, err := c.Publisher(stream, opts...)
	if err != nil {
		return nil, err
	}
	pub := &publisher{oracle: l, guarantee: m, senderID: l.registerSender(stream, m), clientPublisher: p,
		rand: rand.New(rand.NewPCG(source.Uint64(), source.Uint64()))}
	for i := range keysPerSender {
		pub.keys = append(pub.keys, fmt.Appendf(nil, "key-%d-%d", pub.senderID, i))
	}
	return pub, nil
}

// send publishes one batch with a random key, without waiting for the result.
func (p *publisher) send(ctx context.Context) { p.sendWithKey(ctx, p.rand.IntN(len(p.keys))) }

// sendWithKey publishes one batch with the key at the given index, without waiting for the result.
func (p *publisher) sendWithKey(ctx context.Context, key int) {
	n := 1
	if p.rand.IntN(3) > 0 {
		n += p.rand.IntN(maxBatchRecords)
	}
	large := p.rand.IntN(batchesPerLargeRecord) == 0
	f := pendingBatch{result: make(chan publishResult, 1), recordCount: n}
	batch := make([][]byte, n)
	for i := range batch {
		size := p.rand.IntN(maxSmallRecordBytes)
		if large && i == 0 {
			size = p.rand.IntN(maxLargeRecordBytes)
		}
		batch[i] = make([]byte, recordHeaderBytes+size)
		for at := recordHeaderBytes; at < len(batch[i]); at += 8 {
			batch[i][at] = byte(p.rand.Uint32())
		}
		number := p.oracle.registerRecord(p.senderID, batch[i])
		if i == 0 {
			f.firstSequence = number
		}
	}
	p.clientPublisher.PublishBatchAsync(ctx, client.Records(batch...),
		func(ack client.Ack, err error) { f.result <- publishResult{ack, err} }, client.Key(p.keys[key]))
	p.pendingBatches = append(p.pendingBatches, f)
}

// run publishes until stopCtx is cancelled, and calls onAck for each acknowledged batch. It leaves
// the remaining batches in flight. Cancelling stopCtx also aborts publishes that are still waiting
// for buffer space or a connection; such batches are never sent.
func (p *publisher) run(ctx, stopCtx context.Context, onAck func()) error {
	for stopCtx.Err() == nil {
		for len(p.pendingBatches) < maxBatchesInFlight && stopCtx.Err() == nil {
			p.send(stopCtx)
		}
		select {
		case o := <-p.pendingBatches[0].result:
			p.pendingBatches[0].result <- o
			ok, err := p.awaitOldestBatch(ctx)
			if err != nil {
				return err
			}
			if ok {
				onAck()
			}
		case <-stopCtx.Done():
		}
	}
	return nil
}

// awaitPendingBatches waits for all batches in flight.
func (p *publisher) awaitPendingBatches(ctx context.Context) error {
	for len(p.pendingBatches) > 0 {
		if _, err := p.awaitOldestBatch(ctx); err != nil {
			return err
		}
	}
	return nil
}

// awaitOldestBatch waits for the oldest batch and records its result in the oracle. ok reports
// whether the batch was acknowledged.
func (p *publisher) awaitOldestBatch(ctx context.Context) (ok bool, err error) {
	f := p.pendingBatches[0]
	var ack client.Ack
	select {
	case o := <-f.result:
		ack, err = o.ack, o.err
	case <-ctx.Done():
		return false, fmt.Errorf("sender %d: wait for a publish response: %w", p.senderID, ctx.Err())
	}
	p.pendingBatches = p.pendingBatches[1:]
	if err == nil {
		return true, p.oracle.recordAck(p.senderID, f.firstSequence, f.recordCount, ack)
	}
	rejection := new(client.Error)
	// cancelled before it was sent
	withdrawn := errors.Is(err, context.Canceled) && !errors.Is(err, client.ErrOutcomeUnknown)
	switch {
	case p.mustSucceed && !withdrawn:
		return false, fmt.Errorf("record %d of surviving sender %d: %w", f.firstSequence, p.senderID, err)
	case errors.Is(err, client.ErrOutcomeUnknown) || errors.Is(err, client.ErrClosed):
	case errors.As(err, &rejection): // not sent, or not applied
		p.oracle.recordRejection(p.senderID, f.firstSequence, f.recordCount)
	default:
		return false, fmt.Errorf("record %d of sender %d: %w", f.firstSequence, p.senderID, err)
	}
	return false, nil
}

// A reconnectingSubscriber reads all shards of a stream across broker restarts.
type reconnectingSubscriber struct {
	sub           *client.Subscription
	oracle        *oracle
	stream        string
	shardCheckers map[uint32]*shardChecker

	done chan struct{}
	err  error // set before done is closed; nil if close stopped the subscriber
}

func startSubscriber(ctx context.Context, l *oracle, c *client.Client, stream string) (*reconnectingSubscriber, error) {
	sub, err := c.Subscribe(ctx, stream, client.FromEarliest())
	if err != nil {
		return nil, fmt.Errorf("subscribe to %s: %w", stream, err)
	}
	f := &reconnectingSubscriber{sub: sub, oracle: l, stream: stream,
		shardCheckers: make(map[uint32]*shardChecker), done: make(chan struct{})}
	go func() {
		defer close(f.done)
		f.err = f.run()
	}()
	return f, nil
}

func (f *reconnectingSubscriber) run() error {
	for {
		m, err := f.sub.Next(context.Background())
		if errors.Is(err, client.ErrClosed) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("surviving subscription to %s: %w", f.stream, err)
		}
		p := f.shardCheckers[m.Shard]
		if p == nil {
			p = f.oracle.newShardChecker(shardID{f.stream, m.Shard}, observedInDelivery)
			f.shardCheckers[m.Shard] = p
		}
		if err := p.checkNext(m.Offset, m.Data); err != nil {
			return fmt.Errorf("subscription: %w", err)
		}
	}
}

// close stops the subscriber and returns any violation that it found.
func (f *reconnectingSubscriber) close() error {
	err := f.sub.Close()
	<-f.done
	return errors.Join(err, f.err)
}

// verifyStream reads a whole stream back and checks its records against the oracle. To find the end
// of each shard, it first publishes a marker record to the shard.
func verifyStream(ctx context.Context, l *oracle, c *client.Client, stream string, shards uint32) error {
	var wait sync.WaitGroup
	errs := make([]error, shards)
	id := l.registerSender(stream, atMostOnce)
	keys := make([][]byte, shards)
	for i, found := 0, uint32(0); found < shards; i++ {
		key := fmt.Appendf(nil, "marker-%d", i)
		if s := record.ShardOf(record.RoutingModulo, key, true, shards); keys[s] == nil {
			keys[s] = key
			found++
		}
	}
	for shard := range shards {
		wait.Go(func() { errs[shard] = verifyShard(ctx, l, c, shardID{stream, shard}, id, keys[shard]) })
	}
	wait.Wait()
	return errors.Join(errs...)
}

func verifyShard(ctx context.Context, l *oracle, c *client.Client, p shardID, id uint32, key []byte) error {
	marker := make([]byte, recordHeaderBytes)
	number := l.registerRecord(id, marker)
	ack, err := c.Publish(ctx, p.stream, marker, client.Key(key))
	if err != nil {
		return fmt.Errorf("%v: publish a marker: %w", p, err)
	}
	if !ack.HasOffset || ack.Shard != p.shard {
		return fmt.Errorf("%v: unexpected ack for the marker: %+v", p, ack)
	}
	if err := l.recordAck(id, number, 1, ack); err != nil {
		return err
	}
	sub, err := c.Subscribe(ctx, p.stream, client.Shard(p.shard), client.FromEarliest())
	if err != nil {
		return fmt.Errorf("%v: read back: %w", p, err)
	}
	defer sub.Close()
	reading := l.newShardChecker(p, observedInReadBack)
	for reading.nextOffset <= ack.Offset {
		m, err := sub.Next(ctx)
		if err != nil {
			return fmt.Errorf("%v: read back at %d of %d: %w", p, reading.nextOffset, ack.Offset, err)
		}
		if err := reading.checkNext(m.Offset, m.Data); err != nil {
			return fmt.Errorf("read back: %w", err)
		}
	}
	return reading.checkEndOfShard()
}
