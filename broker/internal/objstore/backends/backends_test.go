package backends

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/storetest"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func open(t *testing.T, url string) *objstore.Client {
	t.Helper()
	start := time.Now()
	store, err := Open(url, func() time.Duration { return time.Since(start) })
	must(t, err)
	t.Cleanup(store.Close)
	return store
}

// list returns each object's key and size.
func list(t *testing.T, store objstore.Store, prefix string) (objects []string, err error) {
	for object, err := range store.List(t.Context(), prefix) {
		if err != nil {
			return nil, err
		}
		if time.Since(object.Modified).Abs() > time.Hour {
			t.Errorf("%+v has a wrong time", object)
		}
		objects = append(objects, fmt.Sprint(object.Key, "=", object.Bytes))
	}
	return objects, nil
}

// checkContract checks the documented behaviour of an empty store, and leaves it empty.
func checkContract(t *testing.T, store objstore.Store, size int64) {
	ctx := t.Context()
	data := make([]byte, size)
	rand.Read(data)
	must(t, store.Put(ctx, "data", data))
	for _, r := range [][2]int64{{0, 1}, {0, size}, {0, math.MaxInt64}, {7, 100}, {size - 1, 5}, {size, 1}, {2 * size, 1}} {
		want := data[min(r[0], size):min(r[0]+r[1], size)]
		if got, err := store.Get(ctx, "data", r[0], r[1]); err != nil || !bytes.Equal(got, want) {
			t.Errorf("range %v: got %d bytes, %v; want %d bytes", r, len(got), err, len(want))
		}
	}
	must(t, store.Delete(ctx, "data"))
	must(t, store.Delete(ctx, "data"))
	if _, err := store.Get(ctx, "data", 0, 1); !errors.Is(err, objstore.ErrNotFound) {
		t.Errorf("get of a deleted object: got %v", err)
	}
	if store.Put(ctx, "../outside", nil) == nil {
		t.Error("a key has left the prefix")
	}

	keys := []string{"b/2", "a/x/1", "b/10", "ab", "b/10"}
	for _, key := range keys {
		must(t, store.Put(ctx, key, data[:len(key)-2]))
	}
	for prefix, want := range map[string]string{
		"": "a/x/1=3 ab=0 b/10=2 b/2=1", "a": "a/x/1=3 ab=0", "a/": "a/x/1=3", "b/1": "b/10=2", "b/2": "b/2=1", "c/d/": "",
	} {
		if got, err := list(t, store, prefix); err != nil || strings.Join(got, " ") != want {
			t.Errorf("prefix %q: got %v, %v; want %s", prefix, got, err, want)
		}
	}
	if got, err := store.Get(ctx, "ab", 0, 11); len(got) > 0 || err != nil {
		t.Errorf("empty object: got %q, %v", got, err)
	}
	for _, key := range keys {
		must(t, store.Delete(ctx, key))
	}
	if got, err := list(t, store, ""); got != nil || err != nil {
		t.Errorf("emptied store: got %v, %v", got, err)
	}
}

func TestLocalBackendsKeepTheContract(t *testing.T) {
	checkContract(t, open(t, "file://"+t.TempDir()), 1000)
	checkContract(t, open(t, storetest.Memory(t).URL()), 1000)
}

// errorsOf returns the errors of a put, a get and a listing.
func errorsOf(t *testing.T, store objstore.Store) []error {
	putErr := store.Put(t.Context(), "a/key", []byte("data"))
	_, getErr := store.Get(t.Context(), "a/key", 0, 1)
	_, listErr := list(t, store, "a/")
	return []error{putErr, getErr, listErr}
}

func TestMissingDirectoryIsNotCreated(t *testing.T) {
	for _, err := range errorsOf(t, open(t, "file://"+t.TempDir()+"/unmounted")) {
		if !errors.Is(err, objstore.ErrNoBucket) || errors.Is(err, objstore.ErrNotFound) {
			t.Errorf("got %v", err)
		}
	}
}

