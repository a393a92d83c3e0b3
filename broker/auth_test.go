package broker

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/client"
)

// root is an identity with all permissions.
var root = rbac.Identity{Root: true, Principal: "root"}

// newKey creates an API key for an administrator of the default tenant.
func newKey(t *testing.T, b *Broker) string {
	t.Helper()
	text := rbac.FormatKey(DefaultName, "ann", [32]byte{1})
	hash := sha256.Sum256([]byte(text))
	for _, change := range []rbac.Change{{Key: &rbac.APIKey{Name: "ann", Hash: hash[:]}},
		{RoleBinding: &rbac.RoleBinding{User: "key:ann", Role: "role:admin"}}} {
		if _, err := b.catalog.Access.Change(testContext(t), root, DefaultName, change); err != nil {
			t.Fatal(err)
		}
	}
	return text
}

// requiresAuth reports whether a broker rejects a client that has no token.
func requiresAuth(t *testing.T, b *Broker) bool {
	t.Helper()
	c, err := client.Dial(testContext(t), strings.Replace(b.Addr().String(), "0.0.0.0", "127.0.0.1", 1), client.WithCAFile(b.CAFile()))
	if err == nil {
		_, err = c.Publish(testContext(t), "orders", nil)
		c.Close()
	}
	if err != nil && !errors.Is(err, client.ErrUnauthenticated) {
		t.Fatal(err)
	}
	return err != nil
}

