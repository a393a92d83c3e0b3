package flx

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

// requestsByType returns one request of each type that names an object, addressed to the given
// tenant.
func requestsByType(tenant string) map[string]wire.Message {
	scope := wire.Scope{TenantID: tenant, Namespace: "default", Stream: "orders"}
	key := wire.CacheKey{CacheScope: wire.CacheScope{TenantID: tenant, Namespace: "default", Cache: "orders"}, Key: "k"}
	group := wire.GroupScope{Scope: scope, Group: "g"}
	record := record.Append(nil, []byte("x"))
	all := map[string]wire.Message{}
	for _, m := range []wire.Message{
		&wire.PublishMessage{Scope: scope, Payload: []byte("x"), RequestID: 7, HasRequestID: true, Ack: wire.AckPerMessage},
		&wire.PublishBatch{Scope: scope, Count: 1, Records: record, RequestID: 7, HasRequestID: true, Ack: wire.AckPerBatch},
		&wire.PublishIdempotent{Scope: scope, Count: 1, Records: record, RequestID: 7, ProducerID: 1},
		&wire.PublishIf{Scope: scope, Count: 1, Records: record}, &wire.Commit{Scope: scope}, &wire.StateGet{Scope: scope},
		&wire.Subscribe{Scope: scope}, &wire.StreamRead{Scope: scope}, &wire.OffsetForTime{Scope: scope},
		&wire.StreamCreate{Scope: scope, Shards: 1}, &wire.StreamGrow{Scope: scope, Shards: 1}, &wire.StreamDelete{Scope: scope},
		&wire.StreamList{StreamPattern: wire.StreamPattern{TenantID: tenant, Namespace: "default", Pattern: "*"}},
		&wire.StreamListWait{StreamPattern: wire.StreamPattern{TenantID: tenant, Namespace: "default", Pattern: "*"}},
		&wire.StreamShards{Scope: scope}, &wire.CacheShards{CacheScope: key.CacheScope},
		&wire.ShardOwners{TenantID: tenant, Namespace: "default", Name: "orders", Kind: wire.ShardKindCache},
		&wire.CacheGet{CacheKey: key}, &wire.CachePut{CacheKey: key}, &wire.CacheDelete{CacheKey: key},
		&wire.CachePutIf{CacheKey: key}, &wire.CacheDeleteIf{CacheKey: key}, &wire.CounterGet{CacheKey: key},
		&wire.CounterAdd{CacheKey: key}, &wire.CacheWatch{CacheScope: key.CacheScope, HasPrefix: true},
		&wire.CounterDelete{CacheKey: key}, &wire.CounterList{CacheScope: key.CacheScope},
		&wire.GroupPoll{GroupScope: group}, &wire.GroupExtend{GroupScope: group, ExtendMillis: 1},
		&wire.GroupConsume{Scope: scope, Group: "g", MaxRecords: 1, VisibilityMillis: 1000},
		&wire.GroupSeek{GroupScope: group, Start: latest},
		&wire.GroupConfigure{Scope: scope, Group: "g"}, &wire.GroupDeadRead{GroupScope: group},
		&wire.NamedList{Scope: scope},
		&wire.Transact{Sequence: 1, Batches: []wire.TransactBatch{{Scope: scope, Count: 1, Records: record}}},
		&wire.ShardInspect{TenantID: tenant, Namespace: "default", Name: "orders", Kind: wire.ShardKindStream},
		&wire.SubscriptionsList{Filter: wire.SubscriptionFilter{TenantID: tenant}},
	} {
		all[m.MessageType()] = m
	}
	for name := range strings.FieldsSeq("named_open named_commit named_reset named_delete") {
		all[name] = &wire.NamedRequest{Type: name, Scope: scope, Name: "n", Subscriber: wire.MinSubscriberID, Start: latest}
	}
	for name := range strings.FieldsSeq("group_ack group_nack group_dead_letter group_discard group_redrive") {
		all[name] = &wire.GroupSettle{Type: name, GroupScope: group}
	}
	for name := range strings.FieldsSeq("group_dead_letters group_describe group_delete") {
		all[name] = &wire.GroupRequest{Type: name, GroupScope: group}
	}
	return all
}

