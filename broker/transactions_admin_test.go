package broker

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/netio/memnet"
)

// abandonTransaction writes a record to each shard of a stream through broker a, in a transaction that stays open.
func (f *testCluster) abandonTransaction(name, stream string) txn.ID {
	e := txn.Enlistment{Key: txn.Key{Tenant: DefaultName, Namespace: DefaultName, Name: name}, MayAdd: true}
	f.await("the coordinator has initialized the producer", func() bool {
		for _, b := range f.brokers {
			p, err := b.transactions.Init(f.ctx,
				coordinator.InitRequest{Key: e.Key, Principal: "ann", Timeout: time.Hour})
			if err == nil {
				e.Producer = p
				return true
			}
		}
		return false
	})
	shards := f.findStream(f.brokers["a"], stream).Shards()
	id, errs := participant.Join(f.ctx, f.brokers["a"].transactions, e, shards)
	f.must(errors.Join(errs...))
	for _, s := range shards {
		a := batchWithHeaders(nil)
		a.Transaction = id
		done, err := s.AppendOffCore(a)
		f.must(err)
		if o := <-done; o != model.Appended {
			f.t.Fatalf("append to shard %d: %v", s.Index(), o)
		}
	}
	return id
}

func TestOperatorAbortsOpenTransaction(t *testing.T) {
	memnet.Test(t, testOperatorAbortsOpenTransaction)
}

func testOperatorAbortsOpenTransaction(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.moveLeadersTo("b")
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "orders", Durable: true, Shards: 2}))
	id := f.abandonTransaction("shop/1", "orders")
	namespace := api.NamespacePath(DefaultName, DefaultName)
	get := func(path string, out any) { f.must(f.call("c", "", http.MethodGet, namespace+path, nil, out)) }
	lastStable := func() *uint64 {
		var info api.Stream
		get("/streams/orders", &info)
		if total := info.Contents.Bytes; total <= info.ShardContents[1].Bytes {
			t.Errorf("the size of %d bytes omits a shard without readable records", total)
		}
		return info.ShardContents[1].LastStableOffset
	}
	if offset := lastStable(); offset == nil || *offset != 0 {
		t.Errorf("the last stable offset is %v, want 0", offset)
	}
	trim := func(request api.TrimRequest) error {
		return f.call("c", "", http.MethodPost, namespace+"/streams/orders/trim", request, nil)
	}
	for _, request := range []api.TrimRequest{{All: true}, {BeforeOffset: new(uint64(1))}, {BeforeTime: new(time.Unix(1<<33, 0))}} {
		f.wantError(trim(request), "nothing was deleted", "felix transaction ls")
	}
	var shown api.Transaction
	get("/transactions/shop%2F1", &shown)
	if shown.State != "Ongoing" || fmt.Sprint(shown.Participants) != "[{records orders 0 } {records orders 1 }]" {
		t.Errorf("got %+v", shown)
	}

	hasProblem := func() bool {
		return slices.ContainsFunc(f.brokers["c"].monitor.LatestStatus().Problems, func(p health.Problem) bool {
			return p.Code == health.TransactionOpen && strings.Contains(p.Description, `"shop/1" of ann`) &&
				p.SuggestedCommand == fmt.Sprint("felix transaction abort shop/1 --number ", id.Number,
					" --tenant default -n default")
		})
	}
	memnet.Advance(health.MaxTransactionAge.Duration())
	f.await("another broker reports the problem", hasProblem)
	if strings.Contains(metricsOf(f.brokers["b"]), "felix_transactions_oldest_open_seconds 0\n") {
		t.Error("the leader's metrics do not show the transaction")
	}

	abort := func(number uint64) error {
		return f.call("c", "", http.MethodPost, namespace+"/transactions/shop%2F1/abort", api.AbortRequest{Number: number}, nil)
	}
	f.wantRESTError(abort(id.Number+1), api.CodeConflict, "has ended")
	f.must(abort(id.Number))
	f.must(abort(id.Number))
	f.await("the readers are released", func() bool { return lastStable() == nil && !hasProblem() })
	f.must(trim(api.TrimRequest{All: true}))

	f.abandonTransaction("shop/2", "orders")
	var unfinished, first, second api.List[api.Transaction]
	get("/transactions", &unfinished)
	get("/transactions?all=true&limit=1", &first)
	get("/transactions?all=true&limit=1&cursor="+url.QueryEscape(first.NextCursor), &second)
	var names []string
	for _, item := range slices.Concat(unfinished.Items, first.Items, second.Items) {
		names = append(names, item.ID)
	}
	if fmt.Sprint(names) != "[shop/2 shop/1 shop/2]" || second.NextCursor != "" {
		t.Errorf("the lists have %v, and end with the cursor %q", names, second.NextCursor)
	}
}

