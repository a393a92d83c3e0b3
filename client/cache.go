package client

import (
	"context"
	"errors"
	"iter"
	"math"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// A Cache is a handle to a named key-value store that holds values and counters. Each key has a
// single owner, so once a write has returned, every later read by any client observes it. A Cache
// is safe for concurrent use. Its methods block until the broker responds or the context ends.
//
// Keys and prefixes must be valid UTF-8; otherwise the call fails with ErrInvalid. Values may hold
// any bytes. The caller owns returned values, and may reuse a value that it passed in once the call
// returns.
//
// Reads and writes are retried after a lost response, a lost connection or a broker restart, and
// each write is applied once. A write fails with ErrOutcomeUnknown if the context ends while the
// write is in flight, or if the broker has lost its deduplication state, as an in-memory cache does
// when the broker restarts.
//
// If the broker auto-creates caches, a put, an add or a watch creates a missing cache. Until then,
// reads and deletes treat the cache as empty.
type Cache struct {
	client *Client
	name   string
}

// Absent is the version of a key that has no value because it was never written, was deleted or has
// expired.
const Absent Offset = math.MaxUint64

// Cache returns a handle to the named cache in the client's namespace. It does not contact the
// broker.
func (c *Client) Cache(name string) *Cache { return &Cache{client: c, name: name} }

// Get returns the value of a key and its version. If the key has no value, value is nil and version
// is [Absent]. An empty value is not nil.
//
// The version increases with each put. Versions start from the broker's clock, so PutIf rejects a
// version from before a durable cache was recreated or restored from a backup, unless that clock was
// set back.
func (k *Cache) Get(ctx context.Context, key string) (value []byte, version Offset, err error) {
	if empty, err := k.awaitsCreation(ctx); empty || err != nil {
		return nil, Absent, err
	}
	m := &wire.CacheGet{CacheKey: k.wireKey(key), HasRequestID: true}
	v, err := k.sendCacheRequest[*wire.CacheValue](ctx, key, request{message: m,
		requestID: &m.RequestID, retryMode: retryIdempotent})
	if err != nil || !v.HasValue {
		return nil, Absent, err
	}
	return v.Value, v.Version, nil
}

// Put sets the value of a key, replacing any existing value. The value may have up to 12 MiB. It
// expires after ttl, which must be at least 1 ms, or 0 for no expiry.
func (k *Cache) Put(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	millis, err := k.ttlMillis("cache put", ttl)
	if err != nil {
		return err
	}
	m := &wire.CachePut{CacheKey: k.wireKey(key), Value: value, HasRequestID: true, TTLMillis: millis, HasTTL: ttl > 0}
	_, err = k.sendCacheRequest[*wire.CacheOK](ctx, key, request{message: m, requestID: &m.RequestID})
	return err
}

// PutIf is a compare-and-swap: it acts like Put, but only if the key still has the given version.
// Pass a version from Get, or [Absent] to require that the key has no value. ok reports whether the
// value was written, and current is the key's version after the call in either case. A version
// mismatch is not an error.
func (k *Cache) PutIf(ctx context.Context, key string, value []byte, ttl time.Duration, version Offset) (
	current Offset, ok bool, err error,
) {
	millis, err := k.ttlMillis("cache put", ttl)
	if err != nil {
		return Absent, false, err
	}
	m := &wire.CachePutIf{CacheKey: k.wireKey(key), Value: value, TTLMillis: millis, HasTTL: ttl > 0, Version: version}
	m.IfAbsent = version == Absent
	return k.writeIf(ctx, key, request{message: m, requestID: &m.RequestID})
}

// Delete removes a key and returns its previous value. old is nil if the key had no value or the
// value could not be read, for example for lack of permission. Deleting an absent key is not an
// error.
func (k *Cache) Delete(ctx context.Context, key string) (old []byte, err error) {
	// Read the value first, because the response to a resent delete could not include it.
	for {
		value, version, err := k.Get(ctx, key)
		// The value is unreadable: delete unconditionally.
		if errors.Is(err, ErrStorage) || errors.Is(err, ErrForbidden) {
			m := &wire.CacheDelete{CacheKey: k.wireKey(key), HasRequestID: true}
			_, err = k.sendCacheRequest[*wire.CacheValue](ctx, key, request{message: m, requestID: &m.RequestID})
			return nil, err
		}
		if err != nil || version == Absent {
			return nil, err
		}
		if _, ok, err := k.DeleteIf(ctx, key, version); err != nil {
			return nil, err
		} else if ok {
			return value, nil
		}
	}
}

// DeleteIf removes a key only if it still has the given version. ok reports whether the key was
// removed, and current is the key's version after the call. A version mismatch is not an error.
func (k *Cache) DeleteIf(ctx context.Context, key string, version Offset) (current Offset, ok bool, err error) {
	if empty, err := k.awaitsCreation(ctx); empty || err != nil {
		return Absent, false, err
	}
	m := &wire.CacheDeleteIf{CacheKey: k.wireKey(key), Version: version}
	return k.writeIf(ctx, key, request{message: m, requestID: &m.RequestID})
}

// writeIf sends a conditional write and returns the key's resulting version and whether the write
// was applied.
func (k *Cache) writeIf(ctx context.Context, key string, q request) (current Offset, ok bool, err error) {
	v, err := k.sendCacheRequest[*wire.CacheConditionResult](ctx, key, q)
	if err != nil {
		return Absent, false, err
	}
	current = Absent
	if v.HasVersion {
		current = v.Version
	}
	return current, v.Applied, nil
}

// Add atomically adds delta to a counter and returns the new value. Counters start at 0. A counter
// and a value may have the same key and stay independent. Changing or deleting a counter reveals its
// value, and therefore needs the permission cache.read as well as cache.write.
//
// The counter expires after ttl, unless it already has an expiry. Later additions do not extend the
// expiry, and an expired counter starts again at 0, so the counter counts the events in a fixed window.
// ttl must be at least 1 ms, or 0 to set no expiry.
func (k *Cache) Add(ctx context.Context, key string, delta int64, ttl time.Duration) (sum int64, err error) {
	millis, err := k.ttlMillis("counter add", ttl)
	if err != nil {
		return 0, err
	}
	m := &wire.CounterAdd{CacheKey: k.wireKey(key), Delta: delta, TTLMillis: millis, HasTTL: ttl > 0}
	q := request{message: m, requestID: &m.RequestID}
	v, err := k.sendCacheRequest[*wire.CounterValue](ctx, key, q)
	if err != nil {
		return 0, err
	}
	return v.Value, nil
}

// Counter returns the value of a counter. ok is false if the counter was never written, was deleted
// or has expired.
func (k *Cache) Counter(ctx context.Context, key string) (sum int64, ok bool, err error) {
	if empty, err := k.awaitsCreation(ctx); empty || err != nil {
		return 0, false, err
	}
	m := &wire.CounterGet{CacheKey: k.wireKey(key)}
	v, err := k.sendCacheRequest[*wire.CounterValue](ctx, key, request{
		message: m, requestID: &m.RequestID, retryMode: retryIdempotent,
	})
	if err != nil {
		return 0, false, err
	}
	return v.Value, v.HasValue, nil
}

// DeleteCounter removes a counter and returns its last value. ok is false if the counter did not
// exist, which is not an error. A value with the same key is not affected.
func (k *Cache) DeleteCounter(ctx context.Context, key string) (sum int64, ok bool, err error) {
	if empty, err := k.awaitsCreation(ctx); empty || err != nil {
		return 0, false, err
	}
	m := &wire.CounterDelete{CacheKey: k.wireKey(key)}
	v, err := k.sendCacheRequest[*wire.CounterValue](ctx, key, request{message: m, requestID: &m.RequestID})
	if err != nil {
		return 0, false, err
	}
	return v.Value, v.HasValue, nil
}

// A CounterEntry is a counter in the result of [Cache.Counters].
type CounterEntry struct {
	Key     string
	Value   int64
	Expires time.Time // the zero time if the counter does not expire
	// PossiblyStale means that changes to the counter may have been lost to disk corruption. Such a
	// counter must be deleted before it can be used again.
	PossiblyStale bool
}

// Counters iterates over the counters whose keys start with prefix, in no particular order. An empty
// prefix matches all counters. The result is not a snapshot, but a counter that exists throughout the
// iteration appears exactly once, so the loop may delete counters. An error ends the iteration.
func (k *Cache) Counters(ctx context.Context, prefix string) iter.Seq2[CounterEntry, error] {
	return func(yield func(CounterEntry, error) bool) {
		if err := k.listCounters(ctx, prefix, yield); err != nil {
			yield(CounterEntry{}, err)
		}
	}
}

// listCounters yields the counters of all shards, until yield returns false or a request fails.
func (k *Cache) listCounters(ctx context.Context, prefix string, yield func(CounterEntry, error) bool) error {
	if empty, err := k.awaitsCreation(ctx); empty || err != nil {
		return err
	}
	const op = "counter list"
	target, err := k.getCacheState()
	if err != nil {
		return err
	}
	route, err := retryLoop(k.client, ctx, retryIdempotent, op, k.name, func(ctx context.Context) (*route, error) {
		return target.getRoute(ctx, op)
	})
	if err != nil {
		return err
	}
	m := &wire.CounterList{CacheScope: k.wireScope(), Prefix: prefix}
	for m.Shard < route.shardCount {
		page, err := k.client.sendRequest[*wire.CounterPage](ctx, &request{
			message: m, requestID: &m.RequestID, target: target, shard: m.Shard,
			retryMode: retryIdempotent,
		})
		if err != nil {
			return err
		}
		for _, c := range page.Counters {
			entry := CounterEntry{Key: c.Key, Value: c.Value, PossiblyStale: c.PossiblyStale}
			if c.ExpiresMillis != 0 {
				entry.Expires = time.UnixMilli(int64(c.ExpiresMillis))
			}
			if !yield(entry, nil) {
				return nil
			}
		}
		m.Cursor = page.NextCursor
		if page.NextCursor == 0 {
			m.Shard++
		}
	}
	return nil
}

// Keys iterates over the keys that start with prefix, in no particular order. An empty prefix
// matches all keys. The broker also transfers the values, so listing large values is expensive. A
// key may appear twice if it is written during the iteration or the connection is lost. An error
// ends the iteration.
func (k *Cache) Keys(ctx context.Context, prefix string) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		empty, err := k.awaitsCreation(ctx)
		if err != nil {
			yield("", err)
			return
		}
		if empty {
			return
		}
		for change, err := range k.Watch(ctx, WatchOptions{Prefix: prefix, Retained: true}) {
			if errors.As(err, new(*GapError)) {
				continue // The listing of a shard was interrupted and starts again.
			}
			if err != nil {
				yield("", err)
				return
			}
			if change.Synced || change.Value != nil && !yield(change.Key, nil) {
				return
			}
		}
	}
}

