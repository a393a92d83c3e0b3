package cluster_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file holds simulations of shard moves with scripted faults. They move the first shard of a stream.

// otherLane returns a lane with another leader than the stream's first shard, and that leader.
func (w *world) otherLane(stream string) (lane uint64, leader *machine) {
	for _, p := range w.running() {
		for _, l := range w.layout().DataLanes() {
			if p.catalog.Lane(&l).Link().LeadsOffCore() && !p.shard(stream, 0).ServedLocally() {
				return l.ID, p.m
			}
		}
	}
	w.t.Fatal("one machine leads all lanes")
	return 0, nil
}

// startMove starts a move through the given machine.
func (w *world) startMove(via *machine, stream string, lane uint64) catalog.Move {
	p := via.process
	move, err := p.catalog.Moves.Start(p.ctx, catalog.MoveRequest{Stream: p.stream(stream), ToLane: lane})
	w.must(err)
	return move
}

// startMoveUntil starts a move and holds its mover before the named step, until proceed is called.
func (w *world) startMoveUntil(name string, via *machine, stream string, lane uint64) (proceed func()) {
	p := via.process
	// The first step may begin before Moves.Start returns. If it fails, the wait below times out.
	w.tasks.Go(func() { p.catalog.Moves.Start(p.ctx, catalog.MoveRequest{Stream: p.stream(stream), ToLane: lane}) })
	for {
		select {
		case step := <-w.moveSteps:
			if step.name == name {
				return func() { close(step.proceed) }
			}
			close(step.proceed)
		case <-time.After(time.Minute):
			w.t.Fatalf("the move has not reached the step %q", name)
		}
	}
}

// expectMoveEnd waits until a machine knows of no running move, and checks the error of the latest move.
func (w *world) expectMoveEnd(m *machine, wantError string) {
	w.t.Helper()
	c := m.process.catalog
	w.eventually("the move ends", func() bool { return c.CatchUp(m.process.ctx) == nil && len(c.Moves.Running()) == 0 })
	finished := c.Moves.Finished()
	if got := finished[len(finished)-1].Error; !strings.Contains(got, wantError) || wantError == "" && got != "" {
		w.t.Fatalf("the move ends with %q, want %q", got, wantError)
	}
}

// fill publishes n records of 16 kB to the stream "long", adds them to the history, and returns their size.
func (b *history) fill(n int) (bytes int64) {
	for i := range n {
		payload := fmt.Sprintf("%-16000s", fmt.Sprint(i, time.Now()))
		a := singleRecord(payload)
		b.w.expectPublish(b.w.machines[0], "long", a, model.Appended)
		b.expectRecord(position{"long", 0, a.BaseOffset}, payload)
		bytes += int64(len(payload))
	}
	return bytes
}

// publishSteadily pipelines publishes to the stream "long" through every machine until stop is called.
// Each must succeed within maxPause, and keep its order.
func (b *history) publishSteadily(maxPause time.Duration) (stop func()) {
	for _, p := range b.w.running() {
		b.clients.Go(func() {
			for count := 0; !b.done.Load() && !b.w.t.Failed(); count++ {
				var batches []*shard.Append
				for i := range 8 {
					batches = append(batches, singleRecord(fmt.Sprint(p.m.name, count, " ", i)))
				}
				start, end := time.Now(), record.Offset(0)
				for i, o := range p.publish(p.shard("long", 0), batches...) {
					if o != model.Appended || batches[i].BaseOffset < end {
						b.w.t.Errorf("a publish through %s ends with %v at %d, after %d", p.m.name, o, batches[i].BaseOffset, end)
					}
					end = batches[i].BaseOffset + 1
					b.expectRecord(position{"long", 0, end - 1}, string(batches[i].Records[record.LengthPrefixBytes:]))
				}
				if took := time.Since(start); took > maxPause {
					b.w.t.Errorf("a publish through %s has waited for %v", p.m.name, took)
				}
				sleep(b.w.jitter(p.m.name, 10*time.Millisecond))
			}
		})
	}
	return func() {
		b.done.Store(true)
		b.clients.Wait()
	}
}

