package flx

import (
	"fmt"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/service"
	"felix/core"
	"felix/netio/wire"
	"felix/wal/record"
)

func cacheKey(key string) wire.CacheKey {
	return wire.CacheKey{CacheScope: wire.CacheScope{TenantID: "t1", Namespace: "default", Cache: "c"}, Key: key}
}

// createCache makes the durable cache c with two shards.
func (f *fixture) createCache() {
	f.t.Helper()
	f.createStream("c", 1, 0) // a stream with the same name is a different object
	_, _, err := f.catalog.CreateStream(f.t.Context(),
		model.StreamConfig{Tenant: "t1", Namespace: "default", Name: "c", Kind: model.KindCache, Shards: 2, Durable: true})
	if err != nil {
		f.t.Fatal(err)
	}
}

// messageJSON returns the JSON encoding of m.
func messageJSON(m wire.Message) string { return string(wire.AppendMessage(nil, m)[wire.HeaderBytes:]) }

// TestCacheRequests sends every kind of cache request, valid and invalid, on one stream that stays
// open.
func TestCacheRequests(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true, change: func(c *testConfig) { c.Limits.RequestsPerSecond = 1 }})
	f.createCache()
	k := f.connect().openAuthenticated()
	key, long := cacheKey("k"), strings.Repeat("v", 5000)
	scope := `"tenant_id":"t1","namespace":"default","cache":"c"`
	for i, step := range []struct{ ask, want string }{
		{`"cache_get",%s,"key":"k","request_id":1`, `{"type":"cache_value",%s,"key":"k","value":null,"request_id":1}`},
		{`"cache_put",%s,"key":"k","value":"YQ==","request_id":2,"ttl_ms":null`, `{"type":"cache_ok","request_id":2}`},
		{`"cache_put",%s,"key":"k","value":"YQ==","ttl_ms":60000`, `{"type":"ok"}`},
		{`"cache_get",%s,"key":"k","request_id":3`, `{"type":"cache_value",%s,"key":"k","value":"YQ==","request_id":3,"version":V1}`},
		{`"cache_put_if",%s,"key":"k","value":"Yg==","condition":"absent","request_id":4`, `{"type":"cache_condition_result","applied":false,"version":V1,"request_id":4}`},
		{`"cache_put_if",%s,"key":"k","value":"Yg==","condition":{"version":V1},"request_id":5`, `{"type":"cache_condition_result","applied":true,"version":V2,"request_id":5}`},
		{`"cache_delete_if",%s,"key":"k","version":V1,"request_id":6`, `{"type":"cache_condition_result","applied":false,"version":V2,"request_id":6}`},
		{`"cache_delete",%s,"key":"k","request_id":7`, `{"type":"cache_value",%s,"key":"k","value":"Yg==","request_id":7}`},
		{`"cache_delete",%s,"key":"k","request_id":8`, `{"type":"cache_value",%s,"key":"k","value":null,"request_id":8}`},
		{`"cache_delete_if",%s,"key":"k","version":V2,"request_id":9`, `{"type":"cache_condition_result","applied":false,"request_id":9}`},
		{`"counter_get",%s,"key":"k","request_id":10`, `{"type":"counter_value","request_id":10}`},
		{`"counter_add",%s,"key":"k","delta":-3,"request_id":11`, `{"type":"counter_value","value":-3,"request_id":11}`},
		{`"counter_add",%s,"key":"k","delta":-9223372036854775807,"request_id":12`, `error 4: adding -9223372036854775807`},
		{`"counter_get",%s,"key":"k","request_id":13`, `{"type":"counter_value","value":-3,"request_id":13}`},
		{`"cache_put",%s,"key":"t","value":"YQ==","request_id":14,"ttl_ms":0`, `error 4: ttl_ms is 0; it must be 1 to`},
		{`"cache_put",%s,"key":"t","value":"YQ==","request_id":14,"ttl_ms":1000000000000000`, `error 4: ttl_ms is 1000000000000000; it must be 1 to`},
		{`"cache_put",%s,"key":"t","value":"YQ==","request_id":14,"ttl_ms":-1`, `error 4: `},
		{`"cache_get",%s,"key":"t","request_id":15`, `{"type":"cache_value",%s,"key":"t","value":null,"request_id":15}`},
		{`"cache_get",%s,"key":"` + strings.Repeat("k", 40_000) + `","request_id":16`, `error 4: the key has 40000 bytes; the limit is 32768`},
		{`"cache_get",%s,"request_id":17`, `error 4: `},
		{`"cache_get","tenant_id":"t2","namespace":"default","cache":"c","key":"k","request_id":18`, `error 2: the request names tenant "t2"`},
		{`"cache_get","tenant_id":"t1","namespace":"default","cache":"d","key":"k","request_id":19`, `error 3: cache not found`},
	} {
		body := strings.ReplaceAll(`{"type":`+step.ask+`}`, "%s", scope)
		body = strings.ReplaceAll(strings.ReplaceAll(body, "V1", "1"), "V2", "2")
		want := strings.ReplaceAll(strings.ReplaceAll(strings.ReplaceAll(step.want, "%s", scope), "V1", "1"), "V2", "2")
		k.writeRaw(append(wire.AppendHeader(nil, wire.Header{Length: uint32(len(body))}), body...))
		response := k.readMessage()
		got := messageJSON(response)
		if e, ok := response.(*wire.Error); ok {
			got = fmt.Sprintf("error %d: %s", e.Code, e.Message)
		}
		if got != want && !(strings.HasPrefix(want, "error") && strings.HasPrefix(got, want)) {
			t.Errorf("step %d:\ngot  %.300s\nwant %.300s", i, got, want)
		}
	}

	// Large values are encoded by a goroutine. Test up to the largest value that fits a frame.
	k.s.Write(wire.AppendMessage(nil, &wire.CachePut{CacheKey: key, Value: make([]byte, 13<<20), RequestID: 1,
		HasRequestID: true})) // the broker does not read all of it
	if e, ok := k.readMessage().(*wire.Error); !ok || e.Code != wire.CodeInvalidRequest {
		t.Errorf("a value beyond the frame: %.200s", messageJSON(e))
	}
	k = f.connect().openAuthenticated() // an oversized frame ends its stream
	for _, size := range []int{maxOnLoopValueBytes, maxOnLoopValueBytes + 1, 300_000, 12_582_000} {
		value := []byte(strings.Repeat(long, size/len(long)+1)[:size])
		k.send(&wire.CachePut{CacheKey: key, Value: value, RequestID: 1, HasRequestID: true})
		if m, ok := k.readMessage().(*wire.CacheOK); !ok {
			t.Fatalf("put of %d bytes: %T", size, m)
		}
		k.send(&wire.CacheGet{CacheKey: key, RequestID: 2, HasRequestID: true})
		if m, ok := k.readMessage().(*wire.CacheValue); !ok || string(m.Value) != string(value) || m.RequestID != 2 {
			t.Errorf("get of %d bytes: %.200s", size, messageJSON(m))
		}
	}
	k.send(&wire.CacheDelete{CacheKey: key, RequestID: 3, HasRequestID: true})
	if m, ok := k.readMessage().(*wire.CacheValue); !ok || len(m.Value) != 12_582_000 {
		t.Errorf("delete of a large value: %.200s", messageJSON(m))
	}
	k.send(&wire.CounterAdd{CacheKey: key, Delta: math.MaxInt64, RequestID: 4})
	if m, ok := k.readMessage().(*wire.CounterValue); !ok || m.Value != math.MaxInt64-3 {
		t.Errorf("the sum is %+v", m)
	}
}

