package sweeper

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/wal"
	"felix/wal/record"
)

var testSettings = bucket.Settings{BackupRetention: 4 * time.Hour}.WithDefaults()

// A world imitates a cluster that writes to a bucket. Only the sweeper's requests are subject to faults.
type world struct {
	*Sweeper
	t      testing.TB
	store  *storetest.Store
	rng    *rand.Rand
	now    time.Time // the store's clock, which is unrelated to the broker's
	record bucket.Record
	shards map[uint64]*testShard // by stream ID
	point  backup.Point
	needs  map[string][]string // the keys that a restore needs, by the key of its point

	brokerSkew       time.Duration // of the brokers' clocks against now
	backupCorruption string
	unreadable       []string // keys that readers report
	audited          []uint64
	lastCopy         string // the key of a point

	beforeSnapshot, beforeFetch func() error
}

type testShard struct {
	generation   uint32 // also selects the lane
	directory    *tier.Directory
	start, end   record.Offset
	localRecords record.Offset // before end
	revision     record.Offset
	isLost       bool // the lane lacks the shard's log
}

func (s *testShard) lane() uint64 { return uint64(s.generation % 2) }

func inWorld(t *testing.T, test func(t *testing.T, w *world)) {
	synctest.Test(t, func(t *testing.T) { test(t, newWorld(t)) })
}

func newWorld(t testing.TB) *world {
	succeed := func() error { return nil }
	w := &world{
		t: t, rng: rand.New(rand.NewPCG(1, 2)), now: time.Date(1990, 1, 1, 0, 0, 0, 0, time.UTC),
		shards: map[uint64]*testShard{}, needs: map[string][]string{}, brokerSkew: 100_000 * time.Hour,
		beforeSnapshot: succeed, beforeFetch: succeed,
	}
	w.store = storetest.Wrap(storetest.NewMemory(func() time.Time { return w.now }))
	started := time.Now()
	w.Sweeper = New(Config{
		Store: w.store, Settings: testSettings, Lanes: w, Random: bucket.Random, Log: slog.New(slog.DiscardHandler),
		IsResponsible:     func() bool { return true },
		Confirm:           func(context.Context) (bucket.Timeline, error) { return w.record.Timeline, nil },
		Record:            func() bucket.Record { return w.record },
		BackupCorruption:  func() string { return w.backupCorruption },
		RepairBackup:      func(string, error) {},
		UnreadableObjects: func() []string { return w.unreadable },
		Elapsed:           func() time.Duration { return time.Since(started) },
	})
	w.takeOver()
	return w
}

func (w *world) Locations(context.Context) (map[uint64]uint64, error) {
	lanes := map[uint64]uint64{}
	for stream, s := range w.shards {
		lanes[model.StorageID(stream, 0, s.generation)] = s.lane()
	}
	return lanes, nil
}

func (w *world) Snapshot(_ context.Context, lane uint64) (*wal.Snapshot, Fetch, error) {
	if err := w.beforeSnapshot(); err != nil {
		return nil, nil, err
	}
	return w.snapshot(lane), w.fetch, nil
}

func (w *world) Repair(_ context.Context, id uint64, _ []tier.Entry) error {
	w.audited = append(w.audited, id)
	return nil
}

func (w *world) snapshot(lane uint64) *wal.Snapshot {
	snapshot := new(wal.Snapshot)
	lanes, _ := w.Locations(w.t.Context())
	for _, id := range slices.Sorted(maps.Keys(lanes)) {
		if s := w.copyOf(id); s.lane() == lane && !s.isLost {
			start := s.end - s.localRecords
			slots := []wal.SnapshotSlot{
				{Slot: model.SlotHistoryStart, Offset: s.start},
				{Slot: model.SlotTierDirectory, Offset: s.revision},
				{Slot: model.SlotHistoryEnd, Offset: s.end},
			}
			snapshot.Shards = append(snapshot.Shards, wal.SnapshotShard{ID: id, Start: start, End: s.end, Slots: slots})
		}
	}
	return snapshot
}

func (w *world) fetch(ranges []wal.MissingRange) ([]byte, error) {
	if err := w.beforeFetch(); err != nil {
		return nil, err
	}
	var batches []wal.Batch
	for _, r := range ranges {
		if s := w.copyOf(r.Shard); s != nil && s.revision == r.From {
			batches = append(batches,
				wal.Batch{Kind: wal.KindSnapshotSlot, Slot: r.Slot, Shard: r.Shard, Base: r.From, Records: s.directory.Append(nil)})
		}
	}
	return wal.EntryData(batches...), nil
}

func (w *world) copyOf(storageID uint64) *testShard {
	stream, _, generation := model.ParseStorageID(storageID)
	if s := w.shards[stream]; s != nil && s.generation == generation {
		return s
	}
	return nil
}

