package flx

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// createPeopleCache creates the durable cache people in tenant t1.
func (f *fixture) createPeopleCache(shards uint32) {
	f.t.Helper()
	f.createStream("people", 1, 0) // also creates the tenant and the namespace
	_, _, err := f.catalog.CreateStream(f.t.Context(), model.StreamConfig{Tenant: "t1", Namespace: "default",
		Name: people.Cache, Kind: model.KindCache, Shards: shards, Durable: true})
	if err != nil {
		f.t.Fatal(err)
	}
}

var people = wire.CacheScope{TenantID: "t1", Namespace: "default", Cache: "people"}

// put writes a value, or deletes the key if value is nil, and waits for the response.
func (k *testStream) put(key string, value []byte, ttlMillis uint64) {
	k.t.Helper()
	id := wire.CacheKey{CacheScope: people, Key: key}
	if value == nil {
		k.send(&wire.CacheDelete{CacheKey: id, RequestID: 1, HasRequestID: true})
		if m, ok := k.readMessage().(*wire.CacheValue); !ok {
			k.t.Fatalf("response to a delete: %+v", m)
		}
		return
	}
	k.send(&wire.CachePut{CacheKey: id, Value: value, RequestID: 1, HasRequestID: true, TTLMillis: ttlMillis, HasTTL: ttlMillis > 0})
	if m, ok := k.readMessage().(*wire.CacheOK); !ok {
		k.t.Fatalf("response to a put: %+v", m)
	}
}

// A watcher reads the events of a watch.
type watcher struct {
	*events
	started *wire.CacheWatchStarted
}

// watch starts a watch on a stream of its own.
func (p *peer) watch(m *wire.CacheWatch) watcher { return p.watchWith(0, m) }

// watchWith is watch for a client that offers more features.
func (p *peer) watchWith(more wire.Features, m *wire.CacheWatch) watcher {
	p.f.t.Helper()
	m.CacheScope = people
	k := p.openWithFeatures(more)
	k.send(m)
	response := k.readMessage()
	started, ok := response.(*wire.CacheWatchStarted)
	if !ok {
		p.f.t.Fatalf("response to a watch: %+v", response)
	}
	e := p.acceptEvents()
	if e.id != started.SubscriptionID {
		p.f.t.Fatalf("the event stream is that of %d, want %d", e.id, started.SubscriptionID)
	}
	return watcher{e, started}
}

func (w watcher) next() wire.Message {
	w.t.Helper()
	h, body, err := readFrame(w.s)
	if err != nil {
		w.t.Fatalf("reading a watch: %v", err)
	}
	if h.Flags != 0 {
		e := new(wire.CacheEvent)
		if err := e.ParseFrame(h.Flags, body); err != nil {
			w.t.Fatal(err)
		}
		return e
	}
	m, err := wire.ParseMessage(body)
	if err != nil {
		w.t.Fatal(err)
	}
	return m
}

// want reads and checks events, written as key=value, or as key for a deletion.
func (w watcher) want(events string) (last *wire.CacheEvent) {
	w.t.Helper()
	for want := range strings.FieldsSeq(events) {
		m := w.next()
		e, ok := m.(*wire.CacheEvent)
		if !ok {
			w.t.Fatalf("%+v, want the event %s", m, want)
		}
		got := e.Key
		if e.HasValue {
			got += "=" + string(e.Value)
		}
		if got != want || last != nil && e.Offset <= last.Offset {
			w.t.Fatalf("event %s at %d, want %s", got, e.Offset, want)
		}
		last = e
	}
	return last
}

