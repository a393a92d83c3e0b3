package broker

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker/internal/catalog"
)

const journalHeader = "felix catalog 12\n"

func TestSnapshotReplacesJournalWhileTheBrokerRuns(t *testing.T) {
	config := Config{DataDir: t.TempDir(), Cores: 1}
	b, err := startInTestMode(t.Context(), config)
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
	info, err := os.Stat(b.dir.MetaPath("catalog.journal"))
	if err != nil || info.Size() > (2*64+16)<<10 {
		t.Errorf("the journal has %d bytes: %v", info.Size(), err)
	}
	want := b.catalog.Snapshot()
	b.Close()
	restarted, err := startInTestMode(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	b = restarted
	if got := b.catalog.Snapshot(); !bytes.Equal(got, want) {
		t.Errorf("after a restart the catalog is %s, want %s", got, want)
	}
}

// A broker does not start if whole entries are missing from the end of its journal. It starts again
// once the journal is restored, or once the loss is accepted as the error message describes.
func TestTruncatedCatalogPreventsStart(t *testing.T) {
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
	complete, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	rejected := func(what string, wants ...string) {
		t.Helper()
		b, err := startInTestMode(ctx, config)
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
		list, _, err := b.catalog.Streams.List(DefaultName, DefaultName, catalog.Page{})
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
	var cut []byte // the journal without its last entry
	for rest := complete; len(rest) > 0; {
		rest = rest[:bytes.LastIndexByte(rest[:len(rest)-1], '\n')+1]
		if cut == nil {
			cut = rest
		}
		write(path, rest)
		want := "is truncated"
		if len(rest) <= len(journalHeader) {
			want = "missing or empty"
		}
		rejected(fmt.Sprintf("%d of %d bytes", len(rest), len(complete)), want)
	}
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	rejected("no journal", "missing or empty")

	write(path, complete)
	streams("first last")
	proof, err := os.ReadFile(end)
	if err != nil {
		t.Fatal(err)
	}
	for at := range proof {
		corrupt := bytes.Clone(proof)
		corrupt[at] ^= 0x10
		write(end, corrupt)
		rejected(fmt.Sprintf("byte %d of the end changed", at), "is corrupt")
		write(end, proof[:at])
		rejected(fmt.Sprintf("the end cut to %d bytes", at), "is corrupt")
	}

	write(path, cut)
	if err := os.Remove(end); err != nil {
		t.Fatal(err)
	}
	streams("first")
	write(path, cut[:bytes.LastIndexByte(cut[:len(cut)-1], '\n')+1])
	rejected("cut again", "is truncated") // the previous start recreated catalog.end
}
