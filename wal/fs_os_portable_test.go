package wal

import (
	"os"
	"path/filepath"
	"testing"
)

// writeEach is used only outside Linux, so no other test covers it.
func TestWriteEachWritesBuffersConsecutively(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	f, err := OSFS{}.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.(*osFile).writeEach([][]byte{[]byte("ab"), nil, []byte("cde")}, 2); err != nil {
		t.Fatal(err)
	}
	const want = "\x00\x00abcde"
	if got, err := os.ReadFile(path); err != nil || string(got) != want {
		t.Errorf("file contains %q (error %v), want %q", got, err, want)
	}
}
