package admin

import (
	"context"
	"crypto/sha256"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// socketClient returns an HTTP client that connects to the Unix socket.
func socketClient(t *testing.T, f *fixture) *http.Client {
	transport := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", f.server.config.SocketPath)
	}}
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Timeout: testTimeout, Transport: transport}
}

// viewTenant is a minimal permission for fixture.key.
var viewTenant = rbac.Rule{Object: "tenant:default", Action: "ns.view"}

// key creates an API key with the given permissions in the default tenant.
func (f *fixture) key(name string, grant ...rbac.Rule) string {
	f.t.Helper()
	ctx := f.t.Context()
	if _, _, err := f.catalog.CreateTenant(ctx, "default", ""); err != nil {
		f.t.Fatal(err)
	}
	text := rbac.FormatKey("default", name, [32]byte{1})
	hash := sha256.Sum256([]byte(text))
	changes := []rbac.Change{{Key: &rbac.APIKey{Name: name, Hash: hash[:]}}}
	for _, r := range grant {
		r.Subject = "key:" + name
		changes = append(changes, rbac.Change{Rule: &r})
	}
	for _, change := range changes {
		if _, err := f.catalog.Access.Change(ctx, rootIdentity, "default", change); err != nil {
			f.t.Fatal(err)
		}
	}
	return text
}

// Each route is requested without a token and with a token that has no permissions. The Unix socket
// needs no token.
func TestEveryRouteChecksAuthorization(t *testing.T) {
	f := newFixture(t)
	f.key("nobody")
	f.allowAll.Store(false)
	unprivileged := "Bearer " + f.key("nobody")
	path := strings.NewReplacer("{$}", "", "{tenant}", "default")
	for _, r := range rest.Routes() {
		method, route, need := r.Method(), r.Path(), r.Needs
		if strings.Contains(route, "/token/") {
			continue // these handlers verify the presented token themselves
		}
		at := strings.NewReplacer("{", "", "}", "").Replace(path.Replace(route))
		status, text := f.do(method, at, "{}")
		if (status == http.StatusUnauthorized) == need.Public {
			t.Errorf("%s %s without a token: %d %s", method, at, status, text)
		}
		needsPermission := need.Actions != 0 || method+" "+route == "POST /console/session"
		if status, text = f.do(method, at, "{}", "Authorization",
			unprivileged); (status == http.StatusForbidden) != needsPermission {
			t.Errorf("%s %s without permissions: %d %s", method, at, status, text)
		}
	}
	f.ready = api.Readiness{Reasons: []string{"lane 1"}, Problems: []health.Problem{{Code: health.DiskFull, Description: "a name"}}}
	f.want("GET", "/ready", "", 503, `{"ready":false,"reasons":[],"problems":[{"code":"disk-full","severity":"",`+
		`"since":"0001-01-01T00:00:00Z","text":"A disk is full","command":"felix explain disk-full"}]}`)
	viewer := "Bearer " + f.key("viewer", rbac.Rule{Object: "cluster:*", Action: "node.view"})
	if _, text := f.do("GET", "/ready", "", "Authorization", viewer); !strings.Contains(text, "lane 1") {
		t.Errorf("/ready for an authorized caller: %s", text)
	}
	if status, text := f.do("GET", "/metrics", "", "Authorization", viewer); status != 200 {
		t.Errorf("/metrics: %d %s", status, text)
	}
	r, err := socketClient(t, f).Get("http://felix/v1/tenants")
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()
	if text, err := io.ReadAll(r.Body); r.StatusCode != 200 || err != nil || !strings.Contains(string(text), "default") {
		t.Errorf("through the socket: %d %s %v", r.StatusCode, text, err)
	}
}

