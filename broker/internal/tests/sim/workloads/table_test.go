package workloads

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/tests/sim"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// This file holds the model of a stream that is compacted by key, and its scenarios.

const tableStream, tableMaxLag = "table", 2 * time.Second

// A tableUpdate with an empty value is a tombstone.
type tableUpdate struct{ key, value string }

// A table has one idempotent producer, which retries each batch until it is acknowledged. The offset of each update
// is therefore known in advance.
type table struct {
	*sim.History
	updates  []tableUpdate // by offset; guarded by History.Mu
	acked    int
	sequence uint64
}

func newTable(b *sim.History, maxLag time.Duration) *table {
	p := b.World.Running()[0]
	b.World.Must(p.Catalog.CreateStreamWithParents(p.Ctx, model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: tableStream, Durable: true,
		Compaction: model.Compaction{Policy: model.CleanupCompact, MaxLag: maxLag, DeleteRetention: maxLag / 2},
	}))
	sim.Sleep(100 * time.Millisecond)
	return &table{History: b}
}

// add queues an update with a unique value of about the given size, or a tombstone for size 0.
func (tb *table) add(key, bytes int) {
	u := tableUpdate{key: fmt.Sprint("key ", key)}
	if bytes > 0 {
		u.value = fmt.Sprintf("table value %d;%s", len(tb.updates), strings.Repeat(".", bytes))
	}
	tb.Locked(func() { tb.updates = append(tb.updates, u) })
}

// addRandom queues updates of a few frequent and many rare keys.
func (tb *table) addRandom(rng *rand.Rand, count int) {
	for range count {
		tb.add(rng.IntN(1<<rng.IntN(8)), []int{0, 0, 1, 30, 200, 1200}[rng.IntN(6)])
	}
}

// updateIndex converts an offset of the table, which a recovery may have raised, to an index of table.updates.
func updateIndex(s *shard.Shard, offset record.Offset) int {
	return int(uint64(offset) - s.Transactions().CountHidden(0, offset))
}

// send makes one attempt to publish the queued updates.
func (tb *table) send(p *sim.Process) bool {
	var pairs []string
	for _, u := range tb.updates[tb.acked:] {
		pairs = append(pairs, u.key, u.value)
	}
	a := compactiontest.Updates(pairs...)
	a.Idempotent, a.ProducerID, a.Sequence = true, 11, tb.sequence
	if tb.World.Seed%2 == 0 && tb.sequence%16 == 15 {
		sim.Compress(a)
	}
	switch outcome := p.Publish(p.Shard(tableStream, 0), a)[0]; outcome {
	case model.Appended, model.Duplicate:
		if updateIndex(p.Shard(tableStream, 0), a.BaseOffset) != tb.acked {
			tb.World.T.Errorf("an update of the table has offset %d, want %d", a.BaseOffset, tb.acked)
		}
		tb.acked = len(tb.updates)
		tb.sequence++
		return true
	case model.SequenceGap, model.UnknownProducer, model.SequenceExpired, model.SequenceReused:
		tb.World.T.Errorf("the producer of the table got %v for %d", outcome, tb.sequence)
	}
	return false
}

func (tb *table) flush() {
	tb.World.Eventually("the table is updated", func() bool { return tb.send(tb.World.RandomProcess(tb.World.Rand)) })
}

// fill sets the given number of keys.
func (tb *table) fill(keys, bytes int) {
	for key := range keys {
		tb.add(key, bytes)
		if key%8 == 7 || key == keys-1 {
			tb.flush()
		}
	}
}

// startTable starts a producer, and a client that checks random replicas.
func startTable(b *sim.History) *table {
	tb := newTable(b, tableMaxLag)
	tb.add(0, 1)
	tb.add(0, 0)
	tb.addRandom(b.World.Rand, 60)
	b.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		if tb.acked == len(tb.updates) {
			tb.addRandom(rng, 1+rng.IntN(8))
		}
		return tb.send(p)
	})
	b.RunClient(func(p *sim.Process, _ *rand.Rand) bool {
		tb.check(p)
		return true
	})
	return tb
}

func replay(updates []tableUpdate) map[string]string {
	values := map[string]string{}
	for _, u := range updates {
		values[u.key] = u.value
	}
	maps.DeleteFunc(values, func(_, value string) bool { return value == "" })
	return values
}

// readReplica returns the local replica's records from offset 0 to end.
func readReplica(s *shard.Shard, end record.Offset) (records []model.Record, _ error) {
	release := s.Log().Acquire(logread.Bulk)
	defer release()
	cursor := s.Log().Open(0)
	defer cursor.Close()
	for cursor.Offset() < end {
		if err := cursor.Load(wal.ReadLimits{To: end}); err != nil {
			return nil, err
		}
		for batch := range cursor.Batches {
			batch.Records = slices.Clone(batch.Records)
			records = batch.AppendTo(records)
		}
		cursor.ReleaseBudget()
	}
	return records, nil
}

