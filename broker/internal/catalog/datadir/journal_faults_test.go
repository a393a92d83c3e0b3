package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// newJournal returns an open journal with the given entry.
func newJournal(t *testing.T, entry string) *Journal {
	t.Helper()
	j, _, err := openJournalEntries(filepath.Join(t.TempDir(), JournalFile))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { j.Close() })
	if err := j.Append(1, []byte(entry)); err != nil {
		t.Fatal(err)
	}
	return j
}

// checkStoredEntries compares the entries that a restart would find.
func checkStoredEntries(t *testing.T, j *Journal, want ...string) {
	t.Helper()
	reopened, entries, err := openJournalEntries(j.path)
	if err != nil {
		t.Fatal(err)
	}
	defer reopened.Close()
	if fmt.Sprintf("%q", entries) != fmt.Sprintf("%q", want) {
		t.Fatalf("the entries are %.20q, want %.20q", entries, want)
	}
}

// A cluster member replaces a corrupt catalog, which it must not do to a catalog that it merely cannot read.
func TestUnreadableJournalIsNotReportedAsCorrupt(t *testing.T) {
	path := filepath.Join(t.TempDir(), JournalFile)
	if err := os.Symlink(path, path); err != nil {
		t.Fatal(err)
	}
	_, _, err := openJournalEntries(path)
	if !errors.Is(err, syscall.ELOOP) || errors.As(err, new(CorruptCatalogError)) ||
		!strings.HasPrefix(err.Error(), "read catalog "+path) {
		t.Fatalf("got %T: %v", err, err)
	}
}

func TestJournalRejectsAppendsAfterAFailedWrite(t *testing.T) {
	j := newJournal(t, "first")
	readOnly, err := os.Open(j.path)
	if err != nil {
		t.Fatal(err)
	}
	defer readOnly.Close()
	for _, file := range []*os.File{readOnly, j.file} {
		j.file = file
		err := j.Append(2, []byte("rejected"))
		if !errors.Is(err, syscall.EBADF) || !strings.Contains(err.Error(), "until the broker is restarted") {
			t.Errorf("the append returned %v", err)
		}
	}
	checkStoredEntries(t, j, "first")
}

func TestJournalRemovesEntryIfItsRevisionDoesNotFitOnTheDisk(t *testing.T) {
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	if err != nil {
		t.Skip(err)
	}
	defer full.Close()
	j := newJournal(t, "first")
	revisionFile := j.revisionFile
	j.revisionFile = full
	err = j.Append(2, []byte("rejected"))
	j.revisionFile = revisionFile
	if !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("the append returned %v", err)
	}
	checkStoredEntries(t, j, "first")
	if err := j.Append(2, []byte("second")); err != nil {
		t.Fatal(err)
	}
	checkStoredEntries(t, j, "first", "second")
}

// A rejected entry may already be durable, so it would return after a power failure unless its removal is synced.
func TestJournalFailsIfRemovalOfEntryCannotBeSynced(t *testing.T) {
	unsyncable, err := os.OpenFile("/proc/self/comm", os.O_WRONLY, 0)
	if err != nil {
		t.Skip(err)
	}
	defer unsyncable.Close()
	if unsyncable.Truncate(0) != nil || unsyncable.Sync() == nil {
		t.Skip("the test needs a file that can be truncated but not synced")
	}
	j := &Journal{file: unsyncable}
	if err := j.rollBackAppend(syscall.ENOSPC); !strings.Contains(err.Error(), "until the broker is restarted") {
		t.Errorf("the rollback returned %v", err)
	}
}

func TestJournalAcceptsAppendsAfterAFailedSnapshot(t *testing.T) {
	large := strings.Repeat("x", 2*journalReserveBytes)
	j := newJournal(t, large)
	j.Snapshot(slices.Values([][]byte{[]byte("snapshot")}), func(work func()) [][]byte {
		work()
		removeTemporaryFiles(j.path) // makes the rename fail
		return nil
	})
	if err := j.Append(2, []byte("second")); err != nil {
		t.Fatal(err)
	}
	checkStoredEntries(t, j, large, "second")
}