var latest = record.Start{Kind: record.StartLatest}

// codeOf returns the error code of a response, or 0 if the response is not an error.
func codeOf(response wire.Message) wire.Code {
	switch m := response.(type) {
	case *wire.Error:
		return m.Code
	case *wire.PublishError:
		return m.Code
	}
	return 0
}

// TestEveryRequestIsAuthorized sends each request that needs a permission without that permission,
// for another tenant, and with an expired session. It does so on a healthy broker, a broker with a
// failed disk, and a draining broker.
func TestEveryRequestIsAuthorized(t *testing.T) {
	t.Parallel()
	for name, need := range requestRequirements {
		if _, ok := requestsByType("t1")[name]; !ok && need.Actions != 0 && name != "serve" {
			t.Errorf("no request of type %s is sent here", name)
		}
	}
	for _, state := range []string{"", "broken disk", "draining"} {
		memnet.Run(t, state, func(t *testing.T) {
			var now atomic.Int64
			wall := func() time.Time { return time.Unix(0, now.Load()) }
			broken := new(atomic.Bool)
			sessions := tenantWithRules("ann stream.publish stream:t1/default/mine", "boss tenant.manage tenant:t1")
			f := startServer(t, fixtureOptions{
				auto: true, log: true, now: func() time.Duration { return time.Duration(now.Load()) },
				disk:   func(b wal.Backend) wal.Backend { return brokenDisk{b, broken} },
				change: func(c *testConfig) { c.Sessions, c.Now = sessions.Sessions, wall },
			})
			p := f.connect()
			old := map[string]*testStream{}
			for _, who := range []string{"ann", "boss"} {
				f.token = issueToken(t, who, wall(), time.Hour)
				for name := range requestsByType("t1") {
					old[who+name] = p.openWithFeatures(wire.FeaturePushConsumers)
				}
				old[who] = p.openCaller()
			}
			binary := p.openAuthenticated() // has all permissions
			broken.Store(state == "broken disk")
			f.server.draining.Store(state == "draining")
			check := func(who, tenant string, want wire.Code) {
				t.Helper()
				for name, request := range requestsByType(tenant) {
					k := old[who+name]
					k.send(request)
					if response := k.readMessage(); codeOf(response) != want {
						t.Errorf("%s of %s to %s: %+v, want code %v", name, who, tenant, response, want)
					}
				}
				for _, kind := range []wire.CallKind{wire.CallServe, wire.CallRequest} {
					old[who].sendCall(wire.Call{Kind: kind, ID: 3, Limit: 1, Tenant: []byte(tenant)})
					old[who].wantCallFailure(3, want, "")
				}
			}
			publish := func(tenant string, want wire.Code) {
				t.Helper()
				b := batch(1, "orders", "", "x")
				b.Tenant = []byte(tenant)
				binary.publish(b)
				if a := binary.readAck(); a.Code != want {
					t.Errorf("a binary publish to %s: %+v", tenant, a)
				}
			}
			check("ann", "t1", wire.CodeForbidden)
			check("ann", "t2", wire.CodeForbidden)
			check("boss", "t2", wire.CodeForbidden)
			publish("t2", wire.CodeForbidden)
			for _, tenant := range []string{"t1", "t2"} {
				for _, c := range []*catalog.Directory{&f.catalog.Streams, &f.catalog.Caches} {
					if c.Resolve([]byte(tenant), []byte("default"), []byte("orders")) != nil {
						t.Errorf("a request that was rejected has created something in %s", tenant)
					}
				}
			}
			if s := f.stats(); s.Subscriptions != 0 || s.Batches != 0 || s.Dropped != 0 {
				t.Errorf("what was rejected has changed the books: %+v", s)
			}
			if state == "" {
				publish("t1", 0)
			}

			now.Store(int64(time.Hour))
			sessions.SweepExpired(wall())
			check("boss", "t1", wire.CodeDraining)
			publish("t1", wire.CodeDraining)
			if state != "" || f.tcp { // over TCP, the next stream is a new connection
				return
			}
			// Clients keep using a stream that rejects them, so the broker forces them to
			// reconnect.
			f.token = issueToken(t, "boss", wall(), time.Hour)
			k := p.open()
			k.send(authMessage())
			k.wantError(wire.CodeDraining)
			now.Add(int64(reconnectDelay))
			for _, l := range f.group.Loops() {
				l.WakeOffCore()
			}
			p.awaitEnd()
			f.connect().openAuthenticated()
		})
	}
}

