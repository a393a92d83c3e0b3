package workloads

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sort"
	"strings"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/shard"
	shardhistory "felix/broker/internal/shard/history"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/tests/sim"
	"felix/core/compat"
	"felix/wal"
	"felix/wal/record"
)

// This file holds the model of a tiered stream, and the checks of the bucket.

// The oldest records of these streams are deleted by a client and by retention, respectively.
const trimmedStream, limitedStream = "trimmed", "limited"

// tieredBatchRecords is the number of records in each batch of a tieredLog.
const tieredBatchRecords = 3

// A tieredLog is a tiered stream with one idempotent producer, whose payloads follow from their offsets.
type tieredLog struct {
	*sim.History
	name      string
	id        uint64
	retention model.Retention

	// History.Mu guards these fields.
	ackedAt   []time.Time   // by batch
	trimmedTo record.Offset // the highest requested trim
}

func newTieredLog(b *sim.History, name string, retention model.Retention) *tieredLog {
	return &tieredLog{History: b, name: name, id: sim.CreateTiered(b.World, name, retention), retention: retention}
}

func (tl *tieredLog) payload(offset record.Offset) string {
	padding := []int{0, 10, 10, 200, 200, 1500}[model.Mix64(uint64(offset))%6]
	return fmt.Sprint(tl.name, offset, strings.Repeat(".", padding))
}

// ackedBefore returns the end of the records that were acknowledged before the given time.
func (tl *tieredLog) ackedBefore(t time.Time) record.Offset {
	tl.Mu.Lock()
	defer tl.Mu.Unlock()
	batches := sort.Search(len(tl.ackedAt), func(i int) bool { return !tl.ackedAt[i].Before(t) })
	return record.Offset(batches * tieredBatchRecords)
}

func (tl *tieredLog) end() record.Offset { return tl.ackedBefore(time.Now().Add(1)) }

// send makes one attempt to publish the next batch.
func (tl *tieredLog) send(p *sim.Process) bool {
	base := tl.end()
	a := &shard.Append{RecordCount: tieredBatchRecords}
	a.Idempotent, a.ProducerID, a.Sequence = true, 13, uint64(base/tieredBatchRecords)
	for i := range record.Offset(tieredBatchRecords) {
		a.Records = record.Append(a.Records, []byte(tl.payload(base+i)))
	}
	if a.Sequence%4 == 3 {
		sim.Compress(a)
	}
	switch outcome := p.Publish(p.Shard(tl.name, 0), a)[0]; outcome {
	case model.Appended, model.Duplicate:
		if a.BaseOffset != base {
			tl.World.T.Errorf("a batch of %s has offset %d, want %d", tl.name, a.BaseOffset, base)
		}
		tl.Locked(func() { tl.ackedAt = append(tl.ackedAt, time.Now()) })
		return true
	case model.SequenceGap, model.UnknownProducer, model.SequenceExpired, model.SequenceReused:
		tl.World.T.Errorf("the producer of %s got %v at offset %d", tl.name, outcome, base)
	}
	return false
}

func (tl *tieredLog) fill(via *sim.Machine, batches int) {
	for range batches {
		tl.World.Eventually("a batch is published", func() bool { return tl.send(via.Process) })
	}
}

func (tl *tieredLog) trim(p *sim.Process, before record.Offset) error {
	tl.Locked(func() { tl.trimmedTo = max(tl.trimmedTo, before) })
	ctx, cancel := context.WithTimeout(p.Ctx, time.Second+1)
	defer cancel()
	return p.Shard(tl.name, 0).TrimOffCore(ctx, before, shard.AnyTime)
}

