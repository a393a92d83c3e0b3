package dirstore

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/objstore"
)

// The tests of package backends check the contract of objstore.Store.

func (s *Store) path(key string) string { return filepath.Join(s.root, key) }

func TestLinksDoNotLeadOutOfTheRoot(t *testing.T) {
	for _, link := range []string{"data", tempDir} {
		s, outside := New(t.TempDir()), t.TempDir()
		file, key := filepath.Join(outside, "file"), link+"/file"
		err := errors.Join(os.Symlink(outside, s.path(link)), os.WriteFile(file, []byte("secret"), 0o600),
			os.Chtimes(file, time.Time{}, time.Now().Add(-2*maxTempAge)))
		if err != nil {
			t.Fatal(err)
		}
		results := map[string]error{"list": nil}
		for _, err := range s.List(t.Context(), link+"/") {
			results["list"] = err
		}
		_, results["get"] = s.Get(t.Context(), key, 0, 10)
		results["put"] = s.Put(t.Context(), key, nil)
		results["delete"] = s.Delete(t.Context(), key)
		for request, err := range results {
			if err == nil || errors.Is(err, objstore.ErrNotFound) {
				t.Errorf("%s %s: got %v", request, key, err)
			}
		}
		if text, err := os.ReadFile(file); string(text) != "secret" {
			t.Errorf("the file behind %s has %q (%v)", link, text, err)
		}
	}
}

func TestPutsSurviveTheRemovalOfEmptyDirectories(t *testing.T) {
	s := New(t.TempDir())
	var writers sync.WaitGroup
	for i := range 4 {
		writers.Go(func() {
			key := fmt.Sprint("a/b/c/", i)
			for range 10 {
				if err := errors.Join(s.Put(t.Context(), key, nil), s.Delete(t.Context(), key)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	if entries, err := os.ReadDir(s.root); len(entries) != 1 {
		t.Errorf("the root has %v, %v; want only %s", entries, err, tempDir)
	}
}

func TestOldTemporaryFilesAreRemoved(t *testing.T) {
	s := New(t.TempDir())
	old, recent := s.path(tempDir+"/old"), s.path(tempDir+"/recent")
	err := errors.Join(os.Mkdir(s.path(tempDir), 0o700),
		os.WriteFile(old, nil, 0o600), os.WriteFile(recent, nil, 0o600),
		os.Chtimes(old, time.Time{}, time.Now().Add(-2*maxTempAge)), s.Put(t.Context(), "key", nil))
	if err != nil {
		t.Fatal(err)
	}
	if entries, err := os.ReadDir(s.path(tempDir)); len(entries) != 1 || entries[0].Name() != "recent" {
		t.Errorf("got %v, %v; want only the recent file", entries, err)
	}
	for object, err := range s.List(t.Context(), "") {
		if object.Key != "key" {
			t.Errorf("the listing has %v, %v", object, err)
		}
	}
}

func TestUnfinishedPutsCanBeListedAndDeleted(t *testing.T) {
	s := New(t.TempDir())
	err := errors.Join(os.Mkdir(s.path(tempDir), 0o700),
		os.WriteFile(s.path(objstore.UnfinishedPrefix+"1"), nil, 0o600))
	if err != nil {
		t.Fatal(err)
	}
	client := objstore.NewClient(s, objstore.Location{}, func() time.Duration { return 0 })
	for object, err := range client.List(t.Context(), objstore.UnfinishedPrefix) {
		if err := errors.Join(err, client.Delete(t.Context(), object.Key)); err != nil {
			t.Fatal(err)
		}
	}
	if entries, err := os.ReadDir(s.path(tempDir)); len(entries) > 0 || err != nil {
		t.Errorf("got %v, %v; want an empty directory", entries, err)
	}
}