// TestEveryMessageNeedsAToken sends each type of message as the first frame of a stream, and after
// an invalid token.
func TestEveryMessageNeedsAToken(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testEveryMessageNeedsAToken)
}

func testEveryMessageNeedsAToken(t *testing.T) {
	f := startServer(t, fixtureOptions{auto: true, change: func(c *testConfig) { c.Sessions = tokenSessions() }})
	dead := issueToken(t, "ann", time.Now(), -time.Second)
	all := requestsByType("t1")
	for _, m := range []wire.Message{&wire.ProducerInit{}, &wire.Extension{Name: "x"}, &wire.PublishWidth{}} {
		all[m.MessageType()] = m
	}
	for name := range requestRequirements {
		m := all[name]
		if m == nil {
			m = &wire.Unknown{Type: name}
		}
		p := f.connect()
		k := p.open()
		k.send(m)
		if e, ok := k.readMessage().(*wire.Error); !ok || !strings.Contains(e.Message, "must be auth") {
			t.Errorf("%s: %+v", name, e)
		}
		k.mustEnd()
		f.token, k = dead, p.open()
		k.writeRaw(append(wire.AppendMessage(nil, &wire.Auth{
			TenantID: "t1", Token: dead, ClientFeatures: allFeatures, HasClientFeatures: true,
		}), wire.AppendMessage(nil, m)...))
		k.wantError(wire.CodeUnauthenticated)
		k.mustEnd()
	}
	if s := f.stats(); s.Batches+s.Dropped != 0 ||
		f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("orders")) != nil {
		t.Errorf("unauthenticated clients changed the counters: %+v", s)
	}
}