// start starts a producer, a reader and, unless the stream has a retention limit, occasional trims.
func (tl *tieredLog) start() *tieredLog {
	tl.RunClient(func(p *sim.Process, _ *rand.Rand) bool {
		hasSentFirst := tl.send(p)
		return hasSentFirst && tl.send(p)
	})
	tl.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		s, end := p.Shard(tl.name, 0), tl.end()
		from := record.Offset(rng.IntN(int(end) + 1))
		if tl.retention == (model.Retention{}) && rng.IntN(20) == 0 {
			_ = tl.trim(p, []record.Offset{from / 2, from / 2, from, end}[rng.IntN(4)])
		}
		if s.ServedLocally() {
			err := tl.read(p, from, min(from+20, end))
			if errors.Is(err, model.ErrTierLost) && s.ServedLocally() && p.Ctx.Err() == nil {
				tl.World.T.Errorf("%s: %v", p.Machine.Name, err)
			}
		}
		return true
	})
	return tl
}

// read reads the retained records of a range from the replica of p, and fails the test if any is wrong or skipped.
func (tl *tieredLog) read(p *sim.Process, from, to record.Offset) error {
	log := p.Shard(tl.name, 0).Log()
	readPage := func() error {
		defer log.Acquire(logread.Bulk)()
		cursor := log.Open(from)
		defer cursor.Close()
		err := cursor.Load(wal.ReadLimits{To: to})
		for batch := range cursor.Batches {
			for offset, payload := range batch.All {
				if offset != from || string(payload) != tl.payload(from) {
					return fmt.Errorf("%w: got %.20q at offset %d, want offset %d",
						errWrongRecord, payload, offset, from)
				}
				from++
			}
		}
		if err == nil && cursor.Offset() != from {
			return fmt.Errorf("%w: the cursor skips from %d to %d", errWrongRecord, from, cursor.Offset())
		}
		return err
	}
	for from < to {
		err := logread.AwaitTier(p.Ctx, readPage)
		if errors.Is(err, errWrongRecord) {
			tl.World.T.Errorf("%s on %s: %v", tl.name, p.Machine.Name, err)
		}
		if trimmed, ok := errors.AsType[*wal.TrimmedError](err); ok {
			tl.checkStart(p.Machine.Name, trimmed.Start)
			from = trimmed.Start
		} else if err != nil {
			return err
		}
	}
	return nil
}

var errWrongRecord = errors.New("wrong record")

// checkStart fails the test unless a trim or retention explains the oldest retained offset.
func (tl *tieredLog) checkStart(where string, start record.Offset) {
	var allowed record.Offset
	tl.Locked(func() { allowed = tl.trimmedTo })
	if tl.retention.MaxAge > 0 {
		allowed = max(allowed, tl.ackedBefore(time.Now().Add(-tl.retention.MaxAge/2))) // the clocks are skewed
	}
	if left := tl.retention.MaxSizeBytes; left > 0 {
		const maxOverheadBytes = 64 // per record
		for allowed = tl.end() + tieredBatchRecords; allowed > 0 && left > 0; allowed-- {
			left -= int64(len(tl.payload(allowed-1)) + maxOverheadBytes)
		}
	}
	if start > allowed {
		tl.World.T.Errorf("%s starts at %d in %s, want at most %d", tl.name, start, where, allowed)
	}
}

// awaitOffloaded waits until every replica has dropped all local records, and can read them from the store.
func (tl *tieredLog) awaitOffloaded() {
	w := tl.World
	w.T.Helper()
	for _, p := range w.Running() {
		w.Eventually(fmt.Sprintf("%s reads %s from the store", p.Machine.Name, tl.name), func() bool {
			s := p.Shard(tl.name, 0)
			hasReplica := p.Catalog.Layout().Lane(s.LaneID()).ReplicaOn(p.Machine.ID) != nil
			return !hasReplica || s.Log().HistoryBounds().LiveStart == tl.end() && tl.read(p, 0, tl.end()) == nil
		})
	}
}

func tieredKeys(w *sim.World) []string {
	return w.Store.Keys(w.Running()[0].Bucket.Record().Timeline.TierPrefix())
}

