package load

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/client"
)

// A DeliveryVerifier checks that a stream loses, duplicates and reorders no records, for example
// during a failover. It publishes sequence-numbered records to each shard of a new stream, one at a
// time, and reads them back with a subscription. It also measures the longest wait for an ack.
type DeliveryVerifier struct {
	client        *client.Client
	stream        string
	shards        []shardProgress
	stopRequested atomic.Bool
	publishers    sync.WaitGroup
	sub           *client.Subscription
	firstErr      atomic.Pointer[error]
}

// shardProgress counts the acknowledged and received records of one shard.
type shardProgress struct {
	ackedRecords, receivedRecords atomic.Uint64
	maxAckWaitNanos               atomic.Int64 // longest wait for an ack since the last call of MeasureMaxAckWait
}

// StartDeliveryVerifier creates the stream and starts publishing and reading in the background.
// Call Finish to stop it.
func StartDeliveryVerifier(ctx context.Context, c *client.Client, stream string, shards int) (w *DeliveryVerifier, err error) {
	w = &DeliveryVerifier{client: c, stream: stream, shards: make([]shardProgress, shards)}
	if err := c.CreateStream(ctx, stream, client.StreamOptions{Shards: uint32(shards)}); err != nil {
		return nil, err
	}
	w.sub, err = c.Subscribe(ctx, stream, client.FromEarliest())
	if err != nil {
		return nil, err
	}
	go func() { w.recordError(w.receiveLoop(ctx)) }() // exits when the subscription is closed
	for i := range w.shards {
		w.publishers.Go(func() { w.recordError(w.publishLoop(ctx, i)) })
	}
	return w, nil
}

func (w *DeliveryVerifier) recordError(err error) {
	if err != nil {
		w.firstErr.CompareAndSwap(nil, &err)
	}
}

func verifierRecord(shard uint32, number uint64) []byte {
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint32(make([]byte, 244, 256), shard), number)
}

func (w *DeliveryVerifier) publishLoop(ctx context.Context, shard int) error {
	for s := &w.shards[shard]; !w.stopRequested.Load(); s.ackedRecords.Add(1) {
		began, number := time.Now(), s.ackedRecords.Load()
		ack, err := w.client.Publish(ctx, w.stream, verifierRecord(uint32(shard), number), client.ToShard(uint32(shard)))
		if err == nil && uint64(ack.Offset) != number {
			err = fmt.Errorf("record %d of shard %d was acknowledged at the wrong offset %d", number, shard, ack.Offset)
		}
		if err != nil {
			return err
		}
		if took := int64(time.Since(began)); took > s.maxAckWaitNanos.Load() {
			s.maxAckWaitNanos.Store(took)
		}
	}
	return nil
}

func (w *DeliveryVerifier) receiveLoop(ctx context.Context) error {
	for m, err := range w.sub.All(ctx) {
		if errors.Is(err, client.ErrClosed) {
			break
		}
		err = cmp.Or(err, checkRecord(&m, w.shards[m.Shard].receivedRecords.Load()))
		if err != nil {
			return err
		}
		w.shards[m.Shard].receivedRecords.Add(1)
	}
	return nil
}

// checkRecord returns an error unless m is the record with the given sequence number.
func checkRecord(m *client.Msg, number uint64) error {
	if uint64(m.Offset) != number || !slices.Equal(m.Data, verifierRecord(m.Shard, number)) {
		return fmt.Errorf("expected record %d of shard %d, got a different record at offset %d", number, m.Shard, m.Offset)
	}
	return nil
}

// awaitAllShards blocks until condition holds for every shard. It returns an error if ctx is done
// or a background goroutine has failed.
func (w *DeliveryVerifier) awaitAllShards(ctx context.Context, condition func(i int) bool) error {
	for i := 0; w.firstErr.Load() == nil; {
		if i == len(w.shards) || ctx.Err() != nil {
			return ctx.Err()
		} else if condition(i) {
			i++
		} else {
			time.Sleep(5 * time.Millisecond)
		}
	}
	return *w.firstErr.Load()
}

// MeasureMaxAckWait blocks until every shard has acknowledged the given number of additional
// records. It returns the longest wait for a single ack since the previous call.
func (w *DeliveryVerifier) MeasureMaxAckWait(ctx context.Context, records uint64) (longest time.Duration, err error) {
	var targets []uint64
	for i := range w.shards {
		targets = append(targets, w.shards[i].ackedRecords.Load()+records)
	}
	err = w.awaitAllShards(ctx, func(i int) bool { return w.shards[i].ackedRecords.Load() >= targets[i] })
	for i := range w.shards {
		longest = max(longest, time.Duration(w.shards[i].maxAckWaitNanos.Swap(0)))
	}
	return longest, err
}

// Finish stops publishing and returns the number of acknowledged records. It returns an error if a
// publish failed, or if the live subscription or a new subscription from the earliest offset did
// not receive every record exactly once and in order.
func (w *DeliveryVerifier) Finish(ctx context.Context) (acked uint64, err error) {
	w.stopRequested.Store(true)
	w.publishers.Wait()
	defer w.sub.Close()
	for i := range w.shards {
		acked += w.shards[i].ackedRecords.Load()
	}
	caughtUp := func(i int) bool { return w.shards[i].receivedRecords.Load() == w.shards[i].ackedRecords.Load() }
	if err := w.awaitAllShards(ctx, caughtUp); err != nil {
		return acked, err
	}
	again, err := w.client.Subscribe(ctx, w.stream, client.FromEarliest())
	if err != nil {
		return acked, err
	}
	defer again.Close()
	next := make([]uint64, len(w.shards))
	for range acked {
		m, err := again.Next(ctx)
		err = cmp.Or(err, checkRecord(&m, next[m.Shard]))
		if err != nil {
			return acked, err
		}
		next[m.Shard]++
	}
	return acked, nil
}
