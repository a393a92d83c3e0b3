package golden

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// A recorder collects the errors of a comparison instead of failing the test.
type recorder struct {
	testing.TB
	errors string
}

func (r *recorder) Errorf(format string, args ...any) { r.errors += fmt.Sprintf(format, args...) }

func TestComparisons(t *testing.T) {
	type value struct{ Stored, lost int }
	const valueJSON = "{\n\t\"Stored\": 1\n}\n"
	text := func(t testing.TB, path string) { Check(t, path, "a\nb\n") }
	oneLine := func(t testing.TB, path string) { Hex(t, path, []byte{1, 2, 3}) }
	lines := func(t testing.TB, path string) { HexLines(t, path, []byte{1, 2, 3, 4}, 2) }
	lossless := func(t testing.TB, path string) { JSON(t, path, value{Stored: 1}) }
	lossy := func(t testing.TB, path string) { JSON(t, path, value{Stored: 1, lost: 2}) }
	tests := []struct {
		name, file string
		compare    func(t testing.TB, path string)
		update     bool
		want       string // part of the expected error, or "" for none
	}{
		{"equal", "a\nb\n", text, false, ""},
		{"changed", "a\nc\n", text, false, "line 2"},
		{"empty file", "", text, false, "line 1"},
		{"longer file", "a\nb\n\n", text, false, "line 3"},
		{"no final newline", "a\nb", text, false, "line 2"},
		{"updated", "old\n", text, true, ""},
		{"equal bytes", "010203\n", oneLine, false, ""},
		{"changed bytes", "010204\n", oneLine, false, "line 1"},
		{"lines of bytes", "0102\n0304\n", lines, false, ""},
		{"equal JSON", valueJSON, lossless, false, ""},
		{"field that is not encoded", valueJSON, lossy, false, "decodes to"},
	}
	defer func(saved bool) { *update = saved }(*update)
	for _, test := range tests {
		path := filepath.Join(t.TempDir(), "golden")
		if err := os.WriteFile(path, []byte(test.file), 0o644); err != nil {
			t.Fatal(err)
		}
		*update = test.update
		r := &recorder{TB: t}
		test.compare(r, path)
		if (r.errors == "") != (test.want == "") || !strings.Contains(r.errors, test.want) {
			t.Errorf("%s: got the errors %q, want %q", test.name, r.errors, test.want)
		}
	}
}
