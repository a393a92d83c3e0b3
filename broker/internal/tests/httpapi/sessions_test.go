package httpapi

import (
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestSessionNeedsCookieAndProof(t *testing.T) {
	t.Parallel()
	s := newTestBroker(t, secured(t))
	key := s.key("ann", "operator")
	signIn := func() (cookie, proof []string) {
		response := s.send("POST /console/session", "", as(key)...)
		body, err := io.ReadAll(response.Body)
		check(t, err)
		c := response.Cookies()[0]
		if !c.HttpOnly || c.SameSite != http.SameSiteStrictMode {
			t.Error(c)
		}
		return []string{"Authorization", "", "Cookie", c.Name + "=" + c.Value},
			[]string{"Authorization", "", "Felix-Session", decode[map[string]string](t, body)["proof"]}
	}
	cookie, proof := signIn()
	otherCookie, otherProof := signIn()
	both, other := slices.Concat(cookie, proof), slices.Concat(otherCookie, otherProof)
	s.want(200, "GET /metrics", "", both...)
	s.want(403, "GET /v1/audit", "", both...)
	for _, half := range [][]string{cookie, proof, slices.Concat(cookie, otherProof)} {
		s.want(401, "GET /metrics", "", half...)
	}
	// a session cannot be used to create another session
	s.want(401, "POST /console/session", "", both...)
	s.want(204, "DELETE /console/session", "", both...)
	s.want(401, "GET /metrics", "", both...)
	s.want(200, "GET /metrics", "", other...)
	s.want(200, "POST "+tenant+"/refresh-tokens/revoke", `{"principal_id":"key:ann"}`)
	s.want(401, "GET /metrics", "", other...)
}

func TestConsoleFiles(t *testing.T) {
	t.Parallel()
	s, total := newTestBroker(t, secured(t)), 0
	const source = "../../admin/console/"
	files, err := os.ReadDir(source)
	check(t, err)
	for _, file := range files {
		// Browsers accept gzip, so the limit applies to the compressed bytes.
		total += len(s.want(200, "GET /console/"+file.Name(), "", append(as(""), "Accept-Encoding", "gzip")...))
		content, err := os.ReadFile(source + file.Name())
		check(t, err)
		for _, headers := range [][]string{as(""), append(as(""), "Accept-Encoding", "identity")} {
			if got := s.want(200, "GET /console/"+file.Name(), "", headers...); len(got) != len(content) {
				t.Errorf("%s has %d bytes with the headers %q, want %d", file.Name(), len(got), headers, len(content))
			}
		}
	}
	t.Logf("%d bytes", total)
	if total > 100_000 {
		t.Error("the console exceeds its size limit of 100 KB")
	}
	page := s.send("GET /", "", "Authorization", "", "Accept", "text/html")
	policy := page.Header.Get("Content-Security-Policy")
	if page.Request.URL.Path != "/console/" || !strings.Contains(policy, "default-src 'none'; script-src 'self';") {
		t.Errorf("a browser gets %s with the policy %q", page.Request.URL, policy)
	}
	s.want(304, "GET /console/app.js", "", "If-None-Match", page.Header.Get("ETag"))
}
