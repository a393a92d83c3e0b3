package datadir

import (
	"errors"
	"os"
	"slices"
	"testing"
	"time"

	"felix/core/compat"
	"felix/wal/record"
)

func TestRebuildRejectsNewerCatalogWithoutVersionMarker(t *testing.T) {
	d := &Dir{path: t.TempDir()}
	if err := errors.Join(os.Mkdir(d.MetaPath(""), 0o700), os.MkdirAll(LanePath(d.LanesPath(), 0), 0o700)); err != nil {
		t.Fatal(err)
	}
	entries := [][]byte{[]byte(`{"revision":1,"op":"set_version","version":999}`)}
	if _, err := writeJournal(d.MetaPath(JournalFile), slices.Values(entries)); err != nil {
		t.Fatal(err)
	}
	_, err := RebuildCatalog(d.path, compat.Supported(), false, time.Now)
	if !errors.As(err, new(*compat.IncompatibleError)) {
		t.Errorf("got %v, want an error about the version", err)
	}
	entries = append(entries, []byte(`{"revision":2,"op":"later"}`))
	if _, err := writeJournal(d.MetaPath(JournalFile), slices.Values(entries)); err != nil {
		t.Fatal(err)
	}
	if _, err := RebuildCatalog(d.path, compat.Supported(), false, time.Now); !errors.Is(err, record.ErrUnknownFormat) {
		t.Errorf("got %v, want an error about the format", err)
	}
}
