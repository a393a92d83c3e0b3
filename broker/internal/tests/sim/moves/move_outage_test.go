package moves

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
	"felix/broker/internal/tests/sim"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file holds simulations of moves that a replica misses, and of automatic moves of in-memory shards.

// recoverAlone loses all other machines, and recovers the cluster on survivor. It returns the offset below
// which the preview calls the first shard of the stream "long" intact.
func recoverAlone(w *sim.World, survivor *sim.Machine) record.Offset {
	return sim.RecoverStreamAlone(w, survivor, "long")
}

func TestSurvivorThatMissedMoveKeepsOldRecords(t *testing.T) {
	for name, miss := range map[string]func(w *sim.World, m *sim.Machine, lane uint64, move func(lane uint64)){
		"stopped, then fetching": func(w *sim.World, m *sim.Machine, lane uint64, move func(uint64)) {
			start := w.Kill(m)
			move(lane)
			sim.RestartOthers(w, m)
			m.RepairBytesPerSec.Store(1)
			start()
		},
		"stopped during two moves": func(w *sim.World, m *sim.Machine, lane uint64, move func(uint64)) {
			former := m.Process.Shard("long", 0).LaneID()
			start := w.Kill(m)
			move(lane)
			move(former)
			sim.RestartOthers(w, m)
			m.RepairBytesPerSec.Store(1)
			start()
		},
		"none of the copy": func(w *sim.World, m *sim.Machine, lane uint64, move func(uint64)) {
			w.DropRaft(lane, m)
			move(lane)
		},
		"part of the copy": func(w *sim.World, m *sim.Machine, lane uint64, move func(uint64)) {
			time.AfterFunc(5500*time.Millisecond, func() { w.DropRaft(lane, m) })
			move(lane)
		},
		"old catalog": func(w *sim.World, m *sim.Machine, lane uint64, move func(uint64)) {
			w.DropRaft(cluster.CatalogLane, m)
			m.JournalFails.Store(true)
			move(lane)
		},
	} {
		t.Run(name, func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
				b.Fill(sim.BacklogRecords)
				idempotent := func(sequence uint64) *shard.Append {
					a := sim.SingleRecord(fmt.Sprint("idempotent ", sequence))
					a.Idempotent, a.ProducerID, a.Sequence = true, 7, sequence
					return a
				}
				source, followers, _ := w.Roles("long")
				w.ExpectPublish(source, "long", idempotent(0), model.Appended)
				sim.Sleep(time.Second)
				lane, destination := w.OtherLane("long")
				survivor := followers[1-slices.Index(followers, destination)]
				miss(w, survivor, lane, func(lane uint64) {
					sim.Sleep(5 * time.Second)
					w.StartMove(source, "long", lane)
					w.ExpectMoveEnd(source, "")
				})
				sim.Sleep(2 * sim.PurgeAfter)

				if intact := recoverAlone(w, survivor); intact != sim.BacklogRecords+1 {
					w.T.Errorf("the preview promises %d records, want %d", intact, sim.BacklogRecords+1)
				}
				w.ExpectPublish(survivor, "long", idempotent(1), model.Appended)
				w.AwaitMovesAtRest()
				b.VerifyShard("long", 0)
			})
		})
	}
}

func TestRecoveryPreviewStopsAtFirstMissingRecord(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		survivor := w.Machines[2]
		start := w.Kill(survivor)
		sim.Sleep(5 * time.Second)
		b.Fill(sim.BacklogRecords)
		sim.RestartOthers(w, survivor)
		survivor.RepairBytesPerSec.Store(1)
		start()
		sim.Sleep(5 * time.Second)
		intact := recoverAlone(w, survivor)
		sim.Sleep(time.Second) // for the gap
		s := survivor.Process.Shard("long", 0)
		stored := survivor.Process.LaneLog(s.LaneID()).ContentsOffCore(s.ID())
		skipped := s.Transactions().CountHidden(0, stored.End)
		stored.RecordCount -= skipped
		stored.End -= record.Offset(skipped)
		if uint64(intact) != stored.RecordCount || intact >= stored.End {
			w.T.Errorf("the preview promises %d records, and the survivor has %+v", intact, stored)
		}
	})
}

