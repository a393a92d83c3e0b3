package broker

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/replicate/placement"
)

func TestSigningSecretsAreLimited(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	b := f.brokers["a"]
	newKey(t, b)
	for len(b.auth.keyring.Secrets()) < datadir.MaxSigningSecrets {
		f.must(b.auth.keyring.Rotate(time.Now(), false))
	}
	if err := b.auth.rotateSigningSecret(f.ctx, false); !errors.As(err, new(*catalog.LimitError)) {
		t.Errorf("got %v, want a LimitError", err)
	}
	f.must(b.auth.rotateSigningSecret(f.ctx, true)) // leaked secrets can always be replaced
}

// rejectionOfJoin passes an authenticated join request to a broker, and returns the reason of a permanent rejection.
func (f *testCluster) rejectionOfJoin(name string, node placement.Node, remoteAddr string) string {
	versions := thisBuild.Versions
	body, err := json.Marshal(map[string]any{"node": node, "min_version": versions.Min, "version": versions.Max})
	f.must(err)
	body, err = json.Marshal(f.brokers[name].membership.JoinHandler().HandleJoin(f.ctx, "", node.Name, remoteAddr, body))
	f.must(err)
	var response struct{ Rejection string }
	f.must(json.Unmarshal(body, &response))
	return response.Rejection
}

func TestJoinRejectsOversizedNodeFields(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	f.invite() // bootstraps the cluster
	long := strings.Repeat("z", 4000)
	for name, node := range map[string]placement.Node{
		"zone":    {Name: "b", Cores: 1, Addr: "127.0.0.1:1", Zone: long},
		"address": {Name: "c", Cores: 1, Addr: "[fe80::1%" + long + "]:1"},
	} {
		if f.rejectionOfJoin("a", node, "127.0.0.1:2") == "" {
			t.Errorf("a node with an oversized %s was not rejected", name)
		}
	}
}

// encoding/json reads at most 10,000 levels. The request stays within that limit, but the journal
// entry wraps the key set in further objects.
func TestDeeplyNestedKeySetDoesNotPreventRestart(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	for depth, want := range map[int]int{9998: http.StatusBadRequest, 4: http.StatusCreated} {
		nested := strings.Repeat("[", depth) + strings.Repeat("]", depth)
		issuer := fmt.Sprintf(
			`{"issuer":"https://id%d.example.org","audiences":["a"],"jwks":{"keys":[],"n":1e999,"x":%s}}`,
			depth, nested)
		const path = "/v1/tenants/default/idp-issuers"
		status, body, err := requestOverSocket(f.brokers["a"], "POST", path, issuer)
		if err != nil || status != want {
			t.Errorf("depth %d: got %d %.200s (%v), want %d", depth, status, body, err, want)
		}
	}
	f.stop("a")
	f.must(f.start("a"))
}
