package datadir

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/core/compat"
)

func mustOpenDataDir(t *testing.T, path string) *Dir {
	t.Helper()
	d, err := Open(path, compat.Supported())
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func TestIdentityIsKept(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a", "b")
	d := mustOpenDataDir(t, path)
	first, err := d.NodeIdentity()
	if err != nil {
		t.Fatal(err)
	}
	if first.StatelessResetKey == first.RetryTokenKey || first.StatelessResetKey == [32]byte{} || first.Name == "felix-" {
		t.Errorf("keys are not distinct, or empty: %+v", first)
	}
	info, err := os.Stat(d.MetaPath("secret"))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("secret: mode %v, %v", info.Mode(), err)
	}
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
	d = mustOpenDataDir(t, path)
	defer d.Close()
	if second, err := d.NodeIdentity(); err != nil || second != first {
		t.Errorf("after a restart %+v, %v, want %+v", second, err, first)
	}
	other := mustOpenDataDir(t, t.TempDir())
	defer other.Close()
	if third, err := other.NodeIdentity(); err != nil || third.Name == first.Name || third.StatelessResetKey == first.StatelessResetKey {
		t.Errorf("another directory has the same identity: %+v, %v", third, err)
	}
}

func TestCorruptIdentityIsRejected(t *testing.T) {
	for _, content := range []string{"", "abc", strings.Repeat("g", 64), strings.Repeat("a", 66)} {
		d := mustOpenDataDir(t, t.TempDir())
		if err := os.WriteFile(d.MetaPath("secret"), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := d.NodeIdentity()
		if err == nil || !strings.Contains(err.Error(), d.MetaPath("secret")) || !strings.Contains(err.Error(), "restore it") {
			t.Errorf("%q: %v", content, err)
		}
		if kept, _ := os.ReadFile(d.MetaPath("secret")); string(kept) != content {
			t.Errorf("%q was replaced by %q", content, kept)
		}
		d.Close()
	}
}

func TestDataDirIsLocked(t *testing.T) {
	path := t.TempDir()
	d := mustOpenDataDir(t, path)
	if _, err := Open(path, compat.Supported()); err == nil || !strings.Contains(err.Error(), "in use by another broker") {
		t.Errorf("a second broker: %v", err)
	}
	d.Close()
	mustOpenDataDir(t, path).Close()
}

func TestTemporaryDataDir(t *testing.T) {
	d := mustOpenDataDir(t, "")
	if _, err := d.NodeIdentity(); err != nil {
		t.Fatal(err)
	}
	if err := d.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(d.path); !os.IsNotExist(err) {
		t.Errorf("%s is left: %v", d.path, err)
	}
}

func TestUnusableDataDir(t *testing.T) {
	file := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := Open(file, compat.Supported())
	if err == nil || err.Error() != `access data directory "`+file+`": not a directory; make it readable and writable for this user, or use a different directory` {
		t.Errorf("a file: %v", err)
	}
	if os.Getuid() == 0 {
		return // root ignores permissions
	}
	locked := filepath.Join(t.TempDir(), "locked")
	if err := os.Mkdir(locked, 0o500); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(locked, compat.Supported()); err == nil || !strings.Contains(err.Error(), "permission denied") {
		t.Errorf("a read-only directory: %v", err)
	}
}

func TestWriteFileAtomic(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "f")
	for _, content := range []string{"one", "two"} {
		if err := WriteFileAtomic(file, []byte(content), 0o640); err != nil {
			t.Fatal(err)
		}
		if got, _ := os.ReadFile(file); string(got) != content {
			t.Errorf("got %q, want %q", got, content)
		}
	}
	if info, _ := os.Stat(file); info.Mode().Perm() != 0o640 {
		t.Errorf("mode %v", info.Mode())
	}
	if err := WriteFileAtomic(filepath.Join(dir, "f", "g"), nil, 0o600); err == nil {
		t.Error("a file below a file was written")
	}
	if err := os.Mkdir(filepath.Join(dir, "taken"), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := WriteFileAtomic(filepath.Join(dir, "taken"), nil, 0o600); err == nil {
		t.Error("a directory was replaced")
	}
	if names, _ := filepath.Glob(filepath.Join(dir, ".*")); len(names) != 0 {
		t.Errorf("left behind: %v", names)
	}
}

func TestChecksummedFileDetectsEveryFlippedBit(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	const payload = "binary\n\x00content"
	if err := writeChecksummed(path, []byte(payload), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := readChecksummed(path); err != nil || string(got) != payload {
		t.Fatalf("got %q, %v", got, err)
	}
	content, _ := os.ReadFile(path)
	for bit := range 8 * len(content) {
		corrupt := bytes.Clone(content)
		corrupt[bit/8] ^= 1 << (bit % 8)
		if err := os.WriteFile(path, corrupt, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := readChecksummed(path); !errors.Is(err, errChecksum) {
			t.Errorf("bit %d: got %v", bit, err)
		}
	}
}
