package auth

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"errors"
	"math/big"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/rbac"
)

var start = time.Date(2026, 12, 17, 12, 0, 0, 0, time.UTC)

// A fixture is a tenant with the configuration that verifies its credentials.
type fixture struct {
	Config
	*rbac.Tenant
	revision uint64
	secrets  map[uint32][]byte
	keys     []jose.JSONWebKey // the provider's keys
	any      bool
}

const provider = "https://idp.example/realm"

func newFixture(t testing.TB) *fixture {
	b := &fixture{Tenant: rbac.NewTenant("t"), secrets: map[uint32][]byte{1: []byte("one"), 2: []byte("two")}}
	createdAt := time.Now()
	b.Config = Config{
		Elapsed:        func() time.Duration { return time.Since(createdAt) },
		IsAuthDisabled: func() bool { return b.any }, SigningSecrets: func() map[uint32][]byte { return b.secrets },
		ProviderKeys: func(*rbac.Issuer, string) []jose.JSONWebKey { return b.keys }, ExpiryGrace: time.Hour,
	}
	b.change(t, rbac.Change{Issuer: &rbac.Issuer{URL: provider, Audiences: []string{"felix"},
		Claims: rbac.ClaimMappings{Groups: "realm_access.roles"}}})
	return b
}

func (b *fixture) change(t testing.TB, c rbac.Change) {
	t.Helper()
	if _, err := b.CheckChange(b.Grants(rbac.Identity{Root: true}), &c, start.Unix()); err != nil {
		t.Fatal(err)
	}
	b.revision++
	b.Apply(&c, b.revision)
}

func (b *fixture) verify(token string, now time.Time) (*Credential, error) {
	return b.Verify(b.Tenant, Request{Tenant: "t", Token: token, Audience: AudienceBroker}, now)
}