func TestSourceCopyIsKeptUntilNoReplicaNeedsIt(t *testing.T) {
	for name, end := range map[string]func(*sim.World, *sim.Machine){
		"the broker returns":     func(w *sim.World, m *sim.Machine) { w.Boot(m) },
		"the broker is replaced": func(w *sim.World, m *sim.Machine) { w.EmptyDisk(nil, m) },
		"the stream is deleted":  func(w *sim.World, _ *sim.Machine) { sim.Recreate(w, "long") },
	} {
		t.Run(name, func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
				b.Fill(3)
				via, down := w.Machines[0], w.Machines[2]
				old := via.Process.Shard("long", 0)
				lane, _ := w.OtherLane("long")
				w.Kill(down)
				sim.Sleep(5 * time.Second)
				w.StartMove(via, "long", lane)
				w.ExpectMoveEnd(via, "")
				sim.RestartOthers(w, down)
				if via.Process.LaneLog(old.LaneID()).ContentsOffCore(old.ID()).RecordCount != 3 {
					w.T.Error("the source copy was deleted during the outage")
				}
				end(w, down)
				w.AwaitMovesAtRest()
			})
		})
	}
}

func TestRetiringLaneStaysWhileItHoldsSourceCopy(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		via := w.Machines[0]
		restartWithCores := func(cores int) {
			w.Kill(via)
			via.Cores = cores
			w.Boot(via)
			sim.Sleep(5 * time.Second)
		}
		b.Fill(3)
		restartWithCores(6)
		w.Eventually("lanes are added", func() bool { return len(w.Layout().DataLanes()) >= 8 })
		w.AwaitStable()
		former, last := via.Process.Shard("long", 0).LaneID(), w.Layout().DataLanes()[7].ID
		w.StartMove(via, "long", last)
		w.ExpectMoveEnd(via, "")
		restartWithCores(1)
		w.Eventually("the lane is retiring", func() bool { return w.Layout().Lane(last).Retiring })
		start := w.Kill(w.Machines[2])
		sim.Sleep(5 * time.Second)
		w.StartMove(via, "long", former)
		w.ExpectMoveEnd(via, "")
		sim.Sleep(3 * placement.RemoveEmptyLaneAfter)
		if w.Layout().Lane(last) == nil {
			w.T.Error("the lane was removed during the outage")
		}
		start()
		w.Eventually("the lane is removed", func() bool { return w.Layout().Lane(last) == nil })
		b.VerifyShard("long", 0)
	})
}

// A publish arrives at each stage of the move. Either the move is rejected, or the destination gets the record.
func TestAutomaticMoveLosesNoInMemoryRecord(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		outcomes := map[bool]int{}
		for i := range 24 {
			name, p := fmt.Sprint("memory", i), w.Machines[i%2].Process
			w.Must(p.Catalog.CreateStreamWithParents(p.Ctx,
				model.StreamConfig{Tenant: "t", Namespace: "n", Name: name}))
			sim.Sleep(time.Second)
			lane, _ := w.OtherLane(name)
			result := make(chan error, 1)
			time.AfterFunc(time.Millisecond, func() {
				_, err := p.Catalog.Moves.Start(p.Ctx,
					catalog.MoveRequest{Stream: p.Stream(name), ToLane: lane, Automatic: true})
				result <- err
			})
			sim.Sleep(time.Duration(i) * 300 * time.Microsecond)
			w.ExpectPublish(w.Machines[i%3], name, sim.SingleRecord("record"), model.Appended)
			err := <-result
			if !errors.Is(err, catalog.ErrCannotMove) {
				w.Must(err)
			}
			outcomes[err == nil]++
			sim.Sleep(time.Second)
			leader, _, _ := w.Roles(name)
			loads, err := inspect.MeasureLoads(leader.Process.Hosts, leader.Process.Stream(name).Shards())
			w.Must(err)
			if !loads[0].HasVolatileData {
				w.T.Errorf("%s has lost its record", name)
			}
		}
		if len(outcomes) != 2 {
			w.T.Errorf("moves by success: %v, want both outcomes", outcomes)
		}
	})
}

// The broker that has asked for the fence fails before the switch. The shard is empty, but has used offsets.
func TestAbandonedFenceOfInMemoryShardIsLifted(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		p := w.Machines[0].Process
		w.Must(p.Catalog.CreateStreamWithParents(p.Ctx, model.StreamConfig{
			Tenant: "t", Namespace: "n", Name: "memory", Retention: model.Retention{MaxAge: time.Second},
		}))
		sim.Sleep(time.Second)
		first := sim.SingleRecord("expires")
		w.ExpectPublish(p.Machine, "memory", first, model.Appended)
		w.Eventually("the shard is fenced", func() bool {
			return p.Shard("memory", 0).Move.FenceIfEmptyOffCore(p.Ctx, 1) == nil
		})
		w.AwaitMovesAtRest()
		for i, m := range w.Machines {
			a := sim.SingleRecord("after")
			w.ExpectPublish(m, "memory", a, model.Appended)
			if want := first.BaseOffset + record.Offset(i+1); a.BaseOffset != want {
				w.T.Errorf("the shard continues at offset %d, want %d", a.BaseOffset, want)
			}
		}
	})
}
