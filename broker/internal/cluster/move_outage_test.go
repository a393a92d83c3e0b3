package cluster_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// This file holds simulations of moves that a replica misses, and of automatic moves of in-memory shards.

// backlogRecords is so many records of history.fill that a replica that misses them needs a snapshot.
const backlogRecords = 300

func (p *process) laneLog(id uint64) *wal.Lane {
	return p.catalog.Lane(p.catalog.Layout().Lane(id)).Log()
}

// restartOthers restarts all machines but m in turn. The leaders then have only a snapshot to offer to m.
func (w *world) restartOthers(m *machine) {
	for _, other := range w.machines {
		if other != m {
			w.kill(other)()
			sleep(5 * time.Second)
		}
	}
}

// recoverAlone loses all other machines, and recovers the cluster on survivor. It returns the offset below
// which the preview calls the first shard of the stream "long" intact.
func (w *world) recoverAlone(survivor *machine) record.Offset {
	return w.recoverStreamAlone(survivor, "long")
}

func (w *world) recoverStreamAlone(survivor *machine, stream string) record.Offset {
	var lost []string
	for _, m := range w.machines {
		w.powerCut(m)
		if m != survivor {
			lost = append(lost, m.name)
		}
	}
	survivor.repairBytesPerSec.Store(0)
	survivor.journalFails.Store(false)
	p := w.boot(survivor)
	sleep(5 * time.Second)
	step, _, err := p.node.Recover(p.ctx, lost, true)
	w.must(err)
	intact, err := p.node.IntactOffsets(p.ctx, step)
	w.must(err)
	promised := intact[p.shard(stream, 0).ID()]
	_, _, err = p.node.Recover(p.ctx, lost, false)
	w.must(err)
	w.eventually("the shard is served", func() bool { return p.shard(stream, 0).ServedLocally() })
	return promised
}

func TestSurvivorThatMissedMoveKeepsOldRecords(t *testing.T) {
	for name, miss := range map[string]func(w *world, m *machine, lane uint64, move func(lane uint64)){
		"stopped, then fetching": func(w *world, m *machine, lane uint64, move func(uint64)) {
			start := w.kill(m)
			move(lane)
			w.restartOthers(m)
			m.repairBytesPerSec.Store(1)
			start()
		},
		"stopped during two moves": func(w *world, m *machine, lane uint64, move func(uint64)) {
			former := m.process.shard("long", 0).LaneID()
			start := w.kill(m)
			move(lane)
			move(former)
			w.restartOthers(m)
			m.repairBytesPerSec.Store(1)
			start()
		},
		"none of the copy": func(w *world, m *machine, lane uint64, move func(uint64)) {
			w.dropRaft(lane, m)
			move(lane)
		},
		"part of the copy": func(w *world, m *machine, lane uint64, move func(uint64)) {
			time.AfterFunc(5500*time.Millisecond, func() { w.dropRaft(lane, m) })
			move(lane)
		},
		"old catalog": func(w *world, m *machine, lane uint64, move func(uint64)) {
			w.dropRaft(cluster.CatalogLane, m)
			m.journalFails.Store(true)
			move(lane)
		},
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 3, func(w *world, b *history) {
				b.fill(backlogRecords)
				idempotent := func(sequence uint64) *shard.Append {
					a := singleRecord(fmt.Sprint("idempotent ", sequence))
					a.Idempotent, a.ProducerID, a.Sequence = true, 7, sequence
					return a
				}
				source, followers, _ := w.roles("long")
				w.expectPublish(source, "long", idempotent(0), model.Appended)
				sleep(time.Second)
				lane, destination := w.otherLane("long")
				survivor := followers[1-slices.Index(followers, destination)]
				miss(w, survivor, lane, func(lane uint64) {
					sleep(5 * time.Second)
					w.startMove(source, "long", lane)
					w.expectMoveEnd(source, "")
				})
				sleep(2 * simPurgeAfter)

				if intact := w.recoverAlone(survivor); intact != backlogRecords+1 {
					w.t.Errorf("the preview promises %d records, want %d", intact, backlogRecords+1)
				}
				w.expectPublish(survivor, "long", idempotent(1), model.Appended)
				w.awaitMovesAtRest()
				b.verifyShard("long", 0)
			})
		})
	}
}

