package wal_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

var powerCutOps = flag.Int("powercut.ops", 500, "operations of the power-cut workload; 10000 for a thorough run")

// A cutModel is the owner's view of a lane: the operations that it has issued and those that were
// acknowledged. mu is needed because the disk's hook runs on the lane's goroutines.
type cutModel struct {
	mu     sync.Mutex
	shards map[uint64]*cutShard
	nextID uint64
	run    uint32 // number of times that the lane was reopened
}

type cutShard struct {
	mode    wal.Mode
	issued  record.Offset // highest end issued
	acked   record.Offset // highest end acknowledged as durable
	seen    record.Offset // highest end a subscriber saw
	started record.Offset // highest start issued
	ackedAt record.Offset // highest start completed
	deleted int           // 1 issued, 2 completed
	runs    []uint32      // by offset, the run that appended the record; only appended to
	reg     [2]uint64     // snapshot slot versions: completed, issued
}

func (m *cutModel) clone() map[uint64]cutShard {
	m.mu.Lock()
	defer m.mu.Unlock()
	out := make(map[uint64]cutShard, len(m.shards))
	for id, s := range m.shards {
		out[id] = *s
	}
	return out
}

// cutPayload returns a record with its length prefix. Offsets that a power cut has discarded are used
// again, so the record also holds the number of the run of the lane that appended it.
func cutPayload(shard uint64, off record.Offset, run uint32, size int) []byte {
	p := binary.BigEndian.AppendUint32(nil, uint32(20+size))
	p = binary.LittleEndian.AppendUint64(p, shard)
	p = binary.LittleEndian.AppendUint64(p, uint64(off))
	p = binary.LittleEndian.AppendUint32(p, run)
	return append(p, bytes.Repeat([]byte{byte(shard) ^ byte(off)}, size)...)
}

// checkLane verifies that an open lane contains everything in acked and nothing beyond issued.
func checkLane(l *wal.Lane, rec *wal.Recovered, acked, issued map[uint64]cutShard) error {
	if len(rec.Corruption) > 0 || len(rec.UnknownEndShards) > 0 {
		return fmt.Errorf("corruption after a power cut: %v %v %v", rec.Corruption, rec.UnknownEndShards, rec.Warnings)
	}
	for id, a := range acked {
		i := issued[id]
		start, end, ok := l.RangeOffCore(id)
		if i.deleted > 0 {
			if ok && a.deleted == 2 {
				return fmt.Errorf("shard %d is back after its delete was acknowledged", id)
			}
			continue
		}
		if !ok {
			if a.acked > 0 && a.mode == wal.OnCommit {
				return fmt.Errorf("shard %d is gone, %d records were acknowledged", id, a.acked)
			}
			continue
		}
		if end > i.issued || start > i.started {
			return fmt.Errorf("shard %d has [%d, %d), asked for were start %d and end %d", id, start, end,
				i.started, i.issued)
		}
		if a.mode == wal.OnCommit && (end < a.acked || end < a.seen || start < a.ackedAt) {
			return fmt.Errorf("shard %d has [%d, %d), acknowledged were start %d and end %d, seen %d", id, start, end,
				a.ackedAt, a.acked, a.seen)
		}
		if err := readBack(l, id, start, end, i.runs); err != nil {
			return err
		}
		if v, _, ok, err := l.ReadSnapshotSlotOffCore(id, 3); err != nil {
			return err
		} else if a.reg[0] > 0 && !ok {
			return fmt.Errorf("shard %d lost its register", id)
		} else if ok {
			if got := binary.LittleEndian.Uint64(v); got < a.reg[0] || got > i.reg[1] {
				return fmt.Errorf("shard %d register is %d, acknowledged %d, asked for %d", id, got, a.reg[0], i.reg[1])
			}
		}
	}
	return nil
}

