package main

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/client"
)

const (
	defaultTenantPath = "/v1/tenants/default"
	provider          = "https://id.invalid"
)

type object = map[string]any

// A securedDaemon is a daemon with an admin key and an identity provider, whose group "staff" has
// all permissions on streams.
type securedDaemon struct {
	*daemon
	args       []string
	rootKey    string
	signer     jose.Signer
	rejections syncBuffer // the text of every error received
}

func startSecured(t *testing.T, data string, args ...string) *securedDaemon {
	t.Helper()
	s, file := &securedDaemon{rootKey: rand.Text() + rand.Text()}, filepath.Join(t.TempDir(), "admin.key")
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err == nil {
		s.signer, err = jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key}, nil)
	}
	if err = errors.Join(err, os.WriteFile(file, []byte(s.rootKey), 0o600)); err != nil {
		t.Fatal(err)
	}
	s.args = append(args, "--auth", "tokens", "--admin-key-file", file, "--data", data, "--segment-bytes", "1MiB")
	s.daemon = startDaemon(t, nil, s.args...)
	s.expectStatus(201, s.rootKey, "POST", defaultTenantPath+"/idp-issuers", object{"issuer": provider, "audiences": []string{"felix"},
		"claim_mappings": object{"groups_claim": "groups"}, "jwks": object{"keys": []jose.JSONWebKey{{Key: key.Public()}}}})
	s.expectStatus(201, s.rootKey, "POST", defaultTenantPath+"/rbac/groupings", object{"user": "group:" + provider + "#staff", "role": "role:developer"})
	return s
}

// request sends an admin API request. The status is 0 if there is no response.
func (s *securedDaemon) request(token, method, path string, body any) (status int, responseBody string) {
	text, _ := json.Marshal(body)
	request, _ := http.NewRequest(method, "http://"+s.Admin+path, bytes.NewReader(text))
	request.Header.Set("Authorization", "Bearer "+token)
	request.Close = true
	response, err := (&http.Client{Timeout: testTimeout}).Do(request)
	if err == nil {
		defer response.Body.Close()
		text, err = io.ReadAll(response.Body)
	}
	if err != nil {
		return 0, err.Error()
	}
	if response.StatusCode >= 400 {
		s.rejections.Write(text)
	}
	return response.StatusCode, string(text)
}

func (s *securedDaemon) expectStatus(want int, token, method, path string, body any) string {
	s.t.Helper()
	status, responseBody := s.request(token, method, path, body)
	if status != want {
		s.t.Fatalf("%s %s: %d %s, want %d", method, path, status, responseBody, want)
	}
	return responseBody
}

func decodeJSON[T any](text string) (v T) {
	json.Unmarshal([]byte(text), &v)
	return v
}

// providerToken returns an identity provider token for a member of "staff". claims override the
// default claims.
func (s *securedDaemon) providerToken(claims object) string {
	token, err := jwt.Signed(s.signer).Claims(object{
		"iss": provider, "aud": "felix", "sub": "ann", "groups": []string{"staff"}, "exp": time.Now().Add(time.Hour).Unix(),
	}).Claims(claims).Serialize()
	if err != nil {
		s.t.Fatal(err)
	}
	return token
}

func (s *securedDaemon) exchange(token string, body object) api.Tokens {
	s.t.Helper()
	return decodeJSON[api.Tokens](s.expectStatus(200, token, "POST", defaultTenantPath+"/token/exchange", body))
}

func (s *securedDaemon) refresh(want int, token string) api.Tokens {
	s.t.Helper()
	return decodeJSON[api.Tokens](s.expectStatus(want, "", "POST", defaultTenantPath+"/token/refresh", object{"refresh_token": token}))
}

func (s *securedDaemon) createKey(tenant, name, role string) string {
	s.t.Helper()
	key := decodeJSON[api.Key](s.expectStatus(201, s.rootKey, "POST", "/v1/tenants/"+tenant+"/keys", object{"name": name}))
	s.expectStatus(201, s.rootKey, "POST", "/v1/tenants/"+tenant+"/rbac/groupings", object{"user": key.Principal, "role": "role:" + role})
	return key.Key
}

// publish publishes with a new client and checks that the error matches want.
func (s *securedDaemon) publish(token, stream string, want error) {
	s.t.Helper()
	c, err := client.Dial(s.t.Context(), s.Listen, client.WithCAFile(s.CAFile), client.WithToken(token))
	if err == nil {
		defer c.Close()
		_, err = c.Publish(s.t.Context(), stream, nil)
	}
	fmt.Fprintln(&s.rejections, err)
	if !errors.Is(err, want) {
		s.t.Errorf("publish to %s: %v, want %v", stream, err, want)
	}
}

