package sweeper

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/core/golden"
	"felix/wal/record"
)

var errInjected = errors.New("injected failure")

// changeRandomly changes one of the streams from firstStream on, or the backup.
func (w *world) changeRandomly(firstStream uint64) {
	stream := firstStream + w.rng.Uint64N(3)
	s := w.shards[stream]
	switch n := w.rng.IntN(10); {
	case s == nil || n < 2:
		w.upload(stream, 1+w.rng.IntN(20))
	case n < 4:
		s.start += record.Offset(w.rng.Uint64N(uint64(s.end-s.start) + 1))
	case n == 4:
		pruned, err := s.directory.Prune(tier.StoreLoader(w.t.Context(), w.store.Backend()), s.start)
		w.must(err)
		s.directory = pruned
		s.revision++
	case n < 7:
		s.generation++
	case n == 7:
		w.put(w.record.Timeline.TierKey(stream, 0, w.rng.Uint64()))
		w.put(w.record.Timeline.LaneKey(1, w.rng.Uint64(), 0))
		w.put(bucket.Key{Kind: bucket.KindProbe, Random: w.rng.Uint64()}.String())
	case n == 8 && len(w.point.Lanes[0].Pending.Runs) > 0:
		w.finishBase()
	default:
		w.startBase()
	}
}

func TestOnlyUnreferencedObjectsAreDeleted(t *testing.T) {
	seeds := uint64(10)
	if testing.Short() {
		seeds = 1
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) { testRandomHistory(t, w, seed) })
		})
	}
}

func testRandomHistory(t *testing.T, w *world, seed uint64) {
	w.rng = rand.New(rand.NewPCG(seed, 0))
	firstStream := uint64(1)
	hasChanged := false // during the current sweep
	quiet := w.beforeFetch
	w.beforeFetch = func() error {
		switch w.rng.IntN(6) {
		case 0:
			return errInjected
		case 1, 2:
			w.changeRandomly(firstStream)
			hasChanged = true
		}
		return nil
	}
	w.beforeSnapshot = w.beforeFetch
	for range 50 {
		w.now = w.now.Add(time.Duration(w.rng.IntN(60)) * time.Minute)
		w.changeRandomly(firstStream)
		w.backUp()
		switch w.rng.IntN(10) {
		case 0:
			delete(w.shards, firstStream)
			firstStream++
		case 1:
			w.Sweeper = New(w.config)
		}
		var untilFailure atomic.Int64
		untilFailure.Store(w.rng.Int64N(60))
		w.store.Intercept(func(context.Context, storetest.Op, string) error {
			if untilFailure.Add(-1) == 0 {
				return errInjected
			}
			return nil
		})
		hasChanged = false
		err := w.Sweep(t.Context())
		// The order of parallel requests varies, so with any seed a change can spoil the last attempt for a directory.
		wasOvertaken := hasChanged && errors.Is(err, errNoDirectory)
		if !wasOvertaken && !errors.Is(err, errInjected) {
			w.must(err)
		}
		w.checkPoints()
		if missing := w.Status().FirstMissing; missing != "" {
			t.Fatalf("%s is reported as missing", missing)
		}
	}

	w.store.Intercept(nil)
	w.beforeFetch, w.beforeSnapshot = quiet, quiet
	w.must(w.passDeletionTime())
	needed := w.checkPoints()
	for _, key := range w.store.Keys("") {
		if !slices.Contains(needed, key) {
			t.Errorf("%s remains", key)
		}
	}
}

func TestPointsCoverRetention(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		first, second := w.backUp(), w.backUp()
		w.now = w.now.AddDate(1, 0, 0)
		w.must(w.Sweep(t.Context()))
		w.want(true, first, second) // the backup stands still

		w.backUp()
		w.must(w.pass(testSettings.BackupRetention - time.Hour))
		w.want(false, first)
		w.want(true, second) // it has the state at the start of the retention
		gets := w.store.Count(storetest.Get)
		w.must(w.pass(time.Hour))
		w.want(false, second)
		if n := w.store.Count(storetest.Get) - gets; n != 1 {
			t.Errorf("a sweep with one new point made %d downloads", n)
		}
		if s := w.Status(); s.Points != 5 || s.DeletedObjects != 2 || int(s.Objects) != len(w.store.Keys("")) {
			t.Errorf("the status is %+v", s)
		}
	})
}

