package moves

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file holds simulations of shard moves with scripted faults. They move the first shard of a stream.

// startMoveUntil starts a move and holds its mover before the named step, until proceed is called.
func startMoveUntil(w *sim.World, name string, via *sim.Machine, stream string, lane uint64) (proceed func()) {
	p := via.Process
	// The first step may begin before Moves.Start returns. If it fails, the wait below times out.
	w.Tasks.Go(func() { p.Catalog.Moves.Start(p.Ctx, catalog.MoveRequest{Stream: p.Stream(stream), ToLane: lane}) })
	for {
		select {
		case step := <-w.MoveSteps:
			if step.Name == name {
				return func() { close(step.Proceed) }
			}
			close(step.Proceed)
		case <-time.After(time.Minute):
			w.T.Fatalf("the move has not reached the step %q", name)
		}
	}
}

// publishSteadily pipelines publishes to the stream "long" through every machine until stop is called.
// Each must succeed within maxPause, and keep its order.
func publishSteadily(b *sim.History, maxPause time.Duration) (stop func()) {
	for _, p := range b.World.Running() {
		b.Clients.Go(func() {
			for count := 0; !b.Done.Load() && !b.World.T.Failed(); count++ {
				var batches []*shard.Append
				for i := range 8 {
					batches = append(batches, sim.SingleRecord(fmt.Sprint(p.Machine.Name, count, " ", i)))
				}
				start, end := time.Now(), record.Offset(0)
				for i, o := range p.Publish(p.Shard("long", 0), batches...) {
					if o != model.Appended || batches[i].BaseOffset < end {
						b.World.T.Errorf("a publish through %s ends with %v at %d, after %d",
							p.Machine.Name, o, batches[i].BaseOffset, end)
					}
					end = batches[i].BaseOffset + 1
					b.ExpectRecord(sim.Position{Stream: "long", Shard: 0, Offset: end - 1},
						string(batches[i].Records[record.LengthPrefixBytes:]))
				}
				if took := time.Since(start); took > maxPause {
					b.World.T.Errorf("a publish through %s has waited for %v", p.Machine.Name, took)
				}
				sim.Sleep(b.World.Jitter(p.Machine.Name, 10*time.Millisecond))
			}
		})
	}
	return func() {
		b.Done.Store(true)
		b.Clients.Wait()
	}
}

func totalReadBytes(w *sim.World) (bytes int64) {
	for _, m := range w.Machines {
		bytes += m.ReadBytes.Load()
	}
	return bytes
}

// The second move returns the shard to its former lane.
func TestShardMoveFailsNoPublishAndReadsLittle(t *testing.T) {
	sim.RunOnCluster(t, 4, func(w *sim.World, b *sim.History) {
		size := b.Fill(64)
		stop := publishSteadily(b, 200*time.Millisecond)
		via := w.Machines[0]
		former := via.Process.Shard("long", 0).LaneID()
		other, _ := w.OtherLane("long")
		for _, lane := range []uint64{other, former} {
			before := totalReadBytes(w)
			w.StartMove(via, "long", lane)
			w.ExpectMoveEnd(via, "")
			w.AwaitMovesAtRest()
			if read := totalReadBytes(w) - before; read > 3*size {
				w.T.Errorf("the move of %d bytes has read %d", size, read)
			}
		}
		stop()
		b.VerifyShard("long", 0)
	})
}

func TestShardMoveSurvivesLossOfLeaderAtEachStep(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		b.StartClients()
		for _, step := range []string{"copying", "fencing", "switching", "moved"} {
			for _, fault := range []func(*sim.Machine) func(){w.Kill, w.Isolate} {
				for _, hitsSource := range []bool{true, false} {
					// The previous fault can still cause an election after the cluster has reported itself stable.
					var source *sim.Machine
					w.Eventually("the shard has a leader", func() bool {
						source, _, _ = w.Roles("long")
						return source != nil
					})
					lane, victim := w.OtherLane("long")
					proceed := startMoveUntil(w, step, source, "long", lane)
					if hitsSource {
						victim = source
					}
					proceed()
					sim.Sleep(w.Jitter(step, 2*time.Millisecond))
					undo := fault(victim)
					sim.Sleep(time.Duration(w.Rand.Int64N(int64(3 * time.Second))))
					undo()
					w.AwaitStable()
					w.AwaitMovesAtRest()
				}
			}
		}
		b.StopClientsAndVerify()
	})
}

// The source learns of the switch first, and redirects a client to the destination.
func TestDestinationOfMoveDoesNotRedirectClientBack(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		source, _, _ := w.Roles("long")
		lane, destination := w.OtherLane("long")
		proceed := startMoveUntil(w, "switching", source, "long", lane)
		resume := w.StallCatalog(destination)
		proceed()
		w.ExpectMoveEnd(source, "")
		p := destination.Process
		time.AfterFunc(10*time.Millisecond, resume)
		if err := newService(w, p).RequireLeader(p.Ctx, p.Shard("long", 0)); err != nil {
			w.T.Errorf("the destination has rejected the client: %v", err)
		}
	})
}

