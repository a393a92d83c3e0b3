package wal_test

import (
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"felix/wal"
	"felix/wal/record"
)

// A ringOwner is an owner that waits for a real io_uring instance.
type ringOwner struct {
	*owner
	ringFD int
}

func openRingOwner(t *testing.T, dir string) *ringOwner {
	o := &ringOwner{owner: openOwner(t, dir, wal.Options{Now: time.Now, SegmentBytes: 256 << 10})}
	err := o.lane.OpenOwnerRing(func(fd int) error {
		o.ringFD = fd
		return nil
	})
	if err != nil {
		o.mustClose()
		t.Skipf("the test needs io_uring: %v", err)
	}
	return o
}

// drainUntil drains the lane until all tokens up to the given token have completed.
func (o *ringOwner) drainUntil(token uint64) {
	o.drainWhile(func() bool { return len(o.done) < int(token) })
}

// drainWhile waits for the ring only briefly, because the writer goroutine completes groups too.
func (o *ringOwner) drainWhile(isWaiting func() bool) {
	for deadline := time.Now().Add(30 * time.Second); isWaiting(); {
		if time.Now().After(deadline) {
			o.t.Fatalf("timed out after %d batches: %v", len(o.done), o.lane.Err())
		}
		o.lane.Commit()
		_, _ = unix.Poll([]unix.PollFd{{Fd: int32(o.ringFD), Events: unix.POLLIN}}, 1)
		o.lane.Drain(o.owner)
	}
}

// TestOwnerRing writes through the kernel's ring, across segment rolls, and closes the lane with a write
// in flight.
func TestOwnerRing(t *testing.T) {
	dir := t.TempDir()
	o := openRingOwner(t, dir)
	for range 100 {
		o.drainUntil(appendOne(o.owner))
	}
	appendOne(o.owner)
	o.lane.Commit()
	appendOne(o.owner)
	o.mustClose()
	o.lane.Drain(o.owner)
	for token := range o.token {
		if err, ok := o.done[token+1]; !ok || err != nil {
			t.Errorf("batch %d: completed %v, error %v", token, ok, err)
		}
	}
	if stats := o.lane.StatsOffCore(); stats.OwnerWrites == 0 || stats.SegmentRolls == 0 {
		t.Errorf("%d writes by the owner and %d rolls, want some of both", stats.OwnerWrites, stats.SegmentRolls)
	}

	reopened := openOwner(t, dir, wal.Options{Now: time.Now})
	defer reopened.mustClose()
	offsets, errs := readAll(t, reopened.lane, 1, 100, wal.ReadLimits{})
	if err := offsetsAre(offsets, 0, 102); err != nil {
		t.Error(err, errs)
	}
}

// TestOwnerRingOfReplica turns a lane with the kernel's ring into a replica, and stores entries across
// segment rolls.
func TestOwnerRingOfReplica(t *testing.T) {
	const entries = 100
	dir := t.TempDir()
	o := openRingOwner(t, dir)
	store := func(w *wal.RaftWrite) {
		if err := o.lane.Store(w); err != nil {
			t.Fatal(err)
		}
		o.drainWhile(func() bool { return o.lane.TakeStoredWriteCount() == 0 })
		if lag, err := o.lane.EndFileLag(); lag != 0 || err != nil {
			t.Fatalf("the END file lags by %d groups: %v", lag, err)
		}
	}
	store(&wal.RaftWrite{Term: 1, ReplicaID: 1})
	for at := range record.Offset(entries) {
		data := wal.EntryData(wal.Batch{Kind: wal.KindRecords, Shard: 1, Base: at, Count: 1,
			Records: records(1, at, 1, 100)})
		o.drainWhile(func() bool { return o.lane.ReserveEntry(data) != nil })
		store(&wal.RaftWrite{Term: 1, Entry: wal.Entry{Index: uint64(at) + 1, Term: 1, Data: data}})
		o.lane.SetCommitIndex(uint64(at) + 1)
	}
	if stats := o.lane.StatsOffCore(); stats.OwnerWrites == 0 || stats.SegmentRolls == 0 {
		t.Errorf("%d writes by the owner and %d rolls, want some of both", stats.OwnerWrites, stats.SegmentRolls)
	}
	o.mustClose()

	reopened := openOwner(t, dir, wal.Options{Now: time.Now})
	defer reopened.mustClose()
	offsets, errs := readAll(t, reopened.lane, 1, 100, wal.ReadLimits{})
	if err := offsetsAre(offsets, 0, entries); err != nil || reopened.rec.UncertainTail != nil {
		t.Error(err, errs, reopened.rec.UncertainTail)
	}
}
