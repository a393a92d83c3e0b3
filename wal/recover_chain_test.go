package wal_test

import (
	"bytes"
	"os"
	"path/filepath"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/wal"
)

// TestSegmentsOfAnotherLog mixes in segments from a different log with the same lane ID, and from
// an older backup of the same log. Open must fail, name both files and change nothing.
func TestSegmentsOfAnotherLog(t *testing.T) {
	opts := wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 64 << 10, ZeroAheadBytes: -1,
		SpareSegments: -1, SyncMarkerDelay: time.Hour}
	logs := map[string]uint64{}
	fill := func(dir string, records, size int) {
		t.Helper()
		o := openOwner(t, dir, opts)
		if known, ok := logs[dir]; o.rec.LogID == 0 || ok && o.rec.LogID != known {
			t.Errorf("log %d, before %d", o.rec.LogID, known)
		}
		logs[dir] = o.rec.LogID
		for range records {
			o.mustPublish(1, 1, size)
		}
		o.mustClose()
	}
	dir, other := t.TempDir(), t.TempDir()
	fill(dir, 65, 1000)
	older := filepath.Join(t.TempDir(), "lane")
	if err := os.CopyFS(older, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	// The twin is a backup that diverges first, with the same number of groups, so its segments
	// match by sequence and time.
	twin := filepath.Join(t.TempDir(), "lane")
	if err := os.CopyFS(twin, os.DirFS(dir)); err != nil {
		t.Fatal(err)
	}
	parted := segments(t, twin)
	fill(twin, 30, 999)
	fill(dir, 30, 1000)
	fill(other, 40, 1000)
	fill(other, 60, 1000)
	if logs[dir] == logs[other] {
		t.Errorf("two logs have the number %d", logs[dir])
	}
	o, err := tryOpen(t, older, opts)
	if err != nil {
		t.Fatal(err)
	}
	for range 30 {
		o.mustPublish(2, 2, 1500) // the restored backup diverges
	}
	o.mustClose()
	own := segments(t, dir)
	if len(own) < 6 {
		t.Fatalf("%d segments", len(own))
	}
	rejected := func(what, from, name, as, want string) {
		t.Helper()
		target := filepath.Join(dir, as)
		kept, keptErr := os.ReadFile(target)
		content, err := os.ReadFile(filepath.Join(from, name))
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(target, content, 0o600); err != nil {
			t.Fatal(err)
		}
		before := names(t, dir)
		o, err := tryOpen(t, dir, opts)
		if err == nil {
			o.mustClose()
			t.Fatalf("%s: Open succeeded, corruption %v", what, o.rec.Corruption)
		}
		if !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), as) ||
			!strings.Contains(err.Error(), "elsewhere") {
			t.Errorf("%s: %v", what, err)
		}
		if _, err := wal.Inspect(nil, dir); err == nil {
			t.Errorf("%s: offline it looks well", what)
		}
		if after := names(t, dir); after != before {
			t.Errorf("%s: files went from %s to %s", what, before, after)
		}
		if keptErr == nil {
			err = os.WriteFile(target, kept, 0o600)
		} else {
			err = os.Remove(target)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	foreign := segments(t, other)
	for _, name := range []string{own[0], own[2], own[len(own)-2], own[len(own)-1], foreign[len(foreign)-1]} {
		rejected("in the place of "+name, other, name, name, "belong to different logs")
	}
	copied, twins := segments(t, older), 0
	rejected("of an older copy that went on", older, copied[len(copied)-3], copied[len(copied)-3],
		"from an older backup of the log")
	for _, name := range parted {
		a, errA := os.ReadFile(filepath.Join(dir, name))
		b, errB := os.ReadFile(filepath.Join(twin, name))
		if errA != nil || errB != nil {
			t.Fatal(errA, errB)
		}
		if !bytes.Equal(a, b) {
			rejected("of a twin", twin, name, name, "from an older backup of the log")
			twins++
		}
	}
	if twins == 0 {
		t.Error("the twin went no other way")
	}
	o = openOwner(t, dir, opts)
	defer o.mustClose()
	if good, errs := readAll(t, o.lane, 1, 1000, wal.ReadLimits{}); len(errs) > 0 ||
		offsetsAre(good, 0, 95) != nil || len(o.rec.Corruption) > 0 {
		t.Errorf("after all that: %d records, %v %v", len(good), errs, o.rec.Corruption)
	}
}

func segments(t *testing.T, dir string) (list []string) {
	t.Helper()
	for name := range strings.FieldsSeq(names(t, dir)) {
		if strings.HasSuffix(name, ".seg") {
			list = append(list, name)
		}
	}
	return list
}

// While a segment is being sealed, the segment manager must not create a segment that could be
// mistaken for its successor.
func TestLostEndWithConcurrentSegmentCreation(t *testing.T) {
	var lane atomic.Pointer[wal.Lane]
	opts := wal.Options{Lane: 1, SegmentBytes: 64 << 10, ZeroAheadBytes: -1, Now: func() time.Time {
		if l := lane.Load(); l != nil && bytes.Contains(debug.Stack(), []byte("sealActive")) {
			l.WakeSegmentManager()
			<-time.After(20 * time.Millisecond) // simulate the writer being descheduled
		}
		return time.Now()
	}}
	dir := t.TempDir()
	o := openOwner(t, dir, opts)
	for lane.Store(o.lane); o.lane.StatsOffCore().SegmentRolls == 0; {
		o.mustPublish(1, 1, 1000)
	}
	o.mustClose()
	if err := os.Remove(filepath.Join(dir, segments(t, dir)[1])); err != nil {
		t.Fatal(err)
	}
	o = openOwner(t, dir, opts)
	if o.mustClose(); len(o.rec.Corruption) == 0 {
		t.Error("the newest records are gone, and the start does not say so")
	}
}