// ttlMillis validates a time to live and converts it to milliseconds.
func (k *Cache) ttlMillis(op string, ttl time.Duration) (uint64, error) {
	if ttl < 0 || ttl > 0 && ttl < time.Millisecond {
		return 0, invalidf(op, k.name, "invalid TTL %v; use at least 1ms, or 0 for no expiry", ttl)
	}
	return uint64(ttl.Milliseconds()), nil
}

func (k *Cache) wireScope() wire.CacheScope {
	return wire.CacheScope{TenantID: k.client.config.tenant, Namespace: k.client.config.namespace, Cache: k.name}
}

func (k *Cache) wireKey(key string) wire.CacheKey {
	return wire.CacheKey{CacheScope: k.wireScope(), Key: key}
}

// Exists reports whether the cache exists. Like any read, it creates a missing cache only if the
// broker's auto_create setting has on_read.
func (k *Cache) Exists(ctx context.Context) (bool, error) {
	if _, err := k.getCacheState(); err != nil {
		return false, err
	}
	view, err := k.lookUp(ctx)
	return err == nil && view.Shards > 0, err
}

// awaitsCreation reports whether the cache is missing and a write would create it. It sends no request
// once the client has seen the cache, because a deleted cache is not auto-created again.
func (k *Cache) awaitsCreation(ctx context.Context) (bool, error) {
	t, err := k.getCacheState()
	if err != nil || t.route.Load() != nil || t.knownShardCount.Load() > 0 {
		return false, err
	}
	view, err := k.lookUp(ctx)
	return err == nil && view.Creatable, err
}

