package restore

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// recordsAt returns a batch of shard 5 whose contents depend only on their offsets.
func recordsAt(from, to record.Offset) wal.Batch {
	b := wal.Batch{Kind: wal.KindRecords, Shard: 5, Base: from, Count: uint32(to - from), Time: 1}
	for offset := from; offset < to; offset++ {
		b.Records = record.Append(b.Records, bytes.Repeat(fmt.Appendf(nil, "<%d>", offset), 1<<(offset%13)))
	}
	return b
}

func slotAt(offset record.Offset, value string) wal.Batch {
	return wal.Batch{Kind: wal.KindSnapshotSlot, Shard: 5, Slot: 1, Base: offset, Records: []byte(value)}
}

// laneOf returns a lane that needs the records [start, end) and the slot at offset 7, and that has a frame for each batch.
func laneOf(start, end record.Offset, batches []wal.Batch) *Lane {
	log := wal.SnapshotShard{ID: 5, Start: start, End: end, Slots: []wal.SnapshotSlot{{Slot: 1, Offset: 7}}}
	return &Lane{
		Snapshot: &wal.Snapshot{TermEnds: []wal.EntryID{{Index: 9, Term: 1}}, Shards: []wal.SnapshotShard{log}},
		Frames: func(_ context.Context, handle backup.FrameHandler) error {
			for _, b := range batches {
				body := wal.EntryData(b)
				if err := handle(backup.FrameData, body); err != nil {
					return err
				}
				clear(body)
			}
			return nil
		},
	}
}

func TestLaneRestoresLiveDataFromFramesInAnyOrder(t *testing.T) {
	const start, end = 205, 1050
	var batches []wal.Batch
	for _, step := range []record.Offset{3, 7} {
		for from := record.Offset(0); from < end; from += step {
			batches = append(batches, recordsAt(from, from+step))
		}
	}
	rand.New(rand.NewPCG(1, 2)).Shuffle(len(batches), reflect.Swapper(batches))
	batches = append(batches, slotAt(7, "first"), slotAt(7, "second"), slotAt(6, "dead value"))
	dir := t.TempDir()
	lane := laneOf(start, end, batches)
	must(t, lane.installSnapshot(dir, time.Now))
	_, err := lane.backfill(t.Context(), dir, time.Now, laneProgress{}, func(laneProgress) error { return nil })
	must(t, err)

	segments, _ := filepath.Glob(dir + "/*.seg")
	for _, name := range segments {
		content, err := os.ReadFile(name)
		if err != nil || bytes.Contains(content, []byte("<100>")) || bytes.Contains(content, []byte("dead value")) {
			t.Errorf("%s has dead data (%v)", name, err)
		}
	}
	log, _, err := wal.Open(dir, wal.Options{Now: time.Now, ZeroAheadBytes: -1})
	must(t, err)
	defer log.Close()
	if value, _, _, err := log.ReadSnapshotSlotOffCore(5, 1); string(value) != "second" {
		t.Errorf("the slot has %q (%v)", value, err)
	}
	for next := record.Offset(start); next < end; {
		data, err := log.FetchOffCore([]wal.MissingRange{{Shard: 5, From: next, To: end}})
		if data == nil {
			t.Fatalf("offset %d is unreadable (%v)", next, err)
		}
		for b := range wal.Batches(data) {
			if b.Base > next || !bytes.Equal(b.Records, recordsAt(b.Base, b.End()).Records) {
				t.Fatalf("the batch [%d, %d) is wrong at offset %d", b.Base, b.End(), next)
			}
			next = b.End()
		}
	}
}

