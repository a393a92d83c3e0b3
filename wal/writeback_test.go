package wal

import (
	"sync/atomic"
	"testing"
	"time"
)

func TestWritebackStartsOnlyForUnsyncedData(t *testing.T) {
	var calls atomic.Int32
	opts := testOptions()
	opts.SegmentBytes = 16 * writebackBytes
	opts.FirstSegmentBytes = opts.SegmentBytes
	opts.SyncInterval, opts.SyncMarkerDelay = time.Hour, time.Hour
	opts.startWriteback = func(f File, n int64) {
		calls.Add(1)
		startWriteback(f, n)
	}
	r := openTestOwner(t, t.TempDir(), opts)
	defer r.lane.Close()
	for i, step := range []struct {
		mode      Mode
		wantCalls int32
	}{
		{OnCommit, 0}, {OnCommit, 0}, {Periodic, 0}, {OnCommit, 0}, {Periodic, 0}, {Periodic, 1}, {None, 1}, {None, 2},
	} {
		base, _ := r.lane.End(1)
		r.next++
		if _, err := r.lane.Append(testBatch(1, base, 1, writebackBytes*2/3), step.mode, r.next); err != nil {
			t.Fatal(err)
		}
		r.lane.Commit()
		r.until(func() bool { return len(r.tokens) == i+1 })
		if got := calls.Load(); got != step.wantCalls {
			t.Errorf("group %d: %d writebacks, want %d", i, got, step.wantCalls)
		}
	}
}