func TestRecoveryPreviewStopsAtFirstMissingRecord(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		survivor := w.machines[2]
		start := w.kill(survivor)
		sleep(5 * time.Second)
		b.fill(backlogRecords)
		w.restartOthers(survivor)
		survivor.repairBytesPerSec.Store(1)
		start()
		sleep(5 * time.Second)
		intact := w.recoverAlone(survivor)
		sleep(time.Second) // for the gap
		s := survivor.process.shard("long", 0)
		stored := survivor.process.laneLog(s.LaneID()).ContentsOffCore(s.ID())
		skipped := s.Transactions().CountHidden(0, stored.End)
		stored.RecordCount -= skipped
		stored.End -= record.Offset(skipped)
		if uint64(intact) != stored.RecordCount || intact >= stored.End {
			w.t.Errorf("the preview promises %d records, and the survivor has %+v", intact, stored)
		}
	})
}

func TestSourceCopyIsKeptUntilNoReplicaNeedsIt(t *testing.T) {
	for name, end := range map[string]func(*world, *machine){
		"the broker returns":     func(w *world, m *machine) { w.boot(m) },
		"the broker is replaced": func(w *world, m *machine) { w.emptyDisk(nil, m) },
		"the stream is deleted":  func(w *world, _ *machine) { w.recreate("long") },
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 3, func(w *world, b *history) {
				b.fill(3)
				via, down := w.machines[0], w.machines[2]
				old := via.process.shard("long", 0)
				lane, _ := w.otherLane("long")
				w.kill(down)
				sleep(5 * time.Second)
				w.startMove(via, "long", lane)
				w.expectMoveEnd(via, "")
				w.restartOthers(down)
				if via.process.laneLog(old.LaneID()).ContentsOffCore(old.ID()).RecordCount != 3 {
					w.t.Error("the source copy was deleted during the outage")
				}
				end(w, down)
				w.awaitMovesAtRest()
			})
		})
	}
}

func TestRetiringLaneStaysWhileItHoldsSourceCopy(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		via := w.machines[0]
		restartWithCores := func(cores int) {
			w.kill(via)
			via.cores = cores
			w.boot(via)
			sleep(5 * time.Second)
		}
		b.fill(3)
		restartWithCores(6)
		w.eventually("lanes are added", func() bool { return len(w.layout().DataLanes()) >= 8 })
		w.awaitStable()
		former, last := via.process.shard("long", 0).LaneID(), w.layout().DataLanes()[7].ID
		w.startMove(via, "long", last)
		w.expectMoveEnd(via, "")
		restartWithCores(1)
		w.eventually("the lane is retiring", func() bool { return w.layout().Lane(last).Retiring })
		start := w.kill(w.machines[2])
		sleep(5 * time.Second)
		w.startMove(via, "long", former)
		w.expectMoveEnd(via, "")
		sleep(3 * placement.RemoveEmptyLaneAfter)
		if w.layout().Lane(last) == nil {
			w.t.Error("the lane was removed during the outage")
		}
		start()
		w.eventually("the lane is removed", func() bool { return w.layout().Lane(last) == nil })
		b.verifyShard("long", 0)
	})
}

