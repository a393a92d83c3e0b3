package wal

import "testing"

func TestSyncSizeEstimator(t *testing.T) {
	var s syncSizeEstimator
	var syncs, bytes uint64
	step := func(n, each uint64) int64 {
		syncs, bytes = syncs+n, bytes+n*each
		s.update(syncs, bytes)
		return s.bytesPerSync
	}
	if got := step(syncSizeWindow-1, 1000); got != 0 {
		t.Fatalf("known after %d syncs: %d", syncSizeWindow-1, got)
	}
	if got := step(1, 1000); got != 1000 {
		t.Fatalf("%d bytes a sync, want 1000", got)
	}
	if got := step(syncSizeWindow, 300<<10); got != 300<<10 {
		t.Fatalf("%d bytes a sync, want 300 KiB", got)
	}
	// Without syncs, as in Periodic mode, the estimate is the accumulated byte count.
	bytes += syncSizeWindow * maxSyncBytesForZeroing
	if s.update(syncs, bytes); s.bytesPerSync != syncSizeWindow*maxSyncBytesForZeroing {
		t.Fatalf("%d bytes without a sync, want %d", s.bytesPerSync, syncSizeWindow*maxSyncBytesForZeroing)
	}
	if got := step(syncSizeWindow, 100); got != 100 {
		t.Fatalf("%d bytes a sync, want 100", got)
	}
}
