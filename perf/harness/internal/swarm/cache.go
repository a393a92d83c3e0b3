package swarm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/client"
)

// This file has the applications that store no records: a cache and a service.

const (
	cacheName = "cache"
	// maxCacheBytes limits the values that the cache's application writes in one trial.
	maxCacheBytes = 16 << 20
)

// A cacheUser owns some keys of the cache, so it always knows their values.
type cacheUser struct {
	*app
	cache  *client.Cache
	sizes  sizeMix
	prefix string

	values       map[string][]byte // the current value of each key; nil if it is absent
	counters     map[string]int64
	writtenBytes int
	// generation is a part of each key. It changes after a write with an unknown outcome, which abandons the keys.
	generation int
}

// useCache runs several users of one cache.
func useCache(a *app) {
	request := api.CacheRequest{Cache: cacheName, Shards: new(pick[uint32](a.random, 1, 4)), Durable: new(true)}
	a.createResource("caches", cacheName, request)
	c := a.connect()
	var users sync.WaitGroup
	count := a.between(1, 4)
	for i := range count {
		u := &cacheUser{
			app: a, cache: c.Cache(cacheName), sizes: a.newSizeMix(cacheName), prefix: fmt.Sprint("user-", i, "/"),
			values: make(map[string][]byte), counters: make(map[string]int64),
		}
		users.Go(func() { u.run(maxCacheBytes / count) })
	}
	users.Wait()
}

// run uses the cache until the activity ends, and then compares a watch with the final values.
func (u *cacheUser) run(maxBytes int) {
	ctx, stop := context.WithCancel(u.ctx)
	var watcher sync.WaitGroup
	defer watcher.Wait()
	defer stop()
	var watched sync.Map // from keys to their digests
	if u.has("cache-watch") {
		watcher.Go(func() { u.watch(ctx, &watched) })
	}
	u.repeat(10*time.Millisecond, func() {
		if err := u.step(maxBytes); !u.check(u.ctx, "use the cache", err) {
			u.generation++
			clear(u.values)
			clear(u.counters)
		}
	})
	if !u.has("cache-watch") {
		return
	}
	for key, value := range u.values {
		u.await(func() error {
			if seen, exists := watched.Load(key); exists != (value != nil) || exists && seen != digestOf(value) {
				return fmt.Errorf("the watch has %+v for %.20s, which has the value %+v", seen, key, digestOf(value))
			}
			return nil
		})
	}
}

// anyKey returns one of the user's 20 current keys. Long keys make the broker fill and release its blocks of keys.
func (u *cacheUser) anyKey() string {
	i := u.IntN(20)
	key := fmt.Sprint(u.prefix, u.generation, "/", i)
	if u.has("long-cache-keys") {
		key += strings.Repeat("k", 90*i*i) // The longest key is just below the limit of 32 KiB.
	}
	return key
}

// step performs one random operation, and checks its result.
func (u *cacheUser) step(maxBytes int) error {
	key := u.anyKey()
	maxValueBytes := (u.frameBytes - 6*len(key)) / 2 // JSON needs up to six bytes for each byte of the key
	value := newPayload(u.random, min(u.sizes.draw(u.random), maxValueBytes, max(maxBytes-u.writtenBytes, 100)))
	switch u.IntN(6) {
	case 0, 1:
		u.values[key] = value
		u.writtenBytes += len(value)
		return u.cache.Put(u.ctx, key, value, pick(u.random, 0, time.Hour))
	case 2:
		if u.cacheUsesHTTP() {
			return u.swapOverHTTP(key, value)
		}
		return u.swap(key, value)
	case 3:
		old, err := u.cache.Delete(u.ctx, key)
		u.expectValue(key, old, err)
		u.values[key] = nil
		return err
	case 4:
		delta := int64(u.between(-100, 100))
		u.counters[key] += delta
		sum, err := u.add(key, delta)
		if err == nil && sum != u.counters[key] {
			u.failf("the counter %.20s is %d instead of %d", key, sum, u.counters[key])
		}
		return err
	}
	return u.cache.Put(u.ctx, u.prefix+"expiring", value[:min(len(value), 100)], time.Millisecond+u.upTo(time.Second))
}

