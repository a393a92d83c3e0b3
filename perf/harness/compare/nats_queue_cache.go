package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"felix/perf/load"
)

// newQueueWorker returns the receive function of one queue worker. Each consumer has its own
// connection and its own JetStream stream. That favours NATS, because felix's consumers share a
// stream.
func (s *natsStream) newQueueWorker(ctx context.Context, index int) (load.ReceiveFunc, error) {
	if index%s.config.WorkersPerConsumer == 0 {
		nc, err := s.connect()
		if err != nil {
			return nil, err
		}
		stream := s.streamName(index / s.config.WorkersPerConsumer % s.variant.streams)
		consumer, err := nc.js.CreateOrUpdateConsumer(ctx, stream, jetstream.ConsumerConfig{
			Durable: "workers", AckPolicy: jetstream.AckExplicitPolicy, MaxAckPending: 10_000,
		})
		if err != nil {
			return nil, err
		}
		jobs := make(chan jetstream.Msg, s.config.WorkersPerConsumer)
		if _, err := consumer.Consume(func(m jetstream.Msg) {
			select {
			case jobs <- m:
			case <-nc.closed:
			}
		}, jetstream.PullMaxMessages(2*s.config.WorkersPerConsumer)); err != nil {
			return nil, err
		}
		s.newestConsumerJobs = jobs
	}
	jobs := s.newestConsumerJobs
	return func(ctx context.Context, handle func(load.Record)) error {
		select {
		case m := <-jobs:
			taken := time.Now()
			err := m.Ack()
			if err == nil {
				handle(load.Record{Payload: m.Data(), ReceivedAt: taken})
			}
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}, nil
}

// createBuckets creates the key-value buckets of a run.
func (s *natsStream) createBuckets(ctx context.Context) error {
	c := jetstream.KeyValueConfig{Storage: jetstream.FileStorage}
	if s.mode == modeMemoryKV {
		c.Storage = jetstream.MemoryStorage
	}
	for i := range s.variant.streams {
		c.Bucket = s.streamName(i)
		if _, err := s.publisherConns[0].js.CreateKeyValue(ctx, c); err != nil {
			return err
		}
	}
	return nil
}

// configureBucketPublisher makes p put values or, in a get workload, fills the bucket and makes p
// get values.
func (s *natsStream) configureBucketPublisher(
	ctx context.Context, p *publisher, js jetstream.JetStream, bucketName string, keys []string,
) error {
	bucket, err := js.KeyValue(ctx, bucketName)
	if err != nil {
		return err
	}
	p.subjects = append([]string{""}, keys...)
	p.useBlockingCalls(func(ctx context.Context, key string, value []byte) error {
		_, err := bucket.Put(ctx, key, value)
		return err
	})
	if !s.config.CacheGets {
		return nil
	}
	value := make([]byte, s.config.PayloadBytes)
	for _, key := range keys {
		if _, err := bucket.Put(ctx, key, value); err != nil {
			return err
		}
	}
	p.useBlockingCalls(func(ctx context.Context, key string, _ []byte) error {
		entry, err := bucket.Get(ctx, key)
		if err == nil && !bytes.Equal(entry.Value(), value) {
			err = errors.New("get returned the wrong value")
		}
		return err
	})
	return nil
}

// startWatch subscribes to all changes of the bucket on a new connection.
func (s *natsStream) startWatch(ctx context.Context) (load.ReceiveFunc, error) {
	nc, err := s.connect()
	if err != nil {
		return nil, err
	}
	bucket, err := nc.js.KeyValue(ctx, s.streamName(0))
	if err != nil {
		return nil, err
	}
	watcher, err := bucket.WatchAll(context.WithoutCancel(ctx))
	if err != nil {
		return nil, err
	}
	if first := <-watcher.Updates(); first != nil {
		return nil, fmt.Errorf("new bucket already contains key %q", first.Key())
	}
	return func(ctx context.Context, handle func(load.Record)) error {
		select {
		case change := <-watcher.Updates():
			handle(load.Record{Payload: change.Value()})
			return nil
		case <-ctx.Done():
			return errors.Join(ctx.Err(), watcher.Stop()) // stops the watcher's goroutine
		}
	}, nil
}
