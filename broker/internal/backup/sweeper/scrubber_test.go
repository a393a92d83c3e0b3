package sweeper

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/wal"
)

// scrubFor runs a new scrubber with the default settings, like a broker that stops after d.
func (w *world) scrubFor(d time.Duration) {
	ctx, cancel := context.WithTimeout(w.t.Context(), d+time.Second)
	defer cancel()
	w.NewScrubber(24*time.Hour, wal.DefaultScrubBytesPerSec).Run(ctx)
}

// countReads returns the number of gets of each object from now on.
func (w *world) countReads() map[string]int {
	var mu sync.Mutex
	reads := map[string]int{}
	w.store.Intercept(func(_ context.Context, op storetest.Op, key string) error {
		mu.Lock()
		defer mu.Unlock()
		if op == storetest.Get {
			reads[key]++
		}
		return nil
	})
	return reads
}

func (w *world) isMarked(object string) bool {
	key, _ := bucket.ParseKey(object)
	return w.exists(key.Mark(w.record.Timeline).String())
}

func TestScrubberFindsEveryFlippedByte(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 3)
		w.backUp()
		key := w.keysOf(1)[1]
		intact, err := w.store.Backend().Get(t.Context(), key, 0, 1<<20)
		w.must(err)
		for i := range intact {
			flipped := slices.Clone(intact)
			flipped[i] ^= 1
			undo := w.replace(key, flipped)
			w.scrubFor(time.Minute)
			_ = w.Sweep(t.Context())
			if s := w.Status(); s.MissingObjects != 1 || s.FirstMissing != key {
				t.Fatalf("with byte %d flipped, the status is %+v", i, s)
			}
			undo()
			w.must(w.Sweep(t.Context()))
			if w.isMarked(key) || w.Status().MissingObjects != 0 {
				t.Fatal("the intact object is still reported")
			}
		}
	})
}

func TestScrubberContinuesAfterRestartsAndPassesAGrowingShard(t *testing.T) {
	const stepObjects = scrubStepBytes / minScrubCostBytes
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, stepObjects+100)
		w.upload(2, stepObjects)
		w.upload(3, 1)
		last := w.keysOf(3)[0]
		objects := slices.Concat(w.keysOf(1), w.keysOf(2), w.keysOf(3))
		w.store.CorruptObject(last)
		reads := w.countReads()
		for step := range 3 {
			if w.isMarked(last) {
				t.Fatalf("the pass has ended after %d steps", step)
			}
			w.scrubFor(5 * time.Minute) // The rate allows no second step in this time.
			w.upload(1, stepObjects)
		}
		for _, key := range objects {
			if reads[key] == 0 || reads[key] > 2 {
				t.Fatalf("%s was read %d times", key, reads[key])
			}
		}
		if positions := w.store.Keys(w.record.Timeline.ScrubPrefix()); !w.isMarked(last) || len(positions) > 0 {
			t.Errorf("the pass has not ended; its positions are %v", positions)
		}
	})
}

func TestScrubberRunsOncePerIntervalOnTheResponsibleBroker(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 1)
		key, reads := w.keysOf(1)[0], w.countReads()
		w.scrubFor(47 * time.Hour)
		w.config.IsResponsible = func() bool { return false }
		w.scrubFor(47 * time.Hour)
		if want := 2 * 2; reads[key] != want { // the index and the block
			t.Errorf("the object was read %d times, want %d", reads[key], want)
		}
	})
}

func TestScrubberPassesUnreadableObjectsButNotAnOutage(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.upload(1, 40)
		w.upload(2, 3)
		w.remove(w.keysOf(1)[1]) // a page
		keys := w.keysOf(2)
		w.remove(keys[0])
		w.store.Inject(storetest.Fault{Ops: storetest.Get, Key: keys[1], Effect: storetest.Fail})
		w.store.CorruptObject(keys[2])
		endOutage := w.store.Inject(storetest.Fault{Ops: storetest.Get | storetest.Put, Effect: storetest.Fail})
		w.scrubFor(time.Hour)
		endOutage()
		w.scrubFor(time.Hour)
		marks := w.store.Keys(w.record.Timeline.CorruptPrefix())
		if len(marks) != 2 || !w.isMarked(keys[1]) || !w.isMarked(keys[2]) {
			t.Errorf("the marks are %s", strings.Join(marks, ", "))
		}
	})
}
