package wal_test

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/record"
)

// TestBackendFaults fails each kind of call of each backend on a real disk. The lane must stop with
// the cause and acknowledge nothing further, readers must see only durable records, and the next
// Open must recover every acknowledged record.
func TestBackendFaults(t *testing.T) {
	for _, kind := range []wal.BackendKind{wal.BackendSync, wal.BackendURing} {
		for _, fault := range []error{syscall.EIO, syscall.ENOSPC} {
			for _, call := range []string{"write", "write and sync", "the sync of a write", "sync"} {
				t.Run(fmt.Sprintf("%d/%v/%s", kind, fault, call),
					func(t *testing.T) { backendFault(t, kind, fault, call) })
			}
		}
	}
}

func backendFault(t *testing.T, kind wal.BackendKind, fault error, call string) {
	var armed bool // set before the failing group is submitted
	opts := wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 1 << 20, Backend: kind, ZeroAheadBytes: -1,
		SyncMarkerDelay: time.Hour, SyncInterval: time.Millisecond}
	failed := 0
	opts.WrapBackend = func(b wal.Backend) wal.Backend {
		return &failingBackend{Backend: b, whole: call == "the sync of a write", fail: func(c backendCall) error {
			if armed && c.write == (call != "sync") && c.sync == (call != "write") {
				failed++
				return fault
			}
			return nil
		}}
	}
	dir := t.TempDir()
	o := openOwner(t, dir, opts)
	o.mustPublish(1, 2, 3000)
	o.mustPublish(2, 2, 3000)
	armed = true
	mode := map[string]wal.Mode{"write": wal.None, "write and sync": wal.OnCommit, "the sync of a write": wal.OnCommit,
		"sync": wal.Periodic}[call]
	err := o.publish(1, 3, 3000, mode)
	if call == "sync" {
		if err != nil {
			t.Fatalf("a periodic publish counts once it is written: %v", err)
		}
		for deadline := time.After(30 * time.Second); o.lane.Err() == nil; {
			select {
			case <-time.After(time.Millisecond):
			case <-deadline:
				t.Fatal("the lane does not sync")
			}
		}
		err = o.lane.Err()
	}
	if !errors.Is(err, wal.ErrPoisoned) || !errors.Is(err, fault) {
		t.Fatalf("the failing call: %v", err)
	}
	for shard := range uint64(3) {
		if err := o.publish(shard, 1, 100, wal.None); !errors.Is(err, wal.ErrPoisoned) {
			t.Errorf("an append after it: %v", err)
		}
	}
	for shard := uint64(1); shard <= 2; shard++ {
		if _, end, _ := o.lane.RangeOffCore(shard); end != 2 {
			t.Errorf("readers of shard %d see up to %d, durable are 2", shard, end)
		}
		if good, errs := readAll(t, o.lane, shard, 3000, wal.ReadLimits{}); len(errs) > 0 || len(good) != 2 {
			t.Errorf("shard %d on a stopped lane: %v %v", shard, good, errs)
		}
	}
	if err := o.lane.Close(); !errors.Is(err, wal.ErrPoisoned) {
		t.Errorf("close: %v", err)
	}
	if failed != 1 {
		t.Errorf("%d calls failed: one was tried again", failed)
	}
	opts.WrapBackend = nil
	o = openOwner(t, dir, opts)
	defer o.mustClose()
	if len(o.rec.Corruption) > 0 {
		t.Errorf("corruption %v", o.rec.Corruption)
	}
	for shard := uint64(1); shard <= 2; shard++ {
		// If only the sync failed, the failed batch may survive, but only in its entirety.
		_, end, _ := o.lane.RangeOffCore(shard)
		if whole := record.Offset(5); end != 2 && (shard != 1 || call == "write" ||
			call == "write and sync" || end != whole) {
			t.Errorf("shard %d ends at %d", shard, end)
		}
		if _, errs := readAll(t, o.lane, shard, 3000, wal.ReadLimits{}); len(errs) > 0 {
			t.Errorf("shard %d: %v", shard, errs)
		}
		o.mustPublish(shard, 1, 3000)
	}
}

// A backendCall is one call of a failingBackend.
type backendCall struct {
	n     int // number of calls so far, including this call
	write bool
	sync  bool // with write: the write is to be synced
}

// A failingBackend wraps a real Backend and injects errors.
type failingBackend struct {
	wal.Backend
	// fail is called on the writer goroutine before each call and returns the error to inject. A
	// failed write still writes its first part.
	fail func(backendCall) error
	// whole makes a failed write store all its data without syncing, which simulates a failed sync.
	whole bool
	calls int
}

// Write implements wal.Backend.
func (b *failingBackend) Write(f wal.File, bufs [][]byte, off int64, sync bool) error {
	b.calls++
	if err := b.fail(backendCall{b.calls, true, sync}); err != nil {
		if !b.whole {
			bufs = bufs[:len(bufs)/2]
		}
		if len(bufs) > 0 {
			_ = b.Backend.Write(f, bufs, off, false) // the call has failed already
		}
		return err
	}
	return b.Backend.Write(f, bufs, off, sync)
}

// Sync implements wal.Backend.
func (b *failingBackend) Sync(f wal.File) error {
	b.calls++
	if err := b.fail(backendCall{b.calls, false, true}); err != nil {
		return err
	}
	return b.Backend.Sync(f)
}
