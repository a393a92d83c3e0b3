package cluster_test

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
	"felix/core/compat"
)

func TestLastGoodCopySurvivesCorruptObjects(t *testing.T) {
	if testing.Short() {
		t.Skip("the tests of package offload cover corrupt objects")
	}
	for seed := *firstSeed; seed < *firstSeed+*storeSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simulate(t, seed, randomCorruption, withObjectStore(3*time.Second))
		})
	}
}

// randomCorruption deletes and corrupts the objects and pages of records that are still on the disks, and combines that
// with outages, full disks and jumping clocks. Every record must stay readable, and every point complete.
func randomCorruption(w *world, b *history) {
	w.store.localMaxAge = 5 * time.Second
	tl := b.newTieredLog(limitedStream, model.Retention{MaxSizeBytes: 1 << 40}).start()
	w.growWithFaults(b)
	b.runClient(func(_ *process, rng *rand.Rand) bool {
		tl.corruptObject(rng)
		sleep(500 * time.Millisecond)
		return true
	})
	for range 2 {
		w.waitUpTo(8 * time.Second)
		tl.corruptObject(w.rng)
		w.outageWithFullDisk()
		w.checkPointsHaveAllRecords()
		w.jumpStoreClock()
	}
	b.startStoreFaults()
	w.injectFaults(b, 2)
	b.stopClients()
	w.logf("%d objects and pages were corrupt", w.store.corruptObjects.Load())
	if w.store.corruptObjects.Load() == 0 {
		w.t.Error("no object was corrupt")
	}
	w.checkPointsHaveAllRecords()
	w.store.diskPressure.Store(100)
	w.verifyBucket(tl)
}

// corruptObject deletes, truncates or corrupts an object or a page whose records are all local. It spares the nodes
// that a check may have passed already, because no check can notice corruption that follows it.
func (tl *tieredLog) corruptObject(rng *rand.Rand) {
	const objectsPerCheck = 16 // a check reads the pages above these objects first
	w, ctx := tl.w, tl.w.t.Context()
	var candidates []tier.Entry
	for _, p := range w.running() {
		s := p.shard(tl.name, 0)
		bounds, d, err := s.Log().TierDirectory()
		if !s.ServedLocally() || err != nil {
			continue
		}
		unread := 0                                                                             // consecutive objects
		_ = d.Walk(tier.StoreLoader(ctx, w.store), bounds.LiveStart, func(e tier.Entry) error { // ends at a corrupt page
			_, wasRead := w.store.readKeys.Load(e.Key())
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
	data, err := w.store.Get(ctx, e.Key(), 0, e.ObjectBytes())
	if err != nil || len(data) == 0 {
		return // it is corrupt already
	}
	kind := rng.IntN(3)
	switch kind {
	case 0:
		err = w.store.Delete(ctx, e.Key())
	case 1:
		err = w.store.Put(ctx, e.Key(), data[:rng.IntN(len(data))])
	default:
		data[rng.IntN(len(data))] ^= 1
		err = w.store.Put(ctx, e.Key(), data)
	}
	w.must(err)
	w.store.corruptObjects.Add(1)
	w.logf("the node of level %d with the offsets [%d, %d) has corruption of kind %d", e.Level, e.From, e.To, kind)
}

// outageWithFullDisk makes the store unreachable while the disk of one machine is full and the clock of one steps.
func (w *world) outageWithFullDisk() {
	fault := storetest.Fault{Effect: []storetest.Effect{storetest.Fail, storetest.Hang}[w.rng.IntN(2)]}
	w.logf("all machines have the store fault %+v", fault)
	for _, p := range w.running() {
		defer p.storeView.Inject(fault)()
	}
	w.store.diskPressure.Store(100)
	defer w.store.diskPressure.Store(0)
	defer w.stepClock(w.pickMachine())()
	defer w.fillDisk(w.pickMachine())()
	sleep(5 * time.Second)
}

// jumpStoreClock sets the store's clock a day ahead, and checks that the points still reach back by their retention.
func (w *world) jumpStoreClock() {
	w.logf("the clock of the store jumps")
	w.store.Age(24 * time.Hour)
	before, _, _ := restore.ListPoints(w.t.Context(), w.store) // this view of the store never fails
	for range 8 {
		sleep(w.store.settings.SweepInterval / 2)
		points, _, _ := restore.ListPoints(w.t.Context(), w.store)
		if len(before) == 0 || points[0].Key == before[0].Key {
			continue
		}
		if covered := points[len(points)-1].Time.Sub(points[0].Time); covered < w.store.settings.BackupRetention {
			w.t.Errorf("the points cover only %v", covered)
		}
	}
}

// checkPointsHaveAllRecords fails the test if the newest point needs a corrupt object for a record that its chains
// lack.
func (w *world) checkPointsHaveAllRecords() {
	ctx := w.t.Context()
	if points, _, _ := restore.ListPoints(ctx, w.store); len(points) == 0 {
		return
	}
	opened, err := restore.OpenPoint(ctx, w.store, time.Time{}, compat.Supported())
	w.must(err)
	w.must(opened.Verify(ctx))
	if notes := fmt.Sprint(opened.Notes); opened.MissingObjects > 0 && !strings.Contains(notes, "the backup also has") {
		w.t.Errorf("the newest point lacks records: %s", notes)
	}
}
