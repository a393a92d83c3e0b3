package client

import (
	"context"
	"errors"
	"sync"
	"testing"

	"felix/netio/wire"
)

// serveRequests makes a fake broker respond on request streams. count returns the number of
// requests of a message type. After lose(type), the next request of that type drops the connection
// instead of getting a response.
func serveRequests(b *fakeBroker) (count func(kind string) int, lose func(kind string)) {
	b.stream("orders", 1)
	var mu sync.Mutex
	counts := make(map[string]int)
	losing := ""
	b.set(func() {
		// The fake broker reads only JSON requests, and it has no heartbeats.
		b.features |= clientFeatures&^(wire.FeatureBinaryCacheRequests|wire.FeatureHeartbeat) | wire.FeatureGroupClaimControl
		b.onRequest = func(m wire.Message) wire.Message {
			mu.Lock()
			counts[m.MessageType()]++
			lost := losing == m.MessageType()
			if lost {
				losing = ""
			}
			mu.Unlock()
			if lost {
				b.dropConnections()
			}
			switch m := m.(type) {
			case *wire.CacheShards:
				return &wire.CacheShardsView{Shards: 1, RequestID: m.RequestID}
			case *wire.CacheGet:
				if m.Key == "secret" {
					return &wire.Error{
						Message: "no", Code: wire.CodeForbidden, Retry: RetryFatal, HasCode: true,
						RequestID: m.RequestID, HasRequestID: true,
					}
				}
				return &wire.CacheValue{
					CacheKey: m.CacheKey, Value: []byte(m.Key), HasValue: true, RequestID: m.RequestID, HasRequestID: true,
				}
			case *wire.CachePut:
				return &wire.CacheOK{RequestID: m.RequestID}
			case *wire.CacheDelete:
				return &wire.CacheValue{CacheKey: m.CacheKey, RequestID: m.RequestID, HasRequestID: true}
			case *wire.CachePutIf:
				return &wire.CacheConditionResult{RequestID: m.RequestID}
			case *wire.CacheDeleteIf:
				return &wire.CacheConditionResult{RequestID: m.RequestID}
			case *wire.CounterAdd:
				return &wire.CounterValue{RequestID: m.RequestID}
			case *wire.Commit:
				return &wire.CommitOK{RequestID: m.RequestID}
			case *wire.PublishIf:
				return &wire.PublishOK{RequestID: m.RequestID, HasOffset: true}
			case *wire.GroupSettle:
				// The first attempt has removed it.
				if m.MustExist && count(wire.TypeGroupDiscard) == 2 {
					return &wire.Error{
						Message: "no dead letter", Code: wire.CodeInvalidRequest, Retry: RetryFatal, HasCode: true,
						RequestID: m.RequestID, HasRequestID: true,
					}
				}
				return &wire.CacheOK{RequestID: m.RequestID}
			}
			return nil
		}
	})
	count = func(kind string) int {
		mu.Lock()
		defer mu.Unlock()
		return counts[kind]
	}
	return count, func(kind string) {
		mu.Lock()
		defer mu.Unlock()
		losing = kind
	}
}

// A request whose response is lost is resent only if it is idempotent.
func TestLostResponses(t *testing.T) { forEachTransportInBubble(t, testLostResponses) }

func testLostResponses(t *testing.T, b *fakeBroker) {
	count, lose := serveRequests(b)
	c, ctx := b.dial(WithTuning(Tuning{Backoff: 1e6})), within(t)
	k := c.Cache("values")
	g, err := c.Group("orders", "workers")
	check(t, err)
	for _, test := range []struct {
		kind string
		sent int
		do   func() error
	}{
		{wire.TypeCacheGet, 2, func() error { _, _, err := k.Get(ctx, "k"); return err }},
		{wire.TypeCachePut, 2, func() error { return k.Put(ctx, "k", nil, 0) }},
		{wire.TypeCachePutIf, 2, func() error { _, _, err := k.PutIf(ctx, "k", nil, 0, 1); return err }},
		{wire.TypeCacheDeleteIf, 2, func() error { _, _, err := k.DeleteIf(ctx, "k", 1); return err }},
		{wire.TypeCounterAdd, 2, func() error { _, err := k.Add(ctx, "k", 1, 0); return err }},
		{wire.TypeCommit, 2, func() error { _, err := c.PublishEvent(ctx, "orders", Event{Entity: "k"}); return err }},
		{wire.TypePublishIf, 2, func() error { _, _, err := c.PublishIf(ctx, "orders", 0, Records(nil)); return err }},
		{wire.TypeGroupDiscard, 2, func() error { return g.Discard(ctx, DeadLetter{}) }},
		{wire.TypeGroupRedrive, 1, func() error { return g.Redrive(ctx, DeadLetter{}) }},
	} {
		lose(test.kind)
		err := test.do()
		if unknown := test.sent == 1; errors.Is(err, ErrOutcomeUnknown) != unknown || !unknown && err != nil {
			t.Errorf("%s: %v", test.kind, err)
		}
		if got := count(test.kind); got != test.sent {
			t.Errorf("%s was sent %d times, want %d", test.kind, got, test.sent)
		}
		if err := test.do(); err != nil {
			t.Errorf("%s on a new connection: %v", test.kind, err)
		}
	}
}

// Concurrent requests share one stream, and each response or error reaches its own caller.
func TestSharedStream(t *testing.T) { forEachTransport(t, testSharedStream) }

func testSharedStream(t *testing.T, b *fakeBroker) {
	serveRequests(b)
	c, ctx := b.dial(), within(t)
	k := c.Cache("values")
	_, _, err := k.Get(ctx, "first")
	check(t, err)
	streams := c.Stats()[0].Connections
	var wg sync.WaitGroup
	for i := range 50 {
		wg.Go(func() {
			for range 20 {
				if i == 7 {
					if _, _, err := k.Get(ctx, "secret"); !errors.Is(err, ErrForbidden) {
						t.Errorf("%v", err)
					}
					continue
				}
				key := string(rune('a' + i))
				if value, _, err := k.Get(ctx, key); string(value) != key || err != nil {
					t.Errorf("%q, %v under %q", value, err, key)
				}
			}
		})
	}
	wg.Wait()
	if now := c.Stats()[0].Connections; now != streams {
		t.Errorf("%d connections, there were %d", now, streams)
	}
	ended, cancel := context.WithCancel(ctx)
	cancel()
	if _, err := k.Add(ended, "k", 1, 0); !errors.Is(err, context.Canceled) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("an add after the end of its context: %v", err)
	}
}