func TestListenReplacesOnlyAStaleSocket(t *testing.T) {
	path := filepath.Join(t.TempDir(), "admin.sock")
	left, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Listen(Config{SocketPath: path}); err == nil || !strings.Contains(err.Error(), "another process is listening") {
		t.Error(err)
	}
	left.SetUnlinkOnClose(false)
	left.Close()
	s, err := Listen(Config{SocketPath: path})
	if err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
	if err := os.WriteFile(path, []byte("mine"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Listen(Config{SocketPath: path}); err == nil || !strings.Contains(err.Error(), "is not a socket") {
		t.Error(err)
	}
}

// The test opens twice the connection limit, with and without sending a request, and checks that
// other clients are still served.
func TestUnauthenticatedClientsCannotExhaustConnections(t *testing.T) {
	f := newFixture(t)
	f.key("ann", rbac.Rule{Object: "cluster:*", Action: "node.view"})
	f.allowAll.Store(false)
	ann := "Bearer " + f.key("ann")
	if status, text := f.do("GET", "/metrics", "", "Authorization", ann); status != 200 {
		t.Fatalf("%d %s", status, text)
	}
	const requesting, silent = maxConnections + 10, maxSilentConns + 10
	closed := make(chan error, requesting+silent)
	for i := range requesting + silent {
		c, err := net.Dial("tcp", f.server.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if i < requesting {
			io.WriteString(c, "GET /live HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
		}
		go func() { _, err := io.Copy(io.Discard, c); closed <- err }()
	}
	for range 20 {
		select {
		case <-closed:
		case <-time.After(testTimeout):
			t.Fatal("too few connections were evicted")
		}
	}
	// The oldest connection is authenticated, so it must have survived.
	f.client.Transport.(*http.Transport).DialContext = func(context.Context, string, string) (net.Conn, error) {
		t.Error("the connection of an authenticated client was closed")
		return nil, net.ErrClosed
	}
	if status, text := f.do("GET", "/metrics", "", "Authorization", ann); status != 200 {
		t.Errorf("%d %s", status, text)
	}
	f.client.Transport = &http.Transport{DisableKeepAlives: true}
	f.want("GET", "/live", "", 200, `{"live":true}`)
}

// A liveness probe that cannot connect would cause the broker to be restarted.
func TestAuthenticatedClientCannotExhaustConnections(t *testing.T) {
	f := newFixture(t)
	key := f.key("mallory", viewTenant)
	f.allowAll.Store(false)
	for range maxConnections {
		c, err := net.Dial("tcp", f.server.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		io.WriteString(c, "GET /v1/whoami HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer "+key+
			"\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n")
		// "100 Continue": authenticated, and the server waits for the body
		if _, err := c.Read(make([]byte, 1)); err != nil {
			t.Fatal(err)
		}
	}
	f.client.Transport = &http.Transport{DisableKeepAlives: true}
	f.want("GET", "/live", "", 200, `{"live":true}`)
}

// A session ends when its key expires, when it is idle for too long, and when it is evicted at the
// session limit.
func TestConsoleSessionsExpireAndAreEvicted(t *testing.T) {
	f := newFixture(t)
	var hours atomic.Int64
	f.server.config.Now = func() time.Time { return time.Now().Add(time.Duration(hours.Load()) * time.Hour) }
	lasting, greedy := f.key("lasting", viewTenant), f.key("greedy", viewTenant)
	var brief api.Key
	f.as("", "POST", "/v1/tenants/default/keys", `{"name":"brief","expires_in_seconds":3600}`, 201, &brief)
	f.as("", "POST", "/v1/tenants/default/rbac/groupings", `{"user":"key:brief","role":"role:viewer"}`, 201, new(any))
	f.allowAll.Store(false)
	signIn := func(key string) (isValid func() bool) {
		jar, _ := cookiejar.New(nil)
		var session struct{ Proof string }
		f.client.Jar = jar
		f.as(key, "POST", "/console/session", "", 200, &session)
		return func() bool {
			f.client.Jar = jar
			status, _ := f.do("GET", "/v1/whoami", "", sessionSecretHeader, session.Proof)
			return status == http.StatusOK
		}
	}
	used, idle, expiring, evicted := signIn(lasting), signIn(lasting), signIn(brief.Key), signIn(greedy)
	for range maxConsoleSessions {
		signIn(greedy)
	}
	if evicted() || !idle() || !expiring() {
		t.Error("the wrong sessions were evicted")
	}
	for hours.Add(8) <= 7*24 {
		if !used() || expiring() {
			t.Fatalf("after %d h: in use %v, with an expired key %v", hours.Load(), used(), expiring())
		}
	}
	if idle() {
		t.Error("a session has lasted a week without a request")
	}
}
