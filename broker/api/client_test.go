package api_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"testing"

	"felix/broker/api"
)

func newClient(t *testing.T, handler http.HandlerFunc) *api.Client {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return &api.Client{BaseURL: server.URL, Token: api.StaticToken("secret"), DisableKeepAlives: true}
}

func respond(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Location", "/elsewhere")
		w.WriteHeader(status)
		io.WriteString(w, body)
	}
}

func TestDoSendsTokenAndOmitsUnsetFields(t *testing.T) {
	c := newClient(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		got := r.Header.Get("Authorization") + " " + r.URL.EscapedPath() + " " + string(body)
		if want := `Bearer secret /v1/tenants/a%2Fb/namespaces/n {"stream":"s","durable":false}`; got != want {
			t.Errorf("request is %s, want %s", got, want)
		}
		respond(http.StatusCreated, `{"stream":"s","added_later":1}`)(w, r)
	})
	var stream api.Stream
	request := api.StreamRequest{Stream: "s", Durable: new(false)}
	status, err := c.Do(t.Context(), http.MethodPost, api.NamespacePath("a/b", "n"), request, &stream)
	if status != http.StatusCreated || err != nil || stream.Stream != "s" {
		t.Errorf("got %d, %+v, %v", status, stream, err)
	}
}

func TestDoReturnsTheBrokersError(t *testing.T) {
	c := newClient(t, respond(404, `{"code":"not_found","message":"m","reason":"tenant_not_found"}`))
	_, err := c.Do(t.Context(), http.MethodGet, "/", nil, nil)
	want := api.Error{Status: 404, Code: api.CodeNotFound, Message: "m", Reason: api.ReasonTenantNotFound}
	if got, ok := errors.AsType[*api.Error](err); !ok || *got != want {
		t.Errorf("got %#v, want %#v", err, want)
	}
}

func TestDoReportsForeignResponsesAndFollowsNoRedirect(t *testing.T) {
	for _, status := range []int{http.StatusOK, http.StatusFound, http.StatusBadGateway} {
		c := newClient(t, respond(status, "<html>"))
		_, err := c.Do(t.Context(), http.MethodGet, "/path?query", nil, new(api.Stream))
		want := api.UnexpectedResponseError{Status: status, Path: "/path"}
		if got, ok := errors.AsType[*api.UnexpectedResponseError](err); !ok || *got != want {
			t.Errorf("got %v, want %v", err, &want)
		}
	}
}

func TestDoRejectsInvalidUTF8(t *testing.T) {
	c := newClient(t, respond(http.StatusOK, ""))
	for name, want := range map[string]error{"\xff": api.ErrInvalidUTF8, "\ufffd": nil, `\ufffd`: nil} {
		for _, body := range []any{
			&api.Tenant{DisplayName: name}, map[string]int{name: 1}, map[string]any{"k": []any{nil, []byte{0xff}, name}},
		} {
			if _, err := c.Do(t.Context(), http.MethodPost, "/", body, nil); err != want {
				t.Errorf("%#v: got %v, want %v", body, err, want)
			}
		}
	}
}

func TestListAllFollowsCursorsAndKeepsTheQuery(t *testing.T) {
	pages := map[string]string{"q=1": `{"items":[1,2],"next_cursor":"c"}`, "cursor=c&q=1": `{"items":[3]}`}
	c := newClient(t, func(w http.ResponseWriter, r *http.Request) { io.WriteString(w, pages[r.URL.RawQuery]) })
	query := url.Values{"q": {"1"}}
	items, err := api.ListAll[int](t.Context(), c, "/", query)
	if err != nil || !slices.Equal(items, []int{1, 2, 3}) || len(query) != 1 {
		t.Errorf("got %v, %v; the query is now %v", items, err, query)
	}
}

func TestUnreadyBrokerIsNotAnError(t *testing.T) {
	c := newClient(t, respond(http.StatusServiceUnavailable, `{"ready":false,"reasons":["draining"]}`))
	if got, err := c.Readiness(t.Context()); err != nil || got.Ready || len(got.Reasons) != 1 {
		t.Errorf("got %+v, %v", got, err)
	}
}

func TestTokenIsNotSentUnencryptedToAnotherMachine(t *testing.T) {
	errDialed := errors.New("dialed")
	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return nil, errDialed }}
	for _, tt := range []struct {
		url   string
		allow bool
		want  error
	}{
		{"http://192.0.2.1:8080", false, api.ErrInsecureHTTP},
		{"HTTP://localhost.example.org:8080", false, api.ErrInsecureHTTP},
		{"http://192.0.2.1:8080", true, errDialed},
		{"https://192.0.2.1:8080", false, errDialed},
		{"http://[::1]:8080", false, errDialed},
	} {
		c := api.Client{BaseURL: tt.url, Token: api.StaticToken("secret"), Transport: transport, AllowInsecureHTTP: tt.allow}
		if _, err := c.Cluster(t.Context()); !errors.Is(err, tt.want) {
			t.Errorf("%+v: got %v", tt, err)
		}
	}
}

func TestForeignResponseErrorNamesPathAndStatus(t *testing.T) {
	c := newClient(t, respond(http.StatusBadGateway, "<html>"))
	_, err := c.Do(t.Context(), http.MethodGet, "/path?query", nil, nil)
	const want = "request /path: response with status 502 Bad Gateway is not from a felix broker"
	if err == nil || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
}

func TestDoSendsNoNameThatChangesThePath(t *testing.T) {
	c := newClient(t, respond(http.StatusNoContent, ""))
	namespace := api.NamespacePath("t", "n")
	for _, name := range []string{"", ".", ".."} {
		for _, path := range []string{
			api.TenantPath(name), api.NamespacePath(name, "n"), namespace + "/streams/s/groups/" + name + "?confirm=1",
		} {
			if status, err := c.Do(t.Context(), http.MethodDelete, path, nil, nil); status != 0 || err != api.ErrInvalidName {
				t.Errorf("DELETE %s: got %d, %v", path, status, err)
			}
		}
	}
	for _, path := range []string{
		"/", "/debug/pprof/", namespace + "/streams/...", namespace + "/caches/c/values?key=a//../",
		namespace + "/transactions/%2E%2E", api.TenantPath("a/../b"),
	} {
		if _, err := c.Do(t.Context(), http.MethodGet, path, nil, nil); err != nil {
			t.Errorf("GET %s: %v", path, err)
		}
	}
}
