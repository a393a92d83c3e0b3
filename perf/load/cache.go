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

// A cacheClient is a Publisher that sends cache requests, one at a time. Each client writes its own
// keys, so after the run each key must hold the value of the client's last acknowledged put. In
// ScenarioCounter, all clients add to the same counters instead.
type cacheClient struct {
	cache         *client.Cache
	sendRequest   func(ctx context.Context, key int, value []byte) error
	keys          []string
	clientIndex   int
	reportOutcome OutcomeFunc
	// lastPutPrefixes holds, for each key, the prefix of the last acknowledged value. An element is
	// nil if the key has no value or if the outcome of its last put is unknown.
	lastPutPrefixes [][]byte
	mismatchedGets  int // number of gets that returned an unexpected value
}

// newCacheClient returns a client that puts values, gets values or adds to counters, depending on
// the scenario. For gets, it first puts a value under each key.
func (s *felixStream) newCacheClient(
	ctx context.Context, c *client.Client, index int, keys []string, reportOutcome OutcomeFunc,
) (*cacheClient, error) {
	k := &cacheClient{cache: c.Cache(s.name), keys: keys, clientIndex: index,
		reportOutcome: reportOutcome, lastPutPrefixes: make([][]byte, len(keys))}
	s.cacheClients = append(s.cacheClients, k)
	k.sendRequest = k.put
	switch {
	case s.config.Scenario == ScenarioCounter:
		k.sendRequest = func(ctx context.Context, key int, _ []byte) error {
			_, err := k.cache.Add(ctx, counterName((key+index)%len(keys)), 1, 0)
			return err
		}
	case s.config.CacheGets:
		k.sendRequest = k.get
		errs := make([]error, len(keys))
		var putting sync.WaitGroup
		for i, key := range keys {
			value := bytes.Repeat([]byte(key), s.config.PayloadBytes/len(key)+1)[:s.config.PayloadBytes]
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
func valuePrefix(value []byte) []byte { return value[:min(len(value), TimestampHeaderBytes)] }

func (k *cacheClient) put(ctx context.Context, key int, value []byte) error {
	k.lastPutPrefixes[key] = nil
	err := k.cache.Put(ctx, k.keys[key], value, 0)
	if err == nil {
		k.lastPutPrefixes[key] = slices.Clone(valuePrefix(value))
	}
	return err
}

func (k *cacheClient) get(ctx context.Context, key int, _ []byte) error {
	value, _, err := k.cache.Get(ctx, k.keys[key])
	if err == nil && !bytes.Equal(valuePrefix(value), k.lastPutPrefixes[key]) {
		k.mismatchedGets++
	}
	return err
}

func (k *cacheClient) Publish(ctx context.Context, batchID, key int, records [][]byte) {
	outcome := PublishOutcome{Status: Acked}
	if err := k.sendRequest(ctx, key, records[0]); err != nil {
		outcome = outcomeFromError(err)
	}
	k.reportOutcome(batchID, outcome, time.Now())
}

// Flush returns immediately, because Publish is synchronous.
func (k *cacheClient) Flush(context.Context) error { return nil }

// startWatch starts a watch on all keys of the cache and returns a ReceiveFunc that delivers the
// changes.
func (s *felixStream) startWatch(ctx context.Context, c *client.Client) (ReceiveFunc, error) {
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

// CheckFinalState implements FinalStateChecker.
func (s *felixStream) CheckFinalState(ctx context.Context, b *FinalCounts) error {
	switch {
	case s.config.Scenario == ScenarioQueue:
		return s.checkQueue(ctx, b)
	case s.config.Scenario == ScenarioCounter:
		return s.checkCounters(ctx, b)
	case s.config.Scenario.UsesCache():
		return s.checkCacheValues(ctx)
	}
	return nil
}

// checkCounters verifies that the sum of all counters equals the number of acknowledged adds. Adds
// with an unknown outcome may or may not be included.
func (s *felixStream) checkCounters(ctx context.Context, b *FinalCounts) error {
	sum := int64(0)
	for i := range s.config.KeysPerPublisher {
		n, _, err := s.cacheClients[0].cache.Counter(ctx, counterName(i))
		if err != nil {
			return fmt.Errorf("read counter %d: %w", i, err)
		}
		sum += n
	}
	if sum < b.AckedRecords || sum > b.AckedRecords+b.UnknownOutcomeRecords {
		return fmt.Errorf("counters sum to %d, but %d adds were acknowledged and %d have an unknown outcome",
			sum, b.AckedRecords, b.UnknownOutcomeRecords)
	}
	return nil
}

// checkCacheValues verifies that every get returned the expected value and that each key holds the
// value of its last acknowledged put.
func (s *felixStream) checkCacheValues(ctx context.Context) error {
	missing := make(map[string][]byte)
	for _, k := range s.cacheClients {
		if k.mismatchedGets > 0 {
			return fmt.Errorf("%d gets did not return the value that the client had stored", k.mismatchedGets)
		}
		for i, value := range k.lastPutPrefixes {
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
