package admin

import (
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/broker/rbac"
)

var clusterAdmin = rbac.Rule{Object: "cluster:*", Action: "cluster.manage"}

// as sends a request with a bearer token, checks the status, and decodes the response unless the
// target is nil.
func (f *fixture) as(token, method, path, body string, status int, responseBody any) {
	f.t.Helper()
	got, text := f.do(method, path, body, "Authorization", "Bearer "+token)
	if responseBody != nil && json.Unmarshal([]byte(text), responseBody) != nil || got != status {
		f.t.Errorf("%s %s %s: %d %s, want %d", method, path, body, got, text, status)
	}
}

// The test starts with a tenant's first key and ends with a key that may publish to one stream and
// delegate that permission.
func TestKeyLifecycleAndDelegation(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	const t1 = "/v1/tenants/t1"
	var admin, ci, replaced api.Key
	f.as("", "POST", t1+"/keys", `{"name":"admin","expires_in_seconds":0}`, 201, &admin)
	if !strings.HasPrefix(admin.Key, "fxk_t1/admin_") || admin.Principal != "key:admin" || !admin.ExpiresAt.IsZero() {
		t.Fatalf("%+v", admin)
	}
	f.as("", "POST", t1+"/rbac/groupings", `{"user":"key:admin","role":"role:admin"}`, 201, nil)
	f.as("", "POST", t1+"/rbac/groupings", `{"user":"key:admin","role":"role:admin"}`, 200, nil)
	f.allowAll.Store(false)
	f.server.config.Sessions.Invalidate("")

	f.as("", "GET", t1+"/keys", "", 401, nil)
	f.as(admin.Key, "POST", t1+"/keys", `{"name":"ci"}`, 201, &ci)
	f.as(admin.Key, "POST", t1+"/keys", `{"name":"ci"}`, 409, nil)
	f.as(admin.Key, "POST", t1+"/keys", `{"name":"c/i"}`, 400, nil)
	f.as(admin.Key, "POST", t1+"/keys", `{"name":"d","expires_in_seconds":-1}`, 400, nil)
	f.as(admin.Key, "POST", "/v1/tenants", `{"tenant_id":"t2"}`, 403, nil)
	f.as(ci.Key, "GET", t1+"/keys", "", 403, nil)
	f.as(admin.Key, "POST", t1+"/rbac/policies", `{"subject":"key:ci","object":"namespace:t1/n1","action":"rbac.view"}`, 201, nil)
	f.as(admin.Key, "POST", t1+"/rbac/policies", `{"subject":"key:ci","object":"stream:t1/n1/s","action":"stream.publish"}`, 201, nil)
	f.as(admin.Key, "POST", t1+"/rbac/policies", `{"subject":"key:ci","object":"stream:t1/n1/s","action":"rbac.policy.manage"}`, 201, nil)
	f.as(admin.Key, "POST", t1+"/rbac/policies", `{"subject":"key:ci","object":"cluster:*","action":"node.view"}`, 403, nil)

	// The key can grant only the permissions that it has, and sees only the rules of its namespace.
	f.as(ci.Key, "POST", t1+"/rbac/policies", `{"subject":"role:r","object":"stream:t1/n1/s","action":"stream.publish"}`, 201, nil)
	f.as(ci.Key, "POST", t1+"/rbac/policies", `{"subject":"role:r","object":"stream:t1/n1/s","action":"stream.subscribe"}`, 403, nil)
	f.as(admin.Key, "POST", t1+"/rbac/groupings", `{"user":"p:alice","role":"role:r"}`, 201, nil)
	var rules api.List[rbac.Rule]
	var groupings api.List[rbac.RoleBinding]
	f.as(ci.Key, "GET", t1+"/rbac/policies", "", 200, &rules)
	f.as(ci.Key, "GET", t1+"/rbac/groupings", "", 200, &groupings)
	if fmt.Sprint(rules.Items, groupings.Items) != "[{key:ci stream:t1/n1/s rbac.policy.manage} {key:ci namespace:t1/n1 rbac.view} "+
		"{key:ci stream:t1/n1/s stream.publish} {role:r stream:t1/n1/s stream.publish}] [{p:alice role:r}]" {
		t.Errorf("key ci sees %v %v", rules.Items, groupings.Items)
	}
	seen := map[rbac.Rule]bool{}
	for cursor := ""; ; cursor = rules.NextCursor {
		rules = api.List[rbac.Rule]{}
		f.as(admin.Key, "GET", t1+"/rbac/policies?limit=2&cursor="+url.QueryEscape(cursor), "", 200, &rules)
		for _, r := range rules.Items {
			if seen[r] {
				t.Errorf("%v is listed twice", r)
			}
			seen[r] = true
		}
		if rules.NextCursor == "" {
			break
		}
	}
	if !seen[rbac.Rule{Subject: "role:admin", Object: "tenant:t1", Action: "tenant.manage"}] || len(seen) != 4+4+1+1+2+1+2 {
		t.Errorf("an administrator sees %v", seen)
	}

	why := func(query string) (v api.AccessCheck) {
		t.Helper()
		f.as(admin.Key, "GET", t1+"/rbac/why?"+query, "", 200, &v)
		return v
	}
	const publish = "&action=stream.publish&object=stream:t1/n1/s"
	rule := rbac.Rule{Subject: "role:r", Object: "stream:t1/n1/s", Action: "stream.publish"}
	if v := why("subject=p:alice" + publish); !v.Allowed || v.Rule != rule {
		t.Errorf("%+v", v)
	}
	rule.Subject = "p:bob"
	if v := why("subject=p:bob" + publish); v.Allowed || v.Rule != rule {
		t.Errorf("%+v", v)
	}
	f.as(admin.Key, "GET", t1+"/rbac/why?subject=p:bob&action=stream.fly&object=stream:t1/n1/s", "", 400, nil)
	f.as(admin.Key, "GET", t1+"/rbac/why?action=stream.publish&object=stream:t1/n1/s", "", 400, nil)

	var caller api.Caller
	f.as(ci.Key, "GET", "/v1/whoami", "", 200, &caller)
	if caller.TenantID != "t1" || caller.Principal != "key:ci" || caller.AuthenticatedBy != "key:ci" || len(caller.Rules) != 3 ||
		!caller.ExpiresAt.Equal(ci.ExpiresAt) || ci.ExpiresAt.IsZero() {
		t.Errorf("%+v, of %+v", caller, ci)
	}

	// Rotate the key with a grace period for the previous secret, and then without.
	f.as(admin.Key, "POST", t1+"/keys", `{"name":"ci","old_expires_in_seconds":60}`, 201, &replaced)
	f.as(ci.Key, "GET", "/v1/whoami", "", 200, nil)
	f.as(replaced.Key, "GET", "/v1/whoami", "", 200, nil)
	f.as(admin.Key, "POST", t1+"/keys", `{"name":"ci","old_expires_in_seconds":0}`, 201, &ci)
	f.as(replaced.Key, "GET", "/v1/whoami", "", 401, nil)
	f.as(ci.Key, "GET", "/v1/whoami", "", 200, nil)

	f.as(admin.Key, "POST", t1+"/refresh-tokens/revoke", `{"principal_id":"key:ci"}`, 200, nil)
	f.as(ci.Key, "GET", "/v1/whoami", "", 401, nil)
	if v := why("subject=key:ci" + publish); v.Allowed || v.DeniedSubject != "key:ci" {
		t.Errorf("%+v", v)
	}
	var denylist api.List[api.DenylistEntry]
	f.as(admin.Key, "GET", t1+"/denylist", "", 200, &denylist)
	if len(denylist.Items) != 1 || denylist.Items[0].PrincipalID != "key:ci" {
		t.Errorf("%+v", denylist)
	}
	f.as(admin.Key, "DELETE", t1+"/denylist", `{"principal_id":"key:ci"}`, 204, nil)
	f.as(ci.Key, "GET", "/v1/whoami", "", 200, nil)
	f.as(admin.Key, "DELETE", t1+"/keys/ci", "", 204, nil)
	f.as(ci.Key, "GET", "/v1/whoami", "", 401, nil)
	f.as(admin.Key, "DELETE", t1+"/keys/ci", "", 404, nil)
	f.as(admin.Key, "DELETE", t1+"/keys/admin", "", 409, nil)
	var keys api.List[api.Key]
	f.as(admin.Key, "GET", t1+"/keys", "", 200, &keys)
	if len(keys.Items) != 1 || keys.Items[0].Name != "admin" || keys.Items[0].Key != "" {
		t.Errorf("%+v", keys)
	}
}

