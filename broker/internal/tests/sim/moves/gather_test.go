package moves

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/tests/sim"
)

// publishSequentially runs publishers that each send count records through p, one at a time and with
// pauses of up to 2 ms. A publisher stops at its first failure.
func publishSequentially(b *sim.History, p *sim.Process, publishers, count int) {
	var all sync.WaitGroup
	for id := range publishers {
		all.Go(func() {
			for range count {
				payload := fmt.Sprint("sequential ", id, time.Since(b.World.StartedAt))
				sim.Sleep(b.World.Jitter(payload, 2*time.Millisecond))
				a := sim.SingleRecord(payload)
				if p.Publish(p.Shard("long", 0), a)[0] != model.Appended {
					return
				}
				b.ExpectRecord(sim.Position{Stream: "long", Shard: 0, Offset: a.BaseOffset}, payload)
			}
		})
	}
	all.Wait()
}

// recordsPerSync runs publishSequentially on the shard's leader.
func recordsPerSync(b *sim.History, p *sim.Process, publishers, count int) int {
	log := p.Shard("long", 0).Lane().Log()
	syncs, responses := log.StatsOffCore().Syncs, b.Responses
	publishSequentially(b, p, publishers, count)
	return (b.Responses - responses) / int(log.StatsOffCore().Syncs-syncs)
}

func TestCongestedLaneGathersGroups(t *testing.T) {
	const publishers, syncDelay = 32, 6 * time.Millisecond
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		leader, followers, _ := w.Roles("long")
		publishSequentially(b, leader.Process, 1, 10)
		for _, m := range w.Machines {
			m.SyncDelay.Store(int64(syncDelay))
		}
		// The network and the jitter of a sync take less than 2 ms. A few publishes wait for a segment roll.
		slow := 0
		for i := range 40 {
			latency := w.ExpectPublish(leader, "long", sim.SingleRecord(fmt.Sprint("lone ", i)), model.Appended)
			if latency > syncDelay+2*time.Millisecond {
				slow++
			}
		}
		if slow > 10 {
			t.Errorf("%d of 40 publishes of a lone publisher were delayed", slow)
		}
		// Without gathering, the publishers take turns in two halves.
		if got := recordsPerSync(b, leader.Process, publishers, 60); got < publishers*6/10 {
			t.Errorf("a sync covers %d records of %d publishers", got, publishers)
		}

		// The leader loses its role while it holds a group back.
		b.Clients.Go(func() { publishSequentially(b, followers[0].Process, publishers, 30) })
		sim.Sleep(200 * time.Millisecond)
		w.PlannedStop(leader)()
		b.StopClientsAndVerify()
	})
}

func TestCommitDelay(t *testing.T) {
	const publishers, delay = 16, 20 * time.Millisecond
	check := func(w *sim.World, b *sim.History, m *sim.Machine) {
		sim.Sleep(time.Second)
		for i := range 2 {
			latency := w.ExpectPublish(m, "long", sim.SingleRecord(fmt.Sprint("lone ", time.Now())), model.Appended)
			if isDelayed := latency > delay/2; isDelayed != (i == 1) {
				t.Errorf("publish %d to an idle lane took %v", i, latency)
			}
		}
		if got := recordsPerSync(b, m.Process, publishers, 20); got < publishers*3/4 {
			t.Errorf("a sync covers %d records of %d publishers", got, publishers)
		}
	}
	sim.Run(t, *sim.FirstSeed, func(w *sim.World, b *sim.History) {
		check(w, b, w.Machines[0])
		w.Bootstrap(w.Machines[0])
		w.Join(w.NewMachine("b"))
		w.Join(w.NewMachine("c"))
		w.AwaitStable()
		leader, _, _ := w.Roles("long")
		check(w, b, leader)
		b.StopClientsAndVerify()
	}, func(w *sim.World) { w.CommitDelay = delay })
}
