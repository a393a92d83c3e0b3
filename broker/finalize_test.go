package broker

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"testing"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

const upgradeRoute = "/v1/cluster/upgrade"

func (f *testCluster) restartAsNextRelease(name string) {
	f.stop(name)
	f.config(name).build = new(catalog.NextBuild())
	f.restart(name)
}

// wantRESTError checks the code and the message of an error from the admin listener.
func (f *testCluster) wantRESTError(err error, code, text string) {
	f.t.Helper()
	if rejected, ok := errors.AsType[*api.Error](err); !ok || rejected.Code != code {
		f.t.Errorf("got %#v, want the code %s", err, code)
	}
	f.wantError(err, text)
}

func TestFinalizeThroughREST(t *testing.T) {
	memnet.Run(t, "standalone", func(t *testing.T) { testFinalizeThroughREST(t, "a") })
	memnet.Run(t, "cluster", func(t *testing.T) { testFinalizeThroughREST(t, "a", "b", "c") })
}

func testFinalizeThroughREST(t *testing.T, names ...string) {
	f := newTestCluster(t, names...)
	next := int(catalog.NextBuild().Versions.Max)
	newKey := func(name, action string) string {
		key := rbac.FormatKey(DefaultName, name, [32]byte{1})
		hash := sha256.Sum256([]byte(key))
		for _, change := range []rbac.Change{
			{Key: &rbac.APIKey{Name: name, Hash: hash[:]}},
			{Rule: &rbac.Rule{Subject: "key:" + name, Object: "cluster:*", Action: action}},
		} {
			f.must(errorOf(f.brokers["a"].catalog.Access.Change(f.ctx, root, DefaultName, change)))
		}
		return key
	}
	operator, viewer := newKey("operator", "cluster.manage"), newKey("viewer", "node.view")
	finalize := func(version int) error {
		return f.call("a", operator, http.MethodPost, upgradeRoute, api.FinalizeRequest{Version: version}, nil)
	}
	wantPhase := func(phase string, active int, awaited ...string) {
		t.Helper()
		var s api.UpgradeStatus
		f.must(f.call("a", viewer, http.MethodGet, upgradeRoute, nil, &s))
		if s.Phase != phase || s.ActiveVersion != active || !slices.Equal(s.WaitingFor, awaited) ||
			s.Brokers[len(names)-1].Release != Version() {
			t.Fatalf("got %+v, want the phase %s at version %d, waiting for %v", s, phase, active, awaited)
		}
	}
	wantPhase(api.UpgradeFinalized, next-1)
	f.must(finalize(next - 1))
	f.wantRESTError(finalize(0), api.CodeInvalidRequest, "version is 0")
	for i, name := range names {
		f.wantRESTError(finalize(next), api.CodeConflict, "install the new release")
		if i > 0 {
			wantPhase(api.UpgradeRolling, next-1, names[i:]...)
			f.wantError(f.brokers["a"].FinalizeUpgrade(f.ctx, next), "not supported by "+name)
		}
		f.restartAsNextRelease(name)
		if len(names) > 1 {
			f.awaitStable()
		}
	}
	err := f.call("a", viewer, http.MethodPost, upgradeRoute, api.FinalizeRequest{Version: next}, nil)
	f.wantRESTError(err, api.CodeForbidden, "cluster.manage")
	wantPhase(api.UpgradeReady, next-1)
	f.must(finalize(next))
	f.must(finalize(next))
	f.must(f.brokers["a"].FinalizeUpgrade(f.ctx, next))
	f.must(finalize(next - 1))
	wantPhase(api.UpgradeFinalized, next)

	want := fmt.Sprintf("cluster version %d is being finalized", next)
	if len(names) == 1 {
		want = fmt.Sprintf("cluster version %d is active", next)
	}
	f.await("the audit trail names the caller", func() bool {
		var events api.List[api.AuditEvent]
		f.must(f.call("a", operator, http.MethodGet, "/v1/audit", nil, &events))
		return slices.ContainsFunc(events.Items, func(e api.AuditEvent) bool {
			return e.Object == want && e.Principal == "key:operator"
		})
	})
}
