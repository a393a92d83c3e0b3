package broker

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"felix/broker/inner/catalog"
)

// openJournalEntries opens a journal and collects its entries.
func openJournalEntries(path string) (j *journal, entries [][]byte, err error) {
	j, err = openJournal(path, func(entry []byte) error {
		entries = append(entries, bytes.Clone(entry))
		return nil
	})
	return j, entries, err
}

func TestJournalIsReadIncrementally(t *testing.T) {
	line := appendJournalLine(nil, bytes.Repeat([]byte("x"), 1000))
	r := bytes.NewReader(append([]byte(journalHead), bytes.Repeat(line, 4000)...))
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

func TestJournalIsCompactedWhileTheBrokerRuns(t *testing.T) {
	config := Config{DataDir: t.TempDir(), Cores: 1}
	b, err := Start(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { b.Close() }()
	const rounds = 120
	text := strings.Repeat("<", 256) // 1.5 KiB as JSON
	for i := range rounds {
		if _, _, err := b.catalog.CreateNamespace(t.Context(), DefaultName, fmt.Sprint(i), text); err != nil {
			t.Fatal(err)
		}
		if i == 0 || i == rounds-1 {
			continue
		}
		if err := b.catalog.DeleteNamespace(t.Context(), DefaultName, fmt.Sprint(i)); err != nil {
			t.Fatal(err)
		}
	}
	info, err := os.Stat(b.dir.meta("catalog.journal"))
	if err != nil || info.Size() > 2*journalReserve+16<<10 {
		t.Errorf("the journal has %d bytes: %v", info.Size(), err)
	}
	want := b.catalog.Snapshot()
	b.Close()
	restarted, err := Start(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	b = restarted
	if got := b.catalog.Snapshot(); !bytes.Equal(got, want) {
		t.Errorf("after a restart the catalog is %s, want %s", got, want)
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
		j.close()
	}
}

// Cut at every byte: what was synced before the last line stays, and the last line is there or not.
func TestJournalCutAnywhere(t *testing.T) {
	content := []byte(journalHead)
	var ends []int
	for i := range 4 {
		content = appendJournalLine(content, fmt.Appendf(nil, `{"n":%d}`, i))
		ends = append(ends, len(content))
	}
	path := filepath.Join(t.TempDir(), "catalog.journal")
	for cut := len(journalHead); cut <= len(content); cut++ {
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
		j.close()
		j, records, err = openJournalEntries(path)
		if err != nil || len(records) != want+1 {
			t.Fatalf("cut at %d, then appended: %d records, %v", cut, len(records), err)
		}
		j.close()
	}
}

func TestJournalDamageRefusesTheStart(t *testing.T) {
	content := []byte(journalHead)
	for i := range 4 {
		content = appendJournalLine(content, fmt.Appendf(nil, `{"n":%d}`, i))
	}
	path := filepath.Join(t.TempDir(), "catalog.journal")
	last := bytes.LastIndexByte(content[:len(content)-1], '\n')
	for at := range last {
		damaged := bytes.Clone(content)
		damaged[at] ^= 0x10
		if err := os.WriteFile(path, damaged, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, _, err := openJournalEntries(path); err == nil || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), "backup") {
			t.Fatalf("byte %d changed: %v", at, err)
		}
		if now, _ := os.ReadFile(path); !bytes.Equal(now, damaged) {
			t.Fatal("a damaged journal was changed")
		}
	}
}

func TestJournalCompacts(t *testing.T) {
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
	j.Compact(slices.Values([][]byte{[]byte(`{"all":1}`)}))
	if err := j.Append(1, []byte(`{"op":"y"}`)); err != nil {
		t.Fatal(err)
	}
	j.close()
	_, records, err := openJournalEntries(path)
	if err != nil || len(records) != 2 || string(records[0]) != `{"all":1}` || string(records[1]) != `{"op":"y"}` {
		t.Fatalf("after compaction: %s, %v", records, err)
	}
}

func FuzzJournal(f *testing.F) {
	f.Add([]byte(journalHead + "00000000 \n"))
	f.Add(appendJournalLine(appendJournalLine([]byte(journalHead), []byte(`{"a":1}`)), []byte(`{"b":2}`)))
	f.Fuzz(func(t *testing.T, content []byte) {
		again := []byte(journalHead)
		whole, _, err := readJournal("journal", bytes.NewReader(content), func(entry []byte) error {
			again = appendJournalLine(again, entry)
			return nil
		})
		if err != nil || len(content) == 0 {
			return
		}
		if whole > int64(len(content)) || !bytes.EqualFold(again, content[:whole]) {
			t.Fatalf("the entries of %q append to %q", content[:whole], again)
		}
	})
}

// TestCutCatalogRefusesTheStart takes whole entries off the journal of a broker. No broker starts on the rest; with the
// journal back, or with the loss accepted as the message says, one does.
func TestCutCatalogRefusesTheStart(t *testing.T) {
	dir := t.TempDir()
	ctx := testContext(t)
	config := Config{DataDir: dir, Cores: 1}
	b := mustStart(t, config)
	for _, name := range []string{"first", "last"} {
		if err := b.CreateStream(ctx, StreamConfig{Name: name, Durable: true}); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	path, end := filepath.Join(dir, "meta", "catalog.journal"), filepath.Join(dir, "meta", "catalog.end")
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	refused := func(what string, wants ...string) {
		t.Helper()
		b, err := Start(ctx, config)
		if err == nil {
			b.Close()
			t.Fatalf("%s: a broker started", what)
		}
		for _, want := range append(wants, path, end) {
			if !strings.Contains(err.Error(), want) {
				t.Errorf("%s: %q lacks %q", what, err, want)
			}
		}
	}
	write := func(file string, content []byte) {
		t.Helper()
		if err := os.WriteFile(file, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	streams := func(want string) {
		t.Helper()
		b := mustStart(t, config)
		list, _, err := b.Catalog().Streams(DefaultName, DefaultName, catalog.Page{})
		var names []string
		for _, s := range list {
			names = append(names, s.Config.Name)
		}
		if got := strings.Join(names, " "); err != nil || got != want {
			t.Errorf("streams %q, %v, want %q", got, err, want)
		}
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
	}
	var cut []byte // by the last entry
	for rest := whole; len(rest) > 0; {
		rest = rest[:bytes.LastIndexByte(rest[:len(rest)-1], '\n')+1]
		if cut == nil {
			cut = rest
		}
		write(path, rest)
		want := "lost its end"
		if len(rest) <= len(journalHead) {
			want = "missing or empty"
		}
		refused(fmt.Sprintf("%d of %d bytes", len(rest), len(whole)), want)
	}
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	refused("no journal", "missing or empty")

	write(path, whole)
	streams("first last")
	proof, err := os.ReadFile(end)
	if err != nil {
		t.Fatal(err)
	}
	for at := range proof {
		damaged := bytes.Clone(proof)
		damaged[at] ^= 0x10
		write(end, damaged)
		refused(fmt.Sprintf("byte %d of the end changed", at), "damaged")
		write(end, proof[:at])
		refused(fmt.Sprintf("the end cut to %d bytes", at), "damaged")
	}

	write(path, cut)
	if err := os.Remove(end); err != nil {
		t.Fatal(err)
	}
	streams("first")
	write(path, cut[:bytes.LastIndexByte(cut[:len(cut)-1], '\n')+1])
	refused("cut again", "lost its end") // the end was made anew
}

// TestCrashBeforeTheEnd leaves catalog.end behind the journal, as a crash between the two writes does. The start takes
// the entry and vouches for it.
func TestCrashBeforeTheEnd(t *testing.T) {
	path := filepath.Join(t.TempDir(), "catalog.journal")
	j, _, err := openJournalEntries(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := j.Append(1, []byte("{}")); err != nil {
		t.Fatal(err)
	}
	j.close()
	for _, step := range []struct {
		last  uint64
		whole bool
	}{{2, true}, {1, false}, {2, true}} {
		j, _, err := openJournalEntries(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := j.checkEnd(step.last); (err == nil) != step.whole {
			t.Errorf("a journal that ends at %d: %v", step.last, err)
		} else if err == nil {
			if err := j.proveEnd(); err != nil {
				t.Fatal(err)
			}
		}
		j.close()
	}
}