// moveDuringOutage is a random fault. It moves a shard while m is down, and checks that m can read the
// shard's old records from some lane at all times after its return.
func (w *world) moveDuringOutage(_ *history, m *machine) {
	s := m.process.shard("long", 0)
	hasEveryLane := len(w.machines) == 3 // otherwise, the shard may leave m for good
	storedRecords := func() (most uint64) {
		for _, lane := range m.process.catalog.Layout().DataLanes() {
			log := m.process.laneLog(lane.ID)
			for _, stored := range log.SnapshotOffCore().Shards {
				_, _, generation := model.ParseStorageID(stored.ID)
				most = max(most, log.ContentsOffCore(model.StorageID(s.Stream().ID, 0, generation)).RecordCount)
			}
		}
		return most
	}
	before := storedRecords()
	sleep(time.Second) // for the commit index to reach the disk
	w.kill(m)
	sleep(3 * time.Second)
	p, lanes := w.randomProcess(w.rng), w.layout().DataLanes()
	request := catalog.MoveRequest{Stream: p.stream("long"), ToLane: lanes[w.rng.IntN(len(lanes))].ID, Automatic: true}
	_, err := p.catalog.Moves.Start(p.ctx, request)
	w.logf("a shard moves to lane %d while %s is down: %v", request.ToLane, m.name, err)
	w.waitUpTo(simPurgeAfter)
	undo := w.dropRaft(request.ToLane, m)
	defer undo()
	<-w.boot(m).started
	for range 30 {
		sleep(100 * time.Millisecond)
		if now := storedRecords(); now < before && hasEveryLane && w.corrupted != m {
			w.t.Fatalf("%s has %d records of the moved shard, and had %d before its outage", m.name, now, before)
		}
	}
}

// A publish arrives at each stage of the move. Either the move is rejected, or the destination gets the record.
func TestAutomaticMoveLosesNoInMemoryRecord(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		outcomes := map[bool]int{}
		for i := range 24 {
			name, p := fmt.Sprint("memory", i), w.machines[i%2].process
			w.must(p.catalog.CreateStreamWithParents(p.ctx, model.StreamConfig{Tenant: "t", Namespace: "n", Name: name}))
			sleep(time.Second)
			lane, _ := w.otherLane(name)
			result := make(chan error, 1)
			time.AfterFunc(time.Millisecond, func() {
				_, err := p.catalog.Moves.Start(p.ctx,
					catalog.MoveRequest{Stream: p.stream(name), ToLane: lane, Automatic: true})
				result <- err
			})
			sleep(time.Duration(i) * 300 * time.Microsecond)
			w.expectPublish(w.machines[i%3], name, singleRecord("record"), model.Appended)
			err := <-result
			if !errors.Is(err, catalog.ErrCannotMove) {
				w.must(err)
			}
			outcomes[err == nil]++
			sleep(time.Second)
			leader, _, _ := w.roles(name)
			loads, err := inspect.MeasureLoads(leader.process.hosts, leader.process.stream(name).Shards())
			w.must(err)
			if !loads[0].HasVolatileData {
				w.t.Errorf("%s has lost its record", name)
			}
		}
		if len(outcomes) != 2 {
			w.t.Errorf("moves by success: %v, want both outcomes", outcomes)
		}
	})
}

// The broker that has asked for the fence fails before the switch. The shard is empty, but has used offsets.
func TestAbandonedFenceOfInMemoryShardIsLifted(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		p := w.machines[0].process
		w.must(p.catalog.CreateStreamWithParents(p.ctx, model.StreamConfig{
			Tenant: "t", Namespace: "n", Name: "memory", Retention: model.Retention{MaxAge: time.Second},
		}))
		sleep(time.Second)
		first := singleRecord("expires")
		w.expectPublish(p.m, "memory", first, model.Appended)
		w.eventually("the shard is fenced", func() bool { return p.shard("memory", 0).Move.FenceIfEmptyOffCore(p.ctx, 1) == nil })
		w.awaitMovesAtRest()
		for i, m := range w.machines {
			a := singleRecord("after")
			w.expectPublish(m, "memory", a, model.Appended)
			if want := first.BaseOffset + record.Offset(i+1); a.BaseOffset != want {
				w.t.Errorf("the shard continues at offset %d, want %d", a.BaseOffset, want)
			}
		}
	})
}