// check fails the test unless the replica of p, however far it lags, gives the same table as all updates up to its end.
// It returns the number of stored records and that end, or zeros if the replica cannot be read now.
func (tb *table) check(p *sim.Process) (count, end int) {
	s := p.Shard(tableStream, 0)
	log, bounds := s.Log().WAL(), s.Log().HistoryBounds()
	live, _ := log.ShardSnapshotOffCore(s.ID())
	if s.Placement().Generation > 0 && !mover.IsCompleteCopy(live) {
		return 0, 0
	}
	records, err := readReplica(s, live.End)
	if errors.As(err, new(*wal.TrimmedError)) {
		tb.World.T.Errorf("%s has trimmed the table: %v", p.Machine.Name, err)
	}
	if err != nil || log != s.Log().WAL() || bounds != s.Log().HistoryBounds() {
		return 0, 0
	}
	var published, stored []tableUpdate
	tb.Locked(func() { published = tb.updates[:updateIndex(s, live.End)] })
	for _, r := range records {
		key, _, value := r.Split()
		u := tableUpdate{string(key), string(value)}
		if want := published[updateIndex(s, r.Offset)]; u != want {
			tb.World.T.Errorf("%s has %.20v at offset %d, want %.20v", p.Machine.Name, u, r.Offset, want)
		}
		stored = append(stored, u)
	}
	if got, want := replay(stored), replay(published); !maps.Equal(got, want) {
		tb.World.T.Errorf("%s has the table %.20v at offset %d, want %.20v", p.Machine.Name, got, live.End, want)
	}
	return len(stored), len(published)
}

// awaitReplicas waits until all running replicas have all updates in at most maxRecords records.
func (tb *table) awaitReplicas(maxRecords int) {
	tb.World.T.Helper()
	tb.World.Eventually(fmt.Sprintf("every replica has the table in %d records", maxRecords), func() bool {
		replicas := 0
		for _, p := range tb.World.Running() {
			if count, end := tb.check(p); end == len(tb.updates) && count <= maxRecords {
				replicas++
			}
		}
		return replicas >= min(3, len(tb.World.Running()))
	})
}

// awaitCompacted waits until no running replica has a superseded record or a tombstone.
func (tb *table) awaitCompacted() {
	tb.World.T.Helper()
	tb.awaitReplicas(len(replay(tb.updates)))
}

// verifyPurged checks that no file has a superseded value.
func (tb *table) verifyPurged() {
	latest := strings.Join(slices.Collect(maps.Values(replay(tb.updates))), "")
	pattern := regexp.MustCompile(`table value \d+;`)
	for _, m := range tb.World.Machines {
		for _, name := range m.Disk.FileNames() {
			for _, value := range pattern.FindAll(m.Disk.ReadFile(name), -1) {
				if !strings.Contains(latest, string(value)) {
					tb.World.T.Fatalf("%s of %s still holds %q", name, m.Name, value)
				}
			}
		}
	}
}

func TestSupersededValuesLeaveEveryDiskWithoutWrites(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		tb := newTable(b, tableMaxLag)
		tb.fill(40, 300)
		sim.Sleep(sim.PurgeAfter)
		sim.AwaitIntact(w, []byte(tb.updates[3].value))
		tb.add(3, 0)
		tb.add(30, 1)
		tb.add(30, 1)
		tb.flush()
		sim.Sleep(tableMaxLag + sim.PurgeAfter)
		tb.verifyPurged()
		tb.awaitCompacted()
	})
}

func TestReplicaThatMissedTombstoneLeadsWithoutItsKey(t *testing.T) {
	for _, needsSnapshot := range []bool{false, true} {
		t.Run(fmt.Sprint("snapshot=", needsSnapshot), func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
				tb := newTable(b, tableMaxLag)
				tb.fill(40, 300)
				sim.Sleep(2 * tableMaxLag)
				_, followers := tb.World.AwaitLeader(tableStream)
				absent := followers[0]
				w.Kill(absent)
				tb.add(35, 0)
				tb.flush()
				tb.awaitCompacted()
				if needsSnapshot {
					sim.RestartOthers(w, absent)
					absent.RepairBytesPerSec.Store(2 << 10)
				}
				p := w.Boot(absent)
				w.MoveTo(tableStream, absent)
				w.Eventually("the replica leads although its chunks keep being replaced", func() bool {
					tb.fill(2, 10)
					tb.check(p)
					return p.Shard(tableStream, 0).ServedLocally()
				})
				tb.awaitCompacted()
			})
		})
	}
}

