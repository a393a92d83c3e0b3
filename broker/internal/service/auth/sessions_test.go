package auth

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/rbac"
)

// A lockedFixture is a fixture whose tenant is guarded by a lock, as in the catalog.
type lockedFixture struct {
	*fixture
	mu        sync.RWMutex
	afterRead func() // called once, after the tenant was read
	*Sessions
}

func newLockedFixture(t testing.TB) *lockedFixture {
	g := &lockedFixture{fixture: newFixture(t)}
	g.Sessions = NewSessions(g.fixture.Config, func(_ string, read func(*rbac.Tenant)) {
		g.mu.RLock()
		read(g.Tenant)
		g.mu.RUnlock()
		if read := g.afterRead; read != nil {
			g.afterRead = nil
			read()
		}
	})
	return g
}

func (g *lockedFixture) apply(t testing.TB, c rbac.Change) {
	t.Helper()
	g.mu.Lock()
	g.change(t, c)
	g.mu.Unlock()
	g.Invalidate("t")
}

// allowViewing gives the subjects a permission, without which they would get no session.
func (g *lockedFixture) allowViewing(t testing.TB, subjects ...string) {
	for _, subject := range subjects {
		g.apply(t, rbac.Change{RoleBinding: &rbac.RoleBinding{User: subject, Role: "role:viewer"}})
	}
}

func (g *lockedFixture) open(token string, now time.Time) (*Session, error) {
	return g.Open(context.Background(), Request{Tenant: "t", Token: token, Audience: AudienceBroker}, now)
}

func TestSessions(t *testing.T) {
	g := newLockedFixture(t)
	rule := rbac.Change{Rule: &rbac.Rule{Subject: "p", Object: "stream:t/n/s", Action: "stream.publish"}}
	g.allowViewing(t, "p")
	token := g.mint(t, rbac.Identity{Principal: "p"})
	s, err := g.open(token, start)
	if err != nil {
		t.Fatal(err)
	}
	if same, err := g.open(token, start); same != s || err != nil {
		t.Errorf("the same token has another session: %v", err)
	}
	may := func() bool {
		grants, epoch, err := s.Grants()
		if epoch != s.PermissionEpoch() || err != nil {
			t.Errorf("epoch %d, now %d: %v", epoch, s.PermissionEpoch(), err)
		}
		return grants.AllowedActions(rbac.ObjectAt("t", "n", "s"))&rbac.StreamPublish != 0
	}
	for _, want := range []bool{false, true, false} {
		if may() != want {
			t.Errorf("may publish: %v", !want)
		}
		before := s.PermissionEpoch()
		g.apply(t, rule)
		if s.PermissionEpoch() == before {
			t.Error("the epoch did not advance")
		}
		rule.Remove = !rule.Remove
	}

	// An expired token opens no new streams, but open streams continue for an hour.
	dead := start.Add(15 * time.Minute)
	g.SweepExpired(dead)
	if _, err := g.open(token, dead); !errors.Is(err, ErrUnauthenticated) {
		t.Errorf("a new stream with an expired token: %v", err)
	}
	may()
	g.SweepExpired(dead.Add(59 * time.Minute))
	may()
	g.SweepExpired(dead.Add(time.Hour))
	if _, _, err := s.Grants(); !errors.Is(err, ErrSessionExpired) {
		t.Error(err)
	}
	g.Close(s)
	g.Close(s)
	g.SweepExpired(dead)
	if len(g.byCredentialHash) != 0 || g.inUseBytes != 0 || g.idleBytes != 0 || len(g.byTenant) != 0 {
		t.Errorf("%d sessions are left, %d bytes in use", len(g.byCredentialHash), g.inUseBytes)
	}
}