func readBack(l *wal.Lane, id uint64, start, end record.Offset, runs []uint32) error {
	r := l.NewReaderOffCore(id, start)
	defer r.Close()
	for r.Offset() < end {
		batches, err := r.Read(wal.ReadLimits{})
		if err != nil {
			return fmt.Errorf("shard %d at %d of [%d, %d): %w", id, r.Offset(), start, end, err)
		}
		if len(batches) == 0 {
			return fmt.Errorf("shard %d: nothing at %d of [%d, %d)", id, r.Offset(), start, end)
		}
		for _, b := range batches {
			off := b.Base
			for p := range record.All(recordsOf(&b)) {
				if len(p) < 20 || !bytes.Equal(p, cutPayload(id, off, runs[off], len(p)-20)[4:]) {
					return fmt.Errorf("shard %d: offset %d holds another record", id, off)
				}
				off++
			}
			if off != b.End() {
				return fmt.Errorf("shard %d: batch at %d has %d records of %d", id, b.Base, off-b.Base, b.Count)
			}
		}
	}
	return nil
}

// A crashChecker opens crash images of a disk and verifies them.
type crashChecker struct {
	model    *cutModel
	opts     wal.Options
	rng      *rand.Rand
	rngMu    sync.Mutex
	cuts     atomic.Int64
	again    atomic.Int64 // cuts during recovery
	failures chan error
}

func (c *crashChecker) rand() *rand.Rand {
	c.rngMu.Lock()
	defer c.rngMu.Unlock()
	return rand.New(rand.NewPCG(c.rng.Uint64(), c.rng.Uint64()))
}

var survivals = []faultfs.CrashMode{faultfs.DropUnsynced, faultfs.KeepUnsynced, faultfs.TearAt512Bytes,
	faultfs.TearAt4KiB, faultfs.KeepRandomSectors}

// hook simulates a power cut at an operation of d. acked is the acknowledged state before the
// operation, since the lane's other goroutines may make progress in the meantime.
func (c *crashChecker) hook(d *faultfs.Disk, op faultfs.Op, acked map[uint64]cutShard, nested bool) {
	if len(c.failures) > 0 {
		return
	}
	rng := c.rand()
	for i, s := range survivals {
		// By default, test two of the five crash modes, always including the harshest. The nightly
		// run tests all modes.
		if i > 0 && i != 1+rng.IntN(len(survivals)-1) && *powerCutOps < 5000 {
			continue
		}
		image := d.Crash(s, rng)
		issued := c.model.clone()
		if nested {
			c.again.Add(1)
		} else if c.cuts.Add(1)%48 == 0 {
			image.OnOp(func(op faultfs.Op) { c.hook(image, op, acked, true) })
		}
		err := c.check(image, acked, issued)
		image.OnOp(nil)
		if err != nil {
			select {
			case c.failures <- fmt.Errorf("cut at %s %s byte %d (%d bytes), survival %d, nested %v: %w", op.Kind,
				op.Path, op.Off, op.Len, s, nested, err):
			default:
			}
			return
		}
	}
}

func (c *crashChecker) check(image *faultfs.Disk, acked, issued map[uint64]cutShard) error {
	opts := c.opts
	opts.FS, opts.Notify, opts.SyncMarkerDelay = image, nil, time.Hour
	l, rec, err := wal.Open("lane", opts)
	if err != nil {
		return fmt.Errorf("open: %w", err)
	}
	image.OnOp(nil)
	err = checkLane(l, rec, acked, issued)
	if cerr := l.Close(); err == nil {
		err = cerr
	}
	return err
}

// cutOwner drives the workload as a core's loop would.
type cutOwner struct {
	*cutModel
	t      *testing.T
	lane   *wal.Lane
	notify chan struct{}
	done   map[uint64]func() // by token, called under mu
	token  uint64
	rng    *rand.Rand
}

func (o *cutOwner) OnDurable(_ uint64, _ record.Offset, token uint64, err error) {
	if err != nil {
		o.t.Errorf("completion: %v", err)
	}
	o.mu.Lock()
	o.done[token]()
	o.mu.Unlock()
	delete(o.done, token)
}

// try retries fn until the lane accepts it.
func (o *cutOwner) try(fn func(token uint64) error, done func()) {
	o.token++
	o.done[o.token] = done
	for {
		err := fn(o.token)
		if err == nil {
			return
		}
		if !errors.Is(err, wal.ErrBusy) {
			o.t.Fatalf("rejected: %v", err)
		}
		o.lane.Commit()
		if o.lane.Drain(o) == 0 {
			o.wait()
		}
	}
}