func (b *fixture) mint(t testing.TB, id rbac.Identity) string {
	t.Helper()
	token, err := b.MintToken(b.Tenant, id, []string{AudienceBroker}, start, start.Add(15*time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	return token
}

// newKey creates an API key in the tenant and returns its text.
func (b *fixture) newKey(t testing.TB, name string, secret byte, key rbac.APIKey) string {
	t.Helper()
	text := rbac.FormatKey("t", name, [32]byte{secret})
	_, _, hash, err := rbac.ParseKey(text)
	if err != nil {
		t.Fatal(err)
	}
	key.Name, key.Hash = name, hash
	b.change(t, rbac.Change{Key: &key})
	return text
}

func TestFelixTokens(t *testing.T) {
	b := newFixture(t)
	id := rbac.Identity{Tenant: "t", Principal: "p", Groups: []string{"g"}, Scope: []rbac.Permission{}}
	token := b.mint(t, id)
	cred, err := b.verify(token, start)
	if err != nil || cred.Principal != "p" || !slices.Equal(cred.Groups, id.Groups) || cred.Scope == nil || len(cred.Scope) > 0 ||
		!cred.Expires.Equal(start.Add(15*time.Minute)) || cred.Tenant != "t" {
		t.Fatalf("%+v, %v", cred, err)
	}
	// A third party can verify the token with the published keys, and finds the documented claims.
	published, _ := json.Marshal(b.SigningKeys(b.Tenant))
	var set jose.JSONWebKeySet
	if err := json.Unmarshal(published, &set); err != nil || len(set.Keys) != 2 {
		t.Fatalf("%s: %v", published, err)
	}
	signed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.EdDSA})
	if err != nil {
		t.Fatal(err)
	}
	body, err := signed.Verify(set.Key(signed.Signatures[0].Header.KeyID)[0])
	want := `{"iss":"felix-auth","sub":"p","aud":"felix-broker","exp":1797509700,"iat":1797508800,"tid":"t","perms":[],"groups":["g"],"rev":1}`
	if err != nil || string(body) != want {
		t.Errorf("%v\n%s, want\n%s", err, body, want)
	}
	for _, member := range []string{`"kty":"OKP"`, `"crv":"Ed25519"`, `"alg":"EdDSA"`, `"use":"sig"`, `"kid":"2.1"`} {
		if !strings.Contains(string(published), member) || strings.Contains(string(published), `"d"`) {
			t.Errorf("%s lacks %s", published, member)
		}
	}

	// Each case invalidates the token. Its name is part of the expected error.
	for name, invalidate := range map[string]func(b *fixture){
		"signing key is retired": func(b *fixture) { delete(b.secrets, 2) },
		"signing key 2.1":        func(b *fixture) { b.change(t, rbac.Change{SigningKeyGeneration: new(uint64(0))}); b.retire(t) },
		"the credential of p":    func(b *fixture) { b.change(t, rbac.Change{DenySubject: "*"}) },
		"p is denied":            func(b *fixture) { b.change(t, rbac.Change{DenySubject: "p"}) },
		"g is denied":            func(b *fixture) { b.change(t, rbac.Change{DenySubject: "g"}) },
		"token's signature":      func(b *fixture) { b.secrets[2] = []byte("of another broker") },
		"is invalid":             func(b *fixture) { b.CreatedRevision++ }, // a recreated tenant
		"for tenant \"t\"":       func(b *fixture) { b.Name = "u" },
		"expired 5s ago":         nil,
	} {
		b, now := newFixture(t), start
		if invalidate == nil {
			now = start.Add(15*time.Minute + 5*time.Second)
		} else {
			invalidate(b)
		}
		if _, err := b.verify(token, now); err == nil || !strings.Contains(err.Error(), strings.TrimPrefix(name, "signing key is ")) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := b.Verify(b.Tenant, Request{Token: token, Audience: AudienceControlPlane}, start); !errors.Is(err, ErrUnauthenticated) {
		t.Errorf("the control plane accepted a broker token: %v", err)
	}
}

func (b *fixture) retire(t testing.TB) {
	first := b.ActiveSigningKeyGeneration
	b.change(t, rbac.Change{SigningKeyGeneration: new(b.revision)})
	b.change(t, rbac.Change{SigningKeyGeneration: &first, Remove: true})
}

// encodePart encodes one part of a JWT.
func encodePart(text string) string { return base64.RawURLEncoding.EncodeToString([]byte(text)) }

// TestForgedTokensAreRejected expects ErrUnauthenticated for each kind of forgery.
func TestForgedTokensAreRejected(t *testing.T) {
	b := newFixture(t)
	rsaKey, _ := rsa.GenerateKey(rand.Reader, 2048)
	b.keys = []jose.JSONWebKey{{Key: rsaKey.Public(), KeyID: "r"}}
	good := b.mint(t, rbac.Identity{Principal: "p"})
	parts := strings.Split(good, ".")
	ours := `{"iss":"felix-auth","sub":"root","aud":"felix-broker","tid":"t","exp":1797509700}`
	theirs := `{"iss":"` + provider + `","sub":"x","aud":"felix","exp":1797509700}`
	_, attackerKey, _ := ed25519.GenerateKey(rand.Reader)
	sign := func(head, body string) string {
		text := encodePart(head) + "." + encodePart(body)
		return text + "." + encodePart(string(ed25519.Sign(attackerKey, []byte(text))))
	}
	public, _ := json.Marshal(b.keys[0])
	mac := func(key []byte, body string) string {
		s, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.HS256, Key: key}, nil)
		if err != nil {
			t.Fatal(err)
		}
		signed, err := s.Sign([]byte(body))
		if err != nil {
			t.Fatal(err)
		}
		text, _ := signed.CompactSerialize()
		return text
	}
	for name, token := range map[string]string{
		"empty": "", "word": "token", "dots": strings.Repeat(".", 10_000), "two dots": "..", "too long": strings.Repeat("a", maxTokenBytes+1),
		"encrypted": "a.b.c.d.e", "no JSON": encodePart("{}") + "." + encodePart("x") + "." + encodePart("x"), "null": encodePart("null") + "." + encodePart("null") + ".",
		"none, ours":             encodePart(`{"alg":"none"}`) + "." + encodePart(ours) + ".",
		"none, with kid":         encodePart(`{"alg":"none","typ":"JWT","kid":"2.1"}`) + "." + encodePart(ours) + ".",
		"none, theirs":           encodePart(`{"alg":"none","kid":"r"}`) + "." + encodePart(theirs) + ".",
		"HS256, ours":            mac([]byte(encodePart(string(public))+strings.Repeat("x", 32)), ours),
		"HS256 with public key":  mac(public, theirs),
		"attacker's key":         sign(`{"alg":"EdDSA","typ":"JWT","kid":"2.1"}`, ours),
		"attacker's key, theirs": sign(`{"alg":"EdDSA","kid":"r"}`, theirs),
		"own key in the header":  sign(`{"alg":"EdDSA","typ":"JWT","kid":"2.1","jwk":{}}`, ours),
		"another secret":         sign(`{"alg":"EdDSA","typ":"JWT","kid":"9.1"}`, ours),
		"another generation":     sign(`{"alg":"EdDSA","typ":"JWT","kid":"2.9"}`, ours),
		"kid with more":          sign(`{"alg":"EdDSA","typ":"JWT","kid":"2.1 "}`, ours),
		"no kid":                 sign(`{"alg":"EdDSA","typ":"JWT"}`, ours),
		"other claims":           parts[0] + "." + encodePart(ours) + "." + parts[2],
		"no signature":           parts[0] + "." + parts[1] + ".",
		"cut signature":          good[:len(good)-2],
		"unknown issuer":         sign(`{"alg":"EdDSA"}`, `{"iss":"https://evil.example"}`),
		"issuer twice":           sign(`{"alg":"EdDSA","kid":"2.1"}`, `{"iss":"felix-auth","iss":"x","tid":"t"}`),
		"unknown key":            rbac.FormatKey("t", "missing", [32]byte{}),
		"half a key":             rbac.FormatKey("t", "missing", [32]byte{})[:40], "key head": "fxk_", "key dots": "fxk_a/b_________________",
	} {
		cred, err := b.verify(token, start)
		if err == nil || !errors.Is(err, ErrUnauthenticated) || len(err.Error()) > 500 {
			t.Errorf("%s: %+v, %v", name, cred, err)
		}
	}
	if _, err := b.verify(good, start); err != nil {
		t.Error(err)
	}
}

