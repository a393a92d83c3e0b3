//go:build linux

package wal

import (
	"errors"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
	"time"
)

// A fakeSyncFile is a File that supports only Datasync, and counts the calls.
type fakeSyncFile struct {
	File
	err   error
	syncs int
}

func (f *fakeSyncFile) Datasync() error { f.syncs++; return f.err }

// A syncCountingFile is a real file that counts Datasync calls, which bypass io_uring.
type syncCountingFile struct {
	File
	calls int
}

func (f *syncCountingFile) Datasync() error { f.calls++; return f.File.Datasync() }

// Only consecutive single-batch syncs use fdatasync, and only if a processor is idle.
func TestSingleBatchSyncsUseSyscall(t *testing.T) {
	file, err := OSFS{}.Create(filepath.Join(t.TempDir(), "f"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	const never = -1
	for _, c := range []struct {
		name    string
		batches []int // batches in each sync; never means no hint
		spare   bool
		calls   int
	}{
		{"one after the other", []int{1, 1, 1, 1}, true, 3},
		{"no processor to spare", []int{1, 1, 1, 1}, false, 0},
		{"many", []int{2, 64, 3}, true, 0},
		{"the first of many", []int{1, 63, 1, 63}, true, 0},
		{"many, then one", []int{64, 1, 1}, true, 1},
		{"no hints", []int{never, never, never}, true, 0},
		{"one sync without a hint", []int{1, 1, never, 1}, true, 2},
	} {
		r, err := newRingBackend()
		if err != nil {
			t.Skipf("no io_uring here: %v", err)
		}
		now, used := time.Unix(1_800_000_000, 0), time.Duration(0)
		r.idleCPU.cpuTime = func() time.Duration { return used }
		f := &syncCountingFile{File: file}
		for _, batches := range c.batches {
			now = now.Add(2 * idleCheckInterval)
			if !c.spare {
				used += time.Hour
			}
			if batches != never {
				r.HintNextSync(batches, now)
			}
			if err := r.Write(f, [][]byte{make([]byte, 4096)}, 0, true); err != nil {
				t.Fatal(err)
			}
		}
		want := c.calls
		if runtime.GOMAXPROCS(0) == 1 {
			want = 0
		}
		if f.calls != want {
			t.Errorf("%s: %d of %d syncs were calls, want %d", c.name, f.calls, len(c.batches), want)
		}
		if err := r.Close(); err != nil {
			t.Error(err)
		}
	}
}

// A sync that the kernel canceled falls back to fdatasync. A failed sync is not retried.
func TestCanceledSyncFallsBackToSyscall(t *testing.T) {
	full := errors.New("full")
	for _, c := range []struct {
		name   string
		result int32
		then   error // result of the fallback
		want   error
		calls  int
	}{
		{"done", 0, full, nil, 0},
		{"failed", -int32(syscall.EIO), nil, syscall.EIO, 0},
		{"cancelled", -int32(syscall.ECANCELED), nil, nil, 1},
		{"cancelled, then failed", -int32(syscall.ECANCELED), full, full, 1},
	} {
		f := &fakeSyncFile{err: c.then}
		if err := handleSyncResult(f, c.result); !errors.Is(err, c.want) || f.syncs != c.calls {
			t.Errorf("%s: %v after %d calls, want %v after %d", c.name, err, f.syncs, c.want, c.calls)
		}
	}
}