func (o *cutOwner) wait() {
	select {
	case <-o.notify:
	case <-time.After(5 * time.Minute):
		o.t.Fatal("timed out waiting for the lane")
	}
}

func (o *cutOwner) settle() {
	o.lane.Commit()
	for len(o.done) > 0 {
		if o.lane.Drain(o) == 0 {
			o.wait()
		}
		o.lane.Commit()
	}
}

func (o *cutOwner) add(id uint64, mode wal.Mode) {
	o.mu.Lock()
	o.shards[id] = &cutShard{mode: mode}
	o.mu.Unlock()
}

func (o *cutOwner) publish(id uint64, s *cutShard) {
	o.publishSized(id, s, 1+o.rng.IntN(6), func() int {
		size := o.rng.IntN(400)
		if o.rng.IntN(40) == 0 {
			return 9000
		}
		return size
	})
}

// publishSized appends a batch of n records, and calls nextSize for the size of each.
func (o *cutOwner) publishSized(id uint64, s *cutShard, n int, nextSize func() int) {
	base, _ := o.lane.End(id)
	b := &wal.Batch{Kind: wal.KindRecords, Shard: id, Base: base, Count: uint32(n), Time: 1}
	o.mu.Lock()
	for k := range n {
		off := base + record.Offset(k)
		s.runs = append(s.runs, o.run)
		size := nextSize()
		b.Records = append(b.Records, cutPayload(id, off, o.run, size)...)
	}
	if n%2 == 0 {
		makeOpaque(b)
	}
	s.issued = max(s.issued, b.End())
	o.mu.Unlock()
	end := b.End()
	o.try(func(token uint64) error { _, err := o.lane.Append(b, s.mode, token); return err },
		func() { s.acked = max(s.acked, end) })
}

// trim moves the start of a shard whose records up to seen have been read.
func (o *cutOwner) trim(id uint64, to, seen record.Offset) {
	s := o.shards[id]
	o.mu.Lock()
	s.seen, s.started = max(s.seen, seen), max(s.started, to)
	o.mu.Unlock()
	o.try(func(token uint64) error { return o.lane.SetStart(id, to, wal.OnCommit, token) },
		func() { s.ackedAt = max(s.ackedAt, to) })
}

func (o *cutOwner) setSlot(id uint64) {
	s := o.shards[id]
	o.mu.Lock()
	s.reg[1]++
	version := s.reg[1]
	o.mu.Unlock()
	b := &wal.Batch{Kind: wal.KindSnapshotSlot, Slot: 3, Shard: id, Records: le64(version)}
	o.try(func(token uint64) error { _, err := o.lane.Append(b, wal.OnCommit, token); return err },
		func() { s.reg[0] = max(s.reg[0], version) })
}

// replace deletes a shard, and returns the ID of a new shard with the same mode.
func (o *cutOwner) replace(id uint64) uint64 {
	s := o.shards[id]
	o.mu.Lock()
	s.deleted = 1
	o.nextID++
	o.mu.Unlock()
	o.try(func(token uint64) error { return o.lane.Delete(id, wal.OnCommit, token) }, func() { s.deleted = 2 })
	o.add(o.nextID, s.mode)
	return o.nextID
}

// step issues a random operation on one of the shards in ids, or lets time pass.
func (o *cutOwner) step(ids []uint64) {
	k := o.rng.IntN(len(ids))
	id := ids[k]
	s := o.shards[id]
	switch p := o.rng.IntN(100); {
	case p < 70:
		o.publish(id, s)
	case p < 80:
		start, end, ok := o.lane.RangeOffCore(id)
		if !ok || s.mode != wal.OnCommit || end == start {
			break
		}
		to := start + record.Offset(o.rng.IntN(int(end-start)+1))
		if o.rng.IntN(3) == 0 {
			to = end
		}
		o.trim(id, to, end)
	case p < 84:
		o.setSlot(id)
	case p < 85:
		ids[k] = o.replace(id)
	case p < 90:
		<-time.After(cutPurgeAfter / 10) // the lane's goroutines then compete with the next operations
	}
}

