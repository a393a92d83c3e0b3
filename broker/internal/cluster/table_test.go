package cluster_test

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
	*history
	updates  []tableUpdate // by offset; guarded by history.mu
	acked    int
	sequence uint64
}

func (b *history) newTable(maxLag time.Duration) *table {
	p := b.w.running()[0]
	b.w.must(p.catalog.CreateStreamWithParents(p.ctx, model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: tableStream, Durable: true,
		Compaction: model.Compaction{Policy: model.CleanupCompact, MaxLag: maxLag, DeleteRetention: maxLag / 2},
	}))
	sleep(100 * time.Millisecond)
	return &table{history: b}
}

// add queues an update with a unique value of about the given size, or a tombstone for size 0.
func (tb *table) add(key, bytes int) {
	u := tableUpdate{key: fmt.Sprint("key ", key)}
	if bytes > 0 {
		u.value = fmt.Sprintf("table value %d;%s", len(tb.updates), strings.Repeat(".", bytes))
	}
	tb.locked(func() { tb.updates = append(tb.updates, u) })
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
func (tb *table) send(p *process) bool {
	var pairs []string
	for _, u := range tb.updates[tb.acked:] {
		pairs = append(pairs, u.key, u.value)
	}
	a := compactiontest.Updates(pairs...)
	a.Idempotent, a.ProducerID, a.Sequence = true, 11, tb.sequence
	if tb.w.seed%2 == 0 && tb.sequence%16 == 15 {
		compress(a)
	}
	switch outcome := p.publish(p.shard(tableStream, 0), a)[0]; outcome {
	case model.Appended, model.Duplicate:
		if updateIndex(p.shard(tableStream, 0), a.BaseOffset) != tb.acked {
			tb.w.t.Errorf("an update of the table has offset %d, want %d", a.BaseOffset, tb.acked)
		}
		tb.acked = len(tb.updates)
		tb.sequence++
		return true
	case model.SequenceGap, model.UnknownProducer, model.SequenceExpired, model.SequenceReused:
		tb.w.t.Errorf("the producer of the table got %v for %d", outcome, tb.sequence)
	}
	return false
}

func (tb *table) flush() {
	tb.w.eventually("the table is updated", func() bool { return tb.send(tb.w.randomProcess(tb.w.rng)) })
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
func (b *history) startTable() *table {
	tb := b.newTable(tableMaxLag)
	tb.add(0, 1)
	tb.add(0, 0)
	tb.addRandom(b.w.rng, 60)
	b.runClient(func(p *process, rng *rand.Rand) bool {
		if tb.acked == len(tb.updates) {
			tb.addRandom(rng, 1+rng.IntN(8))
		}
		return tb.send(p)
	})
	b.runClient(func(p *process, _ *rand.Rand) bool {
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
func (tb *table) check(p *process) (count, end int) {
	s := p.shard(tableStream, 0)
	log, bounds := s.Log().WAL(), s.Log().HistoryBounds()
	live, _ := log.ShardSnapshotOffCore(s.ID())
	if s.Placement().Generation > 0 && !mover.IsCompleteCopy(live) {
		return 0, 0
	}
	records, err := readReplica(s, live.End)
	if errors.As(err, new(*wal.TrimmedError)) {
		tb.w.t.Errorf("%s has trimmed the table: %v", p.m.name, err)
	}
	if err != nil || log != s.Log().WAL() || bounds != s.Log().HistoryBounds() {
		return 0, 0
	}
	var published, stored []tableUpdate
	tb.locked(func() { published = tb.updates[:updateIndex(s, live.End)] })
	for _, r := range records {
		key, _, value := r.Split()
		u := tableUpdate{string(key), string(value)}
		if want := published[updateIndex(s, r.Offset)]; u != want {
			tb.w.t.Errorf("%s has %.20v at offset %d, want %.20v", p.m.name, u, r.Offset, want)
		}
		stored = append(stored, u)
	}
	if got, want := replay(stored), replay(published); !maps.Equal(got, want) {
		tb.w.t.Errorf("%s has the table %.20v at offset %d, want %.20v", p.m.name, got, live.End, want)
	}
	return len(stored), len(published)
}

// awaitReplicas waits until all running replicas have all updates in at most maxRecords records.
func (tb *table) awaitReplicas(maxRecords int) {
	tb.w.t.Helper()
	tb.w.eventually(fmt.Sprintf("every replica has the table in %d records", maxRecords), func() bool {
		replicas := 0
		for _, p := range tb.w.running() {
			if count, end := tb.check(p); end == len(tb.updates) && count <= maxRecords {
				replicas++
			}
		}
		return replicas >= min(3, len(tb.w.running()))
	})
}

// awaitCompacted waits until no running replica has a superseded record or a tombstone.
func (tb *table) awaitCompacted() {
	tb.w.t.Helper()
	tb.awaitReplicas(len(replay(tb.updates)))
}

// verifyPurged checks that no file has a superseded value.
func (tb *table) verifyPurged() {
	latest := strings.Join(slices.Collect(maps.Values(replay(tb.updates))), "")
	pattern := regexp.MustCompile(`table value \d+;`)
	for _, m := range tb.w.machines {
		for _, name := range m.disk.FileNames() {
			for _, value := range pattern.FindAll(m.disk.ReadFile(name), -1) {
				if !strings.Contains(latest, string(value)) {
					tb.w.t.Fatalf("%s of %s still holds %q", name, m.name, value)
				}
			}
		}
	}
}

func (tb *table) awaitLeader() (leader *machine, followers []*machine) {
	tb.w.eventually("the table has a leader", func() bool {
		leader, followers, _ = tb.w.roles(tableStream)
		return leader != nil
	})
	return leader, followers
}

func TestSupersededValuesLeaveEveryDiskWithoutWrites(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		tb := b.newTable(tableMaxLag)
		tb.fill(40, 300)
		sleep(simPurgeAfter)
		w.awaitIntact([]byte(tb.updates[3].value))
		tb.add(3, 0)
		tb.add(30, 1)
		tb.add(30, 1)
		tb.flush()
		sleep(tableMaxLag + simPurgeAfter)
		tb.verifyPurged()
		tb.awaitCompacted()
	})
}

func TestReplicaThatMissedTombstoneLeadsWithoutItsKey(t *testing.T) {
	for _, needsSnapshot := range []bool{false, true} {
		t.Run(fmt.Sprint("snapshot=", needsSnapshot), func(t *testing.T) {
			runScenario(t, 3, func(w *world, b *history) {
				tb := b.newTable(tableMaxLag)
				tb.fill(40, 300)
				sleep(2 * tableMaxLag)
				_, followers := tb.awaitLeader()
				absent := followers[0]
				w.kill(absent)
				tb.add(35, 0)
				tb.flush()
				tb.awaitCompacted()
				if needsSnapshot {
					w.restartOthers(absent)
					absent.repairBytesPerSec.Store(2 << 10)
				}
				p := w.boot(absent)
				w.moveTo(tableStream, absent)
				w.eventually("the replica leads although its chunks keep being replaced", func() bool {
					tb.fill(2, 10)
					tb.check(p)
					return p.shard(tableStream, 0).ServedLocally()
				})
				tb.awaitCompacted()
			})
		})
	}
}

func TestTableSurvivesLeaderFailureAtEachStepOfPass(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		tb := b.newTable(time.Hour)
		compact := func(p *process) error { return p.cleaner.Compact(p.ctx, p.shard(tableStream, 0)) }
		tb.fill(12, 1000)
		for step, isComplete := int64(1), false; !isComplete; step++ {
			w.awaitStable()
			leader, _ := tb.awaitLeader()
			p := leader.process
			w.must(compact(p))
			tb.awaitReplicas(12)
			tb.add(int(step+11)%12, 1000)
			tb.add(int(step)%12, 0)
			tb.flush()

			ended := make(chan bool, 2)
			var writes atomic.Int64
			dir := cluster.LaneDir("lanes", p.shard(tableStream, 0).LaneID())
			leader.disk.OnOp(func(op faultfs.Op) {
				isEntry := op.Kind == faultfs.OpWrite && strings.HasPrefix(op.Path, dir) &&
					!strings.HasSuffix(op.Path, "END")
				if isEntry && writes.Add(1) == step {
					ended <- false
				}
			})
			w.tasks.Go(func() { ended <- compact(p) == nil })
			isComplete = <-ended
			if isComplete && step < 12 {
				w.t.Errorf("the pass had only %d writes", step)
			}
			sleep(w.jitter("failure", 400*time.Microsecond)) // the entry may or may not reach the followers
			w.stop(leader, step%2 == 0)
			tb.awaitLeader()
			tb.awaitReplicas(len(tb.updates))
			w.boot(leader)
		}
		tb.awaitReplicas(12)
	})
}

func TestCorruptChunkIsRepairedFromReplica(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		tb := b.newTable(tableMaxLag)
		tb.fill(40, 300)
		sleep(tableMaxLag + simPurgeAfter)
		leader, followers := tb.awaitLeader()
		for _, m := range []*machine{leader, followers[0]} {
			if m.flipText(m.process.shard(tableStream, 0).LaneID(), []byte(tb.updates[20].value)) == 0 {
				w.t.Fatalf("%s does not store the value", m.name)
			}
		}
		tb.add(19, 0)
		tb.flush()
		sleep(2 * tableMaxLag) // the cleaner is the first reader
		tb.awaitCompacted()
	})
}