func TestRevocation(t *testing.T) {
	for name, end := range map[string]func(g *lockedFixture){
		"denied": func(g *lockedFixture) { g.apply(t, rbac.Change{DenySubject: "key:k"}) },
		"gone":   func(g *lockedFixture) { g.apply(t, rbac.Change{Key: &rbac.APIKey{Name: "k"}, Remove: true}) },
		"any":    func(g *lockedFixture) { g.any = false; g.Invalidate("") },
	} {
		g := newLockedFixture(t)
		g.any = name == "any"
		token := g.newKey(t, "k", 1, rbac.APIKey{})
		g.allowViewing(t, "key:k")
		s, err := g.open(token, start)
		if err != nil {
			t.Fatal(err)
		}
		end(g)
		if _, _, err := s.Grants(); !errors.Is(err, ErrRevoked) {
			t.Errorf("%s: %v", name, err)
		}
		again, err := g.open(token, start)
		if (err == nil) != (name == "any") && name != "any" {
			t.Errorf("%s: opened again: %v", name, err)
		}
		if again != nil {
			g.Close(again)
		}
		g.Close(s)
		if name != "any" && len(g.byCredentialHash) != 0 {
			t.Errorf("%s: a revoked session is still cached", name)
		}
	}
}

// Tokens are revoked with the API key or issuer that they were obtained from, but survive harmless
// updates to it.
func TestTokensAreRevokedWithTheirKeyOrIssuer(t *testing.T) {
	g := newLockedFixture(t)
	_, private, _ := ed25519.GenerateKey(rand.Reader)
	g.Algorithms = []jose.SignatureAlgorithm{jose.EdDSA}
	g.Sessions.config.Algorithms = g.Algorithms
	g.keys = []jose.JSONWebKey{{Key: private.Public(), KeyID: "d"}}
	theirs := issue(t, jose.EdDSA, private, "d", nil)
	key := g.newKey(t, "k", 1, rbac.APIKey{})
	g.allowViewing(t, "key:k", g.principalOf(t, theirs))
	sessions := make(map[string]*Session)
	open := func(name, token string) {
		t.Helper()
		s, err := g.open(token, start)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		sessions[name] = s
	}
	open("theirs", theirs)
	open("key", key)
	open("by theirs", g.mint(t, sessions["theirs"].Identity))
	open("by key", g.mint(t, sessions["key"].Identity))
	expect := func(step, revoked string) {
		t.Helper()
		for name, s := range sessions {
			if _, _, err := s.Grants(); errors.Is(err, ErrRevoked) != strings.Contains(revoked, name+";") {
				t.Errorf("%s: %s: %v", step, name, err)
			}
		}
	}
	issuer := g.Issuers[provider]
	issuer.Audiences = append(issuer.Audiences, "more")
	g.apply(t, rbac.Change{Issuer: &issuer})
	g.newKey(t, "k", 2, rbac.APIKey{PreviousExpiresUnix: start.Add(time.Minute).Unix()})
	g.Invalidate("t")
	expect("corrected", "")
	g.newKey(t, "k", 3, rbac.APIKey{})
	g.Invalidate("t")
	expect("key replaced at once", "key;by key;")
	known := g.keys
	g.keys = []jose.JSONWebKey{{Key: ed25519.PublicKey(make([]byte, 32)), KeyID: "d"}}
	g.Invalidate("t")
	expect("provider's key withdrawn", "key;by key;theirs;")
	g.keys = known
	g.apply(t, rbac.Change{Issuer: &issuer, Remove: true})
	expect("issuer removed", "key;by key;theirs;by theirs;")
	g.apply(t, rbac.Change{Issuer: &issuer})
	expect("issuer made again", "key;by key;theirs;by theirs;")
}

// The cached session of a rotated secret expires when the overlap ends.
func TestCachedSessionOfRotatedKeyExpires(t *testing.T) {
	g := newLockedFixture(t)
	old := g.newKey(t, "k", 1, rbac.APIKey{})
	g.allowViewing(t, "key:k")
	s, err := g.open(old, start)
	if err != nil {
		t.Fatal(err)
	}
	g.newKey(t, "k", 2, rbac.APIKey{PreviousExpiresUnix: start.Add(time.Minute).Unix()})
	g.Invalidate("t")
	if again, err := g.open(old, start); again != s || err != nil {
		t.Error(err)
	}
	if _, err := g.open(old, start.Add(time.Minute)); !errors.Is(err, ErrUnauthenticated) {
		t.Errorf("the old secret opens streams for ever: %v", err)
	}
}

