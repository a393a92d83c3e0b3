//go:build system

package main

import (
	"encoding/json"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/core/golden"
)

// TestKeycloak uses the Keycloak that .ci/keycloak has started, and then changes its keys and
// groups.
func TestKeycloak(t *testing.T) {
	base := os.Getenv("FELIX_KEYCLOAK")
	if base == "" {
		t.Skip("needs a Keycloak server; .ci/keycloak runs it")
	}
	var admin string
	send := func(method, path, body string, out any) {
		t.Helper()
		request, _ := http.NewRequest(method, base+path, strings.NewReader(body))
		request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		if request.Close = true; strings.HasPrefix(path, "/admin") {
			request.Header = http.Header{"Content-Type": {"application/json"}, "Authorization": {"Bearer " + admin}}
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		if response.StatusCode >= 300 || out != nil && json.Unmarshal(text, out) != nil {
			t.Fatalf("%s %s: %s %s", method, path, response.Status, text)
		}
	}
	token := func(realm, kind, form string) string {
		var tokens map[string]any
		send("POST", "/realms/"+realm+"/protocol/openid-connect/token", form, &tokens)
		return tokens[kind].(string)
	}
	const asAnn = "grant_type=password&client_id=felix-cli&username=ann&password=ann&scope=openid"
	r := recording{
		At: time.Now().UTC(), Issuer: base + "/realms/felix",
		Access: token("felix", "access_token", asAnn), ID: token("felix", "id_token", asAnn),
		OfService: token("felix", "access_token", "grant_type=client_credentials&client_id=service&client_secret=service"),
	}
	send("GET", "/realms/felix/protocol/openid-connect/certs", "", &r.Keys)
	if golden.Updating() {
		text, _ := json.MarshalIndent(r, "", " ")
		golden.Check(t, "testdata/keycloak.json", string(text)+"\n")
	}
	host, ann := withIssuer(t, broker.Config{}, r.Issuer+" --audience felix")
	r.check(t, host, ann)

	admin = token("master", "access_token", "grant_type=password&client_id=admin-cli&username=admin&password=admin")
	idOf := func(path string) string {
		var found []struct{ ID string }
		send("GET", "/admin/realms/felix/"+path, "", &found)
		return found[0].ID
	}
	send("POST", "/admin/realms/felix/components", `{"name":"next","providerId":"rsa-generated",`+
		`"providerType":"org.keycloak.keys.KeyProvider","config":{"priority":["200"]}}`, nil)
	send("DELETE", "/admin/realms/felix/components/"+idOf("components?name=rsa-generated"), "", nil)
	host.run(exitOK, "issuer test %s", r.Issuer)
	ann.run(exitDenied, "pub orders x --token %s", r.Access)
	ann.run(exitOK, "pub orders x --token %s", token("felix", "access_token", asAnn))
	send("DELETE", "/admin/realms/felix/groups/"+idOf("groups"), "", nil)
	ann.run(exitDenied, "pub orders x --token %s", token("felix", "access_token", asAnn))
}
