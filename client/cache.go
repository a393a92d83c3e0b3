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

// A Cache keeps values and counters under keys. Every key has one owner, so what a write has returned is what each
// later read finds, whoever asks. All methods may be called from any goroutine, and wait for the broker until their
// context ends.
//
// Keys and prefixes must be valid UTF-8; others fail with ErrInvalid. Values may hold any bytes.
//
// A lost answer, a lost connection or a broker that starts again is waited out: reads and writes are sent again until
// they are answered, and each write is applied once. ErrOutcomeUnknown remains for a context that ends while an answer is
// out, and for a broker that has forgotten the client: a cache in memory does when the broker starts again.
type Cache struct {
	client *Client
	name   string
}

// Absent is the version of a key without a value: it was never put, was deleted or has expired.
const Absent Offset = math.MaxUint64

// Cache returns the cache of that name in the client's namespace. It sends nothing.
func (c *Client) Cache(name string) *Cache { return &Cache{client: c, name: name} }

// Get returns the value under a key and its version, which rises with each put. Versions are not reused, even by a cache
// that was recreated or restored from a backup, so PutIf never accepts a version from an earlier cache of that name.
// If the key has no value, value is nil and version is Absent. An empty value is not nil.
func (k *Cache) Get(ctx context.Context, key string) (value []byte, version Offset, err error) {
	m := &wire.CacheGet{CacheKey: k.wireKey(key), HasRequestID: true}
	v, err := sendCacheRequest[*wire.CacheValue](k, ctx, key, request{message: m, id: &m.RequestID, retryMode: retryIdempotent})
	if err != nil || !v.HasValue {
		return nil, Absent, err
	}
	return v.Value, v.Version, nil
}

// Put puts a value, 12 MiB at most, under a key in place of the one that is there. It expires after ttl, at least 1 ms;
// with 0 it does not.
func (k *Cache) Put(ctx context.Context, key string, value []byte, ttl time.Duration) error {
	millis, err := k.ttlMillis(ttl)
	if err != nil {
		return err
	}
	m := &wire.CachePut{CacheKey: k.wireKey(key), Value: value, HasRequestID: true, TTLMillis: millis, HasTTL: ttl > 0}
	_, err = sendCacheRequest[*wire.CacheOK](k, ctx, key, request{message: m, id: &m.RequestID})
	return err
}

// PutIf is Put if the key still has the version that Get returned, which may be Absent. ok says whether it was put, and
// now is the version that the key has since, or has instead.
func (k *Cache) PutIf(ctx context.Context, key string, value []byte, ttl time.Duration, version Offset) (
	current Offset, ok bool, err error,
) {
	millis, err := k.ttlMillis(ttl)
	if err != nil {
		return Absent, false, err
	}
	m := &wire.CachePutIf{CacheKey: k.wireKey(key), Value: value, TTLMillis: millis, HasTTL: ttl > 0, Version: version}
	m.IfAbsent = version == Absent
	return k.writeIf(ctx, key, request{message: m, id: &m.RequestID})
}

// Delete deletes a key and returns the value that it had, nil when there was none or the client may not read it.
func (k *Cache) Delete(ctx context.Context, key string) (old []byte, err error) {
	// A broker that is asked again does not have the deleted value any more, so it is read before.
	for {
		value, version, err := k.Get(ctx, key)
		if errors.Is(err, ErrStorage) || errors.Is(err, ErrForbidden) { // nobody knows what is there, or may tell
			m := &wire.CacheDelete{CacheKey: k.wireKey(key), HasRequestID: true}
			_, err = sendCacheRequest[*wire.CacheValue](k, ctx, key, request{message: m, id: &m.RequestID, requiredFeatures: wire.FeatureCacheDelete})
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

// DeleteIf deletes a key if it still has the version that Get returned. Its results are those of PutIf.
func (k *Cache) DeleteIf(ctx context.Context, key string, version Offset) (current Offset, ok bool, err error) {
	m := &wire.CacheDeleteIf{CacheKey: k.wireKey(key), Version: version}
	return k.writeIf(ctx, key, request{message: m, id: &m.RequestID})
}

func (k *Cache) writeIf(ctx context.Context, key string, q request) (current Offset, ok bool, err error) {
	q.requiredFeatures = wire.FeatureCacheConditional
	v, err := sendCacheRequest[*wire.CacheConditionResult](k, ctx, key, q)
	if err != nil {
		return Absent, false, err
	}
	if current = Absent; v.HasVersion {
		current = v.Version
	}
	return current, v.Applied, nil
}

// Add adds to a counter, which begins with 0, and returns the sum. Counters and values do not meet under a key.
func (k *Cache) Add(ctx context.Context, key string, delta int64) (sum int64, err error) {
	m := &wire.CounterAdd{CacheKey: k.wireKey(key), Delta: delta}
	v, err := sendCacheRequest[*wire.CounterValue](k, ctx, key, request{
		message: m, id: &m.RequestID, requiredFeatures: wire.FeatureCounters,
	})
	if err != nil {
		return 0, err
	}
	return v.Value, nil
}

// Counter returns the sum of a counter; ok is false when nothing was ever added to it.
func (k *Cache) Counter(ctx context.Context, key string) (sum int64, ok bool, err error) {
	m := &wire.CounterGet{CacheKey: k.wireKey(key)}
	v, err := sendCacheRequest[*wire.CounterValue](k, ctx, key, request{
		message: m, id: &m.RequestID, requiredFeatures: wire.FeatureCounters, retryMode: retryIdempotent,
	})
	if err != nil {
		return 0, false, err
	}
	return v.Value, v.HasValue, nil
}

// Keys ranges over the keys that begin with a prefix, in no order; "" stands for all. The broker sends the values, too.
// A key may come twice when it is written meanwhile or the connection is lost. An error is the last.
func (k *Cache) Keys(ctx context.Context, prefix string) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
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

// ttlMillis returns the milliseconds of a time to live.
func (k *Cache) ttlMillis(ttl time.Duration) (uint64, error) {
	if ttl < 0 || ttl > 0 && ttl < time.Millisecond {
		return 0, invalidf("cache put", k.name, "to expire after %v; give at least 1ms, or 0 for never", ttl)
	}
	return uint64(ttl.Milliseconds()), nil
}

func (k *Cache) scope() wire.CacheScope {
	return wire.CacheScope{TenantID: k.client.config.tenant, Namespace: k.client.config.namespace, Cache: k.name}
}

func (k *Cache) wireKey(key string) wire.CacheKey {
	return wire.CacheKey{CacheScope: k.scope(), Key: key}
}

func (k *Cache) topic() (*topic, error) {
	if err := record.CheckName("cache", k.name); err != nil {
		return nil, invalidf("cache", k.name, "%v", err)
	}
	return k.client.getTopic(topicKey{k.client.config.namespace, k.name, true}), nil
}

// sendCacheRequest sends a request about a key to its owner.
func sendCacheRequest[T wire.Message](k *Cache, ctx context.Context, key string, q request) (response T, err error) {
	if q.topic, err = k.topic(); err != nil {
		return response, err
	}
	q.key, q.keyed = key, true
	return sendRequest[T](k.client, ctx, &q)
}
