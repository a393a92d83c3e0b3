package datadir

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// openJournalEntries opens a journal and collects its entries.
func openJournalEntries(path string) (j *Journal, entries [][]byte, err error) {
	j, err = openJournal(path, func(entry []byte) error {
		entries = append(entries, bytes.Clone(entry))
		return nil
	})
	return j, entries, err
}

func TestJournalIsReadIncrementally(t *testing.T) {
	line := appendChecksummedLine(nil, bytes.Repeat([]byte("x"), 1000))
	r := bytes.NewReader(append([]byte(journalHeader), bytes.Repeat(line, 4000)...))
	applied := int64(0)
	_, _, err := readJournal("journal", r, func([]byte) error {
		applied += int64(len(line))
		if ahead := r.Size() - int64(r.Len()) - applied; ahead > 1<<20 {
			return fmt.Errorf("%d bytes were read ahead", ahead)
		}
		return nil
	})
	if err != nil || applied != 4000*int64(len(line)) {
		t.Fatalf("applied %d bytes: %v", applied, err)
	}
}

func TestJournalKeepsRecords(t *testing.T) {
	path := filepath.Join(t.TempDir(), "catalog.journal")
	var want []string
	for round := range 3 {
		j, records, err := openJournalEntries(path)
		if err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprintf("%s", records); got != fmt.Sprintf("%s", want) {
			t.Fatalf("round %d: records %s, want %s", round, got, want)
		}
		for i := range 3 {
			record := fmt.Sprintf(`{"op":"x","n":%d}`, 10*round+i)
			if err := j.Append(1, []byte(record)); err != nil {
				t.Fatal(err)
			}
			want = append(want, record)
		}
		j.Close()
	}
}

// The journal is truncated at every byte. All complete lines survive, and a torn line is discarded.
func TestJournalSurvivesTruncationAtAnyByte(t *testing.T) {
	content := []byte(journalHeader)
	var ends []int
	for i := range 4 {
		content = appendChecksummedLine(content, fmt.Appendf(nil, `{"n":%d}`, i))
		ends = append(ends, len(content))
	}
	path := filepath.Join(t.TempDir(), "catalog.journal")
	for cut := len(journalHeader); cut <= len(content); cut++ {
		if err := os.WriteFile(path, content[:cut], 0o600); err != nil {
			t.Fatal(err)
		}
		j, records, err := openJournalEntries(path)
		if err != nil {
			t.Fatalf("cut at %d: %v", cut, err)
		}
		want := 0
		for _, end := range ends {
			if end <= cut {
				want++
			}
		}
		if len(records) != want {
			t.Fatalf("cut at %d: %d records, want %d", cut, len(records), want)
		}
		if err := j.Append(1, []byte("{}")); err != nil {
			t.Fatal(err)
		}
		j.Close()
		j, records, err = openJournalEntries(path)
		if err != nil || len(records) != want+1 {
			t.Fatalf("cut at %d, then appended: %d records, %v", cut, len(records), err)
		}
		j.Close()
	}
}

func TestCorruptJournalIsRejected(t *testing.T) {
	content := []byte(journalHeader)
	for i := range 4 {
		content = appendChecksummedLine(content, fmt.Appendf(nil, `{"n":%d}`, i))
	}
	path := filepath.Join(t.TempDir(), "catalog.journal")
	last := bytes.LastIndexByte(content[:len(content)-1], '\n')
	for at := range last {
		corrupt := bytes.Clone(content)
		corrupt[at] ^= 0x10
		if err := os.WriteFile(path, corrupt, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, _, err := openJournalEntries(path); err == nil || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), "backup") {
			t.Fatalf("byte %d changed: %v", at, err)
		}
		if now, _ := os.ReadFile(path); !bytes.Equal(now, corrupt) {
			t.Fatal("a corrupt journal was changed")
		}
	}
}

func TestSnapshotReplacesJournal(t *testing.T) {
	path := filepath.Join(t.TempDir(), "catalog.journal")
	j, _, err := openJournalEntries(path)
	if err != nil {
		t.Fatal(err)
	}
	for range 200 {
		if err := j.Append(1, fmt.Appendf(nil, "%01000d", 1)); err != nil {
			t.Fatal(err)
		}
	}
	var appended [][]byte
	j.Snapshot(slices.Values([][]byte{[]byte(`{"all":1}`)}), func(work func()) [][]byte {
		work()
		entry := fmt.Appendf(nil, `{"late":%d}`, len(appended))
		if err := j.Append(1, entry); err != nil {
			t.Fatal(err)
		}
		appended = append(appended, entry)
		return appended
	})
	if err := j.Append(1, []byte(`{"op":"y"}`)); err != nil {
		t.Fatal(err)
	}
	j.Close()
	_, records, err := openJournalEntries(path)
	if err != nil || string(bytes.Join(records, nil)) != `{"all":1}{"late":0}{"late":1}{"op":"y"}` {
		t.Fatalf("after snapshot: %s, %v", records, err)
	}
}

func FuzzJournal(f *testing.F) {
	f.Add([]byte(journalHeader + "00000000 \n"))
	f.Add(appendChecksummedLine(appendChecksummedLine([]byte(journalHeader), []byte(`{"a":1}`)), []byte(`{"b":2}`)))
	f.Fuzz(func(t *testing.T, content []byte) {
		again := []byte(journalHeader)
		intact, _, err := readJournal("journal", bytes.NewReader(content), func(entry []byte) error {
			again = appendChecksummedLine(again, entry)
			return nil
		})
		if err != nil || len(content) == 0 {
			return
		}
		if intact > int64(len(content)) || !bytes.EqualFold(again, content[:intact]) {
			t.Fatalf("the entries of %q append to %q", content[:intact], again)
		}
	})
}

// A crash between the two writes of Append leaves catalog.end short of the journal. The next start
// accepts the entry and updates catalog.end.
func TestJournalAheadOfEndFileIsAccepted(t *testing.T) {
	path := filepath.Join(t.TempDir(), "catalog.journal")
	j, _, err := openJournalEntries(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := j.Append(1, []byte("{}")); err != nil {
		t.Fatal(err)
	}
	j.Close()
	for _, step := range []struct {
		last   uint64
		intact bool
	}{{2, true}, {1, false}, {2, true}} {
		j, _, err := openJournalEntries(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := j.checkNotTruncated(step.last); (err == nil) != step.intact {
			t.Errorf("a journal that ends at %d: %v", step.last, err)
		} else if err == nil {
			if err := j.syncRevisionFile(); err != nil {
				t.Fatal(err)
			}
		}
		j.Close()
	}
}