// TestConcurrentRevocationIsNotMissed changes the tenant immediately after a session has read it.
func TestConcurrentRevocationIsNotMissed(t *testing.T) {
	g := newLockedFixture(t)
	token := g.newKey(t, "k", 1, rbac.APIKey{})
	rule := rbac.Change{Rule: &rbac.Rule{Subject: "key:k", Object: "stream:t/n/s", Action: "stream.publish"}}
	g.apply(t, rule)
	s, err := g.open(token, start)
	if err != nil {
		t.Fatal(err)
	}
	g.Invalidate("t")
	rule.Remove = true
	g.afterRead = func() { g.apply(t, rule) }
	grants, epoch, err := s.Grants()
	if err != nil || grants.AllowedActions(rbac.ObjectAt("t", "n", "s")) == 0 || epoch == s.PermissionEpoch() {
		t.Errorf("a revoked permission is still cached: epoch %d, now %d, %v", epoch, s.PermissionEpoch(), err)
	}
	if grants, _, _ := s.Grants(); grants.AllowedActions(rbac.ObjectAt("t", "n", "s")) != 0 {
		t.Error("a revoked permission reappeared")
	}
	g.Close(s)

	// The key is denied after it is verified but before its session is registered.
	fresh := g.newKey(t, "l", 2, rbac.APIKey{})
	g.afterRead = func() { g.apply(t, rbac.Change{DenySubject: "key:l"}) }
	if _, err := g.open(fresh, start); !errors.Is(err, ErrRevoked) {
		t.Errorf("a denied key was accepted: %v", err)
	}
}

func (g *lockedFixture) principalOf(t *testing.T, token string) string {
	cred, err := g.Verify(g.Tenant, Request{Tenant: "t", Token: token}, start)
	if err != nil {
		t.Fatal(err)
	}
	return cred.Principal
}

// openSessions returns a cache that accepts any token for any tenant, and has room for 64 sessions
// in use.
func openSessions() *Sessions {
	config := Config{IsAuthDisabled: func() bool { return true }, MaxSessionBytes: 64 * sessionOverheadBytes}
	a := NewSessions(config, func(tenant string, read func(*rbac.Tenant)) { read(rbac.NewTenant(tenant)) })
	a.config.Tenants.SetShared(true)
	return a
}

func TestIdleSessionsOfTheLargestTenantAreEvicted(t *testing.T) {
	a := openSessions()
	use := func(tenant string, token int) *Session {
		s, err := a.Open(t.Context(), Request{Tenant: tenant, Token: fmt.Sprint(token)}, start)
		if err != nil {
			t.Fatal(err)
		}
		a.Close(s)
		return s
	}
	quiet := use("quiet", 0)
	for i := range 100 {
		use("greedy", i)
	}
	if len(a.byCredentialHash) > 64/idleBytesDivisor || use("quiet", 0) != quiet {
		t.Errorf("%d sessions are cached, %d of the greedy tenant", len(a.byCredentialHash), len(a.byTenant["greedy"].sessions))
	}
}

func TestOneTenantCannotTakeAllSessionMemory(t *testing.T) {
	a := openSessions()
	fill := func(tenant string) (count int) {
		for ; count < 100; count++ {
			_, err := a.Open(t.Context(), Request{Tenant: tenant, Token: fmt.Sprint(count)}, start)
			if errors.Is(err, ErrBusy) {
				break
			}
		}
		return count
	}
	if first, second := fill("a"), fill("b"); first > 32 || second < 8 {
		t.Errorf("the tenants opened %d and %d sessions", first, second)
	}
	if charged := a.config.Tenants.Memory.TotalBytes(); charged != a.inUseBytes {
		t.Errorf("%d bytes are charged and %d are in use", charged, a.inUseBytes)
	}
}