func TestSurvivorThatMissedMoveKeepsTable(t *testing.T) {
	for _, name := range []string{"none of the copy", "part of the copy", "stopped, then fetching"} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 3, func(w *world, b *history) {
				tb := b.newTable(tableMaxLag)
				tb.fill(16, 64<<10)
				tb.add(3, 0)
				tb.flush()
				tb.awaitCompacted()
				sleep(10 * time.Second)
				source, followers := tb.awaitLeader()
				lane, destination := w.otherLane(tableStream)
				survivor := followers[1-slices.Index(followers, destination)]
				switch name {
				case "none of the copy":
					w.dropRaft(lane, survivor)
				case "stopped, then fetching":
					w.kill(survivor)
				}
				sleep(5 * time.Second)
				move := w.startMove(source, tableStream, lane)
				if name == "part of the copy" {
					id := model.StorageID(move.Stream.ID, 0, move.Generation) | model.CleanedLogIDBit
					for i := 0; i < 10_000 && survivor.process.laneLog(lane).ContentsOffCore(id).Bytes == 0; i++ {
						sleep(time.Millisecond)
					}
					w.dropRaft(lane, survivor)
				}
				w.expectMoveEnd(source, "")
				if survivor.process == nil {
					w.restartOthers(survivor)
					survivor.repairBytesPerSec.Store(1)
					w.boot(survivor)
				}
				sleep(5 * time.Second)

				if intact := w.recoverStreamAlone(survivor, tableStream); int(intact) != len(tb.updates) {
					w.t.Errorf("the preview promises %d offsets, want %d", intact, len(tb.updates))
				}
				w.must(survivor.process.catalog.ResumeRetention(survivor.process.ctx))
				tb.fill(1, 1)
				w.awaitMovesAtRest()
				tb.awaitCompacted()
			})
		})
	}
}

func TestRecoveryPreviewReportsMissingChunks(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		tb := b.newTable(tableMaxLag)
		survivor := w.machines[2]
		w.kill(survivor)
		tb.fill(24, 64<<10)
		sleep(40 * time.Second)
		w.restartOthers(survivor)
		survivor.repairBytesPerSec.Store(1)
		p := w.boot(survivor)
		w.eventually("the snapshot is installed", func() bool { return p.shard(tableStream, 0).Log().HistoryBounds().Exists })
		sleep(time.Second)
		if intact := w.recoverStreamAlone(survivor, tableStream); intact != 0 {
			w.t.Errorf("the preview promises %d offsets", intact)
		}
		if _, err := readReplica(survivor.process.shard(tableStream, 0), 24); !errors.As(err,
			new(*wal.CorruptionError)) {
			w.t.Errorf("a read of the lost records returns %v", err)
		}
	})
}