// dropRaft drops the Raft messages of a lane from and to the given machines, until undo is called.
func (w *world) dropRaft(lane uint64, machines ...*machine) (undo func()) {
	w.locked(func() {
		w.dropsRaft = func(from, to *machine, id uint64) bool {
			return id == lane && (slices.Contains(machines, from) || slices.Contains(machines, to))
		}
	})
	return func() { w.locked(func() { w.dropsRaft = nil }) }
}

func (w *world) totalReadBytes() (bytes int64) {
	for _, m := range w.machines {
		bytes += m.readBytes.Load()
	}
	return bytes
}

// The second move returns the shard to its former lane.
func TestShardMoveFailsNoPublishAndReadsLittle(t *testing.T) {
	runScenario(t, 4, func(w *world, b *history) {
		size := b.fill(64)
		stop := b.publishSteadily(200 * time.Millisecond)
		via := w.machines[0]
		former := via.process.shard("long", 0).LaneID()
		other, _ := w.otherLane("long")
		for _, lane := range []uint64{other, former} {
			before := w.totalReadBytes()
			w.startMove(via, "long", lane)
			w.expectMoveEnd(via, "")
			w.awaitMovesAtRest()
			if read := w.totalReadBytes() - before; read > 3*size {
				w.t.Errorf("the move of %d bytes has read %d", size, read)
			}
		}
		stop()
		b.verifyShard("long", 0)
	})
}

func TestShardMoveSurvivesLossOfLeaderAtEachStep(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		b.startClients()
		for _, step := range []string{"copying", "fencing", "switching", "moved"} {
			for _, fault := range []func(*machine) func(){w.kill, w.isolate} {
				for _, hitsSource := range []bool{true, false} {
					// The previous fault can still cause an election after the cluster has reported itself stable.
					var source *machine
					w.eventually("the shard has a leader", func() bool {
						source, _, _ = w.roles("long")
						return source != nil
					})
					lane, victim := w.otherLane("long")
					proceed := w.startMoveUntil(step, source, "long", lane)
					if hitsSource {
						victim = source
					}
					proceed()
					sleep(w.jitter(step, 2*time.Millisecond))
					undo := fault(victim)
					sleep(time.Duration(w.rng.Int64N(int64(3 * time.Second))))
					undo()
					w.awaitStable()
					w.awaitMovesAtRest()
				}
			}
		}
		b.stopClientsAndVerify()
	})
}

// The source learns of the switch first, and redirects a client to the destination.
func TestDestinationOfMoveDoesNotRedirectClientBack(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		source, _, _ := w.roles("long")
		lane, destination := w.otherLane("long")
		proceed := w.startMoveUntil("switching", source, "long", lane)
		resume := w.stallCatalog(destination)
		proceed()
		w.expectMoveEnd(source, "")
		p := destination.process
		time.AfterFunc(10*time.Millisecond, resume)
		if err := w.newService(p).RequireLeader(p.ctx, p.shard("long", 0)); err != nil {
			w.t.Errorf("the destination has rejected the client: %v", err)
		}
	})
}

// A replica whose catalog does not know of the move must not serve the deleted copy as an empty shard.
func TestReplicaWithOldCatalogDoesNotServeMovedShard(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		b.fill(3)
		source, followers, _ := w.roles("long")
		lane, destination := w.otherLane("long")
		stale := followers[0]
		if stale == destination {
			stale = followers[1]
		}
		p, old := stale.process, stale.process.shard("long", 0)
		oldLane := p.catalog.Lane(p.catalog.Layout().Lane(old.LaneID()))
		proceed := w.startMoveUntil("fencing", source, "long", lane)
		stale.journalFails.Store(true)
		proceed()
		w.expectMoveEnd(source, "")
		w.eventually("the old copy is deleted", func() bool {
			// The source would not wait for a stale node that had no replica of the destination.
			for _, h := range source.process.hosts {
				h.ReleaseCopiesOffCore(map[*shard.Shard]bool{source.process.shard("long", 0): true})
			}
			_, exists := oldLane.Log().ShardSnapshotOffCore(model.StorageID(old.Stream().ID, 0, 0))
			return !exists
		})
		// The destination misses an entry, so only the stale replica can win. It restarts to forget the fence.
		w.kill(stale)()
		<-stale.process.started
		sleep(time.Second)
		undo := w.dropRaft(old.LaneID(), destination)
		w.expectPublish(source, "short", singleRecord("in the old lane"), model.Appended)
		start := w.kill(source)
		undo()
		sleep(time.Second)
		if o := stale.process.publish(stale.process.shard("long", 0), singleRecord("stale"))[0]; o == model.Appended {
			w.t.Error("the old lane has accepted a publish")
		}
		stale.journalFails.Store(false)
		start()
		w.awaitStable()
		w.awaitMovesAtRest()
		b.fill(1)
		b.verifyShard("long", 0)
	})
}