func TestUncommittedAndForeignObjectsAreKept(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		own := w.record.Timeline
		foreign := []string{
			w.put(own.ClaimKey()), w.put(own.Prefix() + "later-format/1"), w.put(own.ShardPrefix(1, 0) + "notes"),
			w.put(own.PointsPrefix() + "notes"), w.put(bucket.Timeline{Number: 2}.TierKey(9, 0, 1)),
		}
		firstBase := w.put(own.LaneKey(2, 7, 0))
		w.now = w.now.AddDate(0, 0, 7)
		w.must(w.Sweep(t.Context()))
		w.want(true, firstBase)

		w.upload(1, 1)
		young := w.put(own.LaneKey(2, 8, 0))
		w.now = w.now.Add(testSettings.Grace - time.Second)
		w.backUp()
		w.must(w.Sweep(t.Context()))
		w.want(true, young)

		w.record.Released = own
		w.must(w.passDeletionTime())
		w.want(false, firstBase, young)
		w.want(true, foreign...)
	})
}

func TestPointInProgressKeepsDeletedStream(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 3)
		w.must(w.pass(time.Hour))
		pinned := w.keysOf(1)
		delete(w.shards, 1)
		w.must(w.Sweep(t.Context()))
		w.now = w.now.Add(testSettings.Grace / 2)
		point := w.backUp() // Its snapshots preceded the deletion.
		w.must(w.pass(testSettings.BackupRetention))
		w.want(true, append(pinned, point)...)
		w.must(w.pass(time.Hour))
		w.want(false, pinned...)
	})
}

func TestReturningReferenceRestartsTheWait(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.upload(1, 3)
		trimmed := w.keysOf(1)[:2]
		for _, start := range []record.Offset{2, 0, 2} {
			w.shards[1].start = start
			w.must(w.pass(3 * time.Hour))
			w.checkPoints()
		}
		w.must(w.passDeletionTime())
		w.want(false, trimmed...)
	})
}

func TestJumpsOfStoreClockLeavePointsComplete(t *testing.T) {
	for _, years := range []int{-1, 1} {
		inWorld(t, func(_ *testing.T, w *world) {
			w.upload(1, 3)
			w.must(w.pass(2 * time.Hour))
			w.now = w.now.AddDate(years, 0, 0)
			w.upload(1, 3)
			w.must(w.pass(time.Hour))
			delete(w.shards, 1)
			for range 8 {
				w.must(w.pass(time.Hour))
				w.checkPoints()
			}
		})
	}
}

func TestJumpOfOneClockExpiresNoPoint(t *testing.T) {
	const year = 365 * 24 * time.Hour
	for _, jump := range []struct{ store, brokers time.Duration }{{year, 0}, {-year, 0}, {0, year}, {0, -year}} {
		inWorld(t, func(_ *testing.T, w *world) {
			oldest := w.backUp()
			w.backUp()
			unfinished := w.put(w.record.Timeline.LaneKey(2, 7, 0))
			w.now = w.now.Add(jump.store)
			w.brokerSkew += jump.brokers - jump.store
			w.backUp()
			w.must(w.Sweep(w.t.Context()))
			w.want(true, unfinished)
			w.must(w.pass(testSettings.SweepInterval))
			w.want(true, oldest)
			w.must(w.passDeletionTime())
			w.want(false, oldest)
		})
	}
}

func TestDoubtProtectsOnlyItsShard(t *testing.T) {
	page := func(w *world) string { return w.shards[1].directory.Entries[1].Key() }
	tests := []struct {
		name      string
		cause     func(w *world)
		wantError bool
	}{
		{"no leader", func(w *world) { w.beforeSnapshot = func() error { return errInjected } }, true},
		{"failing fetch", func(w *world) { w.beforeFetch = func() error { return errInjected } }, true},
		{"corrupt page", func(w *world) { w.store.CorruptObject(page(w)) }, true},
		{"missing page", func(w *world) { w.remove(page(w)) }, true},
		{"malformed directory", func(w *world) { w.shards[1].directory = &tier.Directory{Entries: []tier.Entry{{}}} }, true},
		{"lost log", func(w *world) { w.shards[1].isLost = true }, false},
		{"endless moves", func(w *world) {
			w.beforeSnapshot = func() error {
				w.shards[1].generation++
				return nil
			}
		}, true},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.upload(1, 40)
				orphan := w.put(w.record.Timeline.TierKey(2, 0, 1))
				test.cause(w)
				kept := w.store.Keys(w.record.Timeline.ShardPrefix(1, 0))
				err := w.passDeletionTime()
				if strings.Contains(w.Status().LastError, "stream 1") != test.wantError {
					t.Errorf("the sweep returned %v", err)
				}
				w.want(true, kept...)
				w.want(false, orphan)
			})
		})
	}
}

