package console

import "testing"

func TestFirstKeyInTheConsoleIsAnAdministrator(t *testing.T) {
	b, s := newBrowser(t), newTestBroker(t)
	b.allowFailedRequests.Store(true) // The status stream ends when authentication begins.
	b.open(s.url + "/console/#/keys")
	b.waitForText("#new-key", "Create the key")
	b.enter("[name=name]", "ann\r")
	b.waitForText("#secret", "fxk_")
	b.waitForText("#sign-out", "key:ann")
	b.waitForText("#api-keys td", "admin, operator")
	b.checkLayout("first-key")
	b.press("gs") // The secret is shown on every page until it is dismissed.
	b.waitForText("h1", "Streams")
	secret := b.text("#secret .command")
	s.want(200, "GET /v1/tenants", "", as(secret)...)
	s.want(201, "POST "+tenant+"/keys", `{"name":"app"}`, as(secret)...)
	b.click("#dismiss")
	b.waitUntil(
		"!(document.body.innerHTML + JSON.stringify([localStorage, sessionStorage, location.href])).includes(%q)",
		secret)
}
