package backends

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/objstore"
)

const proxyPage = "<html><head><title>Maintenance</title></head><body>Back soon.</body></html>"

func respond(status int, contentType, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", contentType)
		w.WriteHeader(status)
		io.WriteString(w, body)
	}
}

func TestResponseOfAProxyProvesNothing(t *testing.T) {
	var requests sync.WaitGroup // The libraries pause between their attempts.
	defer requests.Wait()
	for name, handler := range map[string]http.HandlerFunc{
		"404 without a body":   respond(http.StatusNotFound, "", ""),
		"404 with text":        http.NotFound,
		"404 with a page":      respond(http.StatusNotFound, "text/html", proxyPage),
		"404 with JSON":        respond(http.StatusNotFound, "application/json", `{"message":"no route"}`),
		"404 with other XML":   respond(http.StatusNotFound, "text/xml", "<Error><Message>no route</Message></Error>"),
		"416 with a page":      respond(http.StatusRequestedRangeNotSatisfiable, "text/html", proxyPage),
		"200 without a body":   respond(http.StatusOK, "", ""),
		"200 with text":        respond(http.StatusOK, "text/plain", "OK"),
		"200 with a page":      respond(http.StatusOK, "text/html; charset=utf-8", proxyPage),
		"200 with a bare page": respond(http.StatusOK, "", proxyPage),
		"200 with an error":    respond(http.StatusOK, "text/xml", "<Error><Code>InternalError</Code></Error>"),
		"static page": func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("ETag", `"page"`)
			http.ServeContent(w, r, "index.html", time.Now(), strings.NewReader(proxyPage))
		},
	} {
		stores := openClouds(t, handler)
		server := httptest.NewServer(handler)
		t.Cleanup(server.Close)
		t.Setenv("AWS_REGION", "")
		t.Setenv("AWS_DEFAULT_REGION", "")
		stores = append(stores, open(t, "s3://bucket/asks-for-its-region?endpoint="+server.URL))
		for _, store := range stores {
			for verb, request := range map[string]func() error{
				"put":    func() error { return store.Put(t.Context(), "key", []byte("data")) },
				"delete": func() error { return store.Delete(t.Context(), "key") },
				"get":    func() error { _, err := store.Get(t.Context(), "key", 0, 1000); return err },
				"seek":   func() error { _, err := store.Get(t.Context(), "key", 1000, 1); return err },
				"list":   func() error { _, err := list(t, store, ""); return err },
			} {
				requests.Go(func() {
					err := request()
					if err == nil || errors.Is(err, objstore.ErrNotFound) || errors.Is(err, objstore.ErrNoBucket) ||
						strings.Contains(err.Error(), "hidden") {
						t.Errorf("%s: %s %s: got %v", name, verb, store.Location(), err)
					}
				})
			}
		}
	}
}

func TestStoreStatesThatAnObjectEndsBeforeTheRange(t *testing.T) {
	for _, store := range openClouds(t, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Ms-Error-Code", "InvalidRange")
		respond(http.StatusRequestedRangeNotSatisfiable, "application/xml",
			"<Error><Code>InvalidRange</Code></Error>")(w, r)
	}) {
		if got, err := store.Get(t.Context(), "key", 5, 1); len(got) > 0 || err != nil {
			t.Errorf("%s: got %q, %v", store.Location(), got, err)
		}
	}
}
