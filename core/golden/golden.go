package golden

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"flag"
	"os"
	"reflect"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "rewrite golden files and generated documents")

// Updating reports whether the flag -update is set.
func Updating() bool { return *update }

// Check reports an error unless the file at path contains exactly got. It returns the file's
// contents, so that the test can decode them. It ends the test if the file cannot be read or written.
func Check[T string | []byte](t testing.TB, path string, got T) T {
	t.Helper()
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != string(want) {
		number, gotLine, wantLine := firstDifference(string(got), string(want))
		t.Errorf("the output differs from %s, first in line %d:\n got %q\nwant %q\n"+
			"If that is intended, run the test with -update. A changed format also needs a new version.",
			path, number, gotLine, wantLine)
	}
	return T(want)
}

// firstDifference returns the first line in which two unequal texts differ, and its number from 1.
func firstDifference(a, b string) (number int, lineA, lineB string) {
	// Only the last element of each slice lacks a newline, so the loop ends within both slices.
	linesA, linesB := strings.SplitAfter(a, "\n"), strings.SplitAfter(b, "\n")
	i := 0
	for linesA[i] == linesB[i] {
		i++
	}
	return i + 1, linesA[i], linesB[i]
}

// Hex is [Check] for binary data, which the file holds as one line in hexadecimal.
func Hex(t testing.TB, path string, got []byte) []byte {
	t.Helper()
	return HexLines(t, path, got, len(got))
}

// HexLines is [Hex] for a file with lineBytes bytes of data in each line.
func HexLines(t testing.TB, path string, got []byte, lineBytes int) []byte {
	t.Helper()
	var text strings.Builder
	for len(got) > lineBytes {
		text.WriteString(hex.EncodeToString(got[:lineBytes]) + "\n")
		got = got[lineBytes:]
	}
	text.WriteString(hex.EncodeToString(got) + "\n")
	stored := Check(t, path, text.String())
	want, err := hex.DecodeString(strings.ReplaceAll(stored, "\n", ""))
	if err != nil {
		t.Fatalf("decode %s: %v", path, err)
	}
	return want
}

// JSON checks that the file at path is the indented JSON encoding of v, and that it decodes to v.
func JSON[T any](t testing.TB, path string, v T) {
	t.Helper()
	encoded, err := json.MarshalIndent(v, "", "\t")
	if err != nil {
		t.Fatal(err)
	}
	stored := Check(t, path, append(encoded, '\n'))
	// A json.RawMessage in v would otherwise be decoded with the file's indentation.
	var compact bytes.Buffer
	if err := json.Compact(&compact, stored); err != nil {
		t.Fatalf("decode %s: %v", path, err)
	}
	var decoded T
	if err := json.Unmarshal(compact.Bytes(), &decoded); err != nil {
		t.Fatalf("decode %s: %v", path, err)
	}
	if !reflect.DeepEqual(decoded, v) {
		t.Errorf("%s decodes to %+v, want %+v", path, decoded, v)
	}
}
