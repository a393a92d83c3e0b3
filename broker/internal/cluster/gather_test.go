package cluster_test

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
)

// withCommitDelayBySeed gives the machines of every third seed a commit delay.
func withCommitDelayBySeed(w *world) {
	if w.seed%3 == 0 {
		w.commitDelay = 3 * time.Millisecond
	}
}

// publishSequentially runs publishers that each send count records through p, one at a time and with
// pauses of up to 2 ms. A publisher stops at its first failure.
func (b *history) publishSequentially(p *process, publishers, count int) {
	var all sync.WaitGroup
	for id := range publishers {
		all.Go(func() {
			for range count {
				payload := fmt.Sprint("sequential ", id, time.Since(b.w.startedAt))
				sleep(b.w.jitter(payload, 2*time.Millisecond))
				a := singleRecord(payload)
				if p.publish(p.shard("long", 0), a)[0] != model.Appended {
					return
				}
				b.expectRecord(position{"long", 0, a.BaseOffset}, payload)
			}
		})
	}
	all.Wait()
}

// recordsPerSync runs publishSequentially on the shard's leader.
func (b *history) recordsPerSync(p *process, publishers, count int) int {
	log := p.shard("long", 0).Lane().Log()
	syncs, responses := log.StatsOffCore().Syncs, b.responses
	b.publishSequentially(p, publishers, count)
	return (b.responses - responses) / int(log.StatsOffCore().Syncs-syncs)
}

func TestCongestedLaneGathersGroups(t *testing.T) {
	const publishers, syncDelay = 32, 6 * time.Millisecond
	runScenario(t, 3, func(w *world, b *history) {
		leader, followers, _ := w.roles("long")
		b.publishSequentially(leader.process, 1, 10)
		for _, m := range w.machines {
			m.syncDelay.Store(int64(syncDelay))
		}
		// The network and the jitter of a sync take less than 2 ms. A few publishes wait for a segment roll.
		slow := 0
		for i := range 40 {
			latency := w.expectPublish(leader, "long", singleRecord(fmt.Sprint("lone ", i)), model.Appended)
			if latency > syncDelay+2*time.Millisecond {
				slow++
			}
		}
		if slow > 10 {
			t.Errorf("%d of 40 publishes of a lone publisher were delayed", slow)
		}
		// Without gathering, the publishers take turns in two halves.
		if got := b.recordsPerSync(leader.process, publishers, 60); got < publishers*6/10 {
			t.Errorf("a sync covers %d records of %d publishers", got, publishers)
		}

		// The leader loses its role while it holds a group back.
		b.clients.Go(func() { b.publishSequentially(followers[0].process, publishers, 30) })
		sleep(200 * time.Millisecond)
		w.plannedStop(leader)()
		b.stopClientsAndVerify()
	})
}

func TestCommitDelay(t *testing.T) {
	const publishers, delay = 16, 20 * time.Millisecond
	check := func(w *world, b *history, m *machine) {
		sleep(time.Second)
		for i := range 2 {
			latency := w.expectPublish(m, "long", singleRecord(fmt.Sprint("lone ", time.Now())), model.Appended)
			if isDelayed := latency > delay/2; isDelayed != (i == 1) {
				t.Errorf("publish %d to an idle lane took %v", i, latency)
			}
		}
		if got := b.recordsPerSync(m.process, publishers, 20); got < publishers*3/4 {
			t.Errorf("a sync covers %d records of %d publishers", got, publishers)
		}
	}
	simulate(t, *firstSeed, func(w *world, b *history) {
		check(w, b, w.machines[0])
		w.bootstrap(w.machines[0])
		w.join(w.newMachine("b"))
		w.join(w.newMachine("c"))
		w.awaitStable()
		leader, _, _ := w.roles("long")
		check(w, b, leader)
		b.stopClientsAndVerify()
	}, func(w *world) { w.commitDelay = delay })
}
