package main

import (
	"crypto/sha256"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/rbac"
	"felix/broker/unstable"
)

var operatorKey = rbac.FormatKey("default", "operator", [32]byte{1})

// accessFixture is a broker whose keys are changed directly in its catalog.
type accessFixture struct {
	t *testing.T
	*fixture
}

// newAccessFixture starts a broker with the key "shop", which may publish.
func newAccessFixture(t *testing.T) accessFixture {
	f := accessFixture{t, newFixture(t, broker.Config{})}
	f.putKey(operatorKey, rbac.APIKey{Name: "operator"})
	rule := rbac.Rule{Subject: "key:operator", Action: "cluster.manage", Object: "cluster:*"}
	f.changeAccess(rbac.Change{Rule: &rule})
	f.putKey("first secret", rbac.APIKey{Name: "shop"})
	f.changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:shop", Role: "role:publisher"}})
	return f
}

func (f accessFixture) changeAccess(change rbac.Change) {
	f.t.Helper()
	root := rbac.Identity{Root: true, Principal: "root"}
	_, err := unstable.Catalog(f.broker).Access.Change(f.t.Context(), root, "default", change)
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f accessFixture) putKey(secret string, key rbac.APIKey) {
	f.t.Helper()
	hash := sha256.Sum256([]byte(secret))
	key.Hash = hash[:]
	f.changeAccess(rbac.Change{Key: &key})
}

// expect runs a command and checks its exit code and that its output contains every phrase.
func (f accessFixture) expect(code int, command string, phrases ...string) {
	f.t.Helper()
	args := append(strings.Fields(command), "--token", operatorKey)
	got, stdout, stderr := runCommand(f.t.Context(), f.environ, "", args...)
	for _, phrase := range phrases {
		if got != code || !strings.Contains(stdout+stderr, phrase) {
			f.t.Errorf("felix %s: exit code %d, want %d and %q:\n%s%s",
				command, got, code, phrase, stdout, stderr)
		}
	}
}

func TestWhyReportsLocalDenylist(t *testing.T) {
	f := newAccessFixture(t)
	const why = "access why shop publish orders"
	f.expect(0, "cluster deny key:shop", "is denied")
	f.expect(0, why, "no: key:shop is denied on this broker", "cluster deny --remove key:shop")
	f.expect(0, "cluster deny --remove key:shop", "key:shop is no longer denied on this broker")
	f.expect(0, "cluster deny group:idp#ops", "is denied")
	f.expect(0, why, "yes:")
	f.expect(0, why+" --group group:idp#ops", "no: group:idp#ops is denied on this broker")
}

func TestWhyReportsExpiredAndUnknownKeys(t *testing.T) {
	f := newAccessFixture(t)
	const why = "access why shop publish orders"
	future := time.Now().Add(time.Hour).Unix()
	f.putKey("second secret", rbac.APIKey{Name: "shop", ExpiresUnix: future})
	f.expect(0, why, "yes:")

	// The previous secret is still accepted during the overlap of a rotation.
	f.putKey("third secret", rbac.APIKey{Name: "shop", ExpiresUnix: 60, PreviousExpiresUnix: future})
	f.expect(0, why, "yes:")

	f.putKey("fourth secret", rbac.APIKey{Name: "shop", ExpiresUnix: 60})
	f.expect(0, why, "no: key:shop expired at 1970-01-01T00:01:00Z", "key rotate shop")

	f.expect(exitNotFound, "access grant key:new publisher", "create the key first")
	f.changeAccess(rbac.Change{
		RoleBinding: &rbac.RoleBinding{User: "key:new", Role: "role:publisher"}, MayPrecedeIdentity: true,
	})
	f.expect(0, "access why new publish orders", "no: tenant default has no key:new")
}

func TestDenyRejectsUnknownKey(t *testing.T) {
	f := newAccessFixture(t)
	f.expect(exitNotFound, "access deny key:shpo", `"shpo"`, "not found")
	f.expect(exitNotFound, "access undeny key:shpo", "not found")

	// A denylist entry outlives its key and can still be removed.
	f.expect(0, "access deny shop", "denied key:shop")
	f.changeAccess(rbac.Change{Key: &rbac.APIKey{Name: "shop"}, Remove: true})
	f.expect(0, "access undeny shop", "undenied key:shop")
	f.expect(exitNotFound, "access deny shop", "not found")
}

func TestLocalDenyReportsMistypedSubjects(t *testing.T) {
	f := newAccessFixture(t)
	f.expect(0, "cluster deny key:shpo", "this broker knows no key:shpo")
	f.expect(exitNotFound, "cluster deny --remove key:shop", "key:shop", "not found")
}