func (w *world) ShardName(id uint64) string { return fmt.Sprint("stream ", id/model.MaxNarrowShards) }

func (w *world) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) put(key string) string {
	w.must(w.store.Backend().Put(w.t.Context(), key, []byte("content")))
	return key
}

func (w *world) remove(key string) { w.must(w.store.Backend().Delete(w.t.Context(), key)) }

func (w *world) exists(key string) bool {
	_, err := w.store.Backend().Get(w.t.Context(), key, 0, 1)
	return err == nil
}

func (w *world) want(toExist bool, keys ...string) {
	w.t.Helper()
	for _, key := range keys {
		if w.exists(key) != toExist {
			w.t.Fatalf("at %v, the existence of %s is %t", w.now, key, !toExist)
		}
	}
}

// takeOver starts a timeline, which has no point yet.
func (w *world) takeOver() {
	w.record.Timeline = bucket.Timeline{Number: w.record.Timeline.Number + 1, Random: w.rng.Uint64()}
	w.point = backup.Point{Timeline: w.record.Timeline, Lanes: []backup.Lane{{ID: 1}}}
	w.startBase()
	w.finishBase()
}

func (w *world) startBase() {
	w.point.Lanes[0].Pending = backup.Chain{Runs: []backup.Run{{ID: w.rng.Uint64()}}}
}

func (w *world) finishBase() {
	w.point.Lanes[0] = backup.Lane{ID: 1, Chain: w.point.Lanes[0].Pending}
	w.point.Catalog = w.put(w.point.Timeline.CatalogKey(w.rng.Uint64()))
}

// backUp extends the chains, stores a point, and returns its key.
func (w *world) backUp() string {
	frame := backup.AppendFrame(nil, backup.FrameSnapshot, w.snapshot(0).Append(nil))
	for _, runs := range [][]backup.Run{w.point.Lanes[0].Chain.Runs, w.point.Lanes[0].Pending.Runs} {
		for i, run := range runs {
			key := w.point.Timeline.LaneKey(1, run.ID, uint64(run.Objects))
			bytes, err := backup.Put(w.t.Context(), w.store.Backend(), key, frame)
			w.must(err)
			runs[i].Bytes += bytes
			runs[i].Objects++
		}
	}
	w.point.Sequence++
	w.point.Time = w.now.Add(w.brokerSkew)
	key, err := backup.PutPoint(w.t.Context(), w.store.Backend(), &w.point, w.rng.Uint64())
	w.must(err)
	w.needs[key] = slices.Collect(w.point.Keys())
	for stream := range w.shards {
		w.needs[key] = append(w.needs[key], w.keysOf(stream)...)
	}
	return key
}

// upload adds objects of one record to a stream, which it creates if necessary.
func (w *world) upload(stream uint64, objects int) {
	if w.shards[stream] == nil {
		w.shards[stream] = &testShard{directory: new(tier.Directory)}
	}
	s := w.shards[stream]
	for range objects {
		var b tier.Builder
		w.must(b.Add(&wal.Batch{Kind: wal.KindRecords, Base: s.end, Count: 1, Records: record.Append(nil, []byte("x"))}, nil))
		w.commit(stream, &b)
	}
}

func (w *world) commit(stream uint64, b *tier.Builder) {
	s := w.shards[stream]
	writer := tier.Writer{
		Store: w.store.Backend(), Timeline: w.record.Timeline, Shard: model.ShardID(stream, 0), Random: w.rng.Uint64,
	}
	directory, err := writer.Upload(w.t.Context(), s.directory, b)
	w.must(err)
	s.directory = directory
	s.end = directory.End()
	s.revision++
}

// keysOf returns the keys that a stream needs, as far as its pages are readable.
func (w *world) keysOf(stream uint64) (keys []string) {
	s := w.shards[stream]
	_ = s.directory.Walk(tier.StoreLoader(w.t.Context(), w.store.Backend()), s.start, func(e tier.Entry) error {
		keys = append(keys, e.Key())
		return nil
	})
	return keys
}

// pass backs up and sweeps once per interval for the time d. It returns the error of the last sweep.
func (w *world) pass(d time.Duration) (err error) {
	for range d / testSettings.SweepInterval {
		w.now = w.now.Add(testSettings.SweepInterval)
		w.backUp()
		err = w.Sweep(w.t.Context())
	}
	return err
}

func (w *world) passDeletionTime() error { return w.pass(DeletionTime(testSettings)) }

// checkPoints fails unless all stored points are complete. It returns their keys and the keys that they need.
func (w *world) checkPoints() (needed []string) {
	w.t.Helper()
	maps.DeleteFunc(w.needs, func(point string, _ []string) bool { return !w.exists(point) })
	for point, keys := range w.needs {
		w.want(true, keys...)
		needed = append(append(needed, point), keys...)
	}
	return needed
}
