package wal_test

import (
	"errors"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
)

func TestFailedSyncPoisons(t *testing.T) {
	d := faultfs.New(8 << 20)
	opts := diskOptions(d)
	o := openOwner(t, "l", opts)
	o.mustPublish(1, 3, 100)
	// A Periodic batch completes when it is written, before the sync fails.
	opts.SyncInterval = time.Hour
	var fail atomic.Bool
	d.InjectFaults(func(op faultfs.Op) error {
		if fail.Load() && op.Kind == faultfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	fail.Store(true)
	if err := o.publish(1, 2, 100, wal.None); err != nil {
		t.Fatalf("an unsynced group: %v", err)
	}
	if _, end, _ := o.lane.RangeOffCore(1); end != 5 {
		t.Fatalf("visible end %d before the failure, want 5", end)
	}
	if err := o.publish(1, 1, 100, wal.OnCommit); !errors.Is(err, wal.ErrPoisoned) || !errors.Is(err, syscall.EIO) {
		t.Fatalf("append over a failing sync: %v", err)
	}
	fail.Store(false)
	if err := o.publish(2, 1, 100, wal.OnCommit); !errors.Is(err, wal.ErrPoisoned) {
		t.Fatalf("append after a failed sync: %v", err)
	}
	if _, end, _ := o.lane.RangeOffCore(1); end != 3 {
		t.Fatalf("readers see up to %d, durable is 3", end)
	}
	if good, errs := readAll(t, o.lane, 1, 100, wal.ReadLimits{}); len(errs) > 0 || len(good) != 3 {
		t.Fatalf("reads on a poisoned lane: %v %v", good, errs)
	}
	if err := o.lane.Close(); !errors.Is(err, wal.ErrPoisoned) {
		t.Fatalf("close: %v", err)
	}
	// The failed sync lost its writes, but the earlier synced records survive.
	o = openOwner(t, "l", diskOptions(d.Crash(faultfs.DropUnsynced, nil)))
	defer o.mustClose()
	if _, end, _ := o.lane.RangeOffCore(1); end != 3 || len(o.rec.Corruption) > 0 {
		t.Fatalf("end %d, corruption %v", end, o.rec.Corruption)
	}
	o.mustPublish(1, 1, 100)
}

// After a failed sync, Linux treats the unwritten pages as clean. The next process must rewrite
// those groups, so that neither they nor later groups are lost in a power failure.
func TestFailedSyncThenPowerCut(t *testing.T) {
	d := faultfs.New(8 << 20)
	o := openOwner(t, "l", diskOptions(d))
	o.mustPublish(1, 3, 100)
	d.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	if err := o.publish(1, 2, 100, wal.OnCommit); !errors.Is(err, syscall.EIO) {
		t.Fatalf("append over a failing sync: %v", err)
	}
	_ = o.lane.Close()
	d = d.CrashProcess()
	o = openOwner(t, "l", diskOptions(d))
	if _, end, _ := o.lane.RangeOffCore(1); end != 5 {
		t.Fatalf("after the restart the end is %d, want 5", end)
	}
	o.mustPublish(1, 1, 100)
	d = d.Crash(faultfs.DropUnsynced, nil)
	o.mustClose()
	o = openOwner(t, "l", diskOptions(d))
	defer o.mustClose()
	good, errs := readAll(t, o.lane, 1, 100, wal.ReadLimits{})
	if len(good) != 6 || len(errs) > 0 || len(o.rec.Corruption) > 0 {
		t.Fatalf("after the power cut: %d records, %v, corruption %v", len(good), errs, o.rec.Corruption)
	}
}

// Appends wait for the next segment. If the disk cannot create one, the lane must fail, although no write to the
// active segment does. A brief disk error, or a lack of file descriptors, is retried.
func TestFailedSegmentCreation(t *testing.T) {
	tests := []struct {
		cause    syscall.Errno
		attempts int64
		want     error
	}{
		{syscall.EIO, math.MaxInt64, wal.ErrPoisoned},
		{syscall.EROFS, math.MaxInt64, wal.ErrPoisoned},
		{syscall.EIO, 2, nil},
		{syscall.EMFILE, 50, nil},
	}
	for _, test := range tests {
		synctest.Test(t, func(t *testing.T) {
			d := faultfs.New(8 << 20)
			o := openOwner(t, "l", diskOptions(d))
			defer o.lane.Close()
			synctest.Wait()
			var attempts atomic.Int64
			d.InjectFaults(func(op faultfs.Op) error {
				isNewSegment := op.Kind == faultfs.OpCreate && strings.HasSuffix(op.Path, ".new")
				if isNewSegment && attempts.Add(1) <= test.attempts {
					return test.cause
				}
				return nil
			})
			var err error
			for i := 0; i < 50 && err == nil; i++ {
				err = o.publish(1, 1, 8000, wal.OnCommit)
			}
			if !errors.Is(err, test.want) {
				t.Errorf("after %d attempts that failed with %q: got %v, want %v", test.attempts, test.cause, err, test.want)
			}
		})
	}
}

func TestFailedWritePoisons(t *testing.T) {
	for _, kind := range []wal.BackendKind{wal.BackendSync, wal.BackendURing} {
		dir := t.TempDir()
		opts := wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 1 << 20, Backend: kind,
			ZeroAheadBytes: -1, SyncMarkerDelay: time.Hour}
		opts.WrapBackend = func(b wal.Backend) wal.Backend {
			return &failingBackend{Backend: b, fail: func(c backendCall) error {
				if c.n == 3 {
					return syscall.EIO
				}
				return nil
			}}
		}
		o := openOwner(t, dir, opts)
		o.mustPublish(1, 1, 5000)
		o.mustPublish(1, 1, 5000)
		if err := o.publish(1, 1, 5000, wal.OnCommit); !errors.Is(err, wal.ErrPoisoned) {
			t.Fatalf("failing write: %v", err)
		}
		if err := o.lane.Close(); !errors.Is(err, wal.ErrPoisoned) {
			t.Fatalf("close: %v", err)
		}
		opts.WrapBackend = nil
		o = openOwner(t, dir, opts)
		if _, end, _ := o.lane.RangeOffCore(1); end != 2 || len(o.rec.Corruption) > 0 || o.rec.DiscardedTail == nil {
			t.Errorf("end %d, want 2; corruption %v, cut %v", end, o.rec.Corruption, o.rec.DiscardedTail)
		}
		o.mustPublish(1, 1, 100)
		o.mustClose()
	}
}

func TestDiskFullRejectsThenResumes(t *testing.T) {
	const capacity = 2<<20 + 4096 // 32 segments and the END file
	d := faultfs.New(capacity)
	opts := diskOptions(d)
	o := openOwner(t, "l", opts)
	var err error
	published := 0
	for range 10000 {
		if err = o.publish(1, 4, 1000, wal.OnCommit); err != nil {
			break
		}
		published += 4
	}
	if !errors.Is(err, wal.ErrDiskFull) {
		t.Fatalf("%d records and then %v, want ErrDiskFull", published, err)
	}
	if o.lane.Err() != nil {
		t.Fatalf("a full disk poisoned the lane: %v", o.lane.Err())
	}
	if good, errs := readAll(t, o.lane, 1, 1000, wal.ReadLimits{}); len(errs) > 0 || len(good) != published {
		t.Fatalf("%d of %d records read back on a full disk: %v", len(good), published, errs)
	}
	// Another program fills the disk. The lane must still open and serve reads.
	free, _ := d.FreeBytes("l")
	d.ConsumeSpace(free)
	o.mustClose()
	o = openOwner(t, "l", opts)
	if _, end, _ := o.lane.RangeOffCore(1); int(end) != published || len(o.rec.Corruption) > 0 {
		t.Fatalf("end %d, want %d; %v", end, published, o.rec.Corruption)
	}
	// Trimming still works and frees space, after which appends resume.
	if err := o.do(func(token uint64) error { return o.lane.SetStart(1, 1000, wal.OnCommit, token) }); err != nil {
		t.Fatalf("retention on a full disk: %v", err)
	}
	d.ConsumeSpace(-free)
	deadline := time.After(time.Minute)
	for {
		err := o.publish(1, 1, 1000, wal.OnCommit)
		if err == nil {
			break
		}
		if !errors.Is(err, wal.ErrDiskFull) {
			t.Fatal(err)
		}
		select {
		case <-o.notify:
		case <-deadline:
			t.Fatal("appends do not resume once there is space")
		}
	}
	o.mustClose()
}

func TestLockErrorReportsHolderPID(t *testing.T) {
	dir := t.TempDir()
	opts := wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 1 << 20}
	o := openOwner(t, dir, opts)
	defer o.mustClose()
	_, err := tryOpen(t, dir, opts)
	var locked *wal.LockedError
	if !errors.As(err, &locked) || locked.PID == "" || !strings.Contains(err.Error(), locked.PID) {
		t.Fatalf("second opener: %v", err)
	}
}