// Each watch receives exactly the changes of its keys, in order. An empty value is distinct from a
// deletion.
func TestWatches(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createPeopleCache(1)
	p, k := f.connect(), f.connect().openAuthenticated()
	k.put("a/1", []byte("old"), 0)
	one := p.watch(&wire.CacheWatch{Key: "a/1", HasKey: true})
	some := p.watch(&wire.CacheWatch{Prefix: "a/", HasPrefix: true})
	all := p.watch(&wire.CacheWatch{HasPrefix: true})
	binary := p.watchWith(wire.FeatureBinaryCacheEvents, &wire.CacheWatch{HasPrefix: true, Retained: true})
	binary.want("a/1=old")
	if one.started.Resnapshot || one.started.HasRetainedCount {
		t.Errorf("%+v", one.started)
	}
	k.put("a", []byte("0"), 0)
	k.put("a/1", []byte{}, 0)
	k.put("a/12", []byte("12"), 60_000)
	k.put("a/1", nil, 0)
	k.put("b", []byte("b"), 0)
	k.put("a/1", []byte("1"), 0)
	one.want("a/1= a/1 a/1=1")
	if e := some.want("a/1= a/12=12"); e.ExpiresAtMillis == 0 {
		t.Error("a value that expires has no time for it")
	}
	some.want("a/1 a/1=1")
	if e := all.want("a=0 a/1= a/12=12 a/1 b=b a/1=1"); e.ExpiresAtMillis != 0 {
		t.Errorf("a value that does not expire does so at %d", e.ExpiresAtMillis)
	}

	if e := binary.want("a=0 a/1= a/12=12"); e.ExpiresAtMillis == 0 {
		t.Error("in binary, a value that expires has no time for it")
	}
	binary.want("a/1 b=b a/1=1")

	// Replay from after the second change, and then continue live.
	again := p.watch(&wire.CacheWatch{HasPrefix: true, FromOffset: all.started.ResumeOffset + 2, HasFromOffset: true})
	k.put("c", []byte("c"), 0)
	again.want("a/12=12 a/1 b=b a/1=1 c=c")
	all.want("c=c")

	// A retained watch first receives the current values in any order, and then the later changes.
	for _, tt := range []struct {
		watch wire.CacheWatch
		want  string
	}{
		{wire.CacheWatch{HasPrefix: true}, "a/12=12 a/1=1 a=0 b=b c=c"},
		{wire.CacheWatch{Prefix: "a/", HasPrefix: true}, "a/12=12 a/1=1"},
		{wire.CacheWatch{Prefix: "nobody", HasPrefix: true}, ""},
		{wire.CacheWatch{Key: "a/12", HasKey: true}, "a/12=12"},
		{wire.CacheWatch{Key: "nobody", HasKey: true}, ""},
	} {
		tt.watch.Retained = true
		w := p.watch(&tt.watch)
		if !w.started.HasRetainedCount || w.started.Resnapshot {
			t.Errorf("%+v", w.started)
		}
		var got []string
		for range w.started.RetainedCount {
			e := w.next().(*wire.CacheEvent)
			got = append(got, e.Key+"="+string(e.Value))
		}
		slices.Sort(got)
		if text := strings.Join(got, " "); text != tt.want {
			t.Errorf("live values %q, want %q", text, tt.want)
		}
		if tt.watch.HasPrefix && tt.watch.Prefix == "" {
			k.put("d", []byte("d"), 0)
			w.want("d=d")
		}
	}

	// Deleting the cache ends a watch after its queued events.
	if err := f.catalog.Caches.Delete(t.Context(), "t1", "default", "people"); err != nil {
		t.Fatal(err)
	}
	all.want("d=d")
	if e, ok := all.next().(*wire.Error); !ok || e.Code != wire.CodeNotFound || !strings.Contains(e.Message, "t1/default/people") {
		t.Errorf("the end of a deleted cache is %+v", e)
	}
}

// A watcher that does not read receives a resume offset, and misses no change if it resumes there.
func TestWatchLagged(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testWatchLagged)
}

func testWatchLagged(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createPeopleCache(1)
	p, k := f.connect(), f.connect().openAuthenticated()
	const before, after = 5, 180
	value := make([]byte, 256<<10) // enough to overflow the queue and the receive windows
	for i := range before {
		k.put(fmt.Sprint("before", i), value, 0)
	}
	w := p.watch(&wire.CacheWatch{HasPrefix: true, Retained: true})
	for i := range after {
		k.put(fmt.Sprint("after", i), value, 0)
	}
	for i := range w.started.RetainedCount {
		if e, ok := w.next().(*wire.CacheEvent); !ok || !strings.HasPrefix(e.Key, "before") {
			t.Fatalf("live value %d is %+v", i, e)
		}
	}
	seen := 0
	next := func(m wire.Message) record.Offset {
		e := m.(*wire.CacheEvent)
		if want := fmt.Sprint("after", seen); e.Key != want {
			t.Fatalf("key %s, want %s", e.Key, want)
		}
		seen++
		return e.Offset
	}
	var lagged *wire.CacheWatchLagged
	for last := w.started.ResumeOffset; lagged == nil; {
		m := w.next()
		if lagged, _ = m.(*wire.CacheWatchLagged); lagged == nil {
			last = next(m)
		} else if lagged.ResumeFrom <= last {
			t.Fatalf("go on from %d, where %d was the last", lagged.ResumeFrom, last)
		}
	}
	if seen == 0 || seen == after {
		t.Fatalf("%d of %d changes came before the watch lagged", seen, after)
	}
	w = p.watch(&wire.CacheWatch{HasPrefix: true, FromOffset: lagged.ResumeFrom, HasFromOffset: true})
	for seen < after {
		next(w.next())
	}
	waitFor(t, "the watch that lagged to go", func() bool { return f.stats().Subscriptions == 1 })
}

