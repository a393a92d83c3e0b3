package replication

import (
	"os"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/tests/sim"
)

// With factor 5, publishes and catalog changes continue after the loss of a leader and a follower.
func TestFactorFiveToleratesTwoFailuresUnderLoad(t *testing.T) {
	sim.RunOnCluster(t, 5, func(w *sim.World, b *sim.History) {
		b.StartClients()
		sim.SetFactor(w, 5)
		sim.AwaitVoters(w, 5)
		w.AwaitStable()
		leader, followers, _ := w.Roles("long")
		w.PowerCut(leader)
		w.Kill(followers[0])
		sim.Sleep(5 * time.Second)
		w.Create("later", 1)
		w.ExpectPublish(followers[1], "later", sim.SingleRecord("after two failures"), model.Appended)
		for index := range sim.Shards {
			if _, _, ok := followers[1].Process.Contents(followers[1].Process.Shard("long", index)); !ok {
				w.T.Errorf("shard %d is unavailable", index)
			}
		}
		w.Boot(leader)
		w.Boot(followers[0])
		w.AwaitStable()
		sim.SetFactor(w, 3)
		sim.AwaitVoters(w, 3)
		b.StopClientsAndVerify()
	})
}

// The factor changes in both directions while machines fail and the network is partitioned.
func TestFactorChangesDuringFaults(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") == "" {
		t.Skip("set FELIX_TEST_LONG to run this test")
	}
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+*sim.Seeds; seed++ {
		sim.Run(t, seed, func(w *sim.World, b *sim.History) {
			w.Bootstrap(w.Machines[0])
			for _, name := range []string{"b", "c", "d", "e", "f"}[:4+w.Rand.IntN(2)] {
				w.Join(w.NewMachine(name))
			}
			w.AwaitStable()
			b.StartClients()
			for _, factor := range []int{5, 3, 5, 3} {
				sim.SetFactor(w, factor)
				var undos []func()
				for range 2 {
					w.WaitUpTo(100 * time.Millisecond)
					faults := []func(*sim.Machine) func(){w.Kill, w.PowerCut, w.Isolate, w.MakeNetworkFlaky}
					undos = append(undos, faults[w.Rand.IntN(len(faults))](w.PickMachine()))
				}
				w.WaitUpTo(5 * time.Second)
				for _, undo := range undos {
					undo()
				}
				sim.AwaitVoters(w, factor)
			}
			b.StopClientsAndVerify()
		})
	}
}