func (s *securedDaemon) restart() {
	s.signal(syscall.SIGKILL)
	s.waitExit()
	s.daemon = startDaemon(s.t, nil, s.args...)
}

// audit returns the complete audit log.
func (s *securedDaemon) audit() (all string) {
	for cursor := "0"; cursor != ""; {
		page := s.expectStatus(200, s.rootKey, "GET", "/v1/audit?cursor="+cursor, nil)
		cursor, _ = decodeJSON[object](page)["next_cursor"].(string)
		all += page
	}
	return all
}

func TestTokenExchangeOnlyNarrowsPermissions(t *testing.T) {
	t.Parallel()
	s := startSecured(t, t.TempDir())
	ann, shop := s.providerToken(nil), s.createKey("default", "shop", "publisher")
	const orders = "stream:default/default/orders"
	for _, body := range []object{
		{"resources": []string{orders}}, {"permissions": []string{"stream.publish:" + orders}},
		{"requested": []string{"stream.publish"}, "permissions": []string{"stream.manage:" + orders}},
	} {
		first := s.exchange(ann, body)
		for _, tokens := range []api.Tokens{first, s.refresh(200, first.RefreshToken), s.exchange(shop, body)} {
			s.publish(tokens.FelixToken, "orders", nil)
			s.publish(tokens.FelixToken, "payments", client.ErrForbidden)
		}
	}
	connectionOnly := s.exchange(ann, object{"permissions": []string{}})
	s.publish(s.refresh(200, connectionOnly.RefreshToken).FelixToken, "orders", client.ErrForbidden)
	forAPI := s.exchange(ann, object{"audience": "felix-controlplane"})
	s.publish(forAPI.FelixToken, "orders", client.ErrUnauthenticated)
	s.expectStatus(403, "", "POST", defaultTenantPath+"/token/refresh", object{"refresh_token": forAPI.RefreshToken, "audience": "felix-broker"})
	s.expectStatus(403, "", "POST", "/v1/tenants/other/token/refresh", object{"refresh_token": forAPI.RefreshToken})
	s.expectStatus(200, s.refresh(200, forAPI.RefreshToken).FelixToken, "GET", "/v1/whoami", nil)
	for _, tt := range []struct {
		token   string
		body    object
		status  int
		message string
	}{
		{"", nil, 401, "no token"},
		{forAPI.FelixToken, nil, 401, "only an identity provider's token"},
		{s.rootKey, nil, 401, "only an identity provider's token"},
		{ann + strings.Repeat("x", 16<<10), nil, 401, "the limit is 16384"},
		{s.providerToken(object{"iss": "https://other.invalid"}), nil, 401, "is not configured in tenant"},
		{s.providerToken(object{"exp": 10413792000}), nil, 401, "does not expire within"},
		{s.providerToken(object{"nbf": time.Now().Add(time.Hour).Unix()}), nil, 401, "not valid yet"},
		{s.providerToken(object{"groups": "guests"}), nil, 403, "id.invalid#guests"},
		{s.providerToken(object{"groups": nil, "_claim_names": object{"groups": "src1"}}), nil, 403, "use app roles"},
		{ann, object{"requested": []string{"rbac.view"}}, 403, "the requested permissions"},
		{ann, object{"requested": []string{}}, 403, "the requested permissions"},
		{ann, object{"requested": []string{"stream.fly"}}, 400, "invalid action"},
		{ann, object{"resources": []string{"tenant:*"}}, 400, "invalid object"},
		{ann, object{"resources": slices.Repeat([]string{orders}, 100)}, 400, "request at most"},
		{ann, object{"audience": "all"}, 400, "invalid audience"},
	} {
		if status, text := s.request(tt.token, "POST", defaultTenantPath+"/token/exchange", tt.body); status != tt.status || !strings.Contains(text, tt.message) {
			t.Errorf("%d %s, want %d %q", status, text, tt.status, tt.message)
		}
	}
}

