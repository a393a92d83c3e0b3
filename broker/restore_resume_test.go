package broker

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

// An interruptedRestore is a broker with one lane, whose chain has an object for each of its rounds of orders.
type interruptedRestore struct {
	restoreFixture
	reader *storetest.Store // the view of the restores
	keys   []string         // of the chain
}

const chainRounds = 100

func newInterruptedRestore(t *testing.T, rounds int) interruptedRestore {
	f := interruptedRestore{restoreFixture: newRestoreFixture(t, storetest.Memory(t))}
	f.reader = f.store.View(t)
	f.config("a").Cores = 1
	f.addNodes("a")
	c := f.dial("a")
	for i := range rounds {
		f.publishRange(c, i, i+1)
		if i == chainRounds/2 { // seals a segment of the restored lane, which a recovery then does not read
			f.must(errorOf(c.Publish(f.ctx, "large", make([]byte, 3<<20))))
		}
		f.takePoint()
	}
	points, _, err := restore.ListPoints(f.ctx, f.store)
	f.must(err)
	point, err := backup.GetPoint(f.ctx, f.store, points[len(points)-1].Key)
	f.must(err)
	f.keys = slices.Collect(point.Lanes[0].Chain.Keys(point.Timeline, point.Lanes[0].ID))
	return f
}

// failAt runs a restore in which the download of key fails.
func (f interruptedRestore) failAt(key string, effect storetest.Effect, data string, options ...RestoreOption) {
	f.t.Helper()
	defer f.reader.Inject(storetest.Fault{Ops: storetest.Get, Key: key, Effect: effect})()
	if _, err := Restore(f.ctx, f.reader.URL(), data, options...); !errors.Is(err, ErrRestoreIncomplete) {
		f.t.Fatalf("got %v, want an incomplete restore", err)
	}
}

// killAt leaves the progress that a restore had stored when it began to wait for key.
func (f interruptedRestore) killAt(key, data string, options ...RestoreOption) {
	defer f.reader.Inject(storetest.Fault{Ops: storetest.Get, Key: key, Effect: storetest.Hang})()
	ctx, cancel := context.WithCancel(f.ctx)
	done := make(chan error)
	go func() { done <- errorOf(Restore(ctx, f.reader.URL(), data, options...)) }()
	memnet.Advance(time.Second)
	path := filepath.Join(data, "meta", "restoring")
	progress, err := os.ReadFile(path)
	cancel()
	<-done
	f.must(err)
	f.must(os.WriteFile(path, progress, 0o600))
}

// corruptRestoredRecord changes an early record in the lanes of data.
func (f interruptedRestore) corruptRestoredRecord(data string) {
	segments, err := filepath.Glob(filepath.Join(data, "lanes", "*", "*.seg"))
	f.must(err)
	for _, path := range segments {
		content, err := os.ReadFile(path)
		f.must(err)
		if at := bytes.Index(content, []byte("order 30")); at >= 0 {
			content[at]++
			f.must(os.WriteFile(path, content, 0o600))
			return
		}
	}
	f.t.Fatalf("no segment in %s has the record", data)
}

// wantRestored starts a broker on data, and checks that it has exactly the given rounds.
func (f interruptedRestore) wantRestored(data string, rounds int) {
	f.t.Helper()
	g := newTestCluster(f.t)
	g.config("a").DataDir, g.config("a").Cores = data, 1
	g.addNodes("a")
	g.wantRecords(g.dial("a"), rounds)
	g.publishRange(g.dial("a"), rounds, rounds+1)
	g.stop("a")
}