// With many requests in flight on one stream, each gets a response, and an error carries the ID of
// its request.
func TestCacheRequestsSharedStream(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createCache()
	k := f.connect().open()
	hello := authMessage()
	hello.ClientFeatures |= wire.FeatureMultiplexedRequests
	k.send(hello)
	k.readMessage()
	const requests = 2000
	sent := make(chan struct{})
	go func() {
		defer close(sent)
		var b []byte
		for id := range uint64(requests) {
			key := cacheKey(fmt.Sprint(id % 10))
			switch id % 4 {
			case 0:
				b = wire.AppendMessage(b, &wire.CounterAdd{CacheKey: key, Delta: 1, RequestID: id})
			case 1:
				b = wire.AppendMessage(b, &wire.CachePut{CacheKey: key, Value: make([]byte, id*5), RequestID: id, HasRequestID: true})
			case 2:
				b = wire.AppendMessage(b, &wire.CacheGet{CacheKey: key, RequestID: id, HasRequestID: true})
			case 3:
				b = wire.AppendMessage(b, &wire.CachePut{CacheKey: key, RequestID: id, HasRequestID: true, HasTTL: true})
			}
		}
		k.s.Write(b)
	}()
	responded := make([]bool, requests)
	for range requests {
		id := uint64(math.MaxUint64)
		switch m := k.readMessage().(type) {
		case *wire.CounterValue:
			id = m.RequestID
		case *wire.CacheOK:
			id = m.RequestID
		case *wire.CacheValue:
			id = m.RequestID
		case *wire.Error:
			if id = m.RequestID; !m.HasRequestID || id%4 != 3 {
				t.Fatalf("%+v", m)
			}
		}
		if id >= requests || responded[id] {
			t.Fatalf("a response to request %d", id)
		}
		responded[id] = true
	}
	<-sent
	sum := int64(0)
	for i := range 10 {
		k.send(&wire.CounterGet{CacheKey: cacheKey(fmt.Sprint(i)), RequestID: 1})
		sum += k.readMessage().(*wire.CounterValue).Value
	}
	if sum != requests/4 {
		t.Errorf("the counters have %d in all, want %d", sum, requests/4)
	}
}