// issue signs a token as a provider does.
func issue(t testing.TB, alg jose.SignatureAlgorithm, key crypto.PrivateKey, kid string, claims map[string]any) string {
	t.Helper()
	options := new(jose.SignerOptions)
	if kid != "" {
		options.WithHeader("kid", kid)
	}
	s, err := jose.NewSigner(jose.SigningKey{Algorithm: alg, Key: key}, options)
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]any{"iss": provider, "sub": "alice", "aud": []string{"account", "felix"}, "exp": start.Add(time.Hour).Unix(),
		"realm_access": map[string]any{"roles": []string{"ops", "dev"}}}
	for name, v := range claims {
		all[name] = v
		if v == nil {
			delete(all, name)
		}
	}
	body, _ := json.Marshal(all)
	signed, err := s.Sign(body)
	if err != nil {
		t.Fatal(err)
	}
	text, _ := signed.CompactSerialize()
	return text
}

func TestProviderTokens(t *testing.T) {
	b := newFixture(t)
	rsaKey, _ := rsa.GenerateKey(rand.Reader, 2048)
	ecKey, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	_, edKey, _ := ed25519.GenerateKey(rand.Reader)
	b.keys = []jose.JSONWebKey{
		// Keycloak also publishes an encryption key
		{Key: rsaKey.Public(), KeyID: "r", Algorithm: "RSA-OAEP", Use: "enc"},
		{Key: rsaKey.Public(), KeyID: "r"}, // Entra omits alg
		{Key: ecKey.Public(), KeyID: "e", Algorithm: "ES256", Use: "sig"},
		{Key: edKey.Public(), KeyID: "d"},
	}
	cred, err := b.verify(issue(t, jose.RS256, rsaKey, "r", nil), start)
	if err != nil || cred.Principal != "bf216ed80f89930802e33f24046367f9d977866c5efa82c42d0d6f63278dab75" ||
		!slices.Equal(cred.Groups, []string{"group:" + provider + "#ops", "group:" + provider + "#dev"}) {
		t.Fatalf("%+v, %v", cred, err)
	}
	later := func(d time.Duration) int64 { return start.Add(d).Unix() }
	type claims = map[string]any
	for i, tt := range []struct {
		alg  jose.SignatureAlgorithm
		key  crypto.PrivateKey
		kid  string
		with claims
		want string // part of the error; empty for success
	}{
		{jose.ES256, ecKey, "e", nil, ""},
		{jose.RS256, rsaKey, "", nil, ""},
		{jose.RS256, rsaKey, "r", claims{"aud": "felix", "nbf": later(30 * time.Second)}, ""},
		{jose.RS256, rsaKey, "r", claims{"exp": later(-30 * time.Second)}, ""}, // clocks differ
		{jose.RS256, rsaKey, "r", claims{"exp": later(-2 * time.Minute)}, "expired 1m0s ago"},
		{jose.RS256, rsaKey, "r", claims{"exp": nil}, "does not expire"},
		{jose.RS256, rsaKey, "r", claims{"exp": 10413792000}, "does not expire"}, // in 2300
		{jose.RS256, rsaKey, "r", claims{"exp": 1e300}, "not a valid JWT"},
		{jose.RS256, rsaKey, "r", claims{"nbf": later(2 * time.Minute)}, "not valid yet"},
		{jose.RS256, rsaKey, "r", claims{"iat": later(2 * time.Minute)}, "not valid yet"},
		{jose.RS256, rsaKey, "r", claims{"aud": "other"}, `for ["other"]`},
		{jose.RS256, rsaKey, "r", claims{"sub": nil}, `no claim "sub"`},
		{jose.RS256, rsaKey, "r", claims{"sub": 7}, "not a valid JWT"},
		{jose.RS256, rsaKey, "r", claims{"iss": "https://other.example"}, "is not configured in tenant"},
		{jose.RS256, rsaKey, "gone", nil, "does not publish"},
		{jose.RS384, rsaKey, "r", nil, "allowed"},
		{jose.PS256, rsaKey, "r", nil, "allowed"},
		{jose.EdDSA, edKey, "d", nil, "allowed"},
		{jose.RS256, rsaKey, "e", nil, "does not publish"}, // a key of another type
	} {
		cred, err := b.verify(issue(t, tt.alg, tt.key, tt.kid, tt.with), start)
		if (err == nil) != (tt.want == "") || err != nil && !strings.Contains(err.Error(), tt.want) || err == nil && cred.Principal == "" {
			t.Errorf("%d: %+v, %v, want %q", i, cred, err, tt.want)
		}
	}
	overage := claims{"realm_access": nil, "_claim_names": claims{"realm_access.roles": "src1"}}
	if cred, err := b.verify(issue(t, jose.RS256, rsaKey, "r", overage), start); err != nil || !cred.GroupsOmittedByProvider {
		t.Errorf("%+v, %v", cred, err)
	}
	b.keys = nil
	if _, err := b.verify(issue(t, jose.RS256, rsaKey, "r", nil), start); err == nil || !strings.Contains(err.Error(), "try again") {
		t.Error(err)
	}
}