// lookUp requests the shard count without creating the cache. Unlike a route fetch, it never joins a
// request that is in flight, whose response could miss a write that has completed since.
func (k *Cache) lookUp(ctx context.Context) (*wire.CacheShardsView, error) {
	const op = "route"
	return retry(k.client, ctx, retryIdempotent, op, k.name, func(ctx context.Context) (*wire.CacheShardsView, error) {
		ctx, cancel := context.WithTimeout(ctx, k.client.config.RetryTimeout)
		defer cancel()
		request := &wire.CacheShards{CacheScope: k.wireScope(), NoCreate: true}
		m, err := k.client.entry().query(ctx, op, k.name, request)
		view, ok := m.(*wire.CacheShardsView)
		if !ok {
			return &wire.CacheShardsView{}, err
		}
		if view.Rejection.HasCode {
			return nil, brokerError(op, k.name, &view.Rejection)
		}
		return view, nil
	})
}

// getCacheState validates the name of the cache and returns its routing state.
func (k *Cache) getCacheState() (*streamOrCache, error) {
	if err := record.CheckName("cache", k.name); err != nil {
		return nil, invalidf("cache", k.name, "%v", err)
	}
	return k.client.getStreamOrCache(streamOrCacheKey{k.client.config.namespace, k.name, true}), nil
}

// sendCacheRequest sends q to the owner of key's shard, with retries, and returns a response of
// type T.
func (k *Cache) sendCacheRequest[T wire.Message](ctx context.Context, key string, q request) (response T, err error) {
	q.target, err = k.getCacheState()
	if err != nil {
		return response, err
	}
	q.key, q.hasKey = key, true
	return k.client.sendRequest[T](ctx, &q)
}
