package load

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"felix/client"
)

// A cacheClient is a Publisher that sends cache requests, one at a time. No other client writes its
// keys, so each key must finally hold the value of its last acknowledged put. Counters are shared
// by all clients.
type cacheClient struct {
	cache  *client.Cache
	call   func(ctx context.Context, key int, value []byte) error
	keys   []string
	index  int
	settle Settle
	// by key index: prefix of the last acknowledged value; nil if none or unknown
	lastPut        [][]byte
	mismatchedGets int // number of gets that returned an unexpected value
}

// newCacheClient returns a client that puts values, gets values or adds to counters, depending on
// the scenario. For gets, it first puts a value under each key.
func (s *felixStream) newCacheClient(ctx context.Context, index int, keys []string, settle Settle) (*cacheClient, error) {
	k := &cacheClient{cache: s.writer.Cache(s.name), keys: keys, index: index, settle: settle, lastPut: make([][]byte, len(keys))}
	s.cacheClients = append(s.cacheClients, k)
	k.call = k.put
	switch {
	case s.config.Scenario == Count:
		k.call = func(ctx context.Context, key int, _ []byte) error {
			_, err := k.cache.Add(ctx, counterName((key+index)%len(keys)), 1)
			return err
		}
	case s.config.Get:
		k.call = k.get
		errs := make([]error, len(keys))
		var putting sync.WaitGroup
		for i, key := range keys {
			value := bytes.Repeat([]byte(key), s.config.Size/len(key)+1)[:s.config.Size]
			putting.Go(func() { errs[i] = k.put(ctx, i, value) })
		}
		putting.Wait()
		return k, errors.Join(errs...)
	}
	return k, nil
}

func counterName(i int) string { return fmt.Sprintf("counter-%d", i) }

// valuePrefix returns the part of a value that is kept for verification. The timestamps in this
// prefix distinguish the value from other values.
func valuePrefix(value []byte) []byte { return value[:min(len(value), StampBytes)] }

func (k *cacheClient) put(ctx context.Context, key int, value []byte) error {
	k.lastPut[key] = nil
	err := k.cache.Put(ctx, k.keys[key], value, 0)
	if err == nil {
		k.lastPut[key] = slices.Clone(valuePrefix(value))
	}
	return err
}

func (k *cacheClient) get(ctx context.Context, key int, _ []byte) error {
	value, _, err := k.cache.Get(ctx, k.keys[key])
	if err == nil && !bytes.Equal(valuePrefix(value), k.lastPut[key]) {
		k.mismatchedGets++
	}
	return err
}

func (k *cacheClient) Publish(ctx context.Context, token, key int, records [][]byte) {
	outcome := Outcome{Status: Acked}
	if err := k.call(ctx, key, records[0]); err != nil {
		outcome = outcomeFromError(err)
	}
	k.settle(token, outcome, time.Now())
}

// Flush returns immediately, because Publish is synchronous.
func (k *cacheClient) Flush(context.Context) error { return nil }

// watch starts a watch on all keys of the cache and returns a Receive for its changes.
func (s *felixStream) watch(ctx context.Context, c *client.Client) (Receive, error) {
	watching, cancel := context.WithCancel(context.WithoutCancel(ctx))
	// The cache is empty, so the first change must be the Synced marker, which confirms that the
	// watch is established.
	next, stop := iter.Pull2(c.Cache(s.name).Watch(watching, client.WatchOptions{Retained: true}))
	s.stopWatches = append(s.stopWatches, func() {
		cancel()
		stop()
	})
	if change, err, _ := next(); err != nil || !change.Synced {
		return nil, fmt.Errorf("start watch: expected the sync marker, got %+v: %w", change, err)
	}
	nextOffset := make([]client.Offset, s.config.Shards) // indexed by shard
	begun := false
	return func(ctx context.Context, handle func(Record)) error {
		if !begun {
			begun = true
			context.AfterFunc(ctx, cancel)
		}
		change, err, ok := next()
		switch {
		case !ok:
			return errors.New("watch ended unexpectedly")
		case err != nil:
			return err
		case change.Offset < nextOffset[change.Shard]:
			return fmt.Errorf("watch: change at offset %d of shard %d is a duplicate or out of order",
				change.Offset, change.Shard)
		}
		nextOffset[change.Shard] = change.Offset + 1
		handle(Record{Payload: change.Value})
		return nil
	}, nil
}

// Check implements Checker.
func (s *felixStream) Check(ctx context.Context, b *CheckCounts) error {
	switch {
	case s.config.Scenario == Queue:
		return s.checkQueue(ctx, b)
	case s.config.Scenario == Count:
		return s.checkCounters(ctx, b)
	case s.config.Scenario.UsesCache():
		return s.checkValues(ctx)
	}
	return nil
}

// checkCounters verifies that the sum of all counters equals the number of acknowledged adds. Adds
// with an unknown outcome may or may not be included.
func (s *felixStream) checkCounters(ctx context.Context, b *CheckCounts) error {
	sum := int64(0)
	for i := range s.config.Keys {
		n, _, err := s.cacheClients[0].cache.Counter(ctx, counterName(i))
		if err != nil {
			return fmt.Errorf("read counter %d: %w", i, err)
		}
		sum += n
	}
	if sum < b.Acked || sum > b.Acked+b.Unknown {
		return fmt.Errorf("counters sum to %d, but %d adds were acknowledged and %d have an unknown outcome",
			sum, b.Acked, b.Unknown)
	}
	return nil
}

// checkValues verifies that every get returned the expected value and that each key holds the value
// of its last acknowledged put.
func (s *felixStream) checkValues(ctx context.Context) error {
	missing := make(map[string][]byte)
	for _, k := range s.cacheClients {
		if k.mismatchedGets > 0 {
			return fmt.Errorf("%d gets did not return the value that the client had stored", k.mismatchedGets)
		}
		for i, value := range k.lastPut {
			if value != nil {
				missing[k.keys[i]] = value
			}
		}
	}
	put := len(missing)
	for change, err := range s.cacheClients[0].cache.Watch(ctx, client.WatchOptions{Retained: true}) {
		if err != nil {
			return fmt.Errorf("read back cache values: %w", err)
		}
		if change.Synced {
			break
		}
		if value, ok := missing[change.Key]; ok && bytes.Equal(valuePrefix(change.Value), value) {
			delete(missing, change.Key)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("%d of %d keys do not hold the last value written", len(missing), put)
	}
	return nil
}
