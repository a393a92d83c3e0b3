package console

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	example "github.com/zitadel/oidc/v3/example/server/storage"
	"github.com/zitadel/oidc/v3/pkg/op"
)

// startProvider starts a certified OpenID provider that requires PKCE and approves every login. Its
// origin differs from the broker's.
func startProvider(t *testing.T, redirectURI string) (issuer string) {
	mux := http.NewServeMux()
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	issuer = "http://localhost" + server.URL[len("http://127.0.0.1"):]
	storage := example.NewStorageWithClients(example.NewUserStore(issuer),
		map[string]*example.Client{"console": example.NativeClient("console", redirectURI)})
	provider, err := op.NewProvider(&op.Config{CryptoKey: [32]byte{1}, CodeMethodS256: true}, storage,
		op.StaticIssuer(issuer), op.WithAllowInsecure())
	check(t, err)
	mux.Handle("/", provider)
	mux.HandleFunc("/login/username", func(w http.ResponseWriter, r *http.Request) {
		id := r.FormValue("authRequestID")
		if err := storage.CheckUsernamePassword("test-user2", "verysecure", id); err != nil {
			t.Error(err)
		}
		http.Redirect(w, r, "/authorize/callback?id="+id, http.StatusFound)
	})
	return issuer
}

func TestConsoleSignIn(t *testing.T) {
	b, s := newBrowser(t), newTestBroker(t, secured(t))
	issuer := startProvider(t, s.url+"/console/return/default")
	s.want(201, "POST "+tenant+"/idp-issuers", fmt.Sprintf(`{"issuer":%q, "audiences":["console"],
		"claim_mappings":{"groups_claim":"sub"}, "console":{"client_id":"console"}}`, issuer))
	s.create("orders", 1, true)
	s.fill("orders", 1, "an order")

	b.open(s.url + "/console/#/messages?stream=orders")
	b.waitForText("h1", "Sign in")
	b.checkLayout("sign-in")
	b.press(s.key("ann", "subscriber") + "\r")
	b.waitForText("#records", "an order")
	b.waitUntil("!document.cookie && !JSON.stringify(localStorage).includes('fxk_') && !window.publish")
	b.visit("settings", "main", "Viewing settings requires")
	b.visit("brokers", "main", "Viewing brokers requires")
	b.visit("overview", "#streams", "orders")
	b.checkLayout("tenant")
	b.visit("messages?stream=orders&live=1", "#records", "an order")
	b.allowFailedRequests.Store(true)
	s.want(204, "DELETE "+tenant+"/keys/ann", "")
	b.waitForText("main", "You were signed out")
	b.enter("[name=key]", "wrong\r")
	b.waitForText("#notice", "neither an API key")

	b.click(".issuer")
	b.waitForText("#notice", "felix access grant")
	s.grant("group:"+issuer+"#id2", "developer")
	b.click(".issuer")
	b.waitForText("#records", "an order")
	b.waitUntil("!location.search && !!window.publish")
	b.click("#sign-out")
	b.waitForText("h1", "Sign in")

	// Reject a code from a flow that another browser started, and a code for another tenant.
	for _, back := range []string{"default?state=theirs", "other?state=mine"} {
		b.eval("sessionStorage.flow = JSON.stringify({tenant: 'default', issuer: %q, state: 'mine', onlyIssuer: true})", issuer)
		b.open(s.url + "/console/return/" + back + "&code=x")
		b.waitForText("#notice", "not started in this tab")
	}
	// With several issuers, reject a response that does not identify its issuer.
	b.eval("sessionStorage.flow = JSON.stringify({tenant: 'default', issuer: %q, state: 'mine'})", issuer)
	b.open(s.url + "/console/return/default?state=mine&code=x")
	b.waitForText("#notice", "did not send iss")
	s.want(401, "POST /console/redeem/default", fmt.Sprintf(`{"issuer":%q,"code":"x","verifier":"y"}`, issuer))
}
