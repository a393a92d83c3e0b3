package admin

import (
	"encoding/base64"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
)

func TestUnauthenticatedResponsesDoNotRevealTenants(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	var signingKey api.SigningKey
	f.as("", "POST", "/v1/tenants/t1/keys", `{"name":"ann"}`, 201, nil)
	f.as("", "POST", "/v1/tenants/t1/signing-keys", "", 201, &signingKey)
	f.allowAll.Store(false)
	f.server.config.Sessions.Invalidate("")
	f.do("GET", "/v1/tenants/t1/namespaces", "") // ends the anonymous session that has created the tenant
	encode := func(format, value string) string {
		return base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, format, value))
	}
	wildcard, requestID := regexp.MustCompile(`\{\w+\}`), regexp.MustCompile(`"request_id":"[^"]*"`)
	probe := func(route, tenant string) (responses string) {
		method, path, _ := strings.Cut(strings.ReplaceAll(route, "{tenant}", tenant), " ")
		path = wildcard.ReplaceAllString(path, "0") + "?tenant=" + tenant
		forgedToken := encode(`{"alg":"EdDSA","typ":"JWT","kid":%q}`, signingKey.KID) + "." +
			encode(`{"iss":"felix-auth","tid":%q}`, tenant) + ".AAAA"
		for _, token := range []string{"", rbac.FormatKey(tenant, "ann", [32]byte{}), forgedToken} {
			status, body := f.do(method, path, "{}", "Authorization", "Bearer "+token)
			responses += fmt.Sprintln(status, requestID.ReplaceAllString(body, ""))
		}
		return strings.ReplaceAll(responses, tenant, "TENANT")
	}
	for _, r := range rest.Routes() {
		route := r.Pattern
		if !strings.Contains(route, "{tenant}") && !strings.HasSuffix(route, "/session") {
			continue
		}
		if existing, missing := probe(route, "t1"), probe(route, "t9"); existing != missing {
			t.Errorf("%s responds for an existing tenant:\n%sand for a missing tenant:\n%s", route, existing, missing)
		}
	}
}
