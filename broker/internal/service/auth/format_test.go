package auth

import (
	"crypto/ed25519"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/rbac"
	"felix/core/golden"
)

// sampleIdentity returns an identity in which every encoded field is set.
func sampleIdentity() rbac.Identity {
	return rbac.Identity{
		Tenant: "t", Principal: "p", Groups: []string{"g"}, AuthenticatedBy: provider, RefreshChainID: "chain",
		Scope: []rbac.Permission{"stream.publish:stream:t/n/s"},
	}
}

func TestFelixTokenFormat(t *testing.T) {
	f := newFixture(t)
	token := golden.Check(t, "testdata/felix_token.txt", []byte(f.mint(t, sampleIdentity())))
	cred, err := f.verify(string(token), start)
	if err != nil || !reflect.DeepEqual(cred.Identity, sampleIdentity()) {
		t.Errorf("got %+v, %v; want %+v", cred, err, sampleIdentity())
	}
}

func TestAPIKeyFormat(t *testing.T) {
	f := newFixture(t)
	key := golden.Check(t, "testdata/api_key.txt", []byte(f.newKey(t, "k", 1, rbac.APIKey{})))
	if cred, err := f.verify(string(key), start); err != nil || cred.Principal != "key:k" {
		t.Errorf("got %+v, %v; want the principal key:k", cred, err)
	}
}

func TestRefreshTokenAndChainFormat(t *testing.T) {
	f := newFixture(t)
	chain, first := NewRefreshChain(f.Tenant, sampleIdentity(), AudienceBroker, maxChainSlots, [64]byte{1})
	chain.Expires = start.Add(24 * time.Hour)
	token, err := ParseRefreshToken(string(golden.Check(t, "testdata/refresh_token.txt", []byte(first.Text()))))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := chain.Rotate(f.Tenant, token, []byte("salt"), start); err != nil {
		t.Fatal(err)
	}
	golden.JSON(t, "testdata/chain.json", chain)
	chain.VouchedUntilUnix = chain.Expires.Unix()
	golden.JSON(t, "testdata/vouched_chain.json", chain)
}

func TestForwardedIdentityFormat(t *testing.T) {
	golden.JSON(t, "testdata/forwarded_identity.json", []forwardedIdentity{
		{Identity: sampleIdentity(), TenantRevision: 7},
		{Identity: rbac.Identity{Tenant: "t", Principal: "root"}, IsRoot: true},
		// An empty scope allows nothing, so it must not decode as nil, which is unrestricted.
		{Identity: rbac.Identity{Tenant: "t", Principal: "p", Scope: []rbac.Permission{}}},
	})
}

func TestLaterTokenFormats(t *testing.T) {
	f := newFixture(t)
	parts := strings.Split(f.mint(t, sampleIdentity()), ".")
	var head struct{ Kid string }
	text, _ := base64URL.DecodeString(parts[0])
	_ = json.Unmarshal(text, &head) // parseKeyID rejects an empty ID
	key, err := parseKeyID(head.Kid)
	if err != nil {
		t.Fatal(err)
	}
	for i, isOptional := range []bool{false, true} { // a key in the header, and then in the claims
		later := slices.Clone(parts[:2])
		text, _ := base64URL.DecodeString(later[i])
		later[i] = base64URL.EncodeToString(append([]byte(`{"later":1,`), text[1:]...))
		signed := strings.Join(later, ".")
		signature := ed25519.Sign(f.derivePrivateKey(f.Tenant, key), []byte(signed))
		if _, err := f.verify(signed+"."+base64URL.EncodeToString(signature), start); (err == nil) != isOptional {
			t.Errorf("an unknown key in part %d gives %v", i, err)
		}
	}
}
