package wal

import (
	"sync/atomic"
	"testing"
	"time"
)

// A steppedBackend performs each write only after a value from steps, and counts the separate syncs.
type steppedBackend struct {
	Backend
	steps chan struct{}
	syncs atomic.Int32
}

func (b *steppedBackend) Write(f File, bufs [][]byte, off int64, sync bool) error {
	<-b.steps
	return b.Backend.Write(f, bufs, off, sync)
}

func (b *steppedBackend) Sync(f File) error {
	b.syncs.Add(1)
	return b.Backend.Sync(f)
}

func TestPeriodicSyncDoesNotWaitForAnEmptyQueue(t *testing.T) {
	backend := &steppedBackend{steps: make(chan struct{})}
	opts := testOptions()
	opts.SegmentBytes, opts.MaxGroupBytes, opts.GroupBuffers = 1<<20, 4096, 8
	opts.SyncInterval, opts.SyncMarkerDelay = time.Nanosecond, time.Hour
	opts.WrapBackend = func(b Backend) Backend {
		backend.Backend = b
		return backend
	}
	r := openTestOwner(t, t.TempDir(), opts)
	defer r.lane.Close()
	defer close(backend.steps)
	for range 6 { // Each batch fills a group.
		base, _ := r.lane.End(1)
		r.next++
		if _, err := r.lane.Append(testBatch(1, base, 1, 3000), Periodic, r.next); err != nil {
			t.Fatal(err)
		}
	}
	for range 4 {
		backend.steps <- struct{}{}
	}
	if backend.syncs.Load() == 0 {
		t.Error("the writer has started a fourth group, but has not synced the first after its interval")
	}
}