// If many requests present the same refresh token concurrently, only two succeed, and both receive
// the same successor. The login is then revoked.
func TestRefreshTokenReplayRevokesLogin(t *testing.T) {
	t.Parallel()
	s := startSecured(t, t.TempDir())
	stolen, other := s.exchange(s.providerToken(nil), nil), s.exchange(s.providerToken(object{"sub": "bob"}), nil)
	c := s.dial(t.Context(), client.WithToken(stolen.FelixToken))
	defer c.Close()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	if _, err := c.Publish(ctx, "quiet", nil); err != nil {
		t.Fatal(err)
	}
	sub, err := c.Subscribe(ctx, "quiet")
	if err != nil {
		t.Fatal(err)
	}
	successors := make(chan string, 8)
	var wg sync.WaitGroup
	for range cap(successors) {
		wg.Go(func() {
			if status, text := s.request("", "POST", defaultTenantPath+"/token/refresh", object{"refresh_token": stolen.RefreshToken}); status != 403 {
				successors <- decodeJSON[api.Tokens](text).RefreshToken
			}
		})
	}
	wg.Wait()
	if len(successors) != 2 {
		t.Fatalf("%d requests succeeded, want 2", len(successors))
	}
	next := <-successors
	if next == "" || next != <-successors {
		t.Error("the retry received a different successor")
	}
	if _, err := sub.Next(ctx); !errors.Is(err, client.ErrUnauthenticated) {
		t.Errorf("the subscription has ended with %v", err)
	}
	s.restart()
	s.refresh(403, next)
	s.publish(stolen.FelixToken, "orders", client.ErrUnauthenticated)
	s.publish(s.refresh(200, other.RefreshToken).FelixToken, "orders", nil)
}

// Acknowledged grants, key rotations and token refreshes survive SIGKILL.
func TestAcknowledgedAccessChangesSurviveKills(t *testing.T) {
	t.Parallel()
	s := startSecured(t, t.TempDir())
	var granted []string
	for round := range 6 {
		name := fmt.Sprint("k", round)
		secrets, chain := []string{s.createKey("default", name, "viewer")}, []string{s.exchange(s.providerToken(nil), nil).RefreshToken}
		var busy atomic.Int32
		var wg sync.WaitGroup
		repeat := func(token, path string, body func(i int) object, onResponse func(text string)) {
			wg.Go(func() {
				for i := 0; ; i++ {
					status, text := s.request(token, "POST", defaultTenantPath+path, body(i))
					if status/100 != 2 {
						if status != 0 {
							t.Errorf("%s: %d %s", path, status, text)
						}
						return
					}
					onResponse(text)
					if i == 3+round {
						busy.Add(1)
					}
				}
			})
		}
		repeat(s.rootKey, "/rbac/groupings", func(i int) object { return object{"user": fmt.Sprint("p:", name, "-", i), "role": "role:viewer"} },
			func(text string) { granted = append(granted, decodeJSON[rbac.RoleBinding](text).User) })
		repeat(s.rootKey, "/keys", func(int) object { return object{"name": name, "old_expires_in_seconds": 600} },
			func(text string) { secrets = append(secrets, decodeJSON[api.Key](text).Key) })
		repeat("", "/token/refresh", func(i int) object { return object{"refresh_token": chain[i]} },
			func(text string) { chain = append(chain, decodeJSON[api.Tokens](text).RefreshToken) })
		eventually(t, "all workers are busy", func() bool { return busy.Load() == 3 })
		s.signal(syscall.SIGKILL)
		s.waitExit()
		wg.Wait()
		s.daemon = startDaemon(t, nil, s.args...)

		// One more request of each kind may have been applied without a response.
		last := s.refresh(200, chain[len(chain)-1])
		s.refresh(403, chain[len(chain)-2])
		s.refresh(403, last.RefreshToken)
		s.expectStatus(200, secrets[len(secrets)-1], "GET", "/v1/whoami", nil)
		s.expectStatus(401, secrets[len(secrets)-3], "GET", "/v1/whoami", nil)
	}
	groupings, trail := s.expectStatus(200, s.rootKey, "GET", defaultTenantPath+"/rbac/groupings?limit=10000", nil), s.audit()
	for _, user := range granted {
		if text := fmt.Sprintf(`"user":%q`, user); strings.Count(groupings, text) != 1 || strings.Count(trail, text) != 1 {
			t.Errorf("%s has its role %d times, and %d events", user, strings.Count(groupings, text), strings.Count(trail, text))
		}
	}
}

// expectAllRoutesReject calls each route that requires a permission with four tokens that do not
// have it, and checks that the catalog does not change.
func (s *securedDaemon) expectAllRoutesReject(unprivilegedKey, foreign string) {
	s.t.Helper()
	changes := func() int {
		journal, _ := os.ReadFile(filepath.Join(filepath.Dir(s.CAFile), "..", "meta", "catalog.journal"))
		return bytes.Count(journal, []byte(`"audit":`))
	}
	before, expired := changes(), s.providerToken(object{"exp": time.Now().Add(-time.Hour).Unix()})
	for _, r := range rest.Routes() {
		route, need := r.Pattern, r.Needs
		method, path, _ := strings.Cut(regexp.MustCompile(`\{.*?\}`).ReplaceAllString(route, "default"), " ")
		for token, code := range map[string]string{"": "unauthenticated", expired: "unauthenticated", unprivilegedKey: "forbidden", foreign: "forbidden"} {
			if need.Actions == 0 {
				break
			}
			if status, text := s.request(token, method, path, object{}); status/100 != 4 || decodeJSON[object](text)["code"] != code {
				s.t.Errorf("%s: %d %s, want %s", route, status, text, code)
			}
		}
	}
	if before == 0 || changes() != before {
		s.t.Errorf("the journal had %d changes, and has %d", before, changes())
	}
}