// A follower learns of the switch before it has the whole copy, and later leads the destination lane.
func TestFollowerWhoseCatalogIsAheadLoadsWholeCopy(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		b.startClients()
		for _, stream := range []string{"long", "cache"} {
			sleep(2 * time.Second)
			source, _, _ := w.roles(stream)
			lane, _ := w.otherLane(stream)
			proceed := w.startMoveUntil("fencing", source, stream, lane)
			undo := w.dropRaft(lane, source)
			proceed()
			w.expectMoveEnd(source, "")
			sleep(100 * time.Millisecond)
			undo()
			w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, source.name) })
			w.eventually("the follower serves the shard", source.process.shard(stream, 0).ServedLocally)
			sleep(2 * time.Second)
			w.awaitStable()
		}
		b.stopClientsAndVerify()
	})
}

// The leader of the destination learns of the switch before it learns that it has been replaced. The state
// of the producer exists only in a snapshot slot of the copy.
func TestDeposedLeaderDoesNotLoadIncompleteCopy(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		source, _, _ := w.roles("long")
		publish := func(sequence uint64) {
			a := singleRecord("idempotent")
			a.Idempotent, a.ProducerID, a.Sequence = true, 7, sequence
			w.expectPublish(source, "long", a, model.Appended)
		}
		publish(0)
		b.fill(1)
		w.must(source.process.shard("long", 0).TrimOffCore(source.process.ctx, 1, shard.AnyTime))
		lane, deposed := w.otherLane("long")
		proceed := w.startMoveUntil("copying", source, "long", lane)
		undo := w.dropRaft(lane, deposed)
		proceed()
		w.expectMoveEnd(deposed, "")
		sleep(100 * time.Millisecond)
		undo()
		w.awaitStable()
		w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, deposed.name) })
		w.eventually("the former leader serves the shard", deposed.process.shard("long", 0).ServedLocally)
		publish(1)
	})
}

func TestRollbackWhileFenceIsInFlightFailsNoPublish(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		stop := b.publishSteadily(2 * time.Second)
		source, followers, _ := w.roles("long")
		p, s := source.process, source.process.shard("long", 0)
		lane, _ := w.otherLane("long")
		proceed := w.startMoveUntil("fencing", source, "long", lane)
		undo := w.dropRaft(s.LaneID(), followers...)
		proceed()
		w.eventually("the fence is appended", func() bool { return !s.ServedLocally() })
		_, err := p.catalog.Moves.Cancel(p.ctx, s.Stream(), 0, 1, "")
		w.must(err)
		undo()
		w.expectMoveEnd(source, "cancelled")
		w.awaitMovesAtRest()
		w.startMove(source, "long", lane)
		w.expectMoveEnd(source, "")
		stop()
		w.awaitMovesAtRest()
		b.verifyShard("long", 0)
	})
}

func TestShardMoveToFullDiskIsRolledBack(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		b.fill(128)
		source, followers, _ := w.roles("long")
		lane, _ := w.otherLane("long")
		proceed := w.startMoveUntil("copying", source, "long", lane)
		for _, m := range followers {
			m.disk.ConsumeSpace(diskBytes)
		}
		proceed()
		w.expectMoveEnd(source, "is full")
		w.awaitMovesAtRest()
		for _, m := range followers {
			m.disk.ConsumeSpace(-diskBytes)
		}
		w.awaitStable()
		b.verifyShard("long", 0)
	})
}

func TestDeletionDuringShardMoveLeavesNoCopy(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		for _, step := range []string{"copying", "fencing", "switching"} {
			source, _, _ := w.roles("short")
			w.expectPublish(source, "short", singleRecord("record"), model.Appended)
			lane, _ := w.otherLane("short")
			proceed := w.startMoveUntil(step, source, "short", lane)
			w.recreate("short")
			proceed()
			w.expectMoveEnd(source, "deleted")
			w.awaitMovesAtRest()
		}
	})
}