// Each combination of listen address, auth setting and existing identities selects the right mode,
// or fails.
func TestAuthModeAtStartup(t *testing.T) {
	identified, rebuilt := t.TempDir(), t.TempDir()
	for _, dir := range []string{identified, rebuilt} {
		b := mustStart(t, Config{DataDir: dir, Cores: 1})
		newKey(t, b)
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Remove(filepath.Join(rebuilt, "meta", "catalog.journal")); err != nil {
		t.Fatal(err)
	}
	if _, err := unstable.RebuildCatalog(rebuilt, false, time.Now); err != nil {
		t.Fatal(err)
	}
	const anywhere = "0.0.0.0:0"
	for name, tt := range map[string]struct {
		config   Config
		asks     bool
		tokens   string // expected authSummary
		rejected string
	}{
		"on loopback":                  {Config{}, false, "other accounts are rejected", ""},
		"on loopback, any":             {Config{Auth: AuthAny}, false, "any token is accepted", ""},
		"on loopback, with tokens":     {Config{Auth: AuthTokens}, true, "felix key create NAME --role admin,operator", ""},
		"elsewhere":                    {Config{Listen: anywhere}, true, "felix key create NAME --role admin,operator", ""},
		"admin listener elsewhere":     {Config{Admin: anywhere}, true, "felix key create NAME --role admin,operator", ""},
		"elsewhere, any":               {Config{Listen: anywhere, Auth: AuthAny}, false, "", "other machines can reach 0.0.0.0:0"},
		"elsewhere, insecure":          {Config{Listen: anywhere, InsecureOpen: true}, false, "any token is accepted", ""},
		"identities":                   {Config{DataDir: identified}, true, "needed", ""},
		"identities, any":              {Config{DataDir: identified, Auth: AuthAny}, false, "", "has identities"},
		"identities, insecure":         {Config{DataDir: identified, InsecureOpen: true}, false, "", "has identities"},
		"identities in a lost catalog": {Config{DataDir: rebuilt}, true, "felix key create NAME --role admin,operator", ""},
		"and any":                      {Config{DataDir: rebuilt, Auth: AuthAny}, false, "", "has identities"},
	} {
		tt.config.Cores = 1
		b, err := startInTestMode(testContext(t), tt.config)
		if err != nil {
			if tt.rejected == "" || !strings.Contains(err.Error(), tt.rejected) {
				t.Errorf("%s: %v", name, err)
			}
			continue
		}
		if got := requiresAuth(t, b); got != tt.asks || tt.rejected != "" ||
			!strings.HasSuffix(b.auth.summary(), tt.tokens) {
			t.Errorf("%s: asks for a token: %v; %s", name, got, b.auth.summary())
		}
		if err := b.Close(); err != nil {
			t.Error(err)
		}
	}
}

// An admin listener that other machines can reach requires TLS and a key.
func TestPublicAdminListenerRequiresTLSAndKey(t *testing.T) {
	b := mustStart(t, Config{Cores: 1, Admin: "0.0.0.0:0"})
	key := newKey(t, b)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(b.CertificatePEM())
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	defer transport.CloseIdleConnections()
	for _, tt := range []struct {
		url, key string
		status   int
	}{
		{"https:/live", "", 200}, {"https:/ready", "", 200}, {"http:/live", "", 400},
		{"https:/v1/tenants/default/namespaces", "", 401}, {"https:/v1/tenants/default/namespaces", key, 200},
		{"https:/v1/tenants", key, 403}, {"https:/debug/pprof/", key, 403},
	} {
		scheme, path, _ := strings.Cut(tt.url, ":")
		request, err := http.NewRequest("GET", fmt.Sprintf("%s://127.0.0.1:%d%s", scheme, b.AdminAddr().Port(), path), nil)
		if err != nil {
			t.Fatal(err)
		}
		if tt.key != "" {
			request.Header.Set("Authorization", "Bearer "+tt.key)
		}
		response, err := (&http.Client{Transport: transport, Timeout: testTimeout}).Do(request)
		if err != nil {
			t.Errorf("%s: %v", tt.url, err)
			continue
		}
		response.Body.Close()
		if response.StatusCode != tt.status {
			t.Errorf("%s, key %q: %d, want %d", tt.url, tt.key, response.StatusCode, tt.status)
		}
	}
}

// Creating the first identity enables authentication, even for clients that are already connected.
func TestFirstIdentityEnablesAuthentication(t *testing.T) {
	log := &lockedBuffer{}
	b := mustStart(t, Config{Cores: 1, Auth: AuthAny, Logger: log.logger()})
	ctx := testContext(t)
	c := mustDial(t, b)
	if _, err := c.Publish(ctx, "orders", nil); err != nil {
		t.Fatal(err)
	}
	key := newKey(t, b)
	if _, err := c.Publish(ctx, "orders", nil); err == nil {
		t.Error("a client without a token goes on")
	}
	if !requiresAuth(t, b) || strings.Count(log.String(), "the first identity was created") != 1 ||
		!strings.Contains(log.String(), "the next start will fail") {
		t.Errorf("log: %s", log)
	}
	if _, err := mustDial(t, b, client.WithToken(key)).Publish(ctx, "orders", nil); err != nil {
		t.Errorf("with a key: %v", err)
	}

	// Rotating the signing secret invalidates existing tokens only if it has leaked.
	token := func() (text string) {
		t.Helper()
		tenant := b.catalog.Access.Tenant(DefaultName)
		now := b.config.Now()
		var err error
		text, err = b.auth.sessions.Config().MintToken(tenant,
			rbac.Identity{Principal: "key:ann", AuthenticatedBy: "key:ann"},
			[]string{auth.AudienceBroker}, now, now.Add(auth.TokenLifetime))
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	good := func(text string) bool {
		s, err := b.auth.sessions.Open(t.Context(),
			auth.Request{Tenant: DefaultName, Token: text, Audience: auth.AudienceBroker}, b.config.Now())
		if err == nil {
			b.auth.sessions.Close(s)
		}
		return err == nil
	}
	first := token()
	if err := b.auth.rotateSigningSecret(t.Context(), false); err != nil {
		t.Fatal(err)
	}
	second := token()
	if !good(first) || !good(second) {
		t.Error("a new secret has ended tokens")
	}
	if err := b.auth.rotateSigningSecret(t.Context(), true); err != nil {
		t.Fatal(err)
	}
	if good(first) || good(second) || !good(token()) {
		t.Error("tokens of a secret that has leaked are good, or new ones are not")
	}
}

// A running broker picks up valid replacements of its certificate and key files, and ignores
// invalid files.
func TestCredentialFilesAreRefreshed(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	in := func(name string) string { return filepath.Join(dir, name) }
	put := func(name string, content []byte) {
		t.Helper()
		if err := os.WriteFile(in(name), content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	now := time.Now()
	var pairs [3][2][]byte // the last certificate expires soon
	for i := range pairs {
		made := now
		if i == 2 {
			made = now.Add(14*24*time.Hour/2 - devCertLifetime)
		}
		if err := generateCertificate(in("c"), in("k"), certNamesFor("", ""), made); err != nil {
			t.Fatal(err)
		}
		for j, file := range []string{"c", "k"} {
			var err error
			if pairs[i][j], err = os.ReadFile(in(file)); err != nil {
				t.Fatal(err)
			}
		}
	}
	put("cert.pem", pairs[0][0])
	put("key.pem", pairs[0][1])
	put("ca.pem", pairs[0][0])
	put("admin", []byte(strings.Repeat("a", 32)+"\n"))
	log := &lockedBuffer{}
	b := mustStart(t, Config{Cores: 1, Auth: AuthTokens, TLSCert: in("cert.pem"), TLSKey: in("key.pem"), TLSClientCA: in("ca.pem"),
		AdminKeyFile: in("admin"), Logger: log.logger()})
	served := func() string {
		t.Helper()
		c, err := tls.Dial("tcp", b.Addr().String(), &tls.Config{InsecureSkipVerify: true})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		return string(chainPEM(tls.Certificate{Certificate: [][]byte{c.ConnectionState().PeerCertificates[0].Raw}}))
	}
	admin := func(key string) bool {
		_, err := b.auth.sessions.Open(t.Context(), auth.Request{Token: strings.Repeat(key, 32)}, now)
		return err == nil
	}
	if served() != string(pairs[0][0]) || !admin("a") || admin("b") || len(faultTexts(b)) != 0 {
		t.Fatalf("at first: %q", faultTexts(b))
	}

	put("cert.pem", pairs[1][0]) // the matching key has not been written yet
	put("ca.pem", nil)
	put("admin", []byte("b"))
	b.reloader.refreshCredentials()
	b.reloader.refreshCredentials()
	warnings := strings.Join(faultTexts(b), "\n")
	for _, want := range []string{
		"do not form a key pair", "holds no certificate", "which holds 1 characters", "the previous version is still in use",
	} {
		if !strings.Contains(warnings, want) {
			t.Errorf("the warnings lack %q: %s", want, warnings)
		}
	}
	if served() != string(pairs[0][0]) || !admin("a") || strings.Count(log.String(), "do not form a key pair") != 1 {
		t.Errorf("half a pair has done something: %s", log)
	}

	put("key.pem", pairs[1][1])
	put("ca.pem", pairs[1][0])
	put("admin", []byte(strings.Repeat("b", 32)))
	clientCAs := b.credentials.clientCAs.Load()
	b.reloader.refreshCredentials()
	if served() != string(pairs[1][0]) || admin("a") || !admin("b") || b.credentials.clientCAs.Load() == clientCAs ||
		len(faultTexts(b)) != 0 {
		t.Errorf("new files are not used: %q", faultTexts(b))
	}

	put("cert.pem", pairs[2][0])
	put("key.pem", pairs[2][1])
	b.reloader.refreshCredentials()
	if w := faultTexts(b); served() != string(pairs[2][0]) || len(w) != 0 {
		t.Errorf("a certificate that ends soon: %q", w)
	}
	awaitProblem(t, b, health.CertExpiring, true)
}