func TestIssuers(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	const path = "/v1/tenants/t1/idp-issuers"
	const idp = `{"issuer":"https://127.0.0.1:1/realms/felix","audiences":["felix"],"claim_mappings":{"subject_claim":"sub","groups_claim":"groups"}}`
	f.want("POST", path, idp, 201, idp)
	f.want("POST", path, idp, 200, idp)
	f.wantError("POST", path, `{"issuer":"http://idp.example","audiences":["felix"]}`, 400, "invalid_request", "https")
	var issuers api.List[rbac.Issuer]
	f.as("", "GET", path, "", 200, &issuers)
	if len(issuers.Items) != 1 || issuers.Items[0].Claims.Groups != "groups" {
		t.Errorf("%+v", issuers)
	}
	one := path + "/" + url.PathEscape("https://127.0.0.1:1/realms/felix")
	f.want("DELETE", one, "", 204, "")
	f.wantError("DELETE", one, "", 404, "not_found", "127.0.0.1:1")
}

func TestSigningKeys(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	const path, jwks = "/v1/tenants/t1/signing-keys", "/v1/tenants/t1/.well-known/jwks.json"
	f.want("GET", jwks, "", 200, `{"keys":[]}`)
	f.want("GET", "/v1/tenants/none/.well-known/jwks.json", "", 200, `{"keys":[]}`)
	var first, second api.SigningKey
	f.as("", "POST", path, "", 201, &first)
	f.as("", "POST", path, "", 201, &second)
	if !first.Active || second.Active || first.KID == second.KID {
		t.Fatalf("%+v %+v", first, second)
	}
	var public struct {
		Keys []struct{ Kty, Crv, Kid, Alg, Use, X string }
	}
	f.as("", "GET", jwks, "", 200, &public)
	if len(public.Keys) != 2 || public.Keys[0].Kty != "OKP" || public.Keys[0].Crv != "Ed25519" || public.Keys[0].Alg != "EdDSA" || public.Keys[0].Use != "sig" || public.Keys[0].X == "" {
		t.Errorf("%+v", public)
	}
	f.wantError("DELETE", path+"/"+first.KID, "", 409, "conflict", "activate another")
	f.want("POST", path+"/"+second.KID+"/activate", "", 200, fmt.Sprintf(`{"kid":%q,"active":true}`, second.KID))
	f.want("DELETE", path+"/"+first.KID, "", 204, "")
	f.want("GET", path, "", 200, fmt.Sprintf(`{"items":[{"kid":%q,"active":true}]}`, second.KID))
	for _, kid := range []string{first.KID, "1.0", "x"} {
		f.wantError("POST", path+"/"+kid+"/activate", "", 404, "not_found", "signing key")
	}
}