// verifyBucket waits until the streams are in the store and in a new point, and until no other tiered object is left.
func verifyBucket(w *sim.World, logs ...*tieredLog) {
	w.T.Helper()
	for _, tl := range logs {
		tl.awaitOffloaded()
	}
	offloadedAt := time.Now()
	w.Eventually("a new point exists", func() bool {
		return w.Running()[0].Archiver.Status().PointTime.After(offloadedAt)
	})
	w.Eventually("the bucket has exactly the needed tiered objects", func() bool {
		var needed []string
		for _, tl := range logs {
			needed = append(needed, sim.NeededKeys(w, tl.name)...)
		}
		slices.Sort(needed)
		return slices.Equal(needed, tieredKeys(w))
	})
	checkPoints(w, logs)
}

// checkPoints fails the test unless the oldest and the newest point can be restored. It takes no simulated time.
func checkPoints(w *sim.World, logs []*tieredLog) {
	points, _, _ := restore.ListPoints(w.T.Context(), w.Store) // this view of the store never fails
	if len(points) == 0 {
		return
	}
	for _, info := range []backup.PointInfo{points[0], points[len(points)-1]} {
		if err := checkPoint(w, w.T.Context(), info, logs); err != nil {
			w.T.Errorf("at %v, point %s: %v", time.Since(w.StartedAt), info.Key, err)
		}
	}
}

func checkPoint(w *sim.World, ctx context.Context, info backup.PointInfo, logs []*tieredLog) error {
	opened, err := restore.OpenPoint(ctx, w.Store, info.Time, compat.Supported())
	if err != nil {
		return err
	}
	if err := opened.Verify(ctx); err != nil {
		return err
	}
	if opened.MissingObjects > 0 {
		return fmt.Errorf("tiered objects are missing: %v", opened.Notes)
	}
	point, err := backup.GetPoint(ctx, w.Store, info.Key)
	if err != nil {
		return err
	}
	var stored []wal.SnapshotShard
	for _, lane := range point.Lanes {
		if len(lane.Chain.Runs) == 0 {
			continue
		}
		snapshot, err := backup.LastSnapshot(ctx, w.Store, point.Timeline, lane)
		if err != nil {
			return err
		}
		stored = append(stored, snapshot.Shards...)
	}
	for _, tl := range logs {
		err = errors.Join(err, tl.checkInPoint(point.Time, opened.State, stored))
	}
	return err
}

// checkInPoint checks that a point has the retained records that were acknowledged before its time.
func (tl *tieredLog) checkInPoint(at time.Time, state *catalog.State, stored []wal.SnapshotShard) error {
	want := tl.ackedBefore(at)
	if want == 0 {
		return nil
	}
	id := model.StorageID(tl.id, 0, state.PlacementOf(tl.id, 0).Generation)
	for _, log := range stored {
		if log.ID == id && log.End >= want {
			tl.checkStart("a point", shardhistory.BoundsOf(log).Start)
			return nil
		}
	}
	return fmt.Errorf("%s (log %d) lacks acknowledged offsets below %d: %+v", tl.name, id, want, stored)
}

// startStoreFaults keeps disturbing the requests of one process or of all processes, and varies the disk pressure.
func startStoreFaults(b *sim.History) {
	w := b.World
	b.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		fault := storetest.Fault{
			Ops:     storetest.Op(rng.IntN(16)),
			Key:     []string{"", "", "/tier/", "/lanes/", "/points/"}[rng.IntN(5)],
			Times:   []int{0, 0, 1, 3}[rng.IntN(4)],
			Latency: time.Duration(rng.Int64N(int64(time.Millisecond) << rng.IntN(13))),
			Effect:  []storetest.Effect{0, storetest.Fail, storetest.Hang, storetest.LateSuccess}[rng.IntN(4)],
		}
		victims := [][]*sim.Process{{p}, w.Running()}[rng.IntN(2)]
		duration := time.Duration(rng.Int64N(int64(time.Second) << rng.IntN(5)))
		w.Store.DiskPressure.Store([]int64{0, 0, 20, 100}[rng.IntN(4)])
		w.Logf("%d machines including %s have the store fault %+v for %v",
			len(victims), p.Machine.Name, fault, duration)
		for _, victim := range victims {
			defer victim.StoreView.Inject(fault)()
		}
		sim.Sleep(duration)
		return true
	})
}