func TestVerificationFindsEveryAbsentBatch(t *testing.T) {
	all := []wal.Batch{recordsAt(2, 4), recordsAt(0, 2), slotAt(7, ""), recordsAt(4, 5)}
	for i, absent := range all {
		b := Backup{lanes: map[string]*Lane{"": laneOf(0, 5, slices.Concat(all[:i], all[i+1:]))}}
		err := b.Verify(t.Context())
		if want := fmt.Sprint("shard 5 at offset ", absent.Base); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestEachTimeSelectsItsPointDespiteWrongClocks(t *testing.T) {
	var points []backup.PointInfo
	for _, seconds := range []int64{10, 9000, 30, 20} {
		points = append(points, backup.PointInfo{Key: fmt.Sprint(seconds), Time: time.Unix(seconds, 0)})
	}
	wants := map[time.Time]string{{}: "20", time.Unix(29, 0): "20", time.Unix(31, 0): "30", time.Unix(9, 0): ""}
	for _, p := range points {
		wants[p.Time] = p.Key
	}
	for at, want := range wants {
		if got, err := selectPoint(points, at); got.Key != want || (err != nil) != (want == "") {
			t.Errorf("%v selects %q (%v), want %q", at, got.Key, err, want)
		}
	}
}

func TestTimeSelectsNoPointWithLaterWrites(t *testing.T) {
	store := storetest.Memory(t)
	var points []backup.PointInfo
	for _, p := range []backup.Point{
		{Time: time.Unix(10, 0), EndTime: time.Unix(12, 0)},
		{Time: time.Unix(20, 0)}, // from an older build
		{Time: time.Unix(30, 999), EndTime: time.Unix(33, 0)},
	} {
		p.Timeline.Number = 1
		key, err := backup.PutPoint(t.Context(), store, &p, 1)
		must(t, err)
		points = append(points, backup.PointInfo{Key: key, Time: p.Time.Truncate(time.Microsecond)})
	}
	const none = 0
	for at, want := range map[time.Time]int64{
		{}: 30, time.Unix(10, 0): 10, time.Unix(11, 0): none, time.Unix(12, 0): 10, time.Unix(21, 0): 20,
		time.Unix(30, 0): 30, time.Unix(30, 999): 30, time.Unix(32, 0): 20, time.Unix(33, 0): 30,
	} {
		b := &Backup{store: retryingStore{store}}
		info, err := selectPoint(points, at)
		must(t, err)
		info, _, err = b.skipLaterWrites(t.Context(), points, info, at)
		isRight := err == nil && info.Time.Unix() == want || err != nil && want == none
		if !isRight || (len(b.Notes) > 0) != (want == 20) {
			t.Errorf("%v selects %v (%v, %q), want second %d", at, info.Time, err, b.Notes, want)
		}
	}
}

func TestTieredObjectsAreChecked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, store := t.Context(), storetest.Memory(t)
		const count = 600 // enough for pages
		directory := new(tier.Directory)
		for i := range record.Offset(count) {
			var object tier.Builder
			err := object.Add(new(recordsAt(i, i+1)), nil)
			must(t, err)
			w := tier.Writer{Store: store, Timeline: bucket.Timeline{Number: 1 + uint32(i/400)}, Random: bucket.Random}
			directory, err = w.Upload(ctx, directory, &object)
			must(t, err)
		}
		var objects, pages []tier.Entry
		must(t, directory.Walk(tier.StoreLoader(ctx, store), 0, func(e tier.Entry) error {
			if e.Level >= tier.LevelPage {
				pages = append(pages, e)
			} else {
				objects = append(objects, e)
			}
			return nil
		}))
		readsContent := false
		check := func(wantMissing int, wantErr bool) {
			t.Helper()
			s := tieredShard{log: wal.SnapshotShard{Start: 1}, directory: directory.Append(nil)}
			err := s.check(ctx, retryingStore{store}, readsContent)
			if len(s.missing) != wantMissing || (err != nil) != wantErr {
				t.Errorf("found %d missing objects (%v), want %d", len(s.missing), err, wantMissing)
			}
		}
		must(t, store.Delete(ctx, objects[0].Key())) // below the start
		before := store.Count(storetest.Get)
		check(0, false)
		if gets := store.Count(storetest.Get) - before; gets != len(pages) {
			t.Errorf("the check made %d downloads for %d pages", gets, len(pages))
		}
		for _, op := range []storetest.Op{storetest.Get, storetest.List} {
			store.Inject(storetest.Fault{Ops: op, Effect: storetest.Fail, Times: 2*maxAttempts - 1})
			check(0, true) // An outage is not a missing object.
			check(0, false)
		}
		must(t, store.Delete(ctx, objects[count-1].Key()))
		must(t, store.Put(ctx, objects[count-2].Key(), []byte("truncated")))
		store.CorruptObject(pages[0].Key())
		check(3, false)
		store.CorruptObject(objects[400].Key())
		check(3, false)
		readsContent = true // only a verification downloads the records
		check(4, false)
	})
}