func TestForeignFilesAndNames(t *testing.T) {
	dir := t.TempDir()
	opts := wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 64 << 10, ZeroAheadBytes: -1, SpareSegments: -1}
	o := openOwner(t, dir, opts)
	for range 100 {
		o.mustPublish(1, 2, 1000)
	}
	o.mustClose()
	foreign := []string{"notes.txt", "00000000000000ff.idx", "zz.seg"}
	for _, f := range foreign {
		if err := os.WriteFile(filepath.Join(dir, f), []byte("mine"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	o = openOwner(t, dir, opts)
	if len(o.rec.Warnings) != len(foreign) {
		t.Errorf("notices %q", o.rec.Warnings)
	}
	o.mustClose()
	for _, f := range foreign {
		if _, err := os.Stat(filepath.Join(dir, f)); err != nil {
			t.Errorf("foreign file: %v", err)
		}
		os.Remove(filepath.Join(dir, f))
	}
	rejected := func(what, want string, change, undo func() error) {
		t.Helper()
		if err := change(); err != nil {
			t.Fatal(err)
		}
		before := names(t, dir)
		if _, err := tryOpen(t, dir, opts); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", what, err, want)
		}
		if got := names(t, dir); got != before {
			t.Errorf("%s: files went from %s to %s", what, before, got)
		}
		if err := undo(); err != nil {
			t.Fatal(err)
		}
	}
	first, second := filepath.Join(dir, "0000000000000001.seg"), filepath.Join(dir, "0000000000000063.seg")
	rejected("renamed segment", "restore its original name", func() error { return os.Rename(first, second) },
		func() error { return os.Rename(second, first) })
	content, err := os.ReadFile(first)
	if err != nil {
		t.Fatal(err)
	}
	write := func(content []byte) func() error {
		return func() error { return os.WriteFile(first, content, 0o600) }
	}
	rejected("newer version", "format version 9", write(wal.WithVersion(content, 9)), write(content))
	rejected("older version", "format version 1", write(wal.WithVersion(content, 1)), write(content))
	opts.Lane = 2
	rejected("another lane", "belongs to lane 1", func() error { return nil }, func() error { return nil })
	opts.Lane = 1
	o = openOwner(t, dir, opts)
	if len(o.rec.Corruption) > 0 || len(o.rec.Warnings) > 0 {
		t.Errorf("after all that: %v %v", o.rec.Corruption, o.rec.Warnings)
	}
	o.mustClose()
}

func names(t *testing.T, dir string) string {
	t.Helper()
	list, err := wal.OSFS{}.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	return strings.Join(list, " ")
}

func TestMissingAndTruncatedSegments(t *testing.T) {
	dir := t.TempDir()
	opts := wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 64 << 10, ZeroAheadBytes: -1, SyncMarkerDelay: time.Hour}
	o := openOwner(t, dir, opts)
	for range 60 {
		o.mustPublish(1, 2, 1000)
		o.mustPublish(2, 1, 100)
	}
	o.mustPublish(3, 1, 1000)
	o.mustClose()
	victim := filepath.Join(dir, "0000000000000002.seg")
	content, err := os.ReadFile(victim)
	if err != nil {
		t.Fatal(err)
	}
	check := func(what string) {
		t.Helper()
		o := openOwner(t, dir, opts)
		if len(o.rec.Corruption) == 0 {
			t.Fatalf("%s: no corruption reported", what)
		}
		for shard, size := range map[uint64]int{1: 1000, 2: 100} {
			good, errs := readAll(t, o.lane, shard, size, wal.ReadLimits{})
			_, end, _ := o.lane.RangeOffCore(shard)
			if len(errs) == 0 || len(good) == 0 || len(good) >= int(end) {
				t.Errorf("%s: shard %d: %d of %d read, errors %v", what, shard, len(good), end, errs)
			}
			if _, ok := errors.AsType[*wal.CorruptionError](errs[0]); !ok {
				t.Errorf("%s: %v is not a CorruptionError", what, errs[0])
			}
			o.mustPublish(shard, 1, size)
		}
		if good, errs := readAll(t, o.lane, 3, 1000, wal.ReadLimits{}); len(good) == 0 || len(errs) > 0 {
			t.Errorf("%s: a healthy shard: %v %v", what, good, errs)
		}
		o.mustClose()
	}
	if err := os.Truncate(victim, 20000); err != nil {
		t.Fatal(err)
	}
	check("truncated")
	if err := os.Remove(victim); err != nil {
		t.Fatal(err)
	}
	check("missing")
	// Later checkpoints still list the missing segment, so restoring the file repairs the lane.
	o = openOwner(t, dir, opts)
	for range 100 {
		o.mustPublish(3, 2, 1000)
	}
	o.mustClose()
	check("missing for longer")
	if err := os.WriteFile(victim, content, 0o600); err != nil {
		t.Fatal(err)
	}
	o = openOwner(t, dir, opts)
	if len(o.rec.Corruption) > 0 {
		t.Errorf("restored, and still %v", o.rec.Corruption)
	}
	o.mustClose()
}

