package catalog

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/rbac"
)

// accessJSON returns a tenant's access state as JSON.
func accessJSON(c *Catalog, tenant string) (text string) {
	b, err := json.Marshal(c.Access.Tenant(tenant))
	text = fmt.Sprint(string(b), err)
	return text
}

func TestAccessStateSurvivesRestart(t *testing.T) {
	ctx := WithActor(t.Context(), Actor{Principal: "root", RemoteAddr: "socket", Time: time.Unix(7, 0).UTC()})
	f := &fixture{t: t, journal: &memoryJournal{}}
	var changed []string
	cfg := Config{AutoCreate: true, OnAccessChange: func(tenant string) { changed = append(changed, tenant) }}
	f.start(cfg)
	root, admin := rbac.Identity{Root: true}, rbac.Identity{Tenant: "t", Principal: "key:a"}
	change := func(by rbac.Identity, tenant string, c rbac.Change) error {
		_, err := f.Access.Change(ctx, by, tenant, c)
		return err
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	key := func(name string) rbac.Change {
		return rbac.Change{Key: &rbac.APIKey{Name: name, Hash: make([]byte, 32)}}
	}
	if err := change(root, "t", key("a")); !errors.Is(err, ErrNotFound) {
		t.Errorf("missing tenant: %v", err)
	}
	_, err := f.Streams.Ensure(ctx, "t", "n", "first use") // invalid name
	if err == nil {
		t.Fatal("no error")
	}
	// auto-creates the tenant; the access changes below make it permanent
	_, err = f.Streams.Ensure(ctx, "t", "n", "s")
	must(err)
	_, _, err = f.CreateTenant(ctx, "u", "")
	must(err)
	must(change(root, "u", rbac.Change{Quota: &rbac.Quota{Streams: 1, Shards: 3}}))
	check(t, "secured by a quota", f.state.HasAccessControl(), false)
	must(change(root, "t", key("a")))
	check(t, "secured", f.state.HasAccessControl(), true)
	must(change(root, "t", rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:a", Role: "role:admin"}}))
	rule := rbac.Change{Rule: &rbac.Rule{Subject: "cert:b", Object: "stream:t/n/s", Action: "stream.publish"}}
	must(change(admin, "t", rule))
	before := len(f.journal.entries)
	must(change(admin, "t", rule))
	check(t, "entries after a repeated change", len(f.journal.entries), before)
	for _, tenant := range []string{"t", "u"} { // also as a principal of another tenant
		other := rbac.Identity{Tenant: tenant, Principal: "cert:b"}
		if err := change(other, "t", rule); !errors.Is(err, rbac.ErrForbidden) {
			t.Errorf("%v: %v", other, err)
		}
	}
	f.journal.fail = errors.New("full")
	want := accessJSON(f.Catalog, "t")
	rule.Remove = true
	if err := change(admin, "t", rule); !errors.Is(err, ErrJournalWrite) || accessJSON(f.Catalog, "t") != want {
		t.Errorf("a change that was not written: %v", err)
	}
	f.journal.fail = nil
	check(t, "changed", strings.Join(changed, " "), "u t t t")
	check(t, "cause", strings.Contains(string(f.journal.entries[before-1]), `"audit":{"time":"1970-01-01T00:00:07Z","principal":"root","from":"socket"`), true)

	// A quota limits the creation of streams.
	_, _, err = f.CreateNamespace(ctx, "u", "n", "")
	must(err)
	for i, name := range []string{"wide", "s", "second"} {
		_, _, err := f.CreateStream(ctx, model.StreamConfig{Tenant: "u", Namespace: "n", Name: name, Shards: uint32(4 - i)})
		if limit, ok := errors.AsType[*LimitError](err); name == "wide" && !(ok && strings.Contains(limit.Resource, "shards")) {
			t.Errorf("%s: %v", name, err)
		}
	}
	check(t, "streams of a tenant with a quota", f.state.tenants.byName["u"].streamCount, 1)

	quota := accessJSON(f.Catalog, "u")
	f.stop()
	for round := range 3 {
		f.start(cfg)
		check(t, fmt.Sprint("round ", round, ", t"), accessJSON(f.Catalog, "t"), want)
		check(t, fmt.Sprint("round ", round, ", u"), accessJSON(f.Catalog, "u"), quota)
		f.journal.entries = [][]byte{f.Snapshot()}
		f.stop()
	}

	// A recreated tenant starts with an empty access state, and the broker stays secured.
	f.start(cfg)
	must(f.DeleteTenant(ctx, "t"))
	check(t, "changed at last", changed[len(changed)-1], "t")
	_, _, err = f.CreateTenant(ctx, "t", "")
	must(err)
	check(t, "recreated tenant", accessJSON(f.Catalog, "t"), accessJSON((&fixture{t: t}).start(Config{}).Catalog, "t"))
	f.journal.entries = [][]byte{f.Snapshot()}
	f.stop()
	f.start(cfg)
	check(t, "still secured", f.state.HasAccessControl(), true)
}

// TestAccessFormat pins the stored format of access changes and access state.
func TestAccessFormat(t *testing.T) {
	st, err := Replay([][]byte{
		[]byte(`{"revision":1,"op":"access","tenant":"t","access_change":{"rule":{"subject":"a","object":"stream:t/n/s","action":"stream.publish"}}}`),
		[]byte(`{"revision":2,"op":"access","tenant":"t","access_change":{"grouping":{"user":"a","role":"role:x"}}}`),
		[]byte(`{"revision":3,"op":"access","tenant":"t","access_change":{"key":{"name":"k","hash":"AQ==","expires_unix":5}}}`),
		[]byte(`{"revision":4,"op":"access","tenant":"t","access_change":{"issuer":{"issuer":"https://i","audiences":["f"],"jwks":{"keys":[]},"claim_mappings":{"groups_claim":"g"}}}}`),
		[]byte(`{"revision":5,"op":"access","tenant":"t","access_change":{"deny":"b"}}`),
		[]byte(`{"revision":6,"op":"access","tenant":"t","access_change":{"signing_generation":0}}`),
		[]byte(`{"revision":7,"op":"access","tenant":"t","access_change":{"signing_generation":6}}`),
		[]byte(`{"revision":8,"op":"access","tenant":"t","access_change":{"quota":{"bytes_per_sec":9,"streams":2}},"audit":{"principal":"p","action":"set_quota","revision":8}}`),
	})
	if err != nil {
		t.Fatal(err)
	}
	entries := st.snapshot().Entries
	state := entries[slices.IndexFunc(entries, func(e entry) bool { return e.Op == opAccessState })]
	want := `{"revision":1,"op":"access_state","tenant":"t","access_state":{"name":"t","created_revision":1,"revision":8,` +
		`"rules":{"a":["stream.publish:stream:t/n/s"]},"roles":{"a":["role:x"]},"keys":{"k":{"name":"k","hash":"AQ==","expires_unix":5,"revision":3}},` +
		`"issuers":{"https://i":{"issuer":"https://i","audiences":["f"],"jwks":{"keys":[]},"claim_mappings":{"groups_claim":"g"},"revision":4}},` +
		`"denylist":{"b":5},"signing_generations":[1,6],"active_generation":6,"quota":{"bytes_per_sec":9,"msgs_per_sec":0,"delivered_bytes_per_sec":0,` +
		`"connections":0,"subscriptions":0,"streams":2,"shards":0,"stored_bytes":0}}}`
	check(t, "snapshot", string(state.encode()), want)
}
