package admin

import (
	"net/http/cookiejar"
	"testing"

	"felix/broker/api"
)

func TestStaleCatalogIsNotAnAuthenticationFailure(t *testing.T) {
	f := newFixture(t)
	jar, err := cookiejar.New(nil)
	if err != nil {
		t.Fatal(err)
	}
	f.client.Jar = jar
	f.createNamespace()
	var key api.Key
	f.as("", "POST", "/v1/tenants/t1/keys", `{"name":"ann"}`, 201, &key)
	f.as("", "POST", "/v1/tenants/t1/rbac/groupings", `{"user":"key:ann","role":"role:admin"}`, 201, nil)
	f.allowAll.Store(false)
	f.server.config.Sessions.Invalidate("")
	var session struct{ Proof string }
	f.as(key.Key, "POST", "/console/session", "", 200, &session)

	for _, want := range []int{503, 200} { // the console session must outlast the outage
		f.isStale.Store(want == 503)
		f.server.config.Sessions.Invalidate("")
		f.as(key.Key, "POST", "/v1/tenants/t1/token/exchange", "", want, nil)
		for _, path := range []string{"/v1/whoami", "/console/session"} {
			f.as(key.Key, "GET", path, "", want, nil)
			if status, body := f.do("GET", path, "", sessionSecretHeader, session.Proof); status != want {
				t.Errorf("GET %s in a console session: %d %s, want %d", path, status, body, want)
			}
		}
	}
}
