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

// A cacheClient sends the requests of one client of a cache, one after the other. It alone writes its keys, so the last put
// of each that was answered is what must be there in the end; counters are shared by all.
type cacheClient struct {
	cache          *client.Cache
	call           func(ctx context.Context, key int, value []byte) error
	keys           []string
	index          int
	settle         Settle
	lastPut        [][]byte // by key: the beginning of the last value that was put; nil without one, or when that is not known
	mismatchedGets int      // gets that found another value
}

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

// valuePrefix is as much of a value as is remembered: its stamps tell it from others.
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

// Flush has nothing to wait for.
func (k *cacheClient) Flush(context.Context) error { return nil }

// watch follows all changes of a cache.
func (s *felixStream) watch(ctx context.Context, c *client.Client) (Receive, error) {
	watching, cancel := context.WithCancel(context.WithoutCancel(ctx))
	// The cache is empty, and that it was told so says that the watch has begun.
	next, stop := iter.Pull2(c.Cache(s.name).Watch(watching, client.WatchOptions{Retained: true}))
	s.stopWatches = append(s.stopWatches, func() {
		cancel()
		stop()
	})
	if change, err, _ := next(); err != nil || !change.Synced {
		return nil, fmt.Errorf("the watch begins with %+v: %w", change, err)
	}
	nextOffset := make([]client.Offset, s.config.Shards) // by shard: behind the last change
	begun := false
	return func(ctx context.Context, handle func(Record)) error {
		if !begun {
			begun = true
			context.AfterFunc(ctx, cancel)
		}
		change, err, ok := next()
		switch {
		case !ok:
			return errors.New("the watch is over")
		case err != nil:
			return err
		case change.Offset < nextOffset[change.Shard]:
			return fmt.Errorf("change %d of shard %d came again, or late", change.Offset, change.Shard)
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

// checkCounters wants the sum of all counters to be the adds that were answered.
func (s *felixStream) checkCounters(ctx context.Context, b *CheckCounts) error {
	sum := int64(0)
	for i := range s.config.Keys {
		n, _, err := s.cacheClients[0].cache.Counter(ctx, counterName(i))
		if err != nil {
			return fmt.Errorf("counter %d cannot be read: %w", i, err)
		}
		sum += n
	}
	if sum < b.Acked || sum > b.Acked+b.Unknown {
		return fmt.Errorf("the counters have a sum of %d, and %d adds were answered, %d others may count",
			sum, b.Acked, b.Unknown)
	}
	return nil
}

// checkValues wants the last value that was put under each key to be there.
func (s *felixStream) checkValues(ctx context.Context) error {
	missing := make(map[string][]byte)
	for _, k := range s.cacheClients {
		if k.mismatchedGets > 0 {
			return fmt.Errorf("%d gets of a client did not find what was put", k.mismatchedGets)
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
			return fmt.Errorf("the values cannot be read back: %w", err)
		}
		if change.Synced {
			break
		}
		if value, ok := missing[change.Key]; ok && bytes.Equal(valuePrefix(change.Value), value) {
			delete(missing, change.Key)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("%d of %d keys do not have the value that was put last", len(missing), put)
	}
	return nil
}