func TestUnreadableManifestProtectsChains(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		old := []string{w.backUp(), w.backUp()}
		w.now = w.now.AddDate(0, 0, 1)
		w.startBase()
		corrupt := w.backUp()
		w.store.CorruptObject(corrupt)
		if err := w.Sweep(t.Context()); err == nil {
			t.Error("the sweep has ignored a corrupt newest point")
		}
		w.want(true, old...)

		w.startBase()
		if err := w.pass(testSettings.BackupRetention); err == nil || !strings.Contains(err.Error(), corrupt) {
			t.Errorf("the sweep returned %v", err)
		}
		w.checkPoints()
		w.must(w.pass(time.Hour))
	})
}

func TestCorruptGarbageListOnlyDelaysDeletion(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		orphan := w.put(w.record.Timeline.TierKey(1, 0, 1))
		w.must(w.pass(time.Hour))
		list := w.store.Keys(w.record.Timeline.GarbagePrefix())[0]
		w.store.CorruptObject(list)
		w.must(w.passDeletionTime())
		w.want(false, orphan, list)
	})
}

func TestMissingObjectsAreReported(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 40)
		w.must(w.pass(4 * time.Hour))
		chain := w.store.Keys(w.record.Timeline.LanesPrefix())
		missing := []string{w.keysOf(1)[5], chain[3], chain[1], w.point.Catalog}
		var undos []func()
		for i, key := range missing {
			undos = append(undos, w.lose(key))
			if err := w.Sweep(t.Context()); (err != nil) != (i > 0) { // a corrupt backup stops the expiry of points
				t.Errorf("without %s, the sweep returned %v", key, err)
			}
			if s := w.Status(); s.MissingObjects != i+1 || s.FirstMissing != missing[0] {
				t.Errorf("without %s, the status is %+v", key, s)
			}
		}
		for _, undo := range undos {
			undo()
		}
		w.must(w.Sweep(t.Context()))
		if s := w.Status(); s.MissingObjects != 0 {
			t.Errorf("after the repair, the status is %+v", s)
		}
	})
}

func TestInheritedObjectsAreKeptUntilRelease(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 5)
		w.upload(2, 5)
		first := w.backUp()
		w.takeOver()
		w.upload(1, 5)
		w.must(w.passDeletionTime())
		w.want(true, first)

		w.record.Released = w.record.Timeline
		second := w.backUp()
		dropped := append(w.keysOf(1)[:2], w.keysOf(2)...)
		w.takeOver()
		w.shards[1].start = 2
		delete(w.shards, 2)
		w.must(w.passDeletionTime())
		w.want(false, first)
		w.want(true, second)
		w.checkPoints() // The second timeline needs objects of the first.

		w.record.Released = w.record.Timeline
		w.must(w.passDeletionTime())
		w.want(false, append(dropped, second)...)
		w.checkPoints()
		if w.Status().InheritedBytes == 0 {
			t.Error("the status omits the inherited objects")
		}
	})
}

func TestLossOfOwnershipStopsDeletions(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		for number := range uint64(2 * batchObjects) {
			w.put(w.record.Timeline.LaneKey(2, 7, number))
		}
		w.config.Confirm = func(context.Context) (bucket.Timeline, error) {
			if w.store.Count(storetest.Delete) > 0 {
				return bucket.Timeline{}, bucket.ErrNotOwner
			}
			return w.record.Timeline, nil
		}
		err := w.pass(time.Hour)
		if deleted := w.store.Count(storetest.Delete); !errors.Is(err, bucket.ErrNotOwner) || deleted != batchObjects {
			t.Errorf("the sweep deleted %d objects and returned %v", deleted, err)
		}
	})
}

func TestWalkVisitsEveryEntryOnce(t *testing.T) {
	w := newWorld(t)
	w.upload(1, 1200) // needs two levels of pages
	w.shards[1].start = 10
	var got []string
	w.must(walk(w.shards[1].directory, tier.StoreLoader(t.Context(), w.store), 10, func(e tier.Entry) error {
		got = append(got, e.Key())
		return nil
	}))
	want := w.keysOf(1)
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("visited %d entries, want %d", len(got), len(want))
	}
}

