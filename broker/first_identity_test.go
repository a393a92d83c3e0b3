package broker

import (
	"encoding/json"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/broker/rbac"
)

func restOverTCP(b *Broker, token string) *api.Client {
	return &api.Client{
		BaseURL: "http://" + b.AdminAddr().String(), Token: api.StaticToken(token), DisableKeepAlives: true,
	}
}

// createOverTCP posts body to a path below the default tenant. The result has the secret if it is a key.
func createOverTCP(t *testing.T, b *Broker, token, path, body string) (created api.Key, err error) {
	path = api.TenantPath(DefaultName) + path
	_, err = restOverTCP(b, token).Do(testContext(t), http.MethodPost, path, json.RawMessage(body), &created)
	return created, err
}

const issuerWithoutKeys = `{"issuer":"https://id.example.org","audiences":["a"],"jwks":{"keys":[]}}`

func TestFirstIdentityOfAnAnonymousCallerIsAnAdministrator(t *testing.T) {
	for path, body := range map[string]string{
		"/keys": `{"name":"ann"}`, "/users": `{"name":"ann","password":"secret"}`,
	} {
		b := mustStart(t, Config{Cores: 1, Admin: "127.0.0.1:0"})
		first, err := createOverTCP(t, b, "", path, body)
		if err != nil {
			t.Fatal(err)
		}
		token := first.Key
		if path == "/users" {
			token = rbac.FormatPassword("ann", "secret")
		}
		second, err := createOverTCP(t, b, token, "/keys", `{"name":"second"}`)
		if err != nil {
			t.Errorf("%s: the first identity cannot create a key: %v", path, err)
		}
		if roles := b.catalog.Access.Tenant(DefaultName).RolesBySubject[second.Principal]; roles != nil {
			t.Errorf("%s: the second identity has %v", path, roles)
		}
		if _, err := restOverTCP(b, token).Do(t.Context(), http.MethodGet, "/v1/nodes", nil, nil); err != nil {
			t.Errorf("%s: the first identity is no operator: %v", path, err)
		}
	}
}

func TestAnonymousCallerCannotLockItselfOut(t *testing.T) {
	b := mustStart(t, Config{Cores: 1, Admin: "127.0.0.1:0"})
	for path, body := range map[string]string{
		"/idp-issuers":           issuerWithoutKeys,
		"/rbac/groupings":        `{"user":"cert:shop","role":"role:admin"}`,
		"/rbac/policies":         `{"subject":"role:r","object":"stream:default/default/s","action":"stream.publish"}`,
		"/refresh-tokens/revoke": `{"principal_id":"cert:shop"}`,
		"/signing-keys":          `{}`,
	} {
		_, err := createOverTCP(t, b, "", path, body)
		rejection, _ := errors.AsType[*api.Error](err)
		if rejection == nil || rejection.Code != api.CodeConflict ||
			!strings.Contains(err.Error(), "felix key create") ||
			b.RequiresAuth() {
			t.Fatalf("%s: %v; authentication is required: %v", path, err, b.RequiresAuth())
		}
	}
}

// The admin socket and the admin key stay usable, so their first identity gets only what they grant it.
func TestFirstIdentityOfRootHasNoRole(t *testing.T) {
	adminKey, file := strings.Repeat("k", 32), filepath.Join(t.TempDir(), "admin.key")
	if err := os.WriteFile(file, []byte(adminKey), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, usesSocket := range []bool{false, true} {
		b := mustStart(t, Config{Cores: 1, Admin: "127.0.0.1:0", AdminKeyFile: file})
		var err error
		if usesSocket {
			_, _, err = requestOverSocket(b, "POST", api.TenantPath(DefaultName)+"/keys", `{"name":"shop"}`)
		} else {
			_, err = createOverTCP(t, b, adminKey, "/keys", `{"name":"shop"}`)
		}
		if roles := b.catalog.Access.Tenant(DefaultName).RolesBySubject; err != nil || len(roles) > 0 ||
			!b.RequiresAuth() {
			t.Errorf("socket %v: roles %v, error %v", usesSocket, roles, err)
		}
	}
}

func TestRemovingTheLastIdentityKeepsAuthentication(t *testing.T) {
	config := Config{Cores: 1, Admin: "127.0.0.1:0", DataDir: t.TempDir()}
	b := mustStart(t, config)
	for _, request := range [][3]string{{"POST", "/keys", `{"name":"shop"}`}, {"DELETE", "/keys/shop", ""}} {
		status, text, err := requestOverSocket(b, request[0], api.TenantPath(DefaultName)+request[1], request[2])
		if err != nil || status >= 300 {
			t.Fatal(status, text, err)
		}
	}
	if !requiresAuth(t, b) {
		t.Error("the broker is open")
	}
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	if !requiresAuth(t, mustStart(t, config)) {
		t.Error("the broker is open after a restart")
	}
}