func TestInterruptedRestoreResumesWithItsPoint(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newInterruptedRestore(t, chainRounds)
		key := f.keys[len(f.keys)-10]
		byAge := []RestoreOption{WithRestoreAge(time.Microsecond)}
		cases := []struct {
			name      string
			interrupt func(data string)
			options   []RestoreOption
			maxGets   int
			data      string
		}{
			{name: "outage", interrupt: func(data string) { f.failAt(key, storetest.Fail, data) }, maxGets: 15},
			{name: "corrupt object", interrupt: func(data string) { f.failAt(key, storetest.Corrupt, data) }, maxGets: 15},
			{name: "kill", interrupt: func(data string) { f.killAt(key, data) }, maxGets: chainRounds / 2},
			{name: "age", interrupt: func(data string) { f.failAt(key, storetest.Fail, data, byAge...) },
				options: byAge, maxGets: 15},
			{name: "deleted lane", interrupt: func(data string) {
				f.failAt(key, storetest.Fail, data)
				f.must(os.RemoveAll(filepath.Join(data, "lanes")))
			}, maxGets: 2 * chainRounds},
			{name: "corrupt lane", interrupt: func(data string) {
				f.failAt(key, storetest.Fail, data)
				f.corruptRestoredRecord(data)
			}, maxGets: 2 * chainRounds},
		}
		for i := range cases {
			cases[i].data = t.TempDir()
			cases[i].interrupt(cases[i].data)
		}
		f.publishRange(f.dial("a"), chainRounds, chainRounds+1)
		f.takePoint()
		for _, c := range cases {
			before := f.reader.Count(storetest.Get)
			result, err := Restore(f.ctx, f.reader.URL(), c.data, c.options...)
			f.must(err)
			if gets := f.reader.Count(storetest.Get) - before; gets > c.maxGets {
				t.Errorf("%s: the second attempt made %d downloads, want at most %d", c.name, gets, c.maxGets)
			}
			if !slices.Contains(result.Notes, "An interrupted restore of this backup was resumed.") {
				t.Errorf("%s: the notes are %q", c.name, result.Notes)
			}
			f.wantRestored(c.data, chainRounds)
		}
	})
}

func TestIncompleteRestoreIsNeitherUsedNorMixed(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newInterruptedRestore(t, 3)
		url, data, faulty := f.reader.URL(), t.TempDir(), t.TempDir()
		f.failAt(f.keys[len(f.keys)-2], storetest.Fail, data)
		f.failAt(f.keys[len(f.keys)-2], storetest.Corrupt, faulty)
		progress, err := os.ReadFile(filepath.Join(data, "meta", "restoring"))
		f.must(err)
		f.publishRange(f.dial("a"), 3, 4)
		later, saved := f.takePoint(), f.saveBackupOf("a")
		f.stop("a")
		memnet.Advance(time.Minute)

		lanes := describeTree(t, filepath.Join(data, "lanes"))
		f.wantError(errorOf(startInTestMode(f.ctx, Config{DataDir: data})), "incomplete restore", "felix restore")
		f.wantError(errorOf(unstable.RebuildCatalog(data, false, time.Now)), "incomplete restore")
		f.wantError(errorOf(Restore(f.ctx, url, data, WithRestoreTime(later))), "another backup")
		f.wantError(errorOf(Restore(f.ctx, saved, data)), "another backup")
		f.wantError(errorOf(Restore(f.ctx, url, data, WithTakeOver(false))), "no longer the newest", "--force")
		if !maps.Equal(describeTree(t, filepath.Join(data, "lanes")), lanes) {
			t.Error("the rejected commands have changed the lanes")
		}

		f.must(errorOf(Restore(f.ctx, url, faulty, WithRestoreTime(later))))
		f.wantRestored(faulty, 4)
		// A crash can leave the progress beside the catalog.
		f.must(os.WriteFile(filepath.Join(faulty, "meta", "restoring"), progress, 0o600))
		f.wantError(errorOf(Restore(f.ctx, url, faulty)), "not empty")
		f.wantRestored(faulty, 5)
		f.must(os.Remove(filepath.Join(faulty, "meta", "catalog.journal")))
		f.wantError(errorOf(Restore(f.ctx, url, faulty)), "not empty")

		points, _, err := restore.ListPoints(f.ctx, f.store)
		f.must(err)
		for _, point := range points[:len(points)-1] {
			f.must(f.store.Delete(f.ctx, point.Key))
		}
		f.wantError(errorOf(Restore(f.ctx, url, data)), "no longer exists", "empty that directory")
	})
}