func TestScheduleOfSweeps(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		var leads atomic.Bool
		w.config.IsResponsible = leads.Load
		w.backUp()
		go w.Run(t.Context())
		after := func(d time.Duration, want Counters) {
			t.Helper()
			<-time.After(d)
			synctest.Wait()
			if got := w.Status().Counters; got != want {
				t.Fatalf("the counters are %+v, want %+v", got, want)
			}
		}
		after(3*time.Hour, Counters{})
		leads.Store(true)
		after(time.Minute, Counters{Sweeps: 1})
		w.store.Inject(storetest.Fault{Key: "/points/", Effect: storetest.Fail, Times: 1})
		after(time.Hour, Counters{Sweeps: 2, FailedSweeps: 1})
		after(15*time.Minute, Counters{Sweeps: 3, FailedSweeps: 1})
		w.store.Inject(storetest.Fault{Effect: storetest.Fail})
		after(24*time.Hour, Counters{Sweeps: 3 + 25, FailedSweeps: 1 + 25})
		w.store.Clear()
		w.store.Inject(storetest.Fault{Effect: storetest.Hang})
		after(3*time.Hour, Counters{Sweeps: 28, FailedSweeps: 26}) // The end of the test must stop the request.
	})
}

func TestOneManifestOfAnIdlePeriodIsDownloaded(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		var needed []string
		for period := range uint64(2) {
			w.point.Catalog = w.put(w.point.Timeline.CatalogKey(period))
			needed = append(needed, w.point.Catalog)
			for range 100 {
				w.now = w.now.Add(time.Minute)
				w.point.Sequence++
				_, err := backup.PutPoint(t.Context(), w.store.Backend(), &w.point, period)
				w.must(err)
			}
		}
		w.must(w.Sweep(t.Context()))
		w.want(true, needed...)
		if got := w.store.Count(storetest.Get); got != 2 {
			t.Errorf("the sweep has downloaded %d manifests, want 2", got)
		}
	})
}

func TestGarbageListFormat(t *testing.T) {
	key := bucket.Timeline{Number: 1, Random: 2}.TierKey(3, 4, 5)
	content := golden.Hex(t, "testdata/garbage.hex", encodeGarbage([]uint64{1, hashKey(key)}))
	var g garbage
	if err := g.addEntries(new(garbageList), content); err != nil || g.listOf(key) == nil {
		t.Errorf("the list has the entries %v and the error %v", g.entries, err)
	}
}

func FuzzGarbageList(f *testing.F) {
	f.Add(encodeGarbage([]uint64{1, 2}))
	f.Add([]byte{})
	f.Add([]byte{garbageVersion + 1})
	f.Fuzz(func(t *testing.T, content []byte) {
		var g garbage
		if isUnreadable(g.addEntries(new(garbageList), content)) {
			return
		}
		var hashes []uint64
		for _, e := range g.entries {
			hashes = append(hashes, e.hash)
		}
		if encoded := encodeGarbage(hashes); !bytes.Equal(encoded, content) {
			t.Errorf("%x was decoded as %x", content, encoded)
		}
	})
}

// BenchmarkSweep sweeps a shard with 1 TiB in objects of the default size. The time includes the store's work.
func BenchmarkSweep(b *testing.B) {
	w := newWorld(b)
	w.upload(1, 1<<15)
	w.backUp()
	for b.Loop() {
		w.must(w.Sweep(b.Context()))
	}
	b.ReportMetric(float64(w.store.Count(storetest.Get))/float64(b.N), "gets/op")
}

func TestUnfinishedPutsAreDeleted(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		unfinished, foreign := w.put(".tmp/felix-put-1"), w.put(".tmp/other")
		w.must(w.pass(testSettings.Grace / 2))
		w.want(true, unfinished)
		w.must(w.passDeletionTime())
		w.want(false, unfinished)
		w.want(true, foreign)
	})
}

func TestIncompletePointsExpireNothingAndKeepTheirObjects(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 3)
		w.must(w.pass(6 * time.Hour))
		complete := w.backUp()
		w.point.Lanes = append(w.point.Lanes, backup.Lane{ID: 9, Older: &backup.Origin{Catalog: w.point.Catalog}})
		var incomplete []string
		for range 10 {
			w.point.Catalog = w.put(w.point.Timeline.CatalogKey(w.rng.Uint64()))
			incomplete = append(incomplete, w.backUp())
			w.must(w.pass(time.Hour))
		}
		w.want(true, append(incomplete, complete)...)

		w.point.Lanes = w.point.Lanes[:1]
		w.point.Catalog = w.put(w.point.Timeline.CatalogKey(w.rng.Uint64()))
		w.must(w.pass(testSettings.BackupRetention))
		w.want(true, append(incomplete, complete)...)
		w.checkPoints()
		w.must(w.pass(time.Hour))
		w.want(false, append(incomplete, complete)...)
		w.checkPoints()
	})
}