func TestTransactionRoutesCheckPermissions(t *testing.T) {
	memnet.Test(t, testTransactionRoutesCheckPermissions)
}

func testTransactionRoutesCheckPermissions(t *testing.T) {
	f := newTestCluster(t)
	rootKey := strings.Repeat("0123456789abcdef", 4)
	f.config("a").Auth = AuthTokens
	f.config("a").AdminKeyFile = f.writeTempFile(rootKey)
	f.addNodes("a")
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "secret", Durable: true, Shards: 1}))
	f.abandonTransaction("own", "secret")
	f.abandonTransaction("other", "secret")
	native, err := f.brokers["a"].transactions.NewNativeKey(f.ctx, DefaultName, DefaultName, "ann")
	f.must(err)
	newKey := func(name, action string, objects ...string) string {
		var key api.Key
		f.must(f.call("a", rootKey, http.MethodPost, "/v1/tenants/default/keys", api.KeyRequest{Name: name}, &key))
		for _, object := range objects {
			rule := map[string]string{"subject": key.Principal, "object": object, "action": action}
			f.must(f.call("a", rootKey, http.MethodPost, "/v1/tenants/default/rbac/policies", rule, nil))
		}
		return key.Key
	}
	viewer := newKey("viewer", "ns.view", "namespace:default/default")
	app := newKey("app", "transaction.write", "transaction:default/default/own", "transaction:default/default/"+native.Name)

	path := api.NamespacePath(DefaultName, DefaultName) + "/transactions"
	for token, want := range map[string]string{viewer: "3 IDs, 1 participants", app: "1 IDs, 0 participants"} {
		var list api.List[api.Transaction]
		var own api.Transaction
		f.must(f.call("a", token, http.MethodGet, path+"?all=true", nil, &list))
		f.must(f.call("a", token, http.MethodGet, path+"/own", nil, &own))
		if got := fmt.Sprintf("%d IDs, %d participants", len(list.Items), len(own.Participants)); got != want {
			t.Errorf("the caller sees %s, want %s", got, want)
		}
	}
	for _, id := range []string{"/other", "/" + native.Name + "?native=true"} {
		f.must(f.call("a", viewer, http.MethodGet, path+id, nil, nil))
		f.wantRESTError(f.call("a", app, http.MethodGet, path+id, nil, nil), api.CodeForbidden, "lacks")
	}
	abort := func(token, id string) error {
		return f.call("a", token, http.MethodPost, path+"/"+id+"/abort", api.AbortRequest{Native: id == native.Name}, nil)
	}
	for _, err := range []error{abort(viewer, "own"), abort(app, "other"), abort(app, native.Name)} {
		f.wantRESTError(err, api.CodeForbidden, "lacks transaction.write")
	}
	f.must(abort(app, "own"))
	f.await("the abort is audited", func() bool {
		var events api.List[api.AuditEvent]
		f.must(f.call("a", rootKey, http.MethodGet, "/v1/audit", nil, &events))
		return slices.ContainsFunc(events.Items, func(e api.AuditEvent) bool { return e.Action == "abort_transaction" })
	})
}
