package wal_test

import (
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"felix/wal"
	"felix/wal/faultfs"
)

// resetFromLane sets the model of the given shards to the state of an open lane. Shards that were
// deleted, or were being deleted, get new IDs.
func (m *cutModel) resetFromLane(t *testing.T, l *wal.Lane, ids []uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.run++
	before := m.shards
	m.shards = map[uint64]*cutShard{}
	for k, id := range ids {
		old := before[id]
		start, end, ok := l.RangeOffCore(id)
		if old.deleted > 0 || !ok {
			m.nextID++
			ids[k] = m.nextID
			m.shards[m.nextID] = &cutShard{mode: old.mode}
			continue
		}
		s := &cutShard{mode: old.mode, issued: end, acked: end, started: start, ackedAt: start,
			runs: slices.Clone(old.runs[:end])}
		m.shards[id] = s
		if v, _, ok, err := l.ReadSnapshotSlotOffCore(id, 3); err != nil {
			t.Fatal(err)
		} else if ok {
			s.reg[0] = binary.LittleEndian.Uint64(v)
			s.reg[1] = s.reg[0]
		}
	}
}

// TestRepeatedPowerCuts cuts the power repeatedly, also during Open, and continues on the resulting
// disk each time. Discarded groups then lie underneath later groups in recycled segments, and defragmentation
// meets the remains of interrupted defragmentations. The runs take turns: the cut comes early, at a random
// operation, or at the next of defragSteps.
func TestRepeatedPowerCuts(t *testing.T) { synctest.Test(t, repeatedPowerCuts) }

func repeatedPowerCuts(t *testing.T) {
	// maxRunOps ends a run in which the awaited step does not occur.
	const maxRunOps = 5000
	runs := max(*powerCutOps/10, 3*len(defragSteps))
	rng := rand.New(rand.NewPCG(uint64(runs), 1))
	model := &cutModel{shards: map[uint64]*cutShard{}, nextID: 6}
	ids := []uint64{1, 2, 3, 4, 5, 6}
	for i, id := range ids {
		model.shards[id] = &cutShard{mode: []wal.Mode{wal.OnCommit, wal.Periodic, wal.None}[i/2]}
	}
	notify := make(chan struct{}, 1)
	disk, whileOpening := faultfs.New(16<<20), 0
	opts := cutOptions(disk, notify)
	var acked, issued map[uint64]cutShard // as of the last power cut outside Open
	for run := range runs {
		last, awaited := 1+rng.Int64N([]int64{12, 200, 1}[run%3]), ""
		if run%3 == 2 {
			last, awaited = maxRunOps, defragSteps[run/3%len(defragSteps)]
		}
		if strings.HasSuffix(awaited, "RESERVE") {
			disk.InjectFaults(denySpaceForOutput)
		}
		survival := survivals[rng.IntN(len(survivals))]
		luck := rand.New(rand.NewPCG(rng.Uint64(), 2))
		var operations atomic.Int64
		var running, isCut atomic.Bool
		var left *faultfs.Disk
		disk.OnOp(func(op faultfs.Op) {
			isAwaited := stepName(op) == awaited
			if operations.Add(1) != last && !isAwaited || isCut.Swap(true) {
				return
			}
			if awaited != "" && !isAwaited {
				t.Errorf("run %d: the step %q did not occur", run, awaited)
			}
			if !running.Load() {
				whileOpening++
				left = disk.Crash(survival, luck)
				return
			}
			acked = model.clone()
			left = disk.Crash(survival, luck)
			issued = model.clone()
		})
		opts.FS = disk
		l, rec, err := wal.Open("lane", opts)
		if err != nil {
			t.Fatalf("run %d: open: %v", run, err)
		}
		if err := checkLane(l, rec, acked, issued); err != nil {
			t.Fatalf("run %d: %v; close: %v", run, err, l.Close())
		}
		synctest.Wait()
		if !isCut.Load() {
			opts.LogID = rec.LogID // like the broker, which stores it after Open
			model.resetFromLane(t, l, ids)
			running.Store(true)
		}
		o := &cutOwner{cutModel: model, t: t, lane: l, notify: notify, done: map[uint64]func(){}, rng: rng}
		for !isCut.Load() {
			o.step(ids)
			if rng.IntN(4) == 0 {
				o.settle()
			}
		}
		o.settle()
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		disk = left
	}
	if whileOpening == 0 || whileOpening == runs {
		t.Errorf("%d of %d cuts were while the lane opened", whileOpening, runs)
	}
}

// denySpaceForOutput makes the defragmenter use the RESERVE file, as if another program had just filled the
// disk.
func denySpaceForOutput(op faultfs.Op) error {
	if stepName(op) == "allocate output" && op.Off <= 64<<10 {
		return syscall.ENOSPC
	}
	return nil
}
