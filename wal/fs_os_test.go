//go:build unix

package wal

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestOSFSCreatesFilesForTheirOwnerOnly(t *testing.T) {
	parent := filepath.Join(t.TempDir(), "wal")
	dir := filepath.Join(parent, "lane")
	segmentPath, lockPath := filepath.Join(dir, "segment"), filepath.Join(dir, "lock")
	if err := (OSFS{}).MkdirAll(dir); err != nil {
		t.Fatal(err)
	}
	file, createErr := OSFS{}.Create(segmentPath)
	lock, lockErr := OSFS{}.Lock(lockPath)
	if err := errors.Join(createErr, lockErr); err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	defer lock.Close()
	for path, want := range map[string]os.FileMode{parent: 0o700, dir: 0o700, segmentPath: 0o600, lockPath: 0o600} {
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		if got := info.Mode().Perm(); got != want {
			t.Errorf("%s has the mode %v, want %v", filepath.Base(path), got, want)
		}
	}
}