// Every long-running operation ends when its client loses the permission for it.
func TestRevokedPermissionEndsRunningOperations(t *testing.T) {
	for _, want := range []wire.Code{wire.CodeForbidden, wire.CodeRevoked} {
		memnet.Run(t, want.String(), func(t *testing.T) {
			const rule = "ann ns.manage namespace:t1/default"
			r := tenantWithRules(rule)
			f := startServer(t, fixtureOptions{log: true, change: func(c *testConfig) { c.Sessions = r.Sessions }})
			f.token = issueToken(t, "ann", time.Now(), time.Hour)
			f.createDurable("updates", 1)
			f.createPeopleCache(1)
			f.createStream("prices", 1, 0)
			p := f.connect()
			publisher, poller, consumer := p.openAuthenticated(), p.openAuthenticated(), p.openWithFeatures(wire.FeaturePushConsumers)
			publisher.publish(batch(1, "prices", "", "a"))
			if a := publisher.readAck(); a.Failed {
				t.Fatalf("%+v", a)
			}
			asked := p.openAuthenticated()
			asked.send(subscribeTo("updates", 0, latest))
			asked.readMessage()
			subscription := p.acceptEvents()
			if !f.tcp {
				asked.s.Close() // the subscription stays open
			}
			watch, feed := p.watch(&wire.CacheWatch{HasPrefix: true}), p.openWithFeatures(wire.FeatureInlineEvents)
			feed.send(subscribeTo("updates", 0, latest))
			feed.readMessage()
			feed.send(&wire.Deliver{})
			server := f.startResponder(1)
			consumer.send(&wire.GroupConsume{Scope: scopeOf("updates"), Group: "g", MaxRecords: 1, VisibilityMillis: 1000})
			consumer.readMessage()
			poller.send(&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, WaitMillis: 1 << 40, RequestID: 9})
			waitFor(t, "the poll to wait", func() (waits bool) {
				for _, c := range f.server.connections() {
					f.onLoop(c.core, func(*core.Loop) {
						c.mu.Lock()
						defer c.mu.Unlock()
						for st := range c.streams {
							waits = waits || len(st.groupHandler.waitingPolls) > 0
						}
					})
				}
				return waits
			})
			other := p.openAuthenticated()

			if want == wire.CodeForbidden {
				r.rule(rule, true)
			} else {
				r.change(&rbac.Change{DenySubject: "ann"})
			}
			// The stream may have been ended just before.
			other.s.Write(wire.AppendPublish(nil, batch(2, "updates", "", "b")))
			var a wire.Ack
			h, body, err := readFrame(other.s)
			if m, _ := wire.ParseMessage(body); err != nil || codeOf(m) != want && (a.Parse(h.Flags, body) != nil || a.Code != want) {
				t.Errorf("the next publish: %+v, %v", a, err)
			}
			for name, s := range map[string]deadlineReader{
				"subscription": subscription.s, "watch": watch.s, "consumer": consumer.s, "feed": feed.s, "service": server.s,
			} {
				// inline events are preceded by a marker
				for code := wire.Code(0); code != want; {
					var m wire.Message
					var c wire.Call
					h, body, err := readFrame(s)
					if err == nil && h.Flags == 0 {
						m, err = wire.ParseMessage(body)
					} else if err == nil && h.Flags == wire.FlagCall {
						err = c.Parse(body)
					}
					if err != nil {
						t.Fatalf("%s: %v, without code %v", name, err, want)
					}
					code = max(codeOf(m), c.Code)
				}
			}
			if want == wire.CodeRevoked {
				publisher.wantError(want)
				publisher.mustEnd()
				poller.readMessage() // the response and the error arrive in either order
				poller.readMessage()
				poller.mustEnd()
			} else {
				if m, ok := poller.readMessage().(*wire.GroupRecords); !ok || len(m.Records) > 0 {
					t.Errorf("a poll that waited: %+v", m)
				}
				poller.send(&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, RequestID: 9})
				poller.wantError(want)
			}
			waitFor(t, "the subscriptions to end", func() bool { return f.stats().Subscriptions == 0 })
		})
	}
}

// A permission on a key or a group grants access to only that key or group.
func TestPermissionsOnSubresources(t *testing.T) {
	r := tenantWithRules("ann cache.write cache:t1/default/people/a*", "ann cache.read cache:t1/default/people/ab",
		"ann group.consume group:t1/default/updates/g", "ann ns.view namespace:t1/*")
	f := startServer(t, fixtureOptions{auto: true, log: true, change: func(c *testConfig) { c.Sessions = r.Sessions }})
	f.createDurable("updates", 1)
	f.createPeopleCache(1)
	f.token = issueToken(t, "ann", time.Now(), time.Hour)
	k := f.connect().openAuthenticated()
	key := func(name string) wire.CacheKey { return wire.CacheKey{CacheScope: people, Key: name} }
	other := groupScope()
	other.Group = "h"
	for _, tt := range []struct {
		request wire.Message
		want    wire.Code
	}{
		{&wire.CachePut{CacheKey: key("ab"), Value: []byte("v")}, 0},
		{&wire.CachePut{CacheKey: key("b"), Value: []byte("v")}, wire.CodeForbidden},
		{&wire.CacheGet{CacheKey: key("ab")}, 0},
		{&wire.CacheGet{CacheKey: key("a")}, wire.CodeForbidden},
		{&wire.CacheWatch{CacheScope: people, Prefix: "ab", HasPrefix: true}, wire.CodeForbidden},
		{&wire.GroupPoll{GroupScope: groupScope()}, 0},
		{&wire.GroupPoll{GroupScope: other}, wire.CodeForbidden},
		{&wire.StreamShards{Scope: scopeOf("new")}, 0}, // must not create the stream
	} {
		k.send(tt.request)
		if m := k.readMessage(); codeOf(m) != tt.want {
			t.Errorf("%+v: %+v, want code %v", tt.request, m, tt.want)
		}
	}
	if f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("new")) != nil {
		t.Error("a view-only principal created a stream")
	}
	for name, want := range map[string]bool{"ab": true, "ac": false} {
		k.send(&wire.CachePut{CacheKey: key(name), Value: []byte("v")})
		k.readMessage()
		k.send(&wire.CacheDelete{CacheKey: key(name)})
		if m, ok := k.readMessage().(*wire.CacheValue); !ok || m.HasValue != want {
			t.Errorf("deleting %s tells %+v", name, m)
		}
	}
	k.send(&wire.CacheGet{CacheKey: key("secret")})
	k.readMessage()
	if told := fmt.Sprint(f.service.Rejections()); !strings.Contains(told, "cache.read on cache:") ||
		strings.Contains(told, "secret") {
		t.Errorf("operators are told %s", told)
	}
}