// A replica whose catalog does not know of the move must not serve the deleted copy as an empty shard.
func TestReplicaWithOldCatalogDoesNotServeMovedShard(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		b.Fill(3)
		source, followers, _ := w.Roles("long")
		lane, destination := w.OtherLane("long")
		stale := followers[0]
		if stale == destination {
			stale = followers[1]
		}
		p, old := stale.Process, stale.Process.Shard("long", 0)
		oldLane := p.Catalog.Lane(p.Catalog.Layout().Lane(old.LaneID()))
		proceed := startMoveUntil(w, "fencing", source, "long", lane)
		stale.JournalFails.Store(true)
		proceed()
		w.ExpectMoveEnd(source, "")
		w.Eventually("the old copy is deleted", func() bool {
			// The source would not wait for a stale node that had no replica of the destination.
			for _, h := range source.Process.Hosts {
				h.ReleaseCopiesOffCore(map[*shard.Shard]bool{source.Process.Shard("long", 0): true})
			}
			_, exists := oldLane.Log().ShardSnapshotOffCore(model.StorageID(old.Stream().ID, 0, 0))
			return !exists
		})
		// The destination misses an entry, so only the stale replica can win. It restarts to forget the fence.
		w.Kill(stale)()
		<-stale.Process.Started
		sim.Sleep(time.Second)
		undo := w.DropRaft(old.LaneID(), destination)
		w.ExpectPublish(source, "short", sim.SingleRecord("in the old lane"), model.Appended)
		start := w.Kill(source)
		undo()
		sim.Sleep(time.Second)
		o := stale.Process.Publish(stale.Process.Shard("long", 0), sim.SingleRecord("stale"))[0]
		if o == model.Appended {
			w.T.Error("the old lane has accepted a publish")
		}
		stale.JournalFails.Store(false)
		start()
		w.AwaitStable()
		w.AwaitMovesAtRest()
		b.Fill(1)
		b.VerifyShard("long", 0)
	})
}

// A follower learns of the switch before it has the whole copy, and later leads the destination lane.
func TestFollowerWhoseCatalogIsAheadLoadsWholeCopy(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		b.StartClients()
		for _, stream := range []string{"long", "cache"} {
			sim.Sleep(2 * time.Second)
			source, _, _ := w.Roles(stream)
			lane, _ := w.OtherLane(stream)
			proceed := startMoveUntil(w, "fencing", source, stream, lane)
			undo := w.DropRaft(lane, source)
			proceed()
			w.ExpectMoveEnd(source, "")
			sim.Sleep(100 * time.Millisecond)
			undo()
			w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, source.Name) })
			w.Eventually("the follower serves the shard", source.Process.Shard(stream, 0).ServedLocally)
			sim.Sleep(2 * time.Second)
			w.AwaitStable()
		}
		b.StopClientsAndVerify()
	})
}

// The leader of the destination learns of the switch before it learns that it has been replaced. The state
// of the producer exists only in a snapshot slot of the copy.
func TestDeposedLeaderDoesNotLoadIncompleteCopy(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		source, _, _ := w.Roles("long")
		publish := func(sequence uint64) {
			a := sim.SingleRecord("idempotent")
			a.Idempotent, a.ProducerID, a.Sequence = true, 7, sequence
			w.ExpectPublish(source, "long", a, model.Appended)
		}
		publish(0)
		b.Fill(1)
		w.Must(source.Process.Shard("long", 0).TrimOffCore(source.Process.Ctx, 1, shard.AnyTime))
		lane, deposed := w.OtherLane("long")
		proceed := startMoveUntil(w, "copying", source, "long", lane)
		undo := w.DropRaft(lane, deposed)
		proceed()
		w.ExpectMoveEnd(deposed, "")
		sim.Sleep(100 * time.Millisecond)
		undo()
		w.AwaitStable()
		w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, deposed.Name) })
		w.Eventually("the former leader serves the shard", deposed.Process.Shard("long", 0).ServedLocally)
		publish(1)
	})
}

func TestRollbackWhileFenceIsInFlightFailsNoPublish(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		stop := publishSteadily(b, 2*time.Second)
		source, followers, _ := w.Roles("long")
		p, s := source.Process, source.Process.Shard("long", 0)
		lane, _ := w.OtherLane("long")
		proceed := startMoveUntil(w, "fencing", source, "long", lane)
		undo := w.DropRaft(s.LaneID(), followers...)
		proceed()
		w.Eventually("the fence is appended", func() bool { return !s.ServedLocally() })
		_, err := p.Catalog.Moves.Cancel(p.Ctx, s.Stream(), 0, 1, "")
		w.Must(err)
		undo()
		w.ExpectMoveEnd(source, "cancelled")
		w.AwaitMovesAtRest()
		w.StartMove(source, "long", lane)
		w.ExpectMoveEnd(source, "")
		stop()
		w.AwaitMovesAtRest()
		b.VerifyShard("long", 0)
	})
}

func TestShardMoveToFullDiskIsRolledBack(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		b.Fill(128)
		source, followers, _ := w.Roles("long")
		lane, _ := w.OtherLane("long")
		proceed := startMoveUntil(w, "copying", source, "long", lane)
		for _, m := range followers {
			m.Disk.ConsumeSpace(sim.DiskBytes)
		}
		proceed()
		w.ExpectMoveEnd(source, "is full")
		w.AwaitMovesAtRest()
		for _, m := range followers {
			m.Disk.ConsumeSpace(-sim.DiskBytes)
		}
		w.AwaitStable()
		b.VerifyShard("long", 0)
	})
}

func TestDeletionDuringShardMoveLeavesNoCopy(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		for _, step := range []string{"copying", "fencing", "switching"} {
			source, _, _ := w.Roles("short")
			w.ExpectPublish(source, "short", sim.SingleRecord("record"), model.Appended)
			lane, _ := w.OtherLane("short")
			proceed := startMoveUntil(w, step, source, "short", lane)
			sim.Recreate(w, "short")
			proceed()
			w.ExpectMoveEnd(source, "deleted")
			w.AwaitMovesAtRest()
		}
	})
}