// startWithUnauthorizedKeys starts a broker and returns a key without permissions and a key of another tenant.
func startWithUnauthorizedKeys(t *testing.T, data string, args ...string) (s *securedDaemon, unprivilegedKey, foreign string) {
	s = startSecured(t, data, args...)
	s.expectStatus(201, s.rootKey, "POST", "/v1/tenants", object{"tenant_id": "other"})
	s.publish(s.rootKey, "default", nil)
	return s, s.createKey("default", "unprivileged", "empty"), s.createKey("other", "admin", "admin")
}

func TestEveryRouteRejectsUnauthorizedCallers(t *testing.T) {
	t.Parallel()
	t.Run("serving and draining", func(t *testing.T) {
		s, unprivilegedKey, foreign := startWithUnauthorizedKeys(t, t.TempDir(), "--shutdown-drain-timeout-ms", "120000")
		s.expectAllRoutesReject(unprivilegedKey, foreign)
		// A request in progress keeps the drain from finishing.
		c, handling := s.dial(t.Context(), client.WithToken(s.rootKey)), make(chan struct{})
		ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
		var wg sync.WaitGroup
		defer func() { cancel(); wg.Wait(); c.Close() }()
		wg.Go(func() {
			c.Serve(ctx, "default", func(context.Context, client.Envelope) (client.Envelope, error) {
				close(handling)
				<-ctx.Done()
				return client.Envelope{}, nil
			})
		})
		wg.Go(func() {
			for err := client.ErrNoServer; errors.Is(err, client.ErrNoServer) || errors.Is(err, client.ErrNotFound); {
				_, err = c.Request(ctx, "default", client.Envelope{})
			}
		})
		select {
		case <-handling:
		case <-ctx.Done():
			t.Fatal("the handler received no request")
		}
		s.signal(syscall.SIGTERM)
		eventually(t, "it drains", func() bool { status, _ := s.request("", "GET", "/ready", nil); return status == 503 })
		s.expectAllRoutesReject(unprivilegedKey, foreign)
	})
}

// The test presents each kind of secret, valid and altered, to each endpoint. It then searches all
// output and files of the broker for the secrets.
func TestSecretsNeverAppearInOutput(t *testing.T) {
	t.Parallel()
	data := t.TempDir()
	s := startSecured(t, data)
	providerToken := s.providerToken(nil)
	tokens := s.exchange(providerToken, nil)
	secrets := []string{s.rootKey, s.createKey("default", "shop", "publisher"), providerToken, tokens.FelixToken, tokens.RefreshToken}
	for _, secret := range secrets {
		for _, shown := range []string{secret, secret + "A", "A" + secret} {
			for _, tenant := range []string{"default", "other"} {
				c, err := client.Dial(t.Context(), s.Listen, client.WithCAFile(s.CAFile), client.WithToken(shown), client.WithTenant(tenant))
				if err == nil {
					_, _, err = c.Cache("c").Get(t.Context(), "k")
					c.Close()
				}
				fmt.Fprintln(&s.rejections, err)
				at := "/v1/tenants/" + tenant
				s.request(shown, "GET", at+"/keys", nil)
				s.request(shown, "POST", at+"/token/exchange", nil)
				s.request("", "POST", at+"/token/refresh", object{"refresh_token": shown})
				s.request(s.rootKey, "POST", at+"/idp-issuers/"+url.PathEscape(provider)+"/test", object{"token": shown})
			}
		}
	}
	outputs := map[string]string{"audit": s.audit()}
	for _, path := range []string{"/metrics", "/ready", defaultTenantPath + "/keys", "/debug/pprof/cmdline", "/debug/pprof/heap",
		"/debug/pprof/goroutine?debug=2", "/debug/pprof/trace?seconds=0.1"} {
		outputs[path] = s.expectStatus(200, s.rootKey, "GET", path, nil)
		if packed, err := gzip.NewReader(strings.NewReader(outputs[path])); err == nil {
			plain, _ := io.ReadAll(packed)
			outputs[path] = string(plain)
		}
	}
	s.signal(syscall.SIGTERM)
	s.waitExit()
	outputs["errors"], outputs["log"] = s.rejections.String(), s.stderr.String()
	filepath.WalkDir(data, func(path string, _ fs.DirEntry, err error) error {
		content, _ := os.ReadFile(path)
		outputs[path] = string(content)
		return err
	})
	for _, where := range []string{"audit", "errors", "log"} {
		if !strings.Contains(outputs[where], "unauthenticated") {
			t.Errorf("%s contains no rejection: %s", where, outputs[where])
		}
	}
	for where, text := range outputs {
		for i, secret := range secrets {
			if strings.Contains(text, secret[len(secret)-30:len(secret)-10]) {
				t.Errorf("secret %d is in %s", i, where)
			}
		}
	}
}

