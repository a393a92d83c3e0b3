//go:build system

package backends

import (
	"flag"
	"fmt"
	"slices"
	"testing"
)

var serverURL = flag.String("store", "", "URL of an empty prefix on a real server; credentials come from the environment")

func TestServerKeepsTheContract(t *testing.T) {
	if *serverURL == "" {
		t.Skip("needs -store; the nightly step storage passes it")
	}
	store := open(t, *serverURL)
	checkContract(t, store, 33<<20)

	var want []string
	for i := range 1010 { // more than a page of S3
		key := fmt.Sprintf("data/%03d/%d", i/7, i%7)
		must(t, store.Put(t.Context(), key, []byte{1}))
		want = append(want, key+"=1")
	}
	if got, err := list(t, store, "data/"); !slices.Equal(got, want) {
		t.Errorf("got %d objects, %v; want %d", len(got), err, len(want))
	}
	for object, err := range store.List(t.Context(), "data/") {
		must(t, err)
		must(t, store.Delete(t.Context(), object.Key))
	}
	if got, err := list(t, store, ""); got != nil || err != nil {
		t.Errorf("after deletions during a listing: got %v, %v", got, err)
	}
}