func TestAPIKeys(t *testing.T) {
	b := newFixture(t)
	text := b.newKey(t, "a.b_c", 1, rbac.APIKey{})
	if want := "fxk_t/a.b_c_aeaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"; text[:len(text)-8] != want {
		t.Errorf("%s, want %s", text, want)
	}
	cred, err := b.verify(text, start)
	if err != nil || cred.Principal != "key:a.b_c" || !cred.Expires.IsZero() {
		t.Errorf("%+v, %v", cred, err)
	}
	for i := range text { // the checksum detects any single wrong character
		wrong := text[:i] + "x" + text[i+1:]
		if text[i] == 'x' {
			continue
		}
		if _, _, _, err := rbac.ParseKey(wrong); err == nil {
			t.Errorf("%s was accepted as a key", wrong)
		}
	}
	if _, err := b.Verify(rbac.NewTenant("u"), Request{Token: text}, start); !errors.Is(err, rbac.ErrForbidden) {
		t.Error(err)
	}
	// After a rotation, the old secret stays valid during the overlap.
	fresh := b.newKey(t, "a.b_c", 2, rbac.APIKey{ExpiresUnix: start.Add(time.Hour).Unix(), PreviousExpiresUnix: start.Add(time.Minute).Unix()})
	for i, tt := range []struct {
		token string
		after time.Duration
		good  bool
	}{
		{text, 59 * time.Second, true}, {text, time.Minute, false}, {fresh, 59 * time.Minute, true}, {fresh, time.Hour, false},
	} {
		if _, err := b.verify(tt.token, start.Add(tt.after)); (err == nil) != tt.good {
			t.Errorf("%d: %v", i, err)
		}
	}
}