func TestCredentialWithoutPermissionsGetsNoSession(t *testing.T) {
	g := newLockedFixture(t)
	connectionOnly := g.mint(t, rbac.Identity{Principal: "gateway", Scope: []rbac.Permission{}})
	for _, token := range []string{g.newKey(t, "k", 1, rbac.APIKey{}), g.mint(t, rbac.Identity{Principal: "p"}), connectionOnly} {
		if _, err := g.open(token, start); !errors.Is(err, rbac.ErrForbidden) || len(g.byCredentialHash) != 0 {
			t.Errorf("%.12s: %v; %d sessions are cached", token, err, len(g.byCredentialHash))
		}
	}
	g.allowViewing(t, "gateway")
	if _, err := g.open(connectionOnly, start); err != nil {
		t.Errorf("a connection-only token: %v", err)
	}
}

func TestSessionsEndWhenTheirKeyExpires(t *testing.T) {
	g := newLockedFixture(t)
	expiry := start.Add(time.Minute)
	key := g.newKey(t, "k", 1, rbac.APIKey{ExpiresUnix: expiry.Unix()})
	g.allowViewing(t, "key:k")
	for _, token := range []string{key, g.mint(t, rbac.Identity{Principal: "key:k", AuthenticatedBy: "key:k"})} {
		s, err := g.open(token, start)
		if err != nil {
			t.Fatal(err)
		}
		g.SweepExpired(expiry)
		if _, _, err := s.Grants(); !errors.Is(err, ErrSessionExpired) {
			t.Errorf("%.12s: %v", token, err)
		}
	}
}

func TestWhiteSpaceAroundTokenIsIgnored(t *testing.T) {
	g := newLockedFixture(t)
	key := g.newKey(t, "shop", 1, rbac.APIKey{})
	g.allowViewing(t, "key:shop", "p")
	token := g.mint(t, rbac.Identity{Principal: "p"})
	for _, text := range []string{key + "\n", " " + key + "\r\n", token + "\n"} {
		s, err := g.open(text, start)
		if err != nil {
			t.Fatalf("%q: %v", text, err)
		}
		g.Close(s)
	}
	if _, err := g.open("\n", start); !errors.Is(err, ErrUnauthenticated) {
		t.Errorf("a token of only white space: %v", err)
	}
}

func TestTokenEndsWithTheSecretThatObtainedIt(t *testing.T) {
	g := newLockedFixture(t)
	exchange := func(key string) *Session {
		t.Helper()
		cred, err := g.Verify(g.Tenant, Request{Tenant: "t", Token: key}, start)
		if err != nil {
			t.Fatal(err)
		}
		s, err := g.open(g.mint(t, cred.Identity), start)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	oldKey := g.newKey(t, "k", 1, rbac.APIKey{})
	g.allowViewing(t, "key:k")
	overlapEnd := start.Add(time.Minute)
	newKey := g.newKey(t, "k", 2, rbac.APIKey{PreviousExpiresUnix: overlapEnd.Unix()})
	fromOld, fromNew := exchange(oldKey), exchange(newKey)
	g.SweepExpired(overlapEnd)
	if _, _, err := fromOld.Grants(); !errors.Is(err, ErrSessionExpired) {
		t.Errorf("the token from the old secret: %v", err)
	}
	if _, _, err := fromNew.Grants(); err != nil {
		t.Errorf("the token from the new secret: %v", err)
	}
}

func TestIdleSessionsCountTowardsTheBudget(t *testing.T) {
	a := openSessions()
	for i := range 100 {
		s, err := a.Open(t.Context(), Request{Tenant: "t", Token: fmt.Sprint(i)}, start)
		if err != nil {
			t.Fatal(err)
		}
		a.Close(s)
	}
	if charged := a.config.Tenants.Memory.TotalBytes(); charged != a.idleBytes || charged == 0 {
		t.Errorf("%d bytes are charged for %d idle bytes", charged, a.idleBytes)
	}
}
