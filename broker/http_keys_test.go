package broker

import (
	"fmt"
	"net/http"
	"net/url"
	"path"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/netio/memnet"
)

// awkwardKeys are cache keys that have a meaning in a URL, or that are very long once they are escaped.
var awkwardKeys = []string{
	"", ".", "..", "/", "//", "../..", "a/../..", "%2E%2E", "a+b c", "a&ttl_ms=1", "a;b#c?d", "ü",
	strings.Repeat("/", 32<<10),
}

func TestEveryCacheKeyHasAURL(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newHTTPFixture(t)
		query := func(key string) string { return "?key=" + url.QueryEscape(key) }
		f.want(204, "PUT "+httpCache+"/values"+query("eu/7"), "in the query")
		if text, _ := f.want(200, "GET "+httpCache+"/values/eu%2F7", ""); text != "in the query" {
			t.Errorf("the key in the path has the value %q", text)
		}
		f.want(403, "PUT "+httpCache+"/values"+query("us/7"), "")

		f.key = httpRootKey
		for _, invalid := range []string{"", "?key=a&key=b", "?key=%zz", "?key=a;b", "?key=%ff"} {
			f.want(400, "DELETE "+httpCache+"/values"+invalid, "")
		}
		for i, key := range awkwardKeys {
			f.want(204, "PUT "+httpCache+"/values"+query(key)+"&ttl_ms=600000", strings.Repeat("v", i*i*1000))
			f.want(200, "POST "+httpCache+"/counters"+query(key), fmt.Sprintf(`{"delta": %d}`, i))
		}
		for i, key := range awkwardKeys {
			value, _ := f.want(200, "GET "+httpCache+"/values"+query(key), "")
			counter, _ := f.want(200, "GET "+httpCache+"/counters"+query(key), "")
			if len(value) != i*i*1000 || counter != fmt.Sprintf("{\"value\":%d}\n", i) {
				t.Errorf("key %.20q has a value of %d bytes and the counter %s", key, len(value), counter)
			}
			for _, collection := range []string{"/values", "/counters"} {
				f.want(204, "DELETE "+httpCache+collection+query(key), "")
				f.want(404, "GET "+httpCache+collection+query(key), "")
			}
		}
	})
}

// Each key is sent as it is, and as a client sends it that cleans its paths. The client follows redirects.
func TestNoKeyDeletesItsCache(t *testing.T) {
	t.Parallel()
	b := mustStart(t, Config{Admin: "127.0.0.1:0"})
	ctx := testContext(t)
	if err := b.CreateStream(ctx, StreamConfig{Name: "c", Kind: KindCache}); err != nil {
		t.Fatal(err)
	}
	transport := &http.Transport{DisableKeepAlives: true}
	send := func(path string) int {
		request, err := http.NewRequestWithContext(ctx, "DELETE", fmt.Sprint("http://", b.AdminAddr(), path), nil)
		if err != nil {
			t.Fatal(err)
		}
		response, err := (&http.Client{Transport: transport}).Do(request)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		if response.Request.Response != nil {
			t.Errorf("DELETE %.100s was redirected to %s", path, response.Request.URL)
		}
		return response.StatusCode
	}
	admin := &api.Client{BaseURL: fmt.Sprint("http://", b.AdminAddr()), Transport: transport}
	for _, key := range awkwardKeys {
		for _, collection := range []string{"/values/", "/counters/"} {
			escaped := httpCache + collection + url.PathEscape(key)
			for _, spelling := range []string{
				escaped, path.Clean(escaped), httpCache + collection + key[:min(len(key), 5)],
			} {
				if _, err := url.Parse(spelling); err != nil {
					continue
				}
				send(spelling)
				if _, err := admin.Do(ctx, "GET", httpCache, nil, nil); err != nil {
					t.Fatalf("after DELETE %.100s: %v", spelling, err)
				}
			}
		}
	}
	for _, path := range []string{httpGroup + "/../..", httpTenant + "/keys/..", "/" + httpTenant} {
		if status := send(path); status != http.StatusBadRequest {
			t.Errorf("DELETE %s: status %d, want 400", path, status)
		}
	}
	if _, err := admin.Do(ctx, "DELETE", httpCache, api.CacheDeletion{Cache: "d"}, nil); err == nil {
		t.Error("the name of another cache has confirmed the deletion")
	}
	if _, err := admin.Do(ctx, "DELETE", httpCache, api.CacheDeletion{Cache: "c"}, nil); err != nil {
		t.Errorf("confirmed deletion: %v", err)
	}
}

// A client that follows RFC 3986, such as a browser or curl, keeps the slash before the segment ".." that it removes.
func TestPathWithFinalSlashDeletesNoParent(t *testing.T) {
	t.Parallel()
	b, ctx := mustStart(t, Config{Admin: "127.0.0.1:0"}), testContext(t)
	if err := b.CreateStream(ctx, StreamConfig{Name: "jobs"}); err != nil {
		t.Fatal(err)
	}
	admin := &api.Client{BaseURL: fmt.Sprint("http://", b.AdminAddr()), DisableKeepAlives: true}
	stream := httpNamespace + "/streams/jobs"
	for _, parent := range []string{stream, httpNamespace, httpTenant} {
		request, err := http.NewRequestWithContext(ctx, "DELETE", admin.BaseURL+parent+"/", nil)
		if err != nil {
			t.Fatal(err)
		}
		request.Close = true
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		if _, err := admin.Do(ctx, "GET", stream, nil, nil); err != nil || response.StatusCode != http.StatusNotFound {
			t.Fatalf("DELETE %s/: status %d; the stream: %v", parent, response.StatusCode, err)
		}
	}
}