func TestDirectoryWithoutPermissions(t *testing.T) {
	d := faultfs.New(1 << 20)
	d.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpCreate {
			return fs.ErrPermission
		}
		return nil
	})
	if _, err := tryOpen(t, "l", diskOptions(d)); !errors.Is(err, fs.ErrPermission) ||
		!strings.Contains(err.Error(), ".new") {
		t.Fatalf("open: %v", err)
	}
	d.InjectFaults(nil)
	o := openOwner(t, "l", diskOptions(d))
	o.mustClose()
}

// The END file is updated in the background, so its failure must wake an owner that has nothing in flight.
func TestFailedEndFileUpdatePoisons(t *testing.T) {
	for _, kind := range []faultfs.OpKind{faultfs.OpWrite, faultfs.OpSync} {
		synctest.Test(t, func(t *testing.T) {
			d := faultfs.New(8 << 20)
			o := openOwner(t, "l", diskOptions(d))
			defer o.lane.Close()
			o.mustPublish(1, 3, 100)
			synctest.Wait()
			d.InjectFaults(func(op faultfs.Op) error {
				if op.Kind == kind && op.Path == "l/END" {
					return syscall.EIO
				}
				return nil
			})
			o.mustPublish(1, 2, 100)
			for o.lane.Err() == nil {
				o.wait()
			}
			if err := o.publish(1, 1, 100, wal.OnCommit); !errors.Is(err, wal.ErrPoisoned) ||
				!errors.Is(err, syscall.EIO) || !strings.Contains(err.Error(), "l/END") {
				t.Fatalf("append after a failed %s: %v", kind, err)
			}
			restarted := openOwner(t, "l", diskOptions(d.CrashProcess()))
			defer restarted.mustClose()
			if good, errs := readAll(t, restarted.lane, 1, 100, wal.ReadLimits{}); len(errs) > 0 || len(good) != 5 {
				t.Fatalf("records after a failed %s and a restart: %v %v", kind, good, errs)
			}
		})
	}
}

func TestBadSectorDuringRecoveryNamesFileAndRemedy(t *testing.T) {
	runScenario(t, 1<<30, scrubOptions(), func(t *testing.T, s *scenario) {
		s.addRounds(8, 2, 100)
		file := s.filesWith(marker(2, 7), ".seg")[0]
		for _, at := range []int{0, strings.Index(string(s.disk.ReadFile(file)), marker(2, 7))} {
			disk := s.disk.CrashProcess()
			failSector(disk, file, int64(at))
			opts := s.opts
			opts.FS = disk
			_, _, err := wal.Open("l", opts)
			if !errors.Is(err, syscall.EIO) || !strings.Contains(err.Error(), strings.TrimPrefix(file, "l/")) ||
				!strings.Contains(err.Error(), "restore a backup") {
				t.Errorf("bad sector at byte %d: %v", at, err)
			}
		}
	})
}
