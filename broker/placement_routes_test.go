package broker

import (
	"net/http"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

// A rejection is final only if the catalog's quorum confirms it within a second, so the test needs the virtual clock.
func TestPermissionOnOneNodeOnlyDrainsIt(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testPermissionOnOneNodeOnlyDrainsIt)
}

func testPermissionOnOneNodeOnlyDrainsIt(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	rootKey := strings.Repeat("0123456789abcdef", 4)
	f.config("a").AdminKeyFile = f.writeTempFile(rootKey)
	f.config("a").Auth = AuthTokens
	f.stop("a")
	f.restart("a")
	f.awaitStable()
	var key api.Key
	tenant := api.TenantPath(DefaultName)
	f.must(f.call("a", rootKey, http.MethodPost, tenant+"/keys", api.KeyRequest{Name: "c"}, &key))
	rule := rbac.Rule{Subject: key.Principal, Object: "node:c", Action: "node.manage"}
	f.must(f.call("a", rootKey, http.MethodPost, tenant+"/rbac/policies", rule, nil))

	var preview, drained api.NodeResult
	f.wantError(f.call("a", rootKey, http.MethodPost, "/v1/nodes/c/drain?dry_run", nil, nil), "give true or false")
	f.must(f.call("a", rootKey, http.MethodPost, "/v1/nodes/c/drain?dry_run=true", nil, &preview))
	if preview.Status.Lifecycle != "active" || len(preview.Lanes) == 0 {
		t.Errorf("the dry run has the result %+v", preview)
	}
	f.must(f.call("a", key.Key, http.MethodPost, "/v1/nodes/c/drain", nil, &drained))
	if drained.Description == "" || len(drained.Lanes) != 0 {
		t.Errorf("the drain has the result %+v", drained)
	}
	f.wantRESTError(f.call("a", key.Key, http.MethodPost, "/v1/nodes/c/undrain", nil, nil), api.CodeForbidden, "")
}