// Every route must be described, with its request and response types.
// A key that does not exist cannot be denylisted. That is safe only because removing a key revokes
// its tokens.
func TestRemovingAKeyRevokesItsTokens(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	const t1 = "/v1/tenants/t1"
	var admin, ci api.Key
	f.as("", "POST", t1+"/keys", `{"name":"admin"}`, 201, &admin)
	f.as("", "POST", t1+"/keys", `{"name":"ci"}`, 201, &ci)
	f.as("", "POST", t1+"/rbac/groupings", `{"user":"key:admin","role":"role:admin"}`, 201, nil)
	f.as("", "POST", t1+"/rbac/groupings", `{"user":"key:ci","role":"role:viewer"}`, 201, nil)
	f.allowAll.Store(false)
	f.server.config.Sessions.Invalidate("")
	var tokens api.Tokens
	f.as(ci.Key, "POST", t1+"/token/exchange", `{"audience":"felix-controlplane"}`, 200, &tokens)
	f.as(tokens.FelixToken, "GET", "/v1/whoami", "", 200, nil)

	f.as(admin.Key, "DELETE", t1+"/keys/ci", "", 204, nil)
	f.as(admin.Key, "POST", t1+"/refresh-tokens/revoke", `{"principal_id":"key:ci"}`, 404, nil)
	f.as(tokens.FelixToken, "GET", "/v1/whoami", "", 401, nil)
	f.as(admin.Key, "POST", t1+"/keys", `{"name":"ci"}`, 201, nil)
	f.as(tokens.FelixToken, "GET", "/v1/whoami", "", 401, nil)
}
