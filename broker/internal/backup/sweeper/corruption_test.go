package sweeper

import (
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/wal"
	"felix/wal/record"
)

// replace stores data under a key, and returns the function that brings the earlier content back.
func (w *world) replace(key string, data []byte) (undo func()) {
	store := w.store.Backend()
	earlier, err := store.Get(w.t.Context(), key, 0, 1<<20)
	w.must(err)
	w.must(store.Put(w.t.Context(), key, data))
	return func() { w.must(store.Put(w.t.Context(), key, earlier)) }
}

func (w *world) lose(key string) (undo func()) {
	defer w.remove(key)
	return w.replace(key, nil)
}

// loseAndHide loses a tiered object, and makes a hook of the lanes fail.
func (w *world) loseAndHide(hook *func() error) (undo func()) {
	recoverObject, earlier := w.lose(w.keysOf(1)[5]), *hook
	*hook = func() error { return errInjected }
	return func() {
		*hook = earlier
		recoverObject()
	}
}

func TestPointWithTheLastGoodCopyDoesNotExpire(t *testing.T) {
	inChain := func(w *world) string { return slices.Collect(w.point.Keys())[1] }
	for name, corruption := range map[string]func(w *world) (undo func()){
		"missing tiered object":   func(w *world) func() { return w.lose(w.keysOf(1)[5]) },
		"truncated tiered object": func(w *world) func() { return w.replace(w.keysOf(1)[5], []byte{1}) },
		"missing page":            func(w *world) func() { return w.lose(w.keysOf(1)[1]) },
		"corrupt tiered object that a reader has found": func(w *world) func() {
			key := w.keysOf(1)[5]
			w.store.CorruptObject(key)
			w.unreadable = []string{key}
			w.collectSuspects()
			w.unreadable = nil
			return func() { w.store.CorruptObject(key) }
		},
		"corrupt tiered object, and a restart": func(w *world) func() {
			key := w.keysOf(1)[5]
			w.store.CorruptObject(key)
			w.unreadable = []string{key}
			_ = w.pass(time.Hour)
			w.unreadable = nil
			w.Sweeper = New(w.config)
			return func() { w.store.CorruptObject(key) }
		},
		"missing object, and no leader": func(w *world) func() {
			return w.loseAndHide(&w.beforeSnapshot)
		},
		"missing object, and a failing fetch": func(w *world) func() {
			return w.loseAndHide(&w.beforeFetch)
		},
		"malformed directory": func(w *world) func() {
			s, current := w.shards[1], w.shards[1].directory
			s.directory = &tier.Directory{Entries: []tier.Entry{{}}}
			return func() { s.directory = current }
		},
		"missing object whose first records no point has": func(w *world) func() {
			s := w.shards[1]
			var b tier.Builder
			for offset := range record.Offset(4) {
				batch := wal.Batch{Kind: wal.KindRecords, Base: s.end + offset, Count: 1}
				batch.Records = record.Append(nil, []byte("x"))
				w.must(b.Add(&batch, nil))
			}
			s.end++
			w.backUp()
			s.end++
			w.backUp()
			w.commit(1, &b)
			s.localRecords = 1
			w.lastCopy = w.backUp()
			s.localRecords = 0
			w.backUp()
			keys := w.keysOf(1)
			return w.lose(keys[len(keys)-1])
		},
		"local records that a new chain lacks": func(w *world) func() {
			s := w.shards[1]
			s.localRecords = 2
			w.lastCopy = w.backUp()
			w.startBase()
			w.finishBase()
			chain := &w.point.Lanes[0].Chain
			chain.Lost = []wal.MissingRange{{Shard: model.StorageID(1, 0, 0), From: s.end - 1, To: s.end}}
			return func() { chain.Lost = nil }
		},
		"records that were corrupt at their upload": func(w *world) func() {
			s := w.shards[1]
			s.localRecords++
			s.end++
			w.lastCopy = w.backUp()
			var b tier.Builder
			w.must(b.AddLost(s.end-1, s.end))
			w.commit(1, &b)
			s.localRecords = 0
			return func() { s.start = s.end }
		},
		"outdated directory": func(w *world) func() {
			s, current := w.shards[1], w.shards[1].directory
			s.directory = &tier.Directory{Entries: current.Entries[:1]}
			return func() { s.directory = current }
		},
		"missing object of the newest chain":   func(w *world) func() { return w.lose(inChain(w)) },
		"truncated object of the newest chain": func(w *world) func() { return w.replace(inChain(w), []byte{1}) },
		"missing catalog":                      func(w *world) func() { return w.lose(w.point.Catalog) },
		"corruption that the archiver has found": func(w *world) func() {
			w.backupCorruption = "an object is corrupt"
			return func() { w.backupCorruption = "" }
		},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				w.upload(1, 40)
				w.shards[1].localRecords = 40
				w.backUp()
				w.lastCopy = w.backUp()
				w.shards[1].localRecords = 0
				w.startBase()
				w.finishBase()
				w.backUp()
				undo := corruption(w)
				if w.passDeletionTime() == nil {
					t.Error("the sweep reports no reason for keeping the point")
				}
				w.want(true, w.lastCopy)
				undo()
				w.checkPoints()
				w.must(w.passDeletionTime())
				w.want(false, w.lastCopy)
				w.want(false, w.store.Keys(w.record.Timeline.Prefix()+"corrupt/")...)
			})
		})
	}
}

