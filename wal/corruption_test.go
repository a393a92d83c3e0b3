package wal_test

import (
	"errors"
	"strings"
	"testing"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// corruptGroupHeaders creates a lane with one group per publish and destroys the headers of the
// given groups.
func corruptGroupHeaders(t *testing.T, groups ...int) (*faultfs.Disk, wal.Options) {
	t.Helper()
	d := faultfs.New(8 << 20)
	opts := diskOptions(d)
	o := openOwner(t, "l", opts)
	o.mustPublish(5, 2, 100)
	for shard := uint64(1); shard <= 4; shard++ {
		o.mustPublish(shard, 2, 100)
	}
	o.mustPublish(5, 2, 100)
	for range 2 {
		o.mustPublish(4, 2, 100)
	}
	o.mustClose()
	var heads []wal.DataRange
	for _, r := range wal.DataRanges(d, "l") {
		if r.Description == "group header" {
			heads = append(heads, r)
		}
	}
	for _, g := range groups {
		for i := range 8 {
			d.FlipBit("l/"+heads[g].Name, heads[g].From+int64(i)*7, uint(i))
		}
	}
	return d, opts
}

func TestLostGroupIsAttributedByNextGroup(t *testing.T) {
	// Group 0 is the checkpoint of the open, 1 is shard 5, 2 to 5 are shards 1 to 4.
	d, opts := corruptGroupHeaders(t, 3)
	o := openOwner(t, "l", opts)
	defer o.mustClose()
	if len(o.rec.Corruption) != 1 || o.rec.DiscardedTail != nil || len(o.rec.UnknownEndShards) != 0 {
		t.Fatalf("corruption %v, cut %v, unknown ends %v", o.rec.Corruption, o.rec.DiscardedTail, o.rec.UnknownEndShards)
	}
	corruption := o.rec.Corruption[0]
	if len(corruption.Shards) != 1 || corruption.Shards[0].Shard != 2 ||
		corruption.Shards[0].From != 0 || corruption.Shards[0].To != 2 ||
		corruption.Segment == "" || corruption.Position == 0 || corruption.Lane != 9 {
		t.Errorf("corruption %v", corruption)
	}
	if !strings.Contains(corruption.String(), "shard 2 offsets [0, 2)") {
		t.Errorf("corruption reads %q", corruption)
	}
	// Only the corrupt offsets are unreadable, and they are not reused.
	if good, errs := readAll(t, o.lane, 2, 100, wal.ReadLimits{}); len(good) != 0 || len(errs) != 1 {
		t.Errorf("corrupt shard: %v %v", good, errs)
	}
	if end, _ := o.lane.End(2); end != 2 {
		t.Errorf("the corrupt shard continues at %d, want 2", end)
	}
	o.mustPublish(2, 1, 100)
	if good, errs := readAll(t, o.lane, 2, 100, wal.ReadLimits{}); len(good) != 1 || len(errs) != 1 {
		t.Errorf("corrupt shard after an append: %v %v", good, errs)
	}
	for _, shard := range []uint64{1, 3, 4} {
		if _, errs := readAll(t, o.lane, shard, 100, wal.ReadLimits{}); len(errs) > 0 {
			t.Errorf("shard %d: %v", shard, errs)
		}
	}
	// Moving the start past the hole discards it.
	if err := o.do(func(token uint64) error { return o.lane.SetStart(2, 2, wal.OnCommit, token) }); err != nil {
		t.Fatal(err)
	}
	if good, errs := readAll(t, o.lane, 2, 100, wal.ReadLimits{}); len(good) != 1 || len(errs) != 0 {
		t.Errorf("after giving up: %v %v", good, errs)
	}
	_ = d
}

func TestTwoLostGroupsLeaveShardEndsUnknown(t *testing.T) {
	_, opts := corruptGroupHeaders(t, 3, 4)
	o := openOwner(t, "l", opts)
	defer o.mustClose()
	if len(o.rec.Corruption) != 1 || !o.rec.Corruption[0].ShardsUnknown {
		t.Fatalf("corruption %v", o.rec.Corruption)
	}
	// The next group's prevShardEnds covers shard 3, and shard 5 has a later batch. Only the end of
	// shard 1 is unknown.
	if len(o.rec.UnknownEndShards) != 1 || o.rec.UnknownEndShards[0] != 1 {
		t.Fatalf("suspect %v", o.rec.UnknownEndShards)
	}
	var d *wal.CorruptionError
	if err := o.publish(1, 1, 100, wal.OnCommit); !errors.As(err, &d) {
		t.Errorf("append to a suspect shard: %v", err)
	}
	if err := o.do(func(token uint64) error { return o.lane.SetStart(1, 1000, wal.OnCommit, token) }); err != nil {
		t.Fatal(err)
	}
	o.mustPublish(1, 1, 100)
	if _, end, _ := o.lane.RangeOffCore(1); end != 1001 {
		t.Errorf("end %d", end)
	}
}

func TestTornTailIsNotCorruption(t *testing.T) {
	d := faultfs.New(8 << 20)
	o := openOwner(t, "l", diskOptions(d))
	o.mustPublish(1, 2, 100)
	endFile := d.ReadFile("l/END")
	o.mustPublish(1, 2, 5000)
	image := d.Crash(faultfs.KeepUnsynced, nil) // before Close writes a sync marker
	// The lane updates the END file in the background. A crash that tears a group precedes that update.
	image.WriteFile("l/END", endFile)
	o.mustClose()
	var last wal.DataRange
	for _, r := range wal.DataRanges(image, "l") {
		if r.Last && r.Description == "records" {
			last = r
		}
	}
	image.FlipBit("l/"+last.Name, last.To-10, 3)
	opts := diskOptions(image)
	o = openOwner(t, "l", opts)
	if len(o.rec.Corruption) > 0 || o.rec.DiscardedTail == nil || o.rec.DiscardedTail.Bytes != 3*4096 {
		t.Fatalf("corruption %v, cut %+v", o.rec.Corruption, o.rec.DiscardedTail)
	}
	if end, _ := o.lane.End(1); end != 2 {
		t.Errorf("end %d, want 2", end)
	}
	o.mustPublish(1, 1, 100)
	o.mustClose()
	o = openOwner(t, "l", opts)
	defer o.mustClose()
	if good, errs := readAll(t, o.lane, 1, 100, wal.ReadLimits{}); len(errs) > 0 ||
		offsetsAre(good, 0, 3) != nil || o.rec.DiscardedTail != nil {
		t.Errorf("%v %v, cut %v", good, errs, o.rec.DiscardedTail)
	}
}

func TestCorruptSnapshotSlotIsReported(t *testing.T) {
	d := faultfs.New(8 << 20)
	opts := diskOptions(d)
	o := openOwner(t, "l", opts)
	b := &wal.Batch{Kind: wal.KindSnapshotSlot, Slot: 2, Shard: 1, Records: []byte("a value of some length")}
	if err := o.do(func(token uint64) error {
		_, err := o.lane.Append(b, wal.OnCommit, token)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	o.mustPublish(1, 1, 10)
	o.mustClose()
	for _, r := range wal.DataRanges(d, "l") {
		if r.Description == "snapshot_slot" {
			d.FlipBit("l/"+r.Name, r.To-3, 1)
		}
	}
	o = openOwner(t, "l", opts)
	defer o.mustClose()
	if len(o.rec.Corruption) != 1 || len(o.rec.Corruption[0].Shards) != 1 || o.rec.Corruption[0].Shards[0].Shard != 1 {
		t.Errorf("corruption %v", o.rec.Corruption)
	}
	if _, errs := readAll(t, o.lane, 1, 10, wal.ReadLimits{}); len(errs) > 0 {
		t.Errorf("the shard's records: %v", errs)
	}
}

func TestOffsetsAreNeverReused(t *testing.T) {
	d := faultfs.New(8 << 20)
	opts := diskOptions(d)
	for round := range 5 {
		o := openOwner(t, "l", opts)
		base, _ := o.lane.End(1)
		if base != record.Offset(round*3) {
			t.Fatalf("round %d starts at %d", round, base)
		}
		o.mustPublish(1, 3, 10)
		if err := o.do(func(token uint64) error {
			return o.lane.SetStart(1, base+3, wal.OnCommit, token)
		}); err != nil {
			t.Fatal(err)
		}
		o.mustClose()
	}
}