func TestPointsAreFoundWithoutTheirClaims(t *testing.T) {
	timelines := []bucket.Timeline{{Number: 9, Random: 3}, {Number: 10, Random: 2}, {Number: 12, Random: 1}}
	for claimed := range 1 << len(timelines) {
		store := storetest.Memory(t)
		for i, timeline := range timelines {
			must(t, store.Put(t.Context(), timeline.PointKey(1, time.Unix(1, 0), 1), nil))
			if claimed>>i&1 == 1 {
				must(t, store.Put(t.Context(), timeline.ClaimKey(), nil))
			}
		}
		if points, owner, err := ListPoints(t.Context(), store); len(points) != 3 || owner != timelines[2] {
			t.Errorf("with the claims %03b: got %v, %v, %v", claimed, points, owner, err)
		}
	}
}

func TestRemedyNeverTrimsLocalRecords(t *testing.T) {
	for liveStart, want := range map[record.Offset]string{10: "Do not trim", 15: "--before 15`", 30: "--before 20`"} {
		s := tieredShard{log: wal.SnapshotShard{Start: liveStart}}
		s.missing = []tier.Entry{{From: 10, To: 20}}
		if got := s.remedy(); !strings.Contains(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestLaneResumesAfterEachFrame(t *testing.T) {
	directory := wal.Batch{Kind: wal.KindSnapshotSlot, Shard: 5, Slot: model.SlotTierDirectory, Records: []byte("root")}
	batches := []wal.Batch{directory, recordsAt(2, 4), slotAt(7, "first"), recordsAt(0, 3), slotAt(7, "second")}
	for stop := range len(batches) + 1 {
		l, dir := laneOf(0, 4, batches), t.TempDir()
		l.Snapshot.Shards[0].Slots = append(l.Snapshot.Shards[0].Slots, wal.SnapshotSlot{Slot: directory.Slot})
		frames := l.Frames
		l.Frames = func(ctx context.Context, handle backup.FrameHandler) error {
			return cmp.Or(laneOf(0, 4, batches[:stop]).Frames(ctx, handle), context.Canceled)
		}
		var saved laneProgress
		save := func(p laneProgress) error {
			saved = p
			return nil
		}
		must(t, l.installSnapshot(dir, time.Now))
		if _, err := l.backfill(t.Context(), dir, time.Now, saved, save); err == nil || saved.Parts != stop {
			t.Fatalf("the first attempt has stored %+v after %d frames (%v)", saved, stop, err)
		}
		l.Frames = frames
		_, err := l.backfill(t.Context(), dir, time.Now, saved, save)
		must(t, err)
		values, err := wal.ReadSnapshotSlots(nil, dir, 1)
		if string(values[5]) != "second" || string(l.tierDirectories[5]) != "root" {
			t.Errorf("after %d frames: the slots are %q and %q (%v)", stop, values[5], l.tierDirectories[5], err)
		}
	}
}

func TestProgressMatchesGoldenFile(t *testing.T) {
	text, err := json.Marshal(progress{
		Request: "s3://backups/felix", Backup: "00ff", Time: time.Unix(1, 0).UTC(), IsBackupFaulty: true,
		Lanes: map[uint64]laneProgress{1: {LogID: 2, Parts: 3}},
	})
	must(t, err)
	golden.Check(t, "testdata/progress.json", append(text, '\n'))
}
