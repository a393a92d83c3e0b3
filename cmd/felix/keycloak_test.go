package main

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker"
)

// A recording holds the public keys and tokens that Keycloak issued for
// testdata/keycloak-realm.json. The private keys were not kept.
type recording struct {
	At                    time.Time
	Issuer                string
	Keys                  json.RawMessage
	Access, ID, OfService string // tokens
}

func (r *recording) check(t *testing.T, host, ann user) {
	ann.run(exitDenied, "pub orders x --token %s", r.Access)
	host.run(exitOK, "access grant group:%s#payments publisher", r.Issuer)
	ann.run(exitOK, "pub orders x --token %s", r.Access)
	wantContains(t, ann.run(exitDenied, "pub orders x --token %s", r.ID), `the token is for ["felix-cli"]`)
	ann.run(exitDenied, "pub orders x --token %s", r.OfService) // it has no groups
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte(r.OfService), 0o600); err != nil {
		t.Fatal(err)
	}
	_, principal, _ := strings.Cut(host.run(exitOK, "issuer test %s %s", r.Issuer, file), "principal")
	host.run(exitOK, "access grant %.64s publisher", strings.TrimSpace(principal))
	ann.run(exitOK, "pub orders x --key-file %s", file)
}

func TestRecordedKeycloak(t *testing.T) {
	var r recording
	keys := filepath.Join(t.TempDir(), "keys.json")
	text, err := os.ReadFile("testdata/keycloak.json")
	if err := errors.Join(err, json.Unmarshal(text, &r)); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(keys, r.Keys, 0o600); err != nil {
		t.Fatal(err)
	}
	host, ann := withIssuer(t, broker.Config{Now: func() time.Time { return r.At }}, r.Issuer+" --audience felix --jwks-file "+keys)
	r.check(t, host, ann)
	wantContains(t, host.run(exitOK, "issuer rm %s", r.Issuer), "no longer trusts "+r.Issuer)
	ann.run(exitDenied, "pub orders x --token %s", r.Access)
}

// withIssuer starts a broker that requires tokens. It returns the broker's owner and a remote user
// with a context for it.
func withIssuer(t *testing.T, config broker.Config, issuer string) (host, ann user) {
	config.Auth = broker.AuthTokens
	return trustIssuer(t, newFixture(t, config).broker, issuer)
}

// trustIssuer is like withIssuer for a running broker.
func trustIssuer(t *testing.T, b *broker.Broker, issuer string) (host, ann user) {
	host, ann = newUser(t, "FELIX_ADMIN="+b.ReadyInfo().AdminSocket), newUser(t)
	host.run(exitOK, "issuer add %s --groups-claim groups", issuer)
	ann.run(exitOK, "context add prod --server %s --admin %s --ca %s", b.Addr(), b.AdminAddr(), b.CAFile())
	return host, ann
}

func wantContains(t *testing.T, text, want string) {
	t.Helper()
	if !strings.Contains(text, want) {
		t.Errorf("%q is not in:\n%s", want, text)
	}
}