// sign returns c signed by the given CA, or self-signed if by is nil.
func sign(t *testing.T, c *x509.Certificate, by *x509.Certificate, private ed25519.PrivateKey) *x509.Certificate {
	t.Helper()
	c.SerialNumber, c.NotBefore = big.NewInt(1), start.Add(-time.Hour)
	if by == nil {
		by, c.IsCA, c.BasicConstraintsValid, c.KeyUsage = c, true, true, x509.KeyUsageCertSign
	}
	der, err := x509.CreateCertificate(rand.Reader, c, by, private.Public(), private)
	if err != nil {
		t.Fatal(err)
	}
	c, err = x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func TestCertificates(t *testing.T) {
	b := newFixture(t)
	private := ed25519.NewKeyFromSeed(make([]byte, 32))
	ca := sign(t, &x509.Certificate{Subject: pkix.Name{CommonName: "ca"}, NotAfter: start.Add(24 * time.Hour)}, nil, private)
	end := start.Add(time.Hour)
	client := func(c x509.Certificate) Request {
		c.NotAfter = end
		return Request{Tenant: "t", Certificates: []*x509.Certificate{sign(t, &c, ca, private)}}
	}
	usage := []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	p := client(x509.Certificate{ExtKeyUsage: usage, DNSNames: []string{"payments.example"},
		URIs: []*url.URL{{Scheme: "spiffe", Host: "x", Path: "/payments"}}})
	wantRejected := func(what string, p Request, now time.Time) {
		t.Helper()
		if cred, err := b.Verify(b.Tenant, p, now); !errors.Is(err, ErrUnauthenticated) {
			t.Errorf("%s: %+v, %v", what, cred, err)
		}
	}
	wantRejected("without CAs", p, start)
	pool := x509.NewCertPool()
	pool.AddCert(ca)
	b.ClientCAs = func() *x509.CertPool { return pool }
	cred, err := b.Verify(b.Tenant, p, start)
	if err != nil || cred.Principal != "cert:spiffe://x/payments" || !slices.Equal(cred.Groups, []string{"cert:payments.example"}) {
		t.Fatalf("%+v, %v", cred, err)
	}
	wantRejected("expired", p, end)
	wantRejected("no name but the subject", client(x509.Certificate{ExtKeyUsage: usage, Subject: pkix.Name{CommonName: "payments.example"}}), start)
	wantRejected("of a server", client(x509.Certificate{ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}, DNSNames: []string{"x"}}), start)

	sessions := NewSessions(b.Config, func(_ string, read func(*rbac.Tenant)) { read(b.Tenant) })
	if _, err := sessions.Open(t.Context(), p, start); !errors.Is(err, rbac.ErrForbidden) {
		t.Errorf("without a rule in the tenant: %v", err)
	}
	b.change(t, rbac.Change{RoleBinding: &rbac.RoleBinding{User: "cert:spiffe://x/payments", Role: "role:viewer"}})
	sessions.Invalidate("")
	s, err := sessions.Open(t.Context(), p, start)
	if err != nil {
		t.Fatal(err)
	}
	pool = x509.NewCertPool()
	sessions.Invalidate("")
	if _, _, err := s.Grants(); !errors.Is(err, ErrRevoked) {
		t.Errorf("its CA is gone: %v", err)
	}
}

// Retiring a secret keeps its sessions open. Removing it revokes them.
func TestRetiredSecret(t *testing.T) {
	b := newFixture(t)
	token := b.mint(t, rbac.Identity{Principal: "p"})
	cred, err := b.verify(token, start)
	if err != nil {
		t.Fatal(err)
	}
	b.secrets[2] = nil
	if _, err := b.verify(token, start); !errors.Is(err, ErrUnauthenticated) {
		t.Errorf("retired: %v", err)
	}
	if err := cred.CheckNotRevoked(b.Tenant); err != nil {
		t.Error(err)
	}
	delete(b.secrets, 2)
	if err := cred.CheckNotRevoked(b.Tenant); !errors.Is(err, ErrRevoked) {
		t.Errorf("gone: %v", err)
	}
}