// TestIdempotentWriteSequences resends writes with their original sequence numbers and with invalid
// ones.
func TestIdempotentWriteSequences(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createCache()
	f.createDurable("s", 1)
	k := f.connect().openWithFeatures(wire.FeatureIdempotentWrites)
	number := func(producer, sequence uint64) wire.IdempotencyKey {
		return wire.IdempotencyKey{HasSequence: true, ProducerID: producer, Sequence: sequence}
	}
	add := func(producer, sequence uint64) wire.Message {
		return &wire.CounterAdd{CacheKey: cacheKey("k"), Delta: 2, RequestID: 1, IdempotencyKey: number(producer, sequence)}
	}
	commit := func(event string) wire.Message {
		return &wire.Commit{Scope: scopeOf("s"), Event: []byte(event), RequestID: 1, IdempotencyKey: number(7, 0)}
	}
	for i, step := range []struct {
		ask  wire.Message
		want string
	}{
		{add(7, 0), `{"type":"counter_value","value":2,"request_id":1}`},
		{add(7, 0), `{"type":"counter_value","value":2,"request_id":1}`},
		{add(7, 1), `{"type":"counter_value","value":4,"request_id":1}`},
		{add(7, 0), `{"type":"publish_refused","request_id":1,"reason":"sequence_expired"`},
		{add(7, 3), `{"type":"publish_refused","request_id":1,"reason":{"sequence_gap":{"expected":2}}`},
		{add(8, 1), `{"type":"publish_refused","request_id":1,"reason":"unknown_producer"`},
		{&wire.CachePut{CacheKey: cacheKey("k"), RequestID: 1, HasRequestID: true, IdempotencyKey: number(7, 1)},
			`{"type":"publish_refused","request_id":1,"reason":"sequence_reused"`},
		{&wire.CounterGet{CacheKey: cacheKey("k"), RequestID: 1}, `{"type":"counter_value","value":4,"request_id":1}`},
		{commit("a"), `{"type":"commit_ok","request_id":1,"offset":0}`},
		{commit("a"), `{"type":"commit_ok","request_id":1,"offset":0}`},
		{commit("b"), `{"type":"publish_refused","request_id":1,"reason":"sequence_reused"`},
		{&wire.PublishIf{Scope: scopeOf("s"), Count: 1, Records: record.Append(nil, nil), RequestID: 1, IdempotencyKey: number(8, 0)},
			`{"type":"publish_refused","request_id":1,"reason":{"offset_mismatch":{"tail":1}}`},
	} {
		k.send(step.ask)
		if got := messageJSON(k.readMessage()); !strings.HasPrefix(got, step.want) {
			t.Errorf("step %d:\ngot  %s\nwant %s", i, got, step.want)
		}
	}
}