// swap reads a key, and replaces its value with a conditional write, which succeeds only for the right version.
func (u *cacheUser) swap(key string, value []byte) error {
	old, version, err := u.cache.Get(u.ctx, key)
	u.expectValue(key, old, err)
	if err != nil {
		return err
	}
	isRight := u.chance(0.8)
	if !isRight {
		version--
	}
	_, ok, err := u.cache.PutIf(u.ctx, key, value, 0, version)
	if err == nil && ok != isRight {
		u.failf("PutIf of %.20s with version %d has returned %v", key, version, ok)
	}
	if ok {
		u.values[key] = value
		u.writtenBytes += len(value)
	}
	return err
}

// expectValue checks the value that an operation has returned, unless it has failed.
func (u *cacheUser) expectValue(key string, got []byte, err error) {
	if want := u.values[key]; err == nil && (!bytes.Equal(got, want) || (got == nil) != (want == nil)) {
		u.failf("%.20s has the value %+v instead of %+v", key, digestOf(got), digestOf(want))
	}
}

// watch keeps a copy of the user's keys in watched, and checks that the versions of each key rise.
func (u *cacheUser) watch(ctx context.Context, watched *sync.Map) {
	u.runSessions(ctx, func() bool { return false }, func(ctx context.Context) {
		watched.Clear()
		newest := make(map[string]client.Offset)
		for change, err := range u.cache.Watch(ctx, client.WatchOptions{Prefix: u.prefix, Retained: true}) {
			if _, isGap := errors.AsType[*client.GapError](err); isGap || !u.check(ctx, "watch the cache", err) {
				return // The next session starts with all values.
			}
			if change.Synced {
				continue
			}
			if previous, ok := newest[change.Key]; ok && change.Offset <= previous {
				u.failf("the watch has version %d of %.20s after version %d", change.Offset, change.Key, previous)
			}
			newest[change.Key] = change.Offset
			if change.Value == nil {
				watched.Delete(change.Key)
			} else {
				watched.Store(change.Key, digestOf(change.Value))
			}
			u.lag()
		}
	})
}

// requestAndServe sends requests of mixed sizes to services that return them.
func requestAndServe(a *app) {
	const name, maxCallBytes = "service", 1 << 20
	create := api.StreamRequest{Stream: name, Durable: new(false)}
	a.createResource("streams", name, create)
	caller, server := a.connect(), a.connect()
	ctx, stop := context.WithCancel(a.ctx)
	var services, callers sync.WaitGroup
	defer services.Wait()
	defer stop()
	echo := func(_ context.Context, request client.Envelope) (client.Envelope, error) {
		return request, nil
	}
	for range a.between(1, 2) {
		services.Go(func() {
			a.runSessions(ctx, func() bool { return false }, func(ctx context.Context) {
				a.check(ctx, "serve", server.Serve(ctx, name, echo, client.Concurrency(pick(a.random, 1, 64))))
			})
		})
	}
	sizes := a.newSizeMix(name)
	call := func() error {
		request := newPayload(a.random, min(sizes.draw(a.random), maxCallBytes, a.frameBytes/2))
		reply, err := caller.Request(a.ctx, name, client.Envelope{Data: request})
		if err == nil && !bytes.Equal(reply.Data, request) {
			a.failf("the reply to %+v is %+v", digestOf(request), digestOf(reply.Data))
		}
		a.check(a.ctx, "request", err, client.ErrNoServer)
		return err
	}
	for range a.between(1, 4) {
		callers.Go(func() { a.repeat(40*time.Millisecond, func() { _ = call() }) })
	}
	callers.Wait()
	a.await(call)
}
