package cluster_test

import (
	"os"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/replicate/placement"
)

func (w *world) setFactor(factor int) {
	w.logf("the replication factor becomes %d", factor)
	w.command(func(v *placement.View) (*placement.Step, error) { return v.SetReplicationFactor(factor) })
}

// awaitVoters waits until the Raft group of every lane has the given number of voters and no learner.
func (w *world) awaitVoters(voters int) {
	w.eventually("every lane has its voters", func() bool {
		v := w.running()[0].node.View()
		return !slices.ContainsFunc(v.Lanes, func(lane placement.Lane) bool {
			return lane.IsMoving() || len(lane.Replicas) != voters || len(v.Leader(&lane).Members.Voters) != voters
		})
	})
}

// With factor 5, publishes and catalog changes continue after the loss of a leader and a follower.
func TestFactorFiveToleratesTwoFailuresUnderLoad(t *testing.T) {
	runScenario(t, 5, func(w *world, b *history) {
		b.startClients()
		w.setFactor(5)
		w.awaitVoters(5)
		w.awaitStable()
		leader, followers, _ := w.roles("long")
		w.powerCut(leader)
		w.kill(followers[0])
		sleep(5 * time.Second)
		w.create("later", 1)
		w.expectPublish(followers[1], "later", singleRecord("after two failures"), model.Appended)
		for index := range simShards {
			if _, _, ok := followers[1].process.contents(followers[1].process.shard("long", index)); !ok {
				w.t.Errorf("shard %d is unavailable", index)
			}
		}
		w.boot(leader)
		w.boot(followers[0])
		w.awaitStable()
		w.setFactor(3)
		w.awaitVoters(3)
		b.stopClientsAndVerify()
	})
}

// The factor changes in both directions while machines fail and the network is partitioned.
func TestFactorChangesDuringFaults(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") == "" {
		t.Skip("set FELIX_TEST_LONG to run this test")
	}
	for seed := *firstSeed; seed < *firstSeed+*seeds; seed++ {
		simulate(t, seed, func(w *world, b *history) {
			w.bootstrap(w.machines[0])
			for _, name := range []string{"b", "c", "d", "e", "f"}[:4+w.rng.IntN(2)] {
				w.join(w.newMachine(name))
			}
			w.awaitStable()
			b.startClients()
			for _, factor := range []int{5, 3, 5, 3} {
				w.setFactor(factor)
				var undos []func()
				for range 2 {
					w.waitUpTo(100 * time.Millisecond)
					faults := []func(*machine) func(){w.kill, w.powerCut, w.isolate, w.makeNetworkFlaky}
					undos = append(undos, faults[w.rng.IntN(len(faults))](w.pickMachine()))
				}
				w.waitUpTo(5 * time.Second)
				for _, undo := range undos {
					undo()
				}
				w.awaitVoters(factor)
			}
			b.stopClientsAndVerify()
		})
	}
}
