package catalog

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/rbac"
)

var superuser = rbac.Identity{Root: true, Principal: "root"}

func TestOversizedFieldsAreRejected(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	ctx, long := t.Context(), strings.Repeat("x", 65_000)
	cache := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "c", Kind: model.KindCache}
	check(t, "create", f.CreateStreamWithParents(ctx, cache), nil)
	errs := map[string]error{}
	_, _, errs["tenant"] = f.CreateTenant(ctx, "u", long)
	_, _, errs["invalid UTF-8"] = f.CreateTenant(ctx, "v", "\x80")
	_, _, errs["namespace"] = f.CreateNamespace(ctx, "t", "m", long)
	_, errs["patch"] = f.Caches.Patch(ctx, "t", "n", "c", setDisplayName(long))
	errs["cache"] = f.CreateStreamWithParents(ctx, model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "d", Kind: model.KindCache, DisplayName: long,
	})
	errs["region"] = f.CreateStreamWithParents(ctx, model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "s", Region: long,
	})
	one := []string{"a"}
	for name, issuer := range map[string]rbac.Issuer{
		"audience":      {Audiences: []string{long}},
		"audiences":     {Audiences: slices.Repeat(one, 1000)},
		"subject claim": {Audiences: one, Claims: rbac.ClaimMappings{Subject: long}},
		"groups claim":  {Audiences: one, Claims: rbac.ClaimMappings{Groups: long}},
		"client id":     {Audiences: one, ConsoleOAuthClient: rbac.ConsoleClient{ClientID: long}},
		"scopes":        {Audiences: one, ConsoleOAuthClient: rbac.ConsoleClient{Scopes: long}},
	} {
		issuer.URL = "https://provider"
		_, errs[name] = f.Access.Change(ctx, superuser, "t", rbac.Change{Issuer: &issuer})
	}
	rule := &rbac.Rule{Subject: "a", Action: "cache.read", Object: "cache:t/n/c/" + long}
	_, errs["rule object"] = f.Access.Change(ctx, superuser, "t", rbac.Change{Rule: rule})
	for name, err := range errs {
		if !errors.Is(err, ErrInvalid) || len(err.Error()) > 1000 {
			t.Errorf("%s: got %.200v, want a short ErrInvalid", name, err)
		}
	}
}

func TestTotalTextIsLimited(t *testing.T) {
	f := (&fixture{t: t, journal: &memoryJournal{}}).start(Config{})
	ctx := t.Context()
	text := strings.Repeat("<", maxDisplayNameBytes) // JSON needs six bytes for each
	fill := func(tenant string) (created int) {
		_, _, err := f.CreateTenant(ctx, tenant, "")
		for ; err == nil; created++ {
			_, _, err = f.CreateNamespace(ctx, tenant, fmt.Sprint("n", created), text)
		}
		if !errors.As(err, new(*LimitError)) {
			t.Fatal(err)
		}
		return created - 1
	}
	fit := maxTotalTextBytes / encodedTextBytes(text)
	check(t, "namespaces that fit", fill("t"), fit)
	cache := model.StreamConfig{Tenant: "t", Namespace: "n0", Name: "c", Kind: model.KindCache}
	check(t, "a cache without text", f.CreateStreamWithParents(ctx, cache), nil)
	patch := func() error {
		_, err := f.Caches.Patch(ctx, "t", "n0", "c", setDisplayName(text))
		return err
	}
	check(t, "patch is rejected", errors.As(patch(), new(*LimitError)), true)
	check(t, "delete", f.DeleteNamespace(ctx, "t", "n1"), nil)
	check(t, "patch after a delete", patch(), nil)
	f.stop()
	f.start(Config{})
	check(t, "namespaces that fit after a restart", fill("u"), 0)
	check(t, "delete", f.DeleteTenant(ctx, "t"), nil)
	check(t, "bytes of an empty catalog", f.state.totalTextBytes, 0)
}

func TestTotalAccessStateIsLimited(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	change := func(tenant string, c rbac.Change) error {
		_, err := f.Access.Change(t.Context(), superuser, tenant, c)
		return err
	}
	text := strings.Repeat("<", 1000)
	rule := func(tenant string, i int) *rbac.Rule {
		return &rbac.Rule{
			Subject: fmt.Sprint(i, text), Action: "cache.read", Object: "cache:" + tenant + "/n/c/" + text,
		}
	}
	var err error
	for _, tenant := range []string{"a", "b", "c", "d", "e"} {
		_, _, err = f.CreateTenant(t.Context(), tenant, "")
		for i := 0; err == nil && i < 1000; i++ {
			err = change(tenant, rbac.Change{Rule: rule(tenant, i)})
		}
		if !errors.As(err, new(*LimitError)) {
			t.Fatalf("tenant %s: got %v, want a LimitError", tenant, err)
		}
	}
	check(t, "the last limit is a share of the total", strings.Contains(err.Error(), "fair share"), true)
	check(t, "deny in a full catalog", change("a", rbac.Change{DenySubject: "x" + text}), nil)
	for i := range 3 {
		check(t, "remove", change("e", rbac.Change{Rule: rule("e", i), Remove: true}), nil)
	}
	check(t, "add after a removal", change("e", rbac.Change{Rule: rule("e", 0)}), nil)
}

// No command deletes the record of a removed denylist entry, so these records must not use up the
// tenant's limit.
func TestRemovedDenylistEntriesDoNotFillATenant(t *testing.T) {
	access := rbac.NewTenant("t")
	for i := range uint64(3000) {
		subject := fmt.Sprintf("%01000d", i)
		access.Apply(&rbac.Change{DenySubject: subject}, 2*i+1)
		access.Apply(&rbac.Change{DenySubject: subject, Remove: true}, 2*i+2)
	}
	if size := len(mustMarshalJSON(access)); size > maxAccessControlBytesPerTenant/4 {
		t.Errorf("removed denylist entries take %d bytes", size)
	}
}

func TestAuditBacklogIsLimitedInBytes(t *testing.T) {
	trail := newState().audit
	large := AuditEvent{After: bytes.Repeat([]byte("1"), 1<<20)}
	for range 100 {
		trail.add(large, true)
	}
	if n := len(trail.pending); n > maxPendingAuditBytes>>20 || trail.droppedEvents != uint64(100-n) {
		t.Errorf("%d events of 1 MiB wait, and %d are counted as lost", n, trail.droppedEvents)
	}
}

func TestSnapshotEntriesReplayToTheSameState(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	for i := range 2 * maxDeletedNamesPerEntry {
		name := fmt.Sprint("s", i)
		cfg := model.StreamConfig{Tenant: "t", Namespace: "n", Name: name}
		check(t, "create", f.CreateStreamWithParents(t.Context(), cfg), nil)
		if i > 2 {
			check(t, "delete", f.Streams.Delete(t.Context(), "t", "n", name), nil)
		}
	}
	_, err := f.Access.Change(t.Context(), superuser, "t", rbac.Change{DenySubject: "cert:a"})
	check(t, "deny", err, nil)
	want := f.Snapshot()
	entries := slices.Collect(f.state.SnapshotEntries())
	st, err := Replay(entries)
	if err != nil || !bytes.Equal(st.snapshot().encode(), want) {
		t.Errorf("the state differs after a replay: %v", err)
	}
	if _, err := Replay(entries[:len(entries)-1]); err == nil {
		t.Error("a part of a snapshot was accepted")
	}
}
