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

	// Servers that keep their objects in directories have had faults at the ends of pages, which have 1,000 objects in S3.
	var want []string
	for i := range 3030 {
		key := fmt.Sprintf("data/t/lanes/%03d/%d", i/7, i%7)
		if i >= 1010 {
			key = fmt.Sprintf("data/t/points/%d", i)
		}
		must(t, store.Put(t.Context(), key, []byte{1}))
		want = append(want, key+"=1")
	}
	for prefix, want := range map[string][]string{"data/": want, "data/t/lanes/": want[:1010], "data/t/points/": want[1010:]} {
		if got, err := list(t, store, prefix); !slices.Equal(got, want) {
			t.Errorf("prefix %s: got %d objects, %v; want %d", prefix, len(got), err, len(want))
		}
	}
	for object, err := range store.List(t.Context(), "data/") {
		must(t, err)
		must(t, store.Delete(t.Context(), object.Key))
	}
	if got, err := list(t, store, ""); got != nil || err != nil {
		t.Errorf("after deletions during a listing: got %v, %v", got, err)
	}
}
