package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/broker"
	"felix/broker/unstable"
)

// A provider is an identity provider with one user, whose tokens last five minutes. Its refresh tokens are valid once.
type provider struct {
	*httptest.Server
	broker               *broker.Broker
	key                  jose.JSONWebKey
	rejectsOfflineAccess bool
	elapsed              atomic.Int64 // added to the clocks of the provider and the broker
	isDown, isRemoved    atomic.Bool
	refreshTokens        sync.Map
}

func (p *provider) now() time.Time { return time.Now().Add(time.Duration(p.elapsed.Load())) }

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	respond := func(status int, body any) {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		json.NewEncoder(w).Encode(body)
	}
	_, isKnown := p.refreshTokens.Load(r.FormValue("refresh_token"))
	switch {
	case p.isDown.Load():
		respond(503, nil)
	case r.URL.Path == "/.well-known/openid-configuration":
		respond(200, map[string]string{
			"issuer": p.URL, "jwks_uri": p.URL + "/keys", "token_endpoint": p.URL + "/token",
			"authorization_endpoint": p.URL + "/authorize", "device_authorization_endpoint": p.URL + "/device",
		})
	case r.URL.Path == "/keys":
		respond(200, jose.JSONWebKeySet{Keys: []jose.JSONWebKey{p.key.Public()}})
	case p.rejectsOfflineAccess && strings.Contains(r.FormValue("scope"), "offline_access"):
		respond(400, map[string]string{"error": "invalid_scope"})
	case r.URL.Path == "/device":
		respond(200, map[string]any{"device_code": r.FormValue("scope"), "user_code": "c", "interval": 1})
	case p.isRemoved.Load(), r.FormValue("grant_type") == "refresh_token" && !isKnown:
		respond(400, map[string]string{"error": "invalid_grant"})
	default:
		signer, _ := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: p.key}, nil)
		token, _ := jwt.Signed(signer).Claims(map[string]any{
			"iss": p.URL, "aud": "felix", "sub": "ann", "groups": "staff", "exp": p.now().Add(5 * time.Minute).Unix(),
		}).Serialize()
		tokens := map[string]string{"access_token": "opaque", "id_token": token}
		if p.rejectsOfflineAccess || r.FormValue("device_code") != "openid" {
			tokens["refresh_token"] = rand.Text()
			p.refreshTokens.Store(tokens["refresh_token"], true)
		}
		p.refreshTokens.Delete(r.FormValue("refresh_token"))
		respond(200, tokens)
	}
}

// start starts the provider and a broker that trusts it. It returns a user with a context for it.
func (p *provider) start(t *testing.T) user {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	p.key = jose.JSONWebKey{Key: key, KeyID: "1"}
	p.Server = httptest.NewServer(p)
	t.Cleanup(p.Close)
	p.broker = newFixture(t, broker.Config{Auth: broker.AuthTokens, Now: p.now}).broker
	host, ann := trustIssuer(t, p.broker, p.URL+" --audience felix --console-client-id console")
	host.run(exitOK, "access grant group:%s#staff developer", p.URL)
	return ann
}

// advance lets time pass at the provider and the broker.
func (p *provider) advance(d time.Duration) {
	p.elapsed.Add(int64(d))
	unstable.AdvanceUptime(p.broker, d)
}

// ageSavedTokens makes the user's saved tokens due for renewal.
func (u user) ageSavedTokens() {
	file := filepath.Join(strings.TrimPrefix(u.environ[0], "XDG_CONFIG_HOME="), "felix", "contexts.json")
	content, err := os.ReadFile(file)
	if err == nil {
		content = regexp.MustCompile(`"renew_at": "\d+`).ReplaceAll(content, []byte(`"renew_at": "2000`))
		err = os.WriteFile(file, content, 0o600)
	}
	if err != nil {
		u.t.Fatal(err)
	}
}

// providerHistory lists what happens before each request of a login, and the results of the CLI and the console.
var providerHistory = []struct {
	after             time.Duration
	isDown, isRemoved bool
	exitCode, status  int
}{
	{after: 10 * time.Minute, exitCode: exitOK, status: 200},
	{after: 10 * time.Minute, exitCode: exitOK, status: 200},
	{after: 3 * time.Minute, isDown: true, exitCode: exitOK, status: 200},
	{after: 10 * time.Minute, isDown: true, exitCode: exitUnavailable, status: 503},
	{exitCode: exitOK, status: 200},
	{after: 10 * time.Minute, isRemoved: true, exitCode: exitDenied, status: 401},
}

func TestLoginReturnsToTheProvider(t *testing.T) {
	t.Parallel()
	for _, rejectsOfflineAccess := range []bool{false, true} {
		p := &provider{rejectsOfflineAccess: rejectsOfflineAccess}
		ann := p.start(t)
		ann.run(exitOK, "login --client-id cli --issuer %s", p.URL)
		for _, step := range providerHistory {
			p.advance(step.after)
			p.isDown.Store(step.isDown)
			p.isRemoved.Store(step.isRemoved)
			ann.ageSavedTokens()
			ann.run(step.exitCode, "whoami")
			ann.run(step.exitCode, "pub orders x")
		}
	}
}

func TestConsoleSessionReturnsToTheProvider(t *testing.T) {
	t.Parallel()
	p := new(provider)
	p.start(t)
	adminURL := "http://" + p.broker.AdminAddr().String()
	jar, _ := cookiejar.New(nil)
	browser := http.Client{Jar: jar, Transport: &http.Transport{DisableKeepAlives: true}}
	var session struct{ Proof string }
	send := func(method, path, body string) (status int) {
		request, _ := http.NewRequestWithContext(t.Context(), method, adminURL+path, strings.NewReader(body))
		request.Header.Set("Felix-Session", session.Proof)
		request.Header.Set("Content-Type", "application/json")
		response, err := browser.Do(request)
		if err != nil {
			t.Error(err)
			return 0
		}
		defer response.Body.Close()
		if body != "" {
			json.NewDecoder(response.Body).Decode(&session)
		}
		return response.StatusCode
	}
	send("POST", "/console/redeem/default", fmt.Sprintf(`{"issuer": %q, "code": "c", "verifier": "v"}`, p.URL))
	for i, step := range providerHistory {
		p.advance(step.after)
		p.isDown.Store(step.isDown)
		p.isRemoved.Store(step.isRemoved)
		var requests sync.WaitGroup
		for range 3 {
			requests.Go(func() {
				if status := send("GET", "/v1/whoami", ""); status != step.status {
					t.Errorf("step %d: status %d, want %d", i, status, step.status)
				}
			})
		}
		requests.Wait()
	}
}
