package flx

import (
	"crypto/tls"
	"crypto/x509"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/netio/wire"
)

// signingConfig holds the secret that signs test tokens.
var signingConfig = auth.Config{SigningSecrets: func() map[uint32][]byte { return map[uint32][]byte{1: make([]byte, 32)} }}

func tenantOf(name string) *rbac.Tenant {
	t := rbac.NewTenant(name)
	t.Apply(&rbac.Change{SigningKeyGeneration: new(uint64)}, 1)
	return t
}

// anonymousSessions returns sessions that accept any token.
func anonymousSessions() *auth.Sessions {
	return auth.NewSessions(auth.Config{IsAuthDisabled: func() bool { return true }},
		func(tenant string, look func(*rbac.Tenant)) { look(tenantOf(tenant)) })
}

// tokenSessions returns sessions that require a token from issueToken. The given principals have
// all stream and cache permissions.
func tokenSessions(principals ...string) *auth.Sessions {
	r := tenantWithRules()
	for _, p := range principals {
		r.change(&rbac.Change{Rule: &rbac.Rule{Subject: p, Action: "ns.manage", Object: "namespace:t1/*"}})
	}
	return r.Sessions
}

// issueToken returns a token for tenant t1.
func issueToken(t *testing.T, principal string, now time.Time, lasts time.Duration) string {
	t.Helper()
	token, err := signingConfig.MintToken(tenantOf("t1"), rbac.Identity{Principal: principal}, []string{auth.AudienceBroker}, now, now.Add(lasts))
	if err != nil {
		t.Fatal(err)
	}
	return token
}

// A testTenant is tenant t1 with rules that a test can change.
type testTenant struct {
	mu     sync.RWMutex
	tenant *rbac.Tenant
	*auth.Sessions
}

// tenantWithRules returns a testTenant. Each rule has the form "subject action object".
func tenantWithRules(rules ...string) *testTenant {
	r := &testTenant{tenant: tenantOf("t1")}
	r.Sessions = auth.NewSessions(signingConfig, func(tenant string, look func(*rbac.Tenant)) {
		if tenant != "t1" {
			look(tenantOf(tenant))
			return
		}
		r.mu.RLock()
		defer r.mu.RUnlock()
		look(r.tenant)
	})
	for _, rule := range rules {
		r.rule(rule, false)
	}
	return r
}

func (r *testTenant) rule(rule string, remove bool) {
	f := strings.Fields(rule)
	r.change(&rbac.Change{Rule: &rbac.Rule{Subject: f[0], Action: f[1], Object: f[2]}, Remove: remove})
}

func (r *testTenant) change(c *rbac.Change) {
	r.mu.Lock()
	r.tenant.Apply(c, r.tenant.Revision+1)
	r.mu.Unlock()
	r.Invalidate("t1")
}

func TestTokensAreVerified(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Sessions = tokenSessions("ann") }})
	p := f.connect()
	good := issueToken(t, "ann", time.Now(), time.Hour)
	for _, tt := range []struct {
		tenant, token string
		code          wire.Code
	}{
		{"t1", "bad", wire.CodeUnauthenticated}, {"t1", good + "A", wire.CodeUnauthenticated},
		{"t1", issueToken(t, "ann", time.Now(), -time.Second), wire.CodeUnauthenticated}, {"t2", good, wire.CodeForbidden},
	} {
		k, a := f.connect().open(), authMessage()
		a.TenantID, a.Token = tt.tenant, tt.token
		k.send(a)
		k.wantError(tt.code)
		k.mustEnd()
	}
	f.token = "bad"
	for range maxAuthFailures {
		k := p.open()
		k.send(authMessage())
		k.wantError(wire.CodeUnauthenticated)
	}
	f.token = good
	k := p.open()
	k.send(authMessage())
	k.wantError(wire.CodeDraining)
	p.awaitEnd()
	f.connect().openAuthenticated()
}