// A watch that starts during writes receives every change after its start position exactly once.
func TestWatchJoinsWithoutGap(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createPeopleCache(1)
	k := f.connect().openAuthenticated()
	const keys, rounds = 20, 30
	turn := make(chan struct{})
	go func() {
		defer close(turn)
		for round := range rounds {
			if round%2 == 0 {
				turn <- struct{}{}
			}
			for i := range keys {
				k.put(fmt.Sprint("k", i), fmt.Append(nil, round), 0)
			}
		}
	}()
	var watchers []watcher
	for range turn {
		fromFirst := len(watchers)%2 == 1
		// separate connections, because reading starts only at the end
		watchers = append(watchers, f.connect().watch(
			&wire.CacheWatch{HasPrefix: true, Retained: !fromFirst, HasFromOffset: fromFirst}))
	}
	for i, w := range watchers {
		read := func() (*wire.CacheEvent, int) {
			e := w.next().(*wire.CacheEvent)
			round, err := strconv.Atoi(string(e.Value))
			if err != nil {
				t.Fatal(err)
			}
			return e, round
		}
		finished, live, next := 0, map[string]bool{}, map[string]int{}
		for range w.started.RetainedCount {
			e, round := read()
			if live[e.Key] {
				t.Fatalf("watch %d: the live value of %s comes twice", i, e.Key)
			}
			live[e.Key] = true
			if e.Offset < w.started.ResumeOffset {
				next[e.Key] = round + 1
				if round == rounds-1 {
					finished++
				}
			}
		}
		for last := w.started.ResumeOffset; finished < keys; {
			e, round := read()
			want, had := next[e.Key]
			// A value that was written after the resume offset does not predict the first change.
			if e.Offset < last || round != want && (had || !live[e.Key]) {
				t.Fatalf("watch %d: %s has round %d at %d; %d was to come, at %d at the earliest", i, e.Key, round,
					e.Offset, want, last)
			}
			next[e.Key], last = round+1, e.Offset+1
			if round == rounds-1 {
				finished++
			}
		}
	}
}

// An invalid watch gets an error that names the problem, and leaks no subscription.
func TestInvalidWatchesAreRejected(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true, change: func(c *testConfig) { c.Limits.Subscriptions = 2 }})
	f.createPeopleCache(4)
	p := f.connect()
	k := p.openAuthenticated()
	for want, m := range map[string]*wire.CacheWatch{
		"exactly one of key and prefix": {CacheScope: people},
		"use the prefix":                {CacheScope: people, HasKey: true, HasPrefix: true},
		"people has 4 shards":           {CacheScope: people, HasPrefix: true},
		"shard 4 is out of range":       {CacheScope: people, HasPrefix: true, Shard: 4, HasShard: true},
		"cannot combine retained":       {CacheScope: people, HasKey: true, Retained: true, HasFromOffset: true},
		"65537 bytes":                   {CacheScope: people, Key: strings.Repeat("k", 65537), HasKey: true},
		"cache not found":               {CacheScope: wire.CacheScope{TenantID: "t1", Namespace: "default", Cache: "none"}, HasKey: true},
	} {
		k.send(m)
		e, ok := k.readMessage().(*wire.Error)
		if !ok || e.Code != wire.CodeInvalidRequest && e.Code != wire.CodeNotFound || !strings.Contains(e.Message, want) {
			t.Errorf("want %q, got %+v", want, e)
		}
	}
	k.send(&wire.CacheWatch{CacheScope: people, HasKey: true, FromOffset: 1, HasFromOffset: true})
	if e, ok := k.readMessage().(*wire.SubscribeCursorError); !ok || *e != (wire.SubscribeCursorError{Reason: record.CursorInFuture, RequestedOffset: 1}) {
		t.Errorf("a watch from the future: %+v", e)
	}
	if n := f.stats().Subscriptions; n != 0 {
		t.Errorf("%d subscriptions are left", n)
	}
	p.watch(&wire.CacheWatch{HasKey: true})
	p.watch(&wire.CacheWatch{HasKey: true})
	k.send(&wire.CacheWatch{CacheScope: people, HasKey: true})
	if e, ok := k.readMessage().(*wire.Error); !ok || e.Code != wire.CodeLimitExceeded || !strings.Contains(e.Message, "at most 2") {
		t.Errorf("a watch too many: %+v", e)
	}
}
