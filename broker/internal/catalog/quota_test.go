package catalog

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
)

// startShared starts a catalog with the tenants a and b, which each have the namespace n.
func startShared(t *testing.T, cfg Config) *fixture {
	f := (&fixture{t: t}).start(cfg)
	for _, tenant := range []string{"a", "b"} {
		_, _, err := f.CreateTenant(t.Context(), tenant, "")
		check(t, "create tenant", err, nil)
		_, _, err = f.CreateNamespace(t.Context(), tenant, "n", "")
		check(t, "create namespace", err, nil)
	}
	return f
}

func (f *fixture) setQuota(tenant string, q rbac.Quota) {
	_, err := f.Access.Change(f.t.Context(), rbac.Identity{Root: true}, tenant, rbac.Change{Quota: &q})
	check(f.t, "set quota", err, nil)
}

// countUntilLimit calls create with new names until it returns a *LimitError.
func countUntilLimit(t *testing.T, prefix string, create func(name string) error) int {
	t.Helper()
	for n := range 1000 {
		err := create(fmt.Sprint(prefix, n))
		if errors.As(err, new(*LimitError)) {
			return n
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	t.Fatal("no limit was reached")
	return 0
}

func TestUnusedDefaultTenantDoesNotMakeABrokerShared(t *testing.T) {
	f := (&fixture{t: t}).start(Config{AutoCreate: true})
	table, ctx := f.Quotas.Table(), t.Context()
	f.CreateTenant(ctx, DefaultTenant, "")
	f.CreateTenant(ctx, "a", "")
	check(t, "shared with an unused default tenant", table.IsShared(), false)
	f.Streams.Ensure(ctx, DefaultTenant, "n", "s")
	check(t, "shared with a used default tenant", table.IsShared(), true)
	f.DeleteTenant(ctx, "a")
	check(t, "shared after the deletion", table.IsShared(), false)
}

func TestCountsHaveDefaultsAndFairShares(t *testing.T) {
	createStream := func(f *fixture, tenant, name string) error {
		_, _, err := f.CreateStream(f.t.Context(), model.StreamConfig{Tenant: tenant, Namespace: "n", Name: name})
		return err
	}
	for r, c := range map[quota.Resource]struct {
		cfg    Config
		create func(f *fixture, tenant, name string) error
	}{
		quota.Streams: {Config{MaxStreams: 32}, createStream},
		quota.Shards:  {Config{MaxTotalShards: 32}, createStream},
		quota.Namespaces: {Config{MaxNamespaces: 32}, func(f *fixture, tenant, name string) error {
			_, _, err := f.CreateNamespace(f.t.Context(), tenant, name, "")
			return err
		}},
		quota.AutoCreatedStreams: {Config{AutoCreate: true, MaxAutoCreatedStreams: 32}, func(f *fixture, tenant, name string) error {
			_, err := f.Streams.Ensure(f.t.Context(), tenant, "n", name)
			return err
		}},
	} {
		t.Run(r.String(), func(t *testing.T) {
			f := startShared(t, c.cfg)
			table := f.Quotas.Table()
			fill := func(tenant, prefix string) int64 {
				countUntilLimit(t, prefix, func(name string) error { return c.create(f, tenant, name) })
				return table.Tenant(tenant).Used(r)
			}
			table.SetDefaultLimit(r, 4)
			check(t, "with the default quota", fill("a", "x"), 4)
			var q rbac.Quota
			*QuotaFields(&q)[r] = 100
			f.setQuota("a", q)
			check(t, "with a fair share", fill("a", "y"), 16)
			check(t, "hits", table.Tenant("a").Hits(r), 2)
			check(t, "the other tenant", fill("b", "x"), 4)
			*QuotaFields(&q)[r] = rbac.Unlimited
			f.setQuota("a", q)
			check(t, "unlimited", fill("a", "z"), 28)

			check(t, "delete", f.DeleteTenant(t.Context(), "a"), nil)
			f.CreateTenant(t.Context(), "a", "")
			check(t, "usage of a recreated tenant", table.Tenant("a").Used(r), 0)
			check(t, "limit of a recreated tenant", table.Tenant("a").Limit(r), 4)
		})
	}
}

func TestShardsMustFitIntoStateMemory(t *testing.T) {
	f := startShared(t, Config{Tenants: quota.NewTable(64 << 10)})
	_, _, err := f.CreateStream(t.Context(), model.StreamConfig{Tenant: "a", Namespace: "n", Name: "s", Shards: 1024})
	check(t, "is a LimitError", errors.As(err, new(*LimitError)), true)
	check(t, "hits", f.Quotas.Table().Tenant("a").Hits(quota.StateMemory), 1)
}

func TestBytesHaveFairShares(t *testing.T) {
	f := startShared(t, Config{})
	a := f.state.tenants.byName["a"]
	f.state.addTextBytes(a, maxTotalTextBytes/2)
	_, _, err := f.CreateNamespace(t.Context(), "a", "m", "text")
	check(t, "text beyond the share is rejected", errors.As(err, new(*LimitError)), true)
	_, _, err = f.CreateNamespace(t.Context(), "b", "m", "text")
	check(t, "text of the other tenant", err, nil)

	a.accessStateSize.bytes = 4 << 20
	f.state.tenants.byName["b"].accessStateSize.bytes = maxAccessControlBytesAllTenants - 8<<20
	err = f.state.checkAccessStateSize(a, &rbac.Change{Rule: new(rbac.Rule)})
	check(t, "a rule beyond the share is rejected", err != nil && strings.Contains(err.Error(), "fair share"), true)
	check(t, "revocation", f.state.checkAccessStateSize(a, &rbac.Change{DenySubject: "key:leaked"}), nil)
}

func TestChangeRateSparesRevocationsAndDeletions(t *testing.T) {
	f := startShared(t, Config{})
	f.setQuota("a", rbac.Quota{CatalogChangesPerSec: 1})
	start := time.Unix(1000, 0)
	as := func(tenant string, elapsed time.Duration) context.Context {
		return WithActor(t.Context(), Actor{Time: start.Add(elapsed), PrincipalTenant: tenant})
	}
	repeatCreate := func(ctx context.Context) error { // changes nothing
		_, _, err := f.CreateNamespace(ctx, "a", "n", "")
		return err
	}
	for range changeBurst / time.Second {
		check(t, "within the burst", repeatCreate(as("a", 0)), nil)
	}
	canceled, cancel := context.WithCancel(as("a", 0))
	cancel()
	check(t, "the next change waits", f.Quotas.admitChange(canceled, "a", 0, false), context.Canceled)
	check(t, "a further change is rejected", errors.Is(repeatCreate(as("a", 0)), ErrChangeRate), true)
	check(t, "hits", f.Quotas.Table().Tenant("a").Hits(quota.CatalogChanges), 2)
	check(t, "the operator", repeatCreate(as(DefaultTenant, 0)), nil)
	check(t, "a revocation", f.Quotas.admitChange(as("a", 0), "a", 0, true), nil)
	check(t, "a deletion", f.DeleteNamespace(as("a", 0), "a", "n"), nil)
	check(t, "later", repeatCreate(as("a", 2*time.Second)), nil)
}

func TestLargeAuditedRequestsCountAsSeveralChanges(t *testing.T) {
	f := startShared(t, Config{})
	f.setQuota("a", rbac.Quota{CatalogChangesPerSec: 100})
	ctx, cancel := context.WithCancel(WithActor(t.Context(), Actor{Time: time.Unix(1000, 0), PrincipalTenant: "a"}))
	cancel() // a request that has to wait fails
	admitted := 0
	for f.Quotas.AdmitAuditedRequest(ctx, "a", 49*bytesPerChange) == nil {
		admitted++
	}
	check(t, "requests in the burst", admitted, 60)
}

func TestOneTenantCannotFillTheAuditBuffer(t *testing.T) {
	f := startShared(t, Config{AuditEnabled: func() bool { return true }})
	for i := range maxPendingAuditEvents {
		f.Audit.RecordRateLimited(AuditEvent{Actor: Actor{Principal: fmt.Sprint(i)}, Tenant: "a", Action: "forbidden"})
		f.Audit.Record(AuditEvent{Tenant: "a", Action: "seek_group"})
	}
	before, _ := f.Audit.Backlog()
	f.Audit.RecordRateLimited(AuditEvent{Actor: Actor{Principal: "p"}, Tenant: "b", Action: "forbidden"})
	after, _ := f.Audit.Backlog()
	check(t, "events of the other tenant", after-before, 1)
}

func TestOthersCannotSuppressATenantsAuditEvents(t *testing.T) {
	f := startShared(t, Config{AuditEnabled: func() bool { return true }})
	for i := range 2 * maxAuditRateLimitKeys {
		f.Audit.RecordRateLimited(AuditEvent{Actor: Actor{Principal: fmt.Sprint(i), PrincipalTenant: "a"}, Tenant: "b",
			Action: "forbidden"})
		f.Audit.RecordRateLimited(AuditEvent{Tenant: "b", Action: "forbidden", Object: fmt.Sprint(i)})
	}
	before, _ := f.Audit.Backlog()
	f.Audit.RecordRateLimited(AuditEvent{Actor: Actor{Principal: "p", PrincipalTenant: "b"}, Tenant: "b",
		Action: "forbidden"})
	after, _ := f.Audit.Backlog()
	check(t, "events of the attacked tenant", after-before, 1)
}

// A snapshotJournal is a Snapshotter in memory that calls duringSnapshot while appends are allowed.
type snapshotJournal struct {
	entries        [][]byte
	duringSnapshot func() // a snapshot is due while it is not nil
}

func (j *snapshotJournal) Append(_ uint64, entry []byte) error {
	j.entries = append(j.entries, entry)
	return nil
}

func (j *snapshotJournal) SnapshotDue() bool { return j.duringSnapshot != nil }

func (j *snapshotJournal) Snapshot(snapshot iter.Seq[[]byte], allowAppends func(func()) [][]byte) {
	appended := allowAppends(j.duringSnapshot)
	j.entries = append(slices.Collect(snapshot), appended...)
	j.duringSnapshot = nil
}

func TestCommandsRunDuringJournalSnapshot(t *testing.T) {
	journal := new(snapshotJournal)
	f := startShared(t, Config{})
	f.setQuota("a", rbac.Quota{Keys: 1})
	f.cfg.Journal = journal
	journal.duringSnapshot = func() {
		f.setQuota("a", rbac.Quota{Keys: 2})
		_, _, err := f.CreateTenant(t.Context(), "late", "")
		check(t, "create tenant", err, nil)
	}
	f.setQuota("b", rbac.Quota{Keys: 3})
	replayed, err := Replay(journal.entries)
	check(t, "replay", err, nil)
	check(t, "state", string(replayed.snapshot().encode()), string(f.state.snapshot().encode()))
}