// The test tries several ways to regain access after a revocation.
func TestRevokedAccessCannotBeRegained(t *testing.T) {
	t.Parallel()
	s := startSecured(t, t.TempDir())
	s.createKey("default", "ann", "admin")
	bob, denied := s.createKey("default", "bob", "admin"), object{"principal_id": "key:bob"}
	stolen := s.exchange(bob, nil).FelixToken

	// Bob is denylisted after he has sent the headers of a request, but before its body.
	c, err := net.Dial("tcp", s.Admin)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	const body = `{"principal_id":"key:bob"}`
	responses := bufio.NewReader(c)
	send := func(text string, want int) {
		io.WriteString(c, text)
		if response, err := http.ReadResponse(responses, nil); err != nil || response.StatusCode != want {
			t.Fatalf("%+v, %v; want %d", response, err, want)
		}
	}
	send(fmt.Sprintf("DELETE %s/denylist HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %s\r\n"+
		"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n", defaultTenantPath, bob, len(body)), 100)
	s.expectStatus(200, s.rootKey, "POST", defaultTenantPath+"/refresh-tokens/revoke", denied)
	send(body, 401)
	s.expectStatus(204, s.rootKey, "DELETE", defaultTenantPath+"/denylist", denied)
	s.publish(stolen, "orders", client.ErrUnauthenticated)
	s.publish(s.exchange(bob, nil).FelixToken, "orders", nil)

	// Rotating an expired key does not give its old secret a grace period.
	short := decodeJSON[api.Key](s.expectStatus(201, bob, "POST", defaultTenantPath+"/keys", object{"name": "short", "expires_in_seconds": 1})).Key
	eventually(t, "the key expires", func() bool { status, _ := s.request(short, "GET", "/v1/whoami", nil); return status == 401 })
	s.expectStatus(201, bob, "POST", defaultTenantPath+"/keys", object{"name": "short", "old_expires_in_seconds": 3600})
	s.expectStatus(401, short, "GET", "/v1/whoami", nil)

	// Removing an audience invalidates its tokens and logins.
	seen := s.providerToken(nil)
	login := s.exchange(seen, nil)
	issuer := decodeJSON[struct{ Items []rbac.Issuer }](s.expectStatus(200, bob, "GET", defaultTenantPath+"/idp-issuers", nil)).Items[0]
	issuer.Audiences = []string{"other"}
	s.expectStatus(200, bob, "POST", defaultTenantPath+"/idp-issuers", issuer)
	s.publish(seen, "orders", client.ErrUnauthenticated)
	s.refresh(403, login.RefreshToken)

	// A caller cannot revoke permissions that exceed its own.
	s.expectStatus(201, s.rootKey, "POST", defaultTenantPath+"/rbac/policies", rbac.Rule{Subject: "role:clerk", Action: "rbac.assignment.manage", Object: "tenant:default"})
	s.expectStatus(403, s.createKey("default", "clerk", "clerk"), "POST", defaultTenantPath+"/refresh-tokens/revoke", object{"principal_id": strings.Repeat("a", 64)})
	s.expectStatus(201, s.rootKey, "POST", defaultTenantPath+"/rbac/policies",
		rbac.Rule{Subject: "cert:ann", Action: "cluster.manage", Object: "cluster:*"})
	s.expectStatus(403, s.createKey("default", "ops", "operator"), "DELETE", defaultTenantPath, nil)
}

func TestStoredBytesCountAfterARestart(t *testing.T) {
	t.Parallel()
	s := startSecured(t, t.TempDir())
	s.publish(s.rootKey, "orders", nil)
	s.expectStatus(200, s.rootKey, "PUT", defaultTenantPath+"/quota", object{"stored_bytes": 1})
	s.restart()
	s.publish(s.rootKey, "orders", client.ErrOverloaded)
}