func TestNewMarksCauseFewEarlySweeps(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 3)
		w.backUp()
		go w.Run(t.Context())
		object, _ := bucket.ParseKey(w.keysOf(1)[0])
		wantSweeps := func(after time.Duration, want uint64) {
			t.Helper()
			<-time.After(after + time.Millisecond)
			if got := w.Status().Sweeps; got != want {
				t.Fatalf("there were %d sweeps, want %d", got, want)
			}
		}
		addMark := func() {
			object.Random++
			w.put(object.Mark(w.record.Timeline).String())
		}
		wantSweeps(5*time.Minute, 1)
		addMark()
		wantSweeps(time.Minute, 2)
		addMark()
		wantSweeps(10*time.Minute, 2)
		wantSweeps(5*time.Minute, 3)
		wantSweeps(50*time.Minute, 3)
	})
}

func TestLossThatNoPointCanUndoKeepsNoPoint(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.upload(1, 3)
		first := w.backUp()
		w.remove(w.keysOf(1)[1])
		w.must(w.passDeletionTime())
		w.want(false, first)
	})
}

// The last point with the records also needs a later object, which an earlier point does not need.
func TestLossKeepsEveryPointThatHasTheRecords(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 40)
		w.shards[1].localRecords = 40
		restorable := w.backUp()
		w.backUp()
		keys := slices.Collect(w.point.Keys())
		for range 8 {
			w.backUp()
		}
		w.shards[1].localRecords = 0
		w.startBase()
		w.finishBase()
		w.backUp()
		w.remove(keys[len(keys)-1])
		w.remove(w.keysOf(1)[5])
		if w.passDeletionTime() == nil {
			t.Error("the sweep reports no reason for keeping the points")
		}
		w.want(true, restorable)
	})
}

func TestReleasedTimelineStaysWhileItMayHaveLostRecords(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 40)
		w.shards[1].localRecords = 40
		inherited := w.backUp()
		w.shards[1].localRecords = 0
		key := w.keysOf(1)[5]
		w.store.CorruptObject(key)
		object, _ := bucket.ParseKey(key)
		w.put(object.Mark(w.record.Timeline).String())
		w.put(w.record.Timeline.ClaimKey())
		w.takeOver()
		w.record.Released = w.record.Timeline
		if err := w.passDeletionTime(); err == nil || !strings.Contains(err.Error(), object.Timeline.String()) {
			t.Errorf("the sweep returned %v", err)
		}
		w.want(true, inherited)
		w.store.CorruptObject(key) // the second call undoes the first
		w.must(w.passDeletionTime())
		w.want(false, inherited)
	})
}

func TestReleasedTimelineStaysWhileTheNewestPointIsCorrupt(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 3)
		inherited := w.backUp()
		w.takeOver()
		w.record.Released = w.record.Timeline
		w.remove(w.point.Catalog)
		if err := w.passDeletionTime(); err == nil || !strings.Contains(err.Error(), w.point.Catalog) {
			t.Errorf("the sweep returned %v", err)
		}
		w.want(true, w.needs[inherited]...)
	})
}

func TestLeaderLearnsOfCorruptionThatLocalCopiesCanRepair(t *testing.T) {
	for _, test := range []struct{ key, audits int }{{0, 0}, {1, 1}, {20, 1}, {40, 1}} { // the second key is a page
		inWorld(t, func(t *testing.T, w *world) {
			w.upload(1, 40)
			w.shards[1].localRecords = 30
			w.remove(w.keysOf(1)[test.key])
			_ = w.pass(time.Hour) // a missing page fails the sweep
			if want := slices.Repeat([]uint64{model.ShardID(1, 0)}, test.audits); !slices.Equal(w.audited, want) {
				t.Errorf("without key %d, the audited shards are %v", test.key, w.audited)
			}
		})
	}
}
