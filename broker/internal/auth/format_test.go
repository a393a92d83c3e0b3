package auth

import (
	"bytes"
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"felix/broker/rbac"
)

var update = flag.Bool("update", false, "rewrite the golden files in testdata")

// golden compares got with a file in testdata and returns the file's content.
func golden(t *testing.T, name string, got []byte) []byte {
	t.Helper()
	path := filepath.Join("testdata", name)
	if *update {
		if err := os.WriteFile(path, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, want) {
		t.Errorf("the format in %s changed, which needs a new version:\ngot  %s\nwant %s", path, got, want)
	}
	return want
}

// goldenJSON checks that v encodes to a golden file and that the file decodes to v.
func goldenJSON[T any](t *testing.T, name string, v T) {
	t.Helper()
	encoded, err := json.MarshalIndent(v, "", "\t")
	if err != nil {
		t.Fatal(err)
	}
	var compact bytes.Buffer
	if err := json.Compact(&compact, golden(t, name, append(encoded, '\n'))); err != nil {
		t.Fatal(err)
	}
	var decoded T
	if err := json.Unmarshal(compact.Bytes(), &decoded); err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(decoded, v) {
		t.Errorf("%s decodes to %+v, want %+v", name, decoded, v)
	}
}

// sampleIdentity returns an identity in which every encoded field is set.
func sampleIdentity() rbac.Identity {
	return rbac.Identity{
		Tenant: "t", Principal: "p", Groups: []string{"g"}, AuthenticatedBy: provider, RefreshChainID: "chain",
		Scope: []rbac.Permission{"stream.publish:stream:t/n/s"},
	}
}

func TestFelixTokenFormat(t *testing.T) {
	f := newFixture(t)
	token := golden(t, "felix_token.txt", []byte(f.mint(t, sampleIdentity())))
	cred, err := f.verify(string(token), start)
	if err != nil || !reflect.DeepEqual(cred.Identity, sampleIdentity()) {
		t.Errorf("got %+v, %v; want %+v", cred, err, sampleIdentity())
	}
}

func TestAPIKeyFormat(t *testing.T) {
	f := newFixture(t)
	key := golden(t, "api_key.txt", []byte(f.newKey(t, "k", 1, rbac.APIKey{})))
	if cred, err := f.verify(string(key), start); err != nil || cred.Principal != "key:k" {
		t.Errorf("got %+v, %v; want the principal key:k", cred, err)
	}
}

func TestRefreshTokenAndChainFormat(t *testing.T) {
	f := newFixture(t)
	chain, first := NewRefreshChain(f.Tenant, sampleIdentity(), AudienceBroker, maxChainSlots, [64]byte{1}, start)
	token, err := ParseRefreshToken(string(golden(t, "refresh_token.txt", []byte(first.Text()))))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := chain.Rotate(f.Tenant, token, []byte("salt"), start); err != nil {
		t.Fatal(err)
	}
	goldenJSON(t, "chain.json", chain)
}

func TestForwardedIdentityFormat(t *testing.T) {
	goldenJSON(t, "forwarded_identity.json", []forwardedIdentity{
		{Identity: sampleIdentity(), TenantRevision: 7},
		{Identity: rbac.Identity{Tenant: "t", Principal: "root"}, IsRoot: true},
		// An empty scope allows nothing, so it must not decode as nil, which is unrestricted.
		{Identity: rbac.Identity{Tenant: "t", Principal: "p", Scope: []rbac.Permission{}}},
	})
}
