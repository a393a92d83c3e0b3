//go:build system

package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"felix/wal"
)

// Another file fills the disk. The journal accepts entries while its preallocated space lasts, then
// rejects them without losing any, and resumes without a restart when space is freed. Opening it
// needs no space.
func TestJournalOnAFullDisk(t *testing.T) {
	root := t.TempDir()
	if err := unix.Mount("tmpfs", root, "tmpfs", 0, "size=1m"); err != nil {
		t.Skipf("no tmpfs can be mounted here: %v", err)
	}
	defer unix.Unmount(root, unix.MNT_DETACH)
	path := filepath.Join(root, "catalog.journal")
	j, _, err := openJournalEntries(path)
	if err != nil {
		t.Fatal(err)
	}
	first := `{"n":0}`
	if err := j.Append(1, []byte(first)); err != nil {
		t.Fatal(err)
	}
	foreign := filepath.Join(root, "foreign")
	if err := os.WriteFile(foreign, make([]byte, 2<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatal(err)
	}
	want := []string{first}
	record := func() string { return fmt.Sprintf(`{"n":%d,"text":%q}`, len(want), strings.Repeat("x", 200)) }
	for ; err == nil && len(want) < 10000; want = append(want, record()) {
		if err = j.Append(1, []byte(record())); err != nil {
			break
		}
	}
	if !wal.IsOutOfSpace(err) || len(want) < 100 || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), "free space") {
		t.Fatalf("after %d records: %v", len(want), err)
	}
	j.Snapshot(slices.Values([][]byte{[]byte("{}")}), func(work func()) [][]byte {
		work()
		return nil
	})
	j.Close()
	j, records, err := openJournalEntries(path)
	if err != nil || len(records) != len(want) || string(records[len(want)-1]) != want[len(want)-1] {
		t.Fatalf("a start with 0 bytes free has %d of %d records: %v", len(records), len(want), err)
	}
	if err := j.Append(1, []byte(record())); !wal.IsOutOfSpace(err) {
		t.Errorf("on a full disk: %v", err)
	}
	if err := os.Remove(foreign); err != nil {
		t.Fatal(err)
	}
	want = append(want, record())
	if err := j.Append(1, []byte(want[len(want)-1])); err != nil {
		t.Errorf("with room again: %v", err)
	}
	j.Close()
	j, records, err = openJournalEntries(path)
	if err != nil || len(records) != len(want) || string(records[len(want)-1]) != want[len(want)-1] {
		t.Fatalf("%d of %d records: %v", len(records), len(want), err)
	}
	j.Close()
}
