package workloads

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/backup/restore"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/tests/sim"
	"felix/core/compat"
)

func TestLastGoodCopySurvivesCorruptObjects(t *testing.T) {
	if testing.Short() {
		t.Skip("the tests of package offload cover corrupt objects")
	}
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+*storeSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim.Run(t, seed, randomCorruption, sim.WithObjectStore(3*time.Second))
		})
	}
}

// randomCorruption deletes and corrupts the objects and pages of records that are still on the disks, and combines that
// with outages, full disks and jumping clocks. Every record must stay readable, and every point complete.
func randomCorruption(w *sim.World, b *sim.History) {
	w.Store.LocalMaxAge = 5 * time.Second
	tl := newTieredLog(b, limitedStream, model.Retention{MaxSizeBytes: 1 << 40}).start()
	growWithFaults(w, b)
	b.RunClient(func(_ *sim.Process, rng *rand.Rand) bool {
		tl.corruptObject(rng)
		sim.Sleep(500 * time.Millisecond)
		return true
	})
	for range 2 {
		w.WaitUpTo(8 * time.Second)
		tl.corruptObject(w.Rand)
		outageWithFullDisk(w)
		checkPointsHaveAllRecords(w)
		jumpStoreClock(w)
	}
	startStoreFaults(b)
	injectFaults(w, b, 2)
	b.StopClients()
	w.Logf("%d objects and pages were corrupt", w.Store.CorruptObjects.Load())
	if w.Store.CorruptObjects.Load() == 0 {
		w.T.Error("no object was corrupt")
	}
	checkPointsHaveAllRecords(w)
	w.Store.DiskPressure.Store(100)
	verifyBucket(w, tl)
}

// corruptObject deletes, truncates or corrupts an object or a page whose records are all local. It spares the nodes
// that a check may have passed already, because no check can notice corruption that follows it.
func (tl *tieredLog) corruptObject(rng *rand.Rand) {
	const objectsPerCheck = 16 // a check reads the pages above these objects first
	w, ctx := tl.World, tl.World.T.Context()
	var candidates []tier.Entry
	for _, p := range w.Running() {
		s := p.Shard(tl.name, 0)
		bounds, d, err := s.Log().TierDirectory()
		if !s.ServedLocally() || err != nil {
			continue
		}
		unread := 0 // consecutive objects
		// The walk ends at a corrupt page.
		_ = d.Walk(tier.StoreLoader(ctx, w.Store), bounds.LiveStart, func(e tier.Entry) error {
			_, wasRead := w.Store.ReadKeys.Load(e.Key())
			switch {
			case e.Level != tier.LevelObject && unread >= objectsPerCheck:
				candidates = append(candidates, slices.Repeat([]tier.Entry{e}, objectsPerCheck)...)
			case e.Level != tier.LevelObject:
			case wasRead || e.From < bounds.LiveStart:
				unread = 0
				isAbove := func(page tier.Entry) bool { return page.To > e.From }
				candidates = slices.DeleteFunc(candidates, isAbove)
			default:
				unread++
				candidates = append(candidates, e)
			}
			return nil
		})
	}
	if len(candidates) == 0 {
		return
	}
	e := candidates[rng.IntN(len(candidates))]
	data, err := w.Store.Get(ctx, e.Key(), 0, e.ObjectBytes())
	if err != nil || len(data) == 0 {
		return // it is corrupt already
	}
	kind := rng.IntN(3)
	switch kind {
	case 0:
		err = w.Store.Delete(ctx, e.Key())
	case 1:
		err = w.Store.Put(ctx, e.Key(), data[:rng.IntN(len(data))])
	default:
		data[rng.IntN(len(data))] ^= 1
		err = w.Store.Put(ctx, e.Key(), data)
	}
	w.Must(err)
	w.Store.CorruptObjects.Add(1)
	w.Logf("the node of level %d with the offsets [%d, %d) has corruption of kind %d", e.Level, e.From, e.To, kind)
}

// outageWithFullDisk makes the store unreachable while the disk of one machine is full and the clock of one steps.
func outageWithFullDisk(w *sim.World) {
	fault := storetest.Fault{Effect: []storetest.Effect{storetest.Fail, storetest.Hang}[w.Rand.IntN(2)]}
	w.Logf("all machines have the store fault %+v", fault)
	for _, p := range w.Running() {
		defer p.StoreView.Inject(fault)()
	}
	w.Store.DiskPressure.Store(100)
	defer w.Store.DiskPressure.Store(0)
	defer w.StepClock(w.PickMachine())()
	defer w.FillDisk(w.PickMachine())()
	sim.Sleep(5 * time.Second)
}

// jumpStoreClock sets the store's clock a day ahead, and checks that the points still reach back by their retention.
func jumpStoreClock(w *sim.World) {
	w.Logf("the clock of the store jumps")
	w.Store.Age(24 * time.Hour)
	before, _, _ := restore.ListPoints(w.T.Context(), w.Store) // this view of the store never fails
	for range 8 {
		sim.Sleep(w.Store.Settings.SweepInterval / 2)
		points, _, _ := restore.ListPoints(w.T.Context(), w.Store)
		if len(before) == 0 || points[0].Key == before[0].Key {
			continue
		}
		if covered := points[len(points)-1].Time.Sub(points[0].Time); covered < w.Store.Settings.BackupRetention {
			w.T.Errorf("the points cover only %v", covered)
		}
	}
}

// checkPointsHaveAllRecords fails the test if the newest point needs a corrupt object for a record that its chains
// lack.
func checkPointsHaveAllRecords(w *sim.World) {
	ctx := w.T.Context()
	if points, _, _ := restore.ListPoints(ctx, w.Store); len(points) == 0 {
		return
	}
	opened, err := restore.OpenPoint(ctx, w.Store, time.Time{}, compat.Supported())
	w.Must(err)
	w.Must(opened.Verify(ctx))
	if notes := fmt.Sprint(opened.Notes); opened.MissingObjects > 0 && !strings.Contains(notes, "the backup also has") {
		w.T.Errorf("the newest point lacks records: %s", notes)
	}
}