func TestLackOfSessionMemoryIsNotAFailedAuthentication(t *testing.T) {
	config := auth.Config{IsAuthDisabled: func() bool { return true }, MaxSessionBytes: 1}
	sessions := auth.NewSessions(config, func(tenant string, look func(*rbac.Tenant)) { look(tenantOf(tenant)) })
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Sessions = sessions }})
	f.connect().openAuthenticated()
	k, message := f.connect().open(), authMessage()
	message.Token = "another token"
	k.send(message)
	k.wantError(wire.CodeOverloaded)
	if failures := f.server.counters.authFailures.Load(); failures != 0 {
		t.Errorf("the broker counts %d failed authentications", failures)
	}
}

func TestConnectionOnlyTokenCannotSendLargeFrames(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Sessions = tokenSessions("gateway") }})
	now := time.Now()
	f.token = issueToken(t, "nobody", now, time.Hour)
	k := f.connect().open()
	k.send(authMessage())
	k.wantError(wire.CodeForbidden)

	id := rbac.Identity{Principal: "gateway", Scope: []rbac.Permission{}}
	token, err := signingConfig.MintToken(tenantOf("t1"), id, []string{auth.AudienceBroker}, now, now.Add(time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	f.token = token
	k = f.connect().openAuthenticated()
	large := wire.AppendMessage(nil, &wire.Auth{Token: strings.Repeat("x", 1<<20)})
	k.writeRaw(large[:wire.HeaderBytes])
	k.wantError(wire.CodeForbidden)
	k.mustEnd()
}

// A stream continues with a new token after its first token has expired.
func TestTokenRenewal(t *testing.T) {
	begin := time.Now()
	var now atomic.Int64
	wall := func() time.Time { return begin.Add(time.Duration(now.Load())) }
	r := tenantWithRules("ann stream.publish stream:t1/default/updates")
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Sessions, c.Now = r.Sessions, wall }})
	f.createStream("updates", 1, 0)
	p := f.connect()
	again := func(k *testStream, token string) {
		k.p.f.token = token
		k.send(authMessage())
	}
	f.token = issueToken(t, "ann", wall(), time.Minute)
	published := p.openAuthenticated()
	again(published, f.token)
	published.wantError(wire.CodeInvalidRequest)
	published.mustEnd()

	k := p.openWithFeatures(wire.FeatureTokenRenewal)
	k.publish(batch(1, "updates", "", "a"))
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
	again(k, issueToken(t, "ann", wall(), time.Hour))
	again(k, issueToken(t, "bob", wall(), 3*time.Hour))
	again(k, "bad")
	k.send(&wire.Topology{})
	if m, ok := k.readMessage().(*wire.TopologyView); !ok {
		t.Fatalf("a renewal got the response %+v", m)
	}
	now.Store(int64(2 * time.Minute))
	r.SweepExpired(wall())
	k.publish(batch(2, "updates", "", "b"))
	if a := k.readAck(); a.Failed {
		t.Errorf("after the first token: %+v", a)
	}
	now.Store(int64(2 * time.Hour))
	r.SweepExpired(wall())
	k.publish(batch(3, "updates", "", "c"))
	if a := k.readAck(); a.Code != wire.CodeDraining {
		t.Errorf("after the second token: %+v", a)
	}
}

func TestClientCertificateAuthentication(t *testing.T) {
	var own []tls.Certificate
	var signers atomic.Pointer[x509.CertPool]
	f := startServer(t, fixtureOptions{change: func(c *testConfig) {
		own, c.Listener.TLS.ClientAuth = c.Listener.TLS.Certificates, tls.RequestClientCert
		c.Sessions = auth.NewSessions(auth.Config{ClientCAs: signers.Load},
			func(tenant string, look func(*rbac.Tenant)) {
				look(tenantWithRules("cert:localhost ns.view tenant:t1").tenant)
			})
	}})
	for _, tt := range []struct {
		shown []tls.Certificate
		known bool
	}{{nil, true}, {own, false}, {own, true}} {
		f.clientCerts = tt.shown
		if signers.Store(x509.NewCertPool()); tt.known {
			signers.Store(f.roots)
		}
		k, a := f.connect().open(), authMessage()
		a.Token = ""
		k.send(a)
		if tt.shown == nil || !tt.known {
			k.wantError(wire.CodeUnauthenticated)
		} else if m, ok := k.readMessage().(*wire.AuthOK); !ok {
			t.Errorf("%+v", m)
		}
	}
}