// A fetch of a large value that ends before its shard has responded must still release the request.
// The key is long, so the request holds a chunk of the ingress budget. The fetch is tried on both
// shards, because the shard's response can reach the connection's loop before or after the timeout.
func TestAbandonedCacheFetchReleasesItsChunk(t *testing.T) {
	for _, cause := range []string{"timeout", "disconnect"} {
		for shardIndex := range uint32(2) {
			t.Run(fmt.Sprintf("%s/shard=%d", cause, shardIndex), func(t *testing.T) {
				f := startServer(t, fixtureOptions{log: true})
				f.createCache()
				cache := f.catalog.Caches.Resolve([]byte("t1"), []byte("default"), []byte("c"))
				key := strings.Repeat("k", maxUnchargedKeyBytes+1)
				for cache.ShardFor([]byte(key), true).Index() != shardIndex {
					key += "k"
				}
				p := f.connect()
				k := p.openAuthenticated()
				k.send(&wire.CachePut{CacheKey: cacheKey(key), Value: make([]byte, 2*maxOnLoopValueBytes)})
				if m, ok := k.readMessage().(*wire.OK); !ok {
					t.Fatalf("put: %+v", m)
				}

				// Hold the fetch at its memory reservation, and stall the loops before it resubmits.
				pages := f.service.Budgets().Responses
				release := exhaust(pages)
				k.send(&wire.CacheGet{CacheKey: cacheKey(key), RequestID: 1, HasRequestID: true})
				waitFor(t, "the fetch to wait for memory", func() bool { return pages.WaiterCount() == 1 })
				resume := f.stallLoops()
				limits := *f.service.Limits()
				if cause == "timeout" {
					f.service.SetLimits(service.Limits{AckWait: time.Millisecond})
				}
				release()
				if cause == "disconnect" {
					waitFor(t, "the fetch to get its memory", func() bool { return pages.WaiterCount() == 0 })
					p.close()
				}
				waitFor(t, "the fetch to give up", func() bool { return pages.WaiterCount() == 0 && pages.Held() == 0 })
				if f.stats().IngressBytes == 0 {
					t.Error("the chunk was released while the request was still in flight")
				}

				f.service.SetLimits(limits) // the dispatcher must not time out as well
				resume()
				if cause == "timeout" {
					if e, ok := k.readMessage().(*wire.Error); !ok || e.Code != wire.CodeUnacknowledged {
						t.Errorf("response %+v, want unacknowledged", e)
					}
				}
				waitFor(t, "the chunk to be released", func() bool { return f.stats().IngressBytes == 0 })
			})
		}
	}
}

// stallLoops blocks every event loop until the returned function is called or the test ends.
func (f *fixture) stallLoops() (resume func()) {
	stalled, gate := make(chan struct{}), make(chan struct{})
	resume = sync.OnceFunc(func() { close(gate) })
	f.t.Cleanup(resume)
	for _, l := range f.group.Loops() {
		err := l.PostOffCore(core.Func(func(*core.Loop) {
			stalled <- struct{}{}
			<-gate
		}))
		if err != nil {
			f.t.Fatal(err)
		}
		<-stalled
	}
	return resume
}

// TestBinaryCacheRequests checks that a response has the encoding of its request, except for errors.
func TestBinaryCacheRequests(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createCache()
	p := f.connect()
	k := p.openWithFeatures(wire.FeatureBinaryCacheRequests | wire.FeatureMultiplexedRequests)
	encode := func(m wire.Message) []byte {
		frame, _ := wire.AppendCacheFrame(nil, m)
		return frame
	}
	roundTrip := func(m wire.Message) wire.Message {
		t.Helper()
		k.writeRaw(encode(m))
		h, body, err := readFrame(k.s)
		if err != nil || h.Flags != wire.FlagCache {
			t.Fatalf("response %.100q with flags %s, %v", body, h.Flags, err)
		}
		response, _, err := wire.ParseCacheResponse(body)
		if err != nil {
			t.Fatal(err)
		}
		return response
	}
	get := &wire.CacheGet{CacheKey: cacheKey("k"), RequestID: 2, HasRequestID: true}
	for _, size := range []int{0, 100, 300_000} {
		value := strings.Repeat("v", size)
		roundTrip(&wire.CachePut{CacheKey: get.CacheKey, Value: []byte(value), RequestID: 1, HasRequestID: true})
		// This put reuses the chunk, so the stored value must be a copy.
		roundTrip(&wire.CachePut{CacheKey: cacheKey("x"), Value: make([]byte, size), RequestID: 1, HasRequestID: true})
		if v := roundTrip(get).(*wire.CacheValue); !v.HasValue || string(v.Value) != value || v.RequestID != 2 {
			t.Errorf("value of %d bytes: got %.200s", size, messageJSON(v))
		}
	}
	k.send(get)
	if m, ok := k.readMessage().(*wire.CacheValue); !ok {
		t.Errorf("response to a JSON request: %v", m)
	}

	foreign, malformed := *get, encode(get)
	foreign.TenantID = "t2"
	malformed[len(malformed)-1] = 0x80
	for code, frame := range map[wire.Code][]byte{wire.CodeForbidden: encode(&foreign), wire.CodeInvalidRequest: malformed} {
		k.writeRaw(frame)
		if e, ok := k.readMessage().(*wire.Error); !ok || e.Code != code || e.RequestID != 2 {
			t.Errorf("got %+v, want code %v for request 2", e, code)
		}
	}
	k = p.openAuthenticated()
	k.writeRaw(encode(get))
	if e, ok := k.readMessage().(*wire.Error); !ok || e.Code != wire.CodeInvalidRequest {
		t.Errorf("cache frame without the feature: %+v", e)
	}
}
