package wal

import (
	"errors"
	"sync/atomic"
	"testing"

	"felix/wal/record"
)

// limitedFS reports a configurable amount of free space.
type limitedFS struct {
	OSFS
	free atomic.Int64
}

func (fs *limitedFS) FreeBytes(string) (int64, error) { return fs.free.Load(), nil }

// TestFullDiskForOrdinarySegments leaves space only for control batches. Records must be rejected.
func TestFullDiskForOrdinarySegments(t *testing.T) {
	fs := &limitedFS{}
	fs.free.Store(1 << 30)
	opts := testOptions()
	opts.FS, opts.ReserveBytes, opts.SpareSegments = fs, 4096, -1
	r := openTestOwner(t, t.TempDir(), opts)
	defer r.close()
	fs.free.Store(80 << 10)
	for n := 0; ; n++ {
		end, _ := r.lane.End(1)
		_, err := r.lane.Append(testBatch(1, end, 1, 10000), OnCommit, 1)
		r.lane.Commit()
		if errors.Is(err, ErrDiskFull) {
			break
		}
		if err != nil && err != ErrBusy || n > 10000 {
			t.Fatalf("try %d: %v", n, err)
		}
		// groups in flight still hold reservations
		r.until(func() bool { return r.lane.groupsInFlight == 0 })
		if err == ErrBusy {
			r.wait()
		}
	}
	for range 100 {
		end, _ := r.lane.End(1)
		if _, err := r.lane.Append(testBatch(1, end, 1, 10000), OnCommit, 1); !errors.Is(err, ErrDiskFull) {
			t.Fatal(err)
		}
	}
	if err := r.lane.Delete(1, OnCommit, 1); err != nil {
		t.Errorf("a delete on a full disk: %v", err)
	}
	// The control reserve runs out too, because there is no next segment to add to it.
	for at := record.Offset(1); ; at++ {
		r.flush()
		err := r.lane.SetStart(2, at, OnCommit, 1)
		if errors.Is(err, ErrDiskFull) {
			break
		}
		if err != nil && err != ErrBusy || at > 1000 {
			t.Fatalf("start record %d: %v", at, err)
		}
	}
	fs.free.Store(1 << 30)
	for {
		_, err := r.append(testBatch(3, 0, 1, 1000), OnCommit)
		if err == nil {
			break
		}
		if !errors.Is(err, ErrDiskFull) {
			t.Fatal(err)
		}
		r.wait() // the lane notifies when there is space
	}
	r.flush()
}

// TestFullDiskForLargeBatches leaves space for small segments, but not for a segment that can hold
// a large batch. The batch must fail with ErrDiskFull instead of ErrBusy, even if a small next
// segment is ready; otherwise segments would be created and retired forever. It is accepted once
// there is space.
func TestFullDiskForLargeBatches(t *testing.T) {
	fs := &limitedFS{}
	fs.free.Store(1 << 30)
	opts := testOptions()
	opts.FS, opts.SegmentBytes, opts.ReserveBytes, opts.SpareSegments = fs, 256<<10, 4096, -1
	r := openTestOwner(t, t.TempDir(), opts)
	defer r.close()
	fs.free.Store(100 << 10)
	large := func() error {
		end, _ := r.lane.End(1)
		_, err := r.lane.Append(&Batch{Kind: KindRecords, Shard: 1, Base: end, Count: 1,
			Records: record.Append(nil, make([]byte, 180<<10))}, OnCommit, 1)
		r.lane.Commit()
		return err
	}
	// Use up the active segment and the preallocated next segment.
	for {
		err := large()
		if errors.Is(err, ErrDiskFull) {
			break
		}
		if err != nil && err != ErrBusy {
			t.Fatal(err)
		}
		r.until(func() bool { return r.lane.groupsInFlight == 0 })
		if err == ErrBusy {
			r.wait()
		}
	}
	for range 5 {
		// A small segment is created automatically and accepts small batches.
		for r.lane.nextSegmentFreeBytes.Load() == 0 {
			r.wait()
		}
		for range 3 {
			if err := large(); !errors.Is(err, ErrDiskFull) {
				t.Fatalf("a large batch beside a small segment: %v", err)
			}
		}
		r.publish(2, 1, 40<<10, OnCommit)
	}
	fs.free.Store(1 << 30)
	for {
		err := large()
		if err == nil {
			break
		}
		if err != ErrBusy && !errors.Is(err, ErrDiskFull) {
			t.Fatal(err)
		}
		r.wait()
		r.until(func() bool { return true })
	}
}

// TestLargeBatchAfterControlReserveIsUsed makes the active segment's capacity negative by using its
// control reserve, while the next segment is too small for a large batch. No reservation depends on
// that segment, so it must be replaced as soon as there is space.
func TestLargeBatchAfterControlReserveIsUsed(t *testing.T) {
	fs := &limitedFS{}
	fs.free.Store(1 << 30)
	opts := testOptions()
	opts.FS, opts.SegmentBytes, opts.ReserveBytes, opts.SpareSegments = fs, 256<<10, 4096, -1
	r := openTestOwner(t, t.TempDir(), opts)
	defer r.close()
	fs.free.Store(100 << 10)
	r.publish(1, 1, 1000, OnCommit)
	// Append small batches until the normal segments are used up and the next segment is small.
	for next := int64(0); next == 0 || next > 64<<10; next = r.lane.nextSegmentFreeBytes.Load() {
		r.publish(1, 1, 4000, OnCommit)
	}
	for at := record.Offset(1); r.lane.activeSegmentFreeBytes.Load() >= 0; at++ {
		if r.lane.activeSegmentFreeBytes.Load() > 2*blockSize {
			r.publish(1, 1, 4000, OnCommit)
			continue
		}
		if err := r.lane.SetStart(1, at, OnCommit, 0); err != nil {
			t.Fatal(err)
		}
		r.flush()
	}
	if r.lane.reservedBytes.Load() != 0 || r.lane.nextSegmentFreeBytes.Load() == 0 {
		t.Fatalf("%d bytes are promised, %d of room next", r.lane.reservedBytes.Load(), r.lane.nextSegmentFreeBytes.Load())
	}
	fs.free.Store(1 << 30)
	end, _ := r.lane.End(1)
	large := Batch{Kind: KindRecords, Shard: 1, Base: end, Count: 1, Records: record.Append(nil, make([]byte, 180<<10))}
	if _, err := r.append(&large, OnCommit); err != nil {
		t.Fatal(err)
	}
	r.flush()
}
