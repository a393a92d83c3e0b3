package wal_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/wal"
)

// TestOpenChecksLogID opens directories with an expected Options.LogID.
func TestOpenChecksLogID(t *testing.T) {
	opts := wal.Options{Now: time.Now, SegmentBytes: 64 << 10, ZeroAheadBytes: -1, SyncMarkerDelay: time.Hour}
	dir := t.TempDir()
	o := openOwner(t, dir, opts)
	o.mustPublish(1, 1, 1000)
	log := o.rec.LogID
	o.mustClose()

	opts.LogID = log
	openOwner(t, dir, opts).mustClose()
	opts.LogID = log + 1
	if _, err := tryOpen(t, dir, opts); err == nil || !strings.Contains(err.Error(), dir+" contains log ") {
		t.Errorf("another log: %v", err)
	}
	empty := t.TempDir()
	if _, err := tryOpen(t, empty, opts); err == nil || !strings.Contains(err.Error(), empty+" contains no data of log ") {
		t.Errorf("no log: %v", err)
	}
	if found, _ := filepath.Glob(filepath.Join(empty, "*.seg")); len(found) > 0 {
		t.Errorf("the failed Open created %v", found)
	}

	// Segments without a readable log ID could have held any data.
	opts.LogID = log
	found, _ := filepath.Glob(filepath.Join(dir, "*.seg"))
	for _, name := range found {
		f, err := os.OpenFile(name, os.O_WRONLY, 0)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := f.WriteAt(make([]byte, 8192), 0); err != nil {
			t.Fatal(err)
		}
		f.Close()
	}
	if _, err := tryOpen(t, dir, opts); !errors.Is(err, wal.ErrLostLog) {
		t.Errorf("unreadable segments: %v", err)
	}
}

// TestLostEnd removes or truncates the last segment of the log. None of its offsets may be reused.
func TestLostEnd(t *testing.T) {
	opts := wal.Options{Now: time.Now, SegmentBytes: 64 << 10, ZeroAheadBytes: -1, SyncMarkerDelay: time.Hour}
	good := t.TempDir()
	o := openOwner(t, good, opts)
	opts.LogID = o.rec.LogID
	for {
		o.mustPublish(1, 1, 1000)
		if s := o.lane.StatsOffCore(); s.Segments == 3 {
			break
		}
	}
	for range 4 {
		o.mustPublish(1, 1, 1000)
	}
	end, _ := o.lane.End(1)
	o.mustClose()
	log, err := wal.Inspect(nil, good)
	if err != nil {
		t.Fatal(err)
	}
	last := log.Segments[2]

	for _, test := range []struct {
		name string
		size int64 // new size, or -1 to remove; the next segment is truncated too
		lost bool
	}{
		{"missing", -1, true}, {"empty", 0, true}, {"header only", 8192, true}, {"within a group", last.UsedBytes - 4096, true},
		{"between groups", last.UsedBytes, true}, {"behind the end", last.UsedBytes + 4096, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			dir := t.TempDir()
			if err := os.CopyFS(dir, os.DirFS(good)); err != nil {
				t.Fatal(err)
			}
			file := filepath.Join(dir, last.Name)
			if test.size < 0 {
				err = os.Remove(file)
			} else {
				err = os.Truncate(file, test.size)
			}
			if err != nil {
				t.Fatal(err)
			}
			segments, _ := filepath.Glob(filepath.Join(dir, "*.seg"))
			if prepared := segments[len(segments)-1]; filepath.Base(prepared) > last.Name {
				if err := os.Truncate(prepared, 8192); err != nil {
					t.Fatal(err)
				}
			}
			o := openOwner(t, dir, opts)
			from, _ := o.lane.End(1)
			if lost := from != end; lost != test.lost || from < end || lost != (len(o.rec.Corruption) > 0) {
				t.Errorf("continues at %d after %d; corruption %v", from, end, o.rec.Corruption)
			}
			o.mustPublish(1, 1, 1000)
			o.mustClose()
			o = openOwner(t, dir, opts)
			if again, _ := o.lane.End(1); again != from+1 {
				t.Errorf("goes on at %d after %d", again, from)
			}
			read, errs := readAll(t, o.lane, 1, 1000, wal.ReadLimits{})
			if len(read) == 0 || read[0] != 0 || read[len(read)-1] != from || test.lost != (len(errs) == 1) {
				t.Errorf("%d records up to %d, %v", len(read), read[len(read)-1], errs)
			}
			if n := o.lane.ContentsOffCore(1).RecordCount; n != uint64(len(read)) {
				t.Errorf("%d records are there and %d read back", n, len(read))
			}
			o.mustClose()
		})
	}
}
