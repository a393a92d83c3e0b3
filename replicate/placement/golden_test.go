package placement

import (
	"bytes"
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"reflect"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the golden files in testdata")

// checkGolden compares got with a file in testdata and returns the file's content. A difference means
// that a stored or peer-to-peer format has changed, which requires a new protocol version.
func checkGolden(t *testing.T, name string, got []byte) []byte {
	t.Helper()
	path := filepath.Join("testdata", name)
	if *update {
		if err := os.WriteFile(path, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, want) {
		t.Errorf("the format of %s has changed:\n got %q\nwant %q", name, got, want)
	}
	return want
}

// checkGoldenJSON checks that v encodes to a golden file, and that the file decodes to v.
func checkGoldenJSON[T any](t *testing.T, name string, v T) {
	t.Helper()
	encoded, err := json.MarshalIndent(v, "", "\t")
	if err != nil {
		t.Fatal(err)
	}
	var decoded T
	err = json.Unmarshal(checkGolden(t, name, append(encoded, '\n')), &decoded)
	if err != nil || !reflect.DeepEqual(decoded, v) {
		t.Errorf("%s decodes to %+v, %v; want %+v", name, decoded, err, v)
	}
}
