package wal_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
)

func TestWithoutPreallocation(t *testing.T) {
	d := faultfs.New(8 << 20)
	d.DisablePreallocation = true
	opts := diskOptions(d)
	opts.ZeroAheadBytes = 32 << 10
	o := openOwner(t, "l", opts)
	for range 100 {
		o.mustPublish(1, 2, 1000)
	}
	o.mustClose()
	lines := 0
	for len(o.log) > 0 {
		if strings.Contains(<-o.log, "cannot preallocate") {
			lines++
		}
	}
	if lines != 1 {
		t.Errorf("%d lines about preallocation", lines)
	}
	o = openOwner(t, "l", opts)
	defer o.mustClose()
	if good, errs := readAll(t, o.lane, 1, 1000, wal.ReadLimits{}); len(errs) > 0 || offsetsAre(good, 0, 200) != nil {
		t.Errorf("%d records, %v", len(good), errs)
	}
}

func TestZerosStayAheadOfTheGroups(t *testing.T) {
	d := faultfs.New(32 << 20)
	opts := diskOptions(d)
	opts.SegmentBytes, opts.ZeroAheadBytes, opts.ZeroBytesPerSec = 1<<20, 256<<10, 1<<40
	o := openOwner(t, "l", opts)
	for o.lane.StatsOffCore().ZeroedBytes < 200<<10 {
		select {
		case <-o.notify:
		case <-time.After(time.Millisecond):
		}
	}
	for range 1500 {
		o.mustPublish(1, 2, 1000)
	}
	s := o.lane.StatsOffCore()
	if s.PrezeroedGroups == 0 || s.ZeroedBytes == 0 {
		t.Errorf("%d of %d groups in zeroed blocks, %d bytes zeroed", s.PrezeroedGroups, s.Groups, s.ZeroedBytes)
	}
	o.mustClose()
	o = openOwner(t, "l", opts)
	defer o.mustClose()
	if good, errs := readAll(t, o.lane, 1, 1000, wal.ReadLimits{}); len(errs) > 0 ||
		offsetsAre(good, 0, 3000) != nil || len(o.rec.Corruption) > 0 {
		t.Errorf("%d records, %v %v", len(good), errs, o.rec.Corruption)
	}
}

// Zeroing pauses while groups are large.
func TestZeroingPausesWhileGroupsAreLarge(t *testing.T) {
	d := faultfs.New(128 << 20)
	opts := diskOptions(d)
	opts.SegmentBytes, opts.MaxGroupBytes, opts.ZeroAheadBytes, opts.ZeroBytesPerSec = 16<<20, 1<<20, 4<<20, 1<<40
	o := openOwner(t, "l", opts)
	defer o.mustClose()
	publish := func() uint64 {
		for range 40 {
			o.mustPublish(1, 200, 1000)
		}
		return o.lane.StatsOffCore().ZeroedBytes
	}
	before := publish()
	if grown := publish() - before; grown > 1<<20 { // allow for a chunk already in progress
		t.Errorf("%d bytes zeroed beside 8 MB of log in groups of 200 KB", grown)
	}
}

func TestSegmentsFitASmallDisk(t *testing.T) {
	d := faultfs.New(64 << 20)
	opts := diskOptions(d)
	opts.SegmentBytes, opts.MaxGroupBytes = 256<<20, 0
	opts.FirstSegmentBytes = opts.SegmentBytes
	o := openOwner(t, "l", opts)
	defer o.mustClose()
	o.mustPublish(1, 10, 1000)
	if size := len(d.ReadFile("l/0000000000000001.seg")); size > 8<<20 {
		t.Errorf("the first segment takes %d bytes of 64 MiB", size)
	}
}

func TestForgedGroupInPayloadIsIgnored(t *testing.T) {
	// A payload that contains a real group, including the salt, must not be mistaken for a group
	// while the surrounding log is intact. Creating such a payload requires read access to the
	// disk.
	d := faultfs.New(8 << 20)
	opts := diskOptions(d)
	o := openOwner(t, "l", opts)
	o.mustPublish(1, 1, 100)
	content := d.ReadFile("l/0000000000000001.seg")
	block := content[3*4096 : 4*4096]
	payload := append(make([]byte, 8192), block...)
	for i := range 8 {
		copy(payload[i*900:], block)
	}
	base, _ := o.lane.End(2)
	rec := append([]byte{0, 0, byte(len(payload) >> 8), byte(len(payload))}, payload...)
	err := o.do(func(token uint64) error {
		_, err := o.lane.Append(&wal.Batch{Kind: wal.KindRecords, Shard: 2, Base: base, Count: 1, Records: rec},
			wal.OnCommit, token)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	o.mustPublish(1, 1, 100)
	o.mustClose()
	o = openOwner(t, "l", opts)
	defer o.mustClose()
	if _, end, _ := o.lane.RangeOffCore(1); end != 2 || len(o.rec.Corruption) > 0 || o.rec.DiscardedTail != nil {
		t.Errorf("end %d, %v, %v", end, o.rec.Corruption, o.rec.DiscardedTail)
	}
}

// TestRecyclingManySegmentsSyncsDirectoryOnce deletes a shard that spans many segments. Creating
// the next segment must not wait for a directory sync per freed segment.
func TestRecyclingManySegmentsSyncsDirectoryOnce(t *testing.T) {
	d := faultfs.New(16 << 20)
	opts := diskOptions(d)
	o := openOwner(t, "l", opts)
	defer o.mustClose()
	for range 100 {
		o.mustPublish(1, 1, 8000)
	}
	segments := o.lane.StatsOffCore().Segments
	if segments < 10 {
		t.Fatalf("%d segments", segments)
	}
	var syncs, gone atomic.Int64
	done := make(chan struct{}, 1)
	d.OnOp(func(op faultfs.Op) {
		switch op.Kind {
		case faultfs.OpSyncDir:
			if syncs.Add(1); gone.Load() >= int64(segments-2) {
				select {
				case done <- struct{}{}:
				default:
				}
			}
		case faultfs.OpRename, faultfs.OpRemove:
			gone.Add(1)
		}
	})
	if err := o.do(func(token uint64) error { return o.lane.Delete(1, wal.OnCommit, token) }); err != nil {
		t.Fatal(err)
	}
	select {
	case <-done:
	case <-time.After(30 * time.Second):
		t.Fatalf("%d of %d segments are gone", gone.Load(), segments)
	}
	if n := syncs.Load(); n > 3 {
		t.Errorf("%d segments went with %d syncs of the directory", gone.Load(), n)
	}
}
