package s3store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/objstore"
	"felix/netio/memnet"
)

const slowObjectBytes = 2e6

// serveLargeBodies responds to listings, gets and puts. The response for the key "stalled" stops in the middle.
func serveLargeBodies(w http.ResponseWriter, r *http.Request) {
	body := strings.Repeat(" ", slowObjectBytes)
	w.Header().Set("ETag", `"tag"`)
	switch {
	case r.Method == http.MethodPut:
		io.Copy(io.Discard, r.Body)
	case r.URL.Query().Has("list-type"):
		fmt.Fprint(w, "<ListBucketResult>", body, "</ListBucketResult>")
	default:
		w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
		w.Header().Set("Content-Length", fmt.Sprint(len(body)))
		if strings.HasSuffix(r.URL.Path, "stalled") {
			io.WriteString(w, body[:50e3])
			<-r.Context().Done()
			return
		}
		io.WriteString(w, body)
	}
}

func TestRequestsOnSlowLink(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	memnet.Test(t, testRequestsOnSlowLink)
}

func testRequestsOnSlowLink(t *testing.T) {
	listener, err := memnet.For(t).Listen("tcp", netip.MustParseAddrPort("127.0.0.1:9000"))
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: http.HandlerFunc(serveLargeBodies)}
	go server.Serve(listener)
	defer server.Close()
	location := objstore.Location{Bucket: "bucket", Region: "region", Endpoint: "http://127.0.0.1:9000"}
	store, err := New(location)
	if err != nil {
		t.Fatal(err)
	}
	store.transport.DialContext = memnet.For(t).DialContext
	memnet.NewLink(t, memnet.Shape{BytesPerSecond: 40e3})
	ctx, start := t.Context(), time.Now()
	c := objstore.NewClient(store, location, func() time.Duration { return time.Since(start) })
	defer c.Close()

	// The requests that make progress outlast the stalled request, and do not prolong its deadline.
	check := func(name string, got, want error) {
		if took := time.Since(start); !errors.Is(got, want) || (took > 40*time.Second) != (want == nil) {
			t.Errorf("%s: got %v after %v, want %v", name, got, took, want)
		}
	}
	var requests sync.WaitGroup
	requests.Go(func() { check("put", c.Put(ctx, "key", make([]byte, slowObjectBytes)), nil) })
	for key, want := range map[string]error{"key": nil, "stalled": context.DeadlineExceeded} {
		requests.Go(func() {
			_, err := c.Get(ctx, key, 0, slowObjectBytes)
			check("get "+key, err, want)
		})
	}
	for _, listErr := range c.List(ctx, "") {
		err = listErr
	}
	check("list", err, nil)
	requests.Wait()
}