const cutPurgeAfter = time.Second

// cutOptions returns the options of a lane that defragments and purges often. They need testing/synctest.
func cutOptions(disk *faultfs.Disk, notify chan struct{}) wal.Options {
	return wal.Options{Lane: 3, FS: disk, SegmentBytes: 64 << 10, MaxGroupBytes: 16 << 10, Backend: wal.BackendSync,
		ZeroAheadBytes: 32 << 10, SyncInterval: time.Millisecond, SyncMarkerDelay: time.Millisecond, SpareSegments: 2,
		DefragDelay: time.Millisecond, PurgeAfter: cutPurgeAfter, CheckpointBytes: 32 << 10, Now: time.Now,
		Notify: func() {
			select {
			case notify <- struct{}{}:
			default:
			}
		}}
}

// defragSteps lists the disk operations of defragmentation and of freeing segments, as named by stepName.
var defragSteps = []string{
	"create output", "allocate output", "write output", "sync output", "truncate output", "rename output",
	"create RESERVE", "allocate RESERVE", "rename RESERVE",
	"create .seg.index", "write .seg.index", "remove .seg.index",
	"create .compacted.index", "write .compacted.index", "remove .compacted.index",
	"remove .seg", "remove .compacted",
}

// stepName returns the kind of op and the kind of its file.
func stepName(op faultfs.Op) string {
	file := path.Base(op.Path)
	if number, suffix, ok := strings.Cut(file, "."); ok {
		file = "." + suffix
		if isDefragmented := !strings.HasPrefix(number, "0000000000"); isDefragmented && suffix == "new" {
			file = "output"
		}
	}
	return string(op.Kind) + " " + file
}

// TestPowerCut cuts the power at every disk operation of a workload, and again at every operation of
// recovery. Open must always succeed, and no record that was acknowledged or seen by a subscriber may
// be lost.
func TestPowerCut(t *testing.T) {
	t.Parallel()
	ops := *powerCutOps / 2
	if wal.RaceEnabled && ops <= 250 {
		ops /= 5
	}
	for _, zero := range []int64{-1, 32 << 10} {
		t.Run(fmt.Sprintf("zero-ahead=%d", zero), func(t *testing.T) {
			t.Parallel()
			powerCut(t, 64<<10, zero, nil, func(o *cutOwner, _ *faultfs.Disk) { randomCutWorkload(o, ops) })
		})
	}
	t.Run("defragmentation", func(t *testing.T) {
		t.Parallel()
		powerCut(t, 64<<10, -1, defragSteps, defragCutWorkload)
	})
	t.Run("growth", func(t *testing.T) {
		t.Parallel()
		powerCut(t, 768<<10, 32<<10, []string{"allocate RESERVE", "remove .seg"}, growthCutWorkload)
	})
}

// growthCutWorkload grows the segments to their full size. One batch does not fit into the second segment,
// which must therefore be replaced.
func growthCutWorkload(o *cutOwner, disk *faultfs.Disk) {
	publish := func(size int) {
		o.publishSized(1, o.shards[1], 1, func() int { return size })
		o.settle()
		synctest.Wait()
	}
	publish(100)
	publish(100 << 10)
	for o.lane.StatsOffCore().SegmentRolls < 2 {
		publish(100)
		publish(40 << 10)
	}
	if sizes := segmentSizes(disk); len(slices.Compact(slices.Clone(sizes))) < 3 {
		o.t.Errorf("the segments have %v bytes, want at least three sizes", sizes)
	}
}

func randomCutWorkload(o *cutOwner, ops int) {
	ids := []uint64{1, 2, 3, 4, 5, 6}
	for range ops {
		o.step(ids)
		if o.rng.IntN(3) == 0 {
			o.lane.Commit()
		}
		if o.rng.IntN(4) == 0 {
			o.settle()
		}
		o.lane.Drain(o)
	}
}