// A handler that held the catalog could look up a stream without authorization. It must go through
// its service.Session instead.
func TestHandlersDoNotUseTheCatalogDirectly(t *testing.T) {
	const catalogType = "catalog.Catalog"
	countUses := func(pattern string) (uses int) {
		files, err := filepath.Glob(pattern)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range files {
			source, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			if !strings.HasSuffix(name, "_test.go") {
				uses += strings.Count(string(source), catalogType)
			}
		}
		return uses
	}
	if n := countUses("*.go"); n > 0 {
		t.Errorf("package flx mentions %s %d times; use service.Session.Resolve or Lookup", catalogType, n)
	}
	if countUses("../service/*.go") == 0 {
		t.Errorf("package service does not mention %s either, so this test checks nothing", catalogType)
	}
}

// A cache and a stream with the same name are distinct, even when one client stream alternates
// between them and caches its lookups.
func TestCachesHaveTheirOwnNames(t *testing.T) {
	f := startServer(t, fixtureOptions{auto: true})
	if err := f.catalog.CreateStreamWithParents(t.Context(), model.StreamConfig{Tenant: "t1", Namespace: "default", Name: "x",
		Kind: model.KindCache, Shards: 3}); err != nil {
		t.Fatal(err)
	}
	k := f.connect().openAuthenticated()
	for range 2 {
		k.send(&wire.StreamShards{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "x"}, Create: true})
		if m, ok := k.readMessage().(*wire.StreamShardsView); !ok || m.Shards != 1 {
			t.Errorf("%+v", m)
		}
		k.send(&wire.CacheShards{CacheScope: wire.CacheScope{TenantID: "t1", Namespace: "default", Cache: "x"}})
		if m, ok := k.readMessage().(*wire.CacheShardsView); !ok || m.Shards != 3 {
			t.Errorf("%+v", m)
		}
		for kind, shards := range map[wire.ShardKind]int{wire.ShardKindStream: 1, wire.ShardKindCache: 3} {
			k.send(&wire.ShardOwners{TenantID: "t1", Namespace: "default", Name: "x", Kind: kind})
			if m, ok := k.readMessage().(*wire.ShardOwnersView); !ok || len(m.Owners) != shards {
				t.Errorf("%v: %+v", kind, m)
			}
		}
	}
}

// The published clients request the shard count before they publish and also before they subscribe.
// The request creates nothing, and reports the count that a publish would create the stream with.
func TestShardCountRequestDoesNotCreateStream(t *testing.T) {
	f := startServer(t, fixtureOptions{auto: true})
	k := f.connect().openAuthenticated()
	k.send(&wire.StreamShards{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "typo"}})
	if m, ok := k.readMessage().(*wire.StreamShardsView); !ok || m.Shards != 1 {
		t.Errorf("got %+v, want 1 shard", m)
	}
	if f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("typo")) != nil {
		t.Error("the request created the stream")
	}
}
