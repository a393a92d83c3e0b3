package admin

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/service"
	"felix/core"
	"felix/fanout"
)

func TestSubscriptions(t *testing.T) {
	f := newFixture(t)
	const all = "/v1/tenants/t1/namespaces/n1/subscriptions"
	var query service.SubscriptionQuery
	var page []service.SubscriptionInfo
	var more bool
	var failed error
	f.subscriptions = func(q service.SubscriptionQuery) ([]service.SubscriptionInfo, bool, error) {
		query = q
		return page, more, failed
	}
	f.wantError("GET", all, "", 404, "not_found", "t1")
	f.createNamespace()
	f.wantError("GET", streams+"/none/subscriptions", "", 404, "not_found", "none")
	f.do("POST", streams, `{"stream":"s","durable":false}`)
	f.want("GET", all, "", 200, `{"items":[]}`)
	want := func(q service.SubscriptionQuery) {
		t.Helper()
		q.TenantID, q.Namespace = "t1", "n1"
		if query != q {
			t.Errorf("asked for %+v, want %+v", query, q)
		}
	}
	want(service.SubscriptionQuery{Limit: 1000})

	cursor := service.SubscriptionCursor{TenantID: "t1", Namespace: "n1", Stream: "s", Shard: 2, SubscriberID: 7}
	page = []service.SubscriptionInfo{{
		SubscriptionCursor: cursor, SubscriptionID: 1, ConnectionID: 3, RemoteAddr: "127.0.0.1:4000", OverflowPolicy: fanout.CatchUp, State: "catching_up",
		QueueDepth: 5, QueueCapacity: 512, DroppedRecords: 6, NextOffset: 10, TailOffset: 30, LagRecords: 20, LagBytes: 400, Age: 1500 * time.Millisecond,
	}}
	more = true
	f.want("GET", streams+"/s/subscriptions?limit=1&dropping=true", "", 200,
		`{"items":[{"stream":"s","shard":2,"subscriber_id":7,"subscription_id":1,"connection":3,"peer":"127.0.0.1:4000","state":"catching_up","policy":"catch_up",`+
			`"depth":5,"capacity":512,"dropped":6,"position":10,"tail":30,"lag_records":20,"lag_bytes":400,"age_ms":1500,`+
			`"name":"","lag_seconds":0}],"next_cursor":"s/2/7"}`)
	want(service.SubscriptionQuery{SubscriptionFilter: service.SubscriptionFilter{Stream: "s", Dropping: true}, Limit: 1})
	f.do("GET", all+"?cursor=s/2/7", "")
	want(service.SubscriptionQuery{Limit: 1000, After: cursor, HasAfter: true})

	for _, reject := range []string{"limit=0", "limit=1001", "limit=x", "cursor=s", "cursor=s/x/1", "cursor=s/1/-1", "cursor=s/4294967296/1", "dropping=maybe"} {
		f.wantError("GET", all+"?"+reject, "", 400, "invalid_request", "give")
	}
	failed = fmt.Errorf("%w", core.ErrClosed)
	f.wantError("GET", all, "", 503, "unavailable")
	f.wantError("POST", all, "", 405, "method_not_allowed")
}