// A client that connected without a key is told that it needs one once authentication is enabled.
func TestEnablingAuthenticationRevokesClientsWithoutKey(t *testing.T) {
	b := newFixture(t)
	b.any = true
	cred, err := b.verify("", start)
	if err != nil {
		t.Fatal(err)
	}
	b.any = false
	err = cred.CheckNotRevoked(b.Tenant)
	if !errors.Is(err, ErrRevoked) || !strings.Contains(err.Error(), "without an API key or token") {
		t.Errorf("got %v, want a revocation that asks for an API key or token", err)
	}
}

func TestAdminKey(t *testing.T) {
	b := newFixture(t)
	hash := sha256.Sum256([]byte("a long secret"))
	b.AdminKeyHash = func() []byte { return hash[:] }
	b.change(t, rbac.Change{DenySubject: "root"})
	cred, err := b.verify("a long secret", start)
	if err != nil || !cred.Root {
		t.Fatalf("%+v, %v", cred, err)
	}
	if cred, err := b.verify("a long secreT", start); err == nil {
		t.Errorf("another key: %+v", cred)
	}
	hash = sha256.Sum256(nil)
	if err := cred.CheckNotRevoked(b.Tenant); !errors.Is(err, ErrRevoked) {
		t.Errorf("it was replaced: %v", err)
	}
	b.AdminKeyHash = func() []byte { return nil }
	if cred, err := b.verify("", start); err == nil {
		t.Errorf("no key: %+v", cred)
	}
}

func FuzzVerify(f *testing.F) {
	b := newFixture(f)
	good := b.mint(f, rbac.Identity{Principal: "p"})
	key := b.newKey(f, "k", 1, rbac.APIKey{})
	f.Add(good)
	f.Add(key)
	f.Add(encodePart(`{"alg":"RS256"}`) + "." + encodePart(`{"iss":"`+provider+`"}`) + ".")
	f.Fuzz(func(t *testing.T, token string) {
		if cred, err := b.verify(token, start); err == nil && token != good && token != key {
			t.Fatalf("%q was accepted as %+v", token, cred)
		}
	})
}

func BenchmarkVerify(b *testing.B) {
	x := newFixture(b)
	x.change(b, rbac.Change{RoleBinding: &rbac.RoleBinding{User: "p", Role: "role:viewer"}})
	token := x.mint(b, rbac.Identity{Principal: "p", Groups: []string{"g"}})
	private := ed25519.NewKeyFromSeed(make([]byte, 32))
	public, signature := private.Public().(ed25519.PublicKey), ed25519.Sign(private, []byte(token))
	b.Run("ed25519", func(b *testing.B) {
		for b.Loop() {
			ed25519.Verify(public, []byte(token), signature)
		}
	})
	b.Run("token", func(b *testing.B) {
		for b.Loop() {
			if _, err := x.verify(token, start); err != nil {
				b.Fatal(err)
			}
		}
	})
	b.Run("seen", func(b *testing.B) {
		all := NewSessions(x.Config, func(_ string, read func(*rbac.Tenant)) { read(x.Tenant) })
		for b.Loop() {
			s, err := all.Open(context.Background(),
				Request{Tenant: "t", Token: token, Audience: AudienceBroker}, start)
			if err != nil {
				b.Fatal(err)
			}
			all.Close(s)
		}
	})
}

func TestUnknownSigningKeyFailsAuthenticationOnlyOnceKeysAreFetched(t *testing.T) {
	b := newFixture(t)
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	for _, cached := range [][]jose.JSONWebKey{nil, {{Key: key.Public(), KeyID: "old"}}} {
		b.keys = cached
		_, err := b.verify(issue(t, jose.ES256, key, "new", nil), start)
		unknown, ok := errors.AsType[*UnknownSigningKeyError](err)
		isFetched := cached != nil
		if !ok || unknown.Issuer.URL != provider ||
			errors.Is(err, ErrUnauthenticated) != isFetched || errors.Is(err, ErrBusy) == isFetched {
			t.Errorf("with %d cached keys: %v", len(cached), err)
		}
	}
}