// openClouds returns a store of each cloud whose requests go to handler.
func openClouds(t *testing.T, handler http.HandlerFunc) []*objstore.Client {
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "hidden")
	t.Setenv("AZURE_STORAGE_KEY", "")
	t.Setenv("AZURE_STORAGE_SAS_TOKEN", "?sig=hidden")
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return []*objstore.Client{
		open(t, "s3://bucket/prefix?region=r&endpoint="+server.URL),
		open(t, "azblob://bucket/prefix?account=a&endpoint="+server.URL),
	}
}

func TestCloudErrorsAreClassifiedAndHaveNoSecrets(t *testing.T) {
	for _, response := range []struct {
		status    int
		s3, azure string
	}{
		{http.StatusNotFound, "NoSuchKey", "BlobNotFound"},
		{http.StatusNotFound, "NoSuchBucket", "ContainerNotFound"},
		{http.StatusForbidden, "AccessDenied", "AuthorizationFailure"},
		{http.StatusConflict, "OperationAborted", "BlobArchived"},
	} {
		stores := openClouds(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("X-Ms-Error-Code", response.azure)
			w.WriteHeader(response.status)
			fmt.Fprintf(w, "<Error><Code>%s</Code><Message>two\nlines</Message></Error>", response.s3)
		})
		for _, err := range slices.Concat(errorsOf(t, stores[0]), errorsOf(t, stores[1])) {
			if err == nil || errors.Is(err, objstore.ErrNotFound) != (response.s3 == "NoSuchKey") ||
				errors.Is(err, objstore.ErrNoBucket) != (response.s3 == "NoSuchBucket") ||
				strings.Contains(err.Error(), "hidden") || strings.Contains(err.Error(), "\n") {
				t.Errorf("%v: got %v", response, err)
			}
		}
	}
	for _, store := range openClouds(t, func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }) {
		if err := store.Delete(t.Context(), "key"); err == nil || strings.Contains(err.Error(), "hidden") {
			t.Errorf("closed connection: got %v", err)
		}
	}
}

// The server's continuation tokens lead to an empty page, like those of SeaweedFS 4.09.
func TestListingContinuesAfterTheLastKeyOfAFullPage(t *testing.T) {
	for _, count := range []int{999, 1000, 1001, 2500} {
		var want []string
		for i := range count {
			want = append(want, fmt.Sprintf("points/%04d=0", i))
		}
		s3 := openClouds(t, func(w http.ResponseWriter, r *http.Request) {
			io.WriteString(w, "<ListBucketResult>")
			defer io.WriteString(w, "</ListBucketResult>")
			if r.FormValue("continuation-token") != "" {
				return
			}
			listed := 0
			for i := range count {
				key := fmt.Sprintf("prefix/points/%04d", i)
				if key <= r.FormValue("start-after") {
					continue
				}
				if listed == 1000 {
					io.WriteString(w, "<IsTruncated>true</IsTruncated><NextContinuationToken>x</NextContinuationToken>")
					return
				}
				fmt.Fprintf(w, "<Contents><Key>%s</Key><LastModified>%s</LastModified></Contents>", key, time.Now().Format(time.RFC3339))
				listed++
			}
		})[0]
		if got, err := list(t, s3, "points/"); err != nil || !slices.Equal(got, want) {
			t.Errorf("got %d objects, %v; want %d", len(got), err, count)
		}
	}
}

func TestOnlyTheRequestedRangeIsAccepted(t *testing.T) {
	for _, response := range []struct {
		contentRange, length, body string
		isValid                    bool
	}{
		{"bytes 2-4/9", "3", "cde", true},
		{"bytes 2-3/4", "2", "cd", true},
		{"bytes 2-4/9", "3", "cd", false},
		{"bytes 2-3/9", "2", "cd", false},
		{"bytes 2-5/9", "4", "cdef", false},
		{"bytes 0-2/9", "3", "abc", false},
		{"", "3", "abc", false},
	} {
		for _, store := range openClouds(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Range", response.contentRange)
			w.Header().Set("Content-Length", response.length)
			w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
			w.WriteHeader(http.StatusPartialContent)
			io.WriteString(w, response.body)
		}) {
			got, err := store.Get(t.Context(), "key", 2, 3)
			if (err == nil) != response.isValid || err == nil && string(got) != response.body {
				t.Errorf("%s, %v: got %q, %v", store.Location(), response, got, err)
			}
		}
	}
}