// defragCutWorkload goes through each kind of defragmentation. Shard 1 survives all of them.
func defragCutWorkload(o *cutOwner, disk *faultfs.Disk) {
	// purge waits until the dead data is gone, which must move the slot of shard 1 to a new file.
	var home string
	purge := func(phase string) (rolls uint64) {
		o.settle()
		synctest.Wait()
		before := o.lane.StatsOffCore().SegmentRolls
		advance(cutPurgeAfter)
		previous := home
		home = o.lane.SlotFileName(1, 3)
		if home == previous || !strings.HasSuffix(home, ".compacted") || disk.ReadFile("lane/"+previous) != nil {
			o.t.Fatalf("%s: the slot was in %q and is in %q; the files are %v", phase, previous, home, disk.FileNames())
		}
		return o.lane.StatsOffCore().SegmentRolls - before
	}

	o.setSlot(1)
	o.setSlot(3)
	for i := 0; o.lane.StatsOffCore().SegmentRolls < 2; i++ {
		id := uint64(1 + i%6)
		o.publish(id, o.shards[id])
		if id == 6 {
			o.settle()
		}
	}
	o.publish(2, o.shards[2])
	o.replace(2)
	if purge("deletion") == 0 {
		o.t.Error("the active segment was not sealed for purging")
	}

	o.trim(1, 1, 1)
	o.setSlot(3)
	for _, id := range []uint64{4, 5, 6} {
		o.replace(id)
	}
	purge("defragmented sources")

	o.trim(1, o.shards[1].acked-1, 0)
	o.replace(3)
	takeFreeSpace(disk)
	purge("full disk")
}

// powerCut runs a workload and cuts the power after each of its disk operations, which must include
// wantSteps.
func powerCut(
	t *testing.T, segmentBytes, zeroAheadBytes int64, wantSteps []string, workload func(*cutOwner, *faultfs.Disk),
) {
	synctest.Test(t, func(t *testing.T) {
		seed := uint64(*powerCutOps)
		model := &cutModel{shards: map[uint64]*cutShard{}, nextID: 6}
		disk := faultfs.New(max(8<<20, int64(*powerCutOps)<<11))
		notify := make(chan struct{}, 1)
		opts := cutOptions(disk, notify)
		opts.ZeroAheadBytes = zeroAheadBytes
		opts.FirstSegmentBytes, opts.SegmentBytes = 64<<10, segmentBytes
		c := &crashChecker{model: model, opts: opts, rng: rand.New(rand.NewPCG(seed, uint64(zeroAheadBytes))),
			failures: make(chan error, 1)}
		var steps sync.Map
		disk.OnOp(func(op faultfs.Op) {
			steps.Store(stepName(op), true)
			c.hook(disk, op, model.clone(), false)
		})
		l, _, err := wal.Open("lane", opts)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = l.Close() }() // after a failure
		o := &cutOwner{cutModel: model, t: t, lane: l, notify: notify, done: map[uint64]func(){},
			rng: rand.New(rand.NewPCG(1, seed))}
		for i, mode := range []wal.Mode{wal.OnCommit, wal.OnCommit, wal.OnCommit, wal.OnCommit, wal.Periodic, wal.None} {
			o.add(uint64(i+1), mode)
		}
		workload(o, disk)
		o.settle()
		stats := l.StatsOffCore()
		if err := l.Close(); err != nil {
			t.Error(err)
		}
		if len(c.failures) > 0 {
			t.Fatal(<-c.failures)
		}
		t.Logf("%d disk operations, %d cuts, %d cuts during recovery", disk.OpCount(), c.cuts.Load(), c.again.Load())
		t.Logf("%d groups, %d rolls, %d released, %d recycled, %d defragmentations, %d sync markers", stats.Groups,
			stats.SegmentRolls, stats.ReleasedSegments, stats.RecycledSegments, stats.Defrags, stats.SyncMarkers)
		if c.cuts.Load() == 0 || c.again.Load() == 0 {
			t.Error("no cuts were made")
		}
		for _, step := range wantSteps {
			if _, ok := steps.Load(step); !ok {
				t.Errorf("the power was never cut at the step %q", step)
			}
		}
	})
}