func TestTableSurvivesLeaderFailureAtEachStepOfPass(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		tb := newTable(b, time.Hour)
		compact := func(p *sim.Process) error { return p.Cleaner.Compact(p.Ctx, p.Shard(tableStream, 0)) }
		tb.fill(12, 1000)
		for step, isComplete := int64(1), false; !isComplete; step++ {
			w.AwaitStable()
			leader, _ := tb.World.AwaitLeader(tableStream)
			p := leader.Process
			w.Must(compact(p))
			tb.awaitReplicas(12)
			tb.add(int(step+11)%12, 1000)
			tb.add(int(step)%12, 0)
			tb.flush()

			ended := make(chan bool, 2)
			var writes atomic.Int64
			dir := cluster.LaneDir("lanes", p.Shard(tableStream, 0).LaneID())
			leader.Disk.OnOp(func(op faultfs.Op) {
				isEntry := op.Kind == faultfs.OpWrite && strings.HasPrefix(op.Path, dir) &&
					!strings.HasSuffix(op.Path, "END")
				if isEntry && writes.Add(1) == step {
					ended <- false
				}
			})
			w.Tasks.Go(func() { ended <- compact(p) == nil })
			isComplete = <-ended
			if isComplete && step < 12 {
				w.T.Errorf("the pass had only %d writes", step)
			}
			sim.Sleep(w.Jitter("failure", 400*time.Microsecond)) // the entry may or may not reach the followers
			w.Stop(leader, step%2 == 0)
			tb.World.AwaitLeader(tableStream)
			tb.awaitReplicas(len(tb.updates))
			w.Boot(leader)
		}
		tb.awaitReplicas(12)
	})
}

func TestCorruptChunkIsRepairedFromReplica(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		tb := newTable(b, tableMaxLag)
		tb.fill(40, 300)
		sim.Sleep(tableMaxLag + sim.PurgeAfter)
		leader, followers := tb.World.AwaitLeader(tableStream)
		for _, m := range []*sim.Machine{leader, followers[0]} {
			if m.FlipText(m.Process.Shard(tableStream, 0).LaneID(), []byte(tb.updates[20].value)) == 0 {
				w.T.Fatalf("%s does not store the value", m.Name)
			}
		}
		tb.add(19, 0)
		tb.flush()
		sim.Sleep(2 * tableMaxLag) // the cleaner is the first reader
		tb.awaitCompacted()
	})
}

func TestSurvivorThatMissedMoveKeepsTable(t *testing.T) {
	for _, name := range []string{"none of the copy", "part of the copy", "stopped, then fetching"} {
		t.Run(name, func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
				tb := newTable(b, tableMaxLag)
				tb.fill(16, 64<<10)
				tb.add(3, 0)
				tb.flush()
				tb.awaitCompacted()
				sim.Sleep(10 * time.Second)
				source, followers := tb.World.AwaitLeader(tableStream)
				lane, destination := w.OtherLane(tableStream)
				survivor := followers[1-slices.Index(followers, destination)]
				switch name {
				case "none of the copy":
					w.DropRaft(lane, survivor)
				case "stopped, then fetching":
					w.Kill(survivor)
				}
				sim.Sleep(5 * time.Second)
				move := w.StartMove(source, tableStream, lane)
				if name == "part of the copy" {
					id := model.StorageID(move.Stream.ID, 0, move.Generation) | model.CleanedLogIDBit
					for i := 0; i < 10_000 && survivor.Process.LaneLog(lane).ContentsOffCore(id).Bytes == 0; i++ {
						sim.Sleep(time.Millisecond)
					}
					w.DropRaft(lane, survivor)
				}
				w.ExpectMoveEnd(source, "")
				if survivor.Process == nil {
					sim.RestartOthers(w, survivor)
					survivor.RepairBytesPerSec.Store(1)
					w.Boot(survivor)
				}
				sim.Sleep(5 * time.Second)

				if intact := sim.RecoverStreamAlone(w, survivor, tableStream); int(intact) != len(tb.updates) {
					w.T.Errorf("the preview promises %d offsets, want %d", intact, len(tb.updates))
				}
				w.Must(survivor.Process.Catalog.ResumeRetention(survivor.Process.Ctx))
				tb.fill(1, 1)
				w.AwaitMovesAtRest()
				tb.awaitCompacted()
			})
		})
	}
}

func TestRecoveryPreviewReportsMissingChunks(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		tb := newTable(b, tableMaxLag)
		survivor := w.Machines[2]
		w.Kill(survivor)
		tb.fill(24, 64<<10)
		sim.Sleep(40 * time.Second)
		sim.RestartOthers(w, survivor)
		survivor.RepairBytesPerSec.Store(1)
		p := w.Boot(survivor)
		w.Eventually("the snapshot is installed", func() bool {
			return p.Shard(tableStream, 0).Log().HistoryBounds().Exists
		})
		sim.Sleep(time.Second)
		if intact := sim.RecoverStreamAlone(w, survivor, tableStream); intact != 0 {
			w.T.Errorf("the preview promises %d offsets", intact)
		}
		if _, err := readReplica(survivor.Process.Shard(tableStream, 0), 24); !errors.As(err,
			new(*wal.CorruptionError)) {
			w.T.Errorf("a read of the lost records returns %v", err)
		}
	})
}
