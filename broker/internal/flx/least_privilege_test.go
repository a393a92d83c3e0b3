package flx

import (
	"math"
	"testing"
	"time"

	"felix/netio/wire"
)

// startWithRules starts a server with the stream "updates" and the cache "people". It returns a function
// that sends a request as the given principal.
func startWithRules(t *testing.T, rules ...string) func(principal string, m wire.Message) wire.Message {
	tenant := tenantWithRules(rules...)
	f := startServer(t, fixtureOptions{log: true, change: func(c *testConfig) { c.Sessions = tenant.Sessions }})
	f.createDurable("updates", 1)
	f.createPeopleCache(1)
	return func(principal string, m wire.Message) wire.Message {
		f.token = issueToken(t, principal, time.Now(), time.Hour)
		k := f.connect().openAuthenticated()
		k.send(m)
		return k.readMessage()
	}
}

func TestCacheWritesDoNotRevealValues(t *testing.T) {
	t.Parallel()
	send := startWithRules(t, "ann cache.manage cache:t1/default/people", "bob cache.write cache:t1/default/people")
	key := wire.CacheKey{CacheScope: people, Key: "k"}
	for _, write := range []wire.Message{
		&wire.CounterAdd{CacheKey: key},
		&wire.CounterAdd{CacheKey: key, Delta: math.MaxInt64}, // an overflow would reveal the sign
		&wire.CounterDelete{CacheKey: key},
		&wire.CachePut{CacheKey: key, Value: []byte("v")},
		&wire.CachePutIf{CacheKey: key, IfAbsent: true},
		&wire.CacheDeleteIf{CacheKey: key},
		&wire.CacheDelete{CacheKey: key},
	} {
		responseFor := func(secret int64) string {
			for _, m := range []wire.Message{
				&wire.CounterDelete{CacheKey: key}, &wire.CounterAdd{CacheKey: key, Delta: secret},
				&wire.CachePut{CacheKey: key, Value: []byte{byte(secret)}},
			} {
				if response := send("ann", m); codeOf(response) != 0 {
					t.Fatalf("%s: %+v", m.MessageType(), response)
				}
			}
			response := send("bob", write)
			if result, ok := response.(*wire.CacheConditionResult); ok {
				result.Version = 0 // a version does not depend on the value
			}
			return string(wire.AppendMessage(nil, response)[wire.HeaderBytes:])
		}
		if first, second := responseFor(-7), responseFor(7); first != second {
			t.Errorf("the response to %s depends on the value:\n%s\n%s", write.MessageType(), first, second)
		}
	}
}

func TestNamedSubscriptionBelongsToItsFirstSubscriber(t *testing.T) {
	t.Parallel()
	send := startWithRules(t, "ann stream.subscribe stream:t1/default/updates",
		"bob stream.subscribe stream:t1/default/updates", "boss stream.manage stream:t1/default/updates")
	for i, step := range []struct {
		principal, request string
		want               wire.Code
	}{
		{"boss", wire.TypeNamedReset, 0}, // creates the name without an owner
		{"ann", wire.TypeNamedOpen, 0},
		{"bob", wire.TypeNamedOpen, wire.CodeForbidden},
		{"bob", wire.TypeNamedCommit, wire.CodeForbidden},
		{"bob", wire.TypeNamedReset, wire.CodeForbidden},
		{"bob", wire.TypeNamedDelete, wire.CodeForbidden},
		{"ann", wire.TypeNamedCommit, 0},
		{"boss", wire.TypeNamedOpen, 0},
		{"boss", wire.TypeNamedCommit, 0},
		{"boss", wire.TypeNamedReset, 0},
		{"bob", wire.TypeNamedOpen, wire.CodeForbidden},
		{"ann", wire.TypeNamedOpen, 0},
		{"boss", wire.TypeNamedDelete, 0},
		{"bob", wire.TypeNamedOpen, 0},
		{"ann", wire.TypeNamedOpen, wire.CodeForbidden},
	} {
		response := send(step.principal, &wire.NamedRequest{
			Type: step.request, Scope: scopeOf("updates"), Name: "report", Subscriber: wire.MinSubscriberID, Start: latest,
		})
		if codeOf(response) != step.want {
			t.Errorf("step %d, %+v: got %+v", i, step, response)
		}
	}
}

// The Go client describes a group before it seeks.
func TestManagerOfAGroupMayDescribeOnlyThatGroup(t *testing.T) {
	t.Parallel()
	send := startWithRules(t, "ann group.manage group:t1/default/updates/g")
	for group, want := range map[string]wire.Code{"g": 0, "h": wire.CodeForbidden} {
		scope := wire.GroupScope{Scope: scopeOf("updates"), Group: group}
		if response := send("ann", &wire.GroupRequest{Type: wire.TypeGroupDescribe, GroupScope: scope}); codeOf(response) != want {
			t.Errorf("group %s: got %+v, want code %v", group, response, want)
		}
	}
}
