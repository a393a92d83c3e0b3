package replication

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/tests/sim"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file has the scenarios for corrupt log tails.

func logged(w *sim.World, text string) (recovered bool) {
	w.Locked(func() { recovered = strings.Contains(w.Log.String(), text) })
	return recovered
}

func TestCorruptTailLosesNoAcknowledgedRecord(t *testing.T) {
	zeroEverything := func(m *sim.Machine, lane uint64) {
		sim.ZeroLast(6)(m, lane)
		m.Disk.WriteFile(cluster.LaneDir("lanes", lane)+"/END", make([]byte, 56))
	}
	for _, test := range []struct {
		name     string
		records  int
		fault    sim.TailFault
		onLeader bool
		restarts int
		logged   string
	}{
		{"bit in a record", 1, sim.FlipLastByte, false, 0, "discarded a torn or corrupt tail"},
		{"bit in a header", 1, sim.FlipLastHeader, false, 0, "discarded a torn or corrupt tail"},
		{"zeroed", 6, sim.ZeroLast(6), false, 0, "synced_groups=6"},
		{"zeroed with the END file", 6, zeroEverything, false, 0, "END is missing or corrupt"},
		{"zeroed on the leader", 6, sim.ZeroLast(6), true, 0, "synced_groups=6"},
		{"bit and two more restarts", 1, sim.FlipLastByte, false, 2, "discarded a torn or corrupt tail"},
		{"zeroed and two more restarts", 6, sim.ZeroLast(6), false, 2, "synced_groups=6"},
	} {
		t.Run(test.name, func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
				lane := w.Machines[0].Process.Shard("long", 0).LaneID()
				intact, corrupt, lagging := w.LaneRoles(lane)
				w.Kill(lagging)
				sim.Sleep(3 * time.Second)
				w.PublishAcknowledged(b, intact, test.records)
				w.KillTogether(intact, corrupt)
				if test.onLeader {
					intact, corrupt = corrupt, intact
				}
				test.fault(corrupt, lane)
				w.Boot(corrupt)
				for range test.restarts {
					sim.Sleep(2 * time.Second)
					w.PowerCut(corrupt)()
				}
				w.Boot(lagging)
				sim.Sleep(10 * time.Second)
				w.ExpectPublish(lagging, "long", sim.SingleRecord("must wait"), model.NoLeader)
				if !logged(w, test.logged) {
					w.T.Errorf("%q was not logged", test.logged)
				}
				w.Boot(intact)
				w.AwaitStable()
				w.PublishAcknowledged(b, lagging, 1)
				b.VerifyShard("long", 0)

				// The repaired replica votes again, also after a restart.
				w.Kill(intact)
				w.PowerCut(corrupt)()
				sim.Sleep(5 * time.Second)
				w.PublishAcknowledged(b, lagging, 1)
			})
		})
	}
}

// A later group proves that the corrupt one was synced, so recovery does not discard it.
func TestCorruptionBeforeLastGroupLosesNoAcknowledgedRecord(t *testing.T) {
	for name, offset := range map[string]func(sim.DiskGroup) int64{
		"record": func(g sim.DiskGroup) int64 { return g.HeaderBytes + g.BodyBytes - 1 },
		"header": func(sim.DiskGroup) int64 { return 33 },
	} {
		t.Run(name, func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
				lane := w.Machines[0].Process.Shard("long", 0).LaneID()
				intact, corrupt, lagging := w.LaneRoles(lane)
				w.Kill(lagging)
				sim.Sleep(3 * time.Second)
				w.PublishAcknowledged(b, intact, 1)
				groups := sim.GroupsOf(corrupt, lane)
				g := groups[len(groups)-1]
				sim.Sleep(time.Second)
				w.KillTogether(intact, corrupt)
				corrupt.Disk.FlipBit(g.File, g.Pos+offset(g), 3)
				w.Boot(corrupt)
				w.Boot(lagging)
				sim.Sleep(10 * time.Minute)
				w.Boot(intact)
				w.AwaitStable()
				w.PublishAcknowledged(b, lagging, 1)
				b.VerifyShard("long", 0)
			})
		})
	}
}

func TestCorruptCatalogTailLosesNoAcknowledgedChange(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		intact, corrupt, lagging := w.LaneRoles(replicate.CatalogLane)
		w.Kill(lagging)
		sim.Sleep(3 * time.Second)
		before := len(sim.GroupsOf(corrupt, replicate.CatalogLane))
		w.Create("new", 1)
		w.KillTogether(intact, corrupt)
		sim.ZeroLast(len(sim.GroupsOf(corrupt, replicate.CatalogLane))-before)(corrupt, replicate.CatalogLane)
		w.Boot(corrupt)
		p := w.Boot(lagging)
		sim.Sleep(10 * time.Second)
		if err := p.Catalog.Streams.Delete(p.Ctx, "t", "n", "short"); err == nil {
			w.T.Fatal("a catalog without the acknowledged change has accepted another one")
		}
		w.Boot(intact)
		w.AwaitStable()
		for _, p := range w.Running() {
			if p.Catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte("new")) == nil {
				w.T.Errorf("%s lacks the stream", p.Machine.Name)
			}
		}
	})
}

// If the discarded group shows where the log ended, a candidate with that entry gets the vote.
func TestUncertainReplicaVotesForCompleteLog(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		lane := w.Machines[0].Process.Shard("long", 0).LaneID()
		leader, corrupt, intact := w.LaneRoles(lane)
		w.PublishAcknowledged(b, leader, 1)
		sim.Sleep(10 * time.Millisecond)
		w.KillTogether(leader, corrupt)
		sim.FlipLastByte(corrupt, lane)
		w.Boot(corrupt)
		sim.Sleep(10 * time.Second)
		w.PublishAcknowledged(b, intact, 1)
		b.VerifyShard("long", 0)
	})
}

// All three replicas are uncertain, and each has another end of the log.
func TestClusterRecoversFromPowerCutWithThreeTornTails(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		lane := w.Machines[0].Process.Shard("long", 0).LaneID()
		leader, _, _ := w.LaneRoles(lane)
		w.PublishAcknowledged(b, leader, 3)
		for i := range 3 { // not in the history, so they stand for writes in flight
			w.ExpectPublish(leader, "long", sim.SingleRecord(fmt.Sprint("in flight ", i)), model.Appended)
		}
		sim.Sleep(10 * time.Millisecond)
		for _, m := range w.Machines {
			w.PowerCut(m)
		}
		for i, m := range w.Machines {
			sim.ZeroLast(i)(m, lane)
			sim.FlipLastHeader(m, lane)
			sim.FlipLastHeader(m, replicate.CatalogLane)
			w.Boot(m)
		}
		w.AwaitStable()
		w.PublishAcknowledged(b, leader, 1)
		b.VerifyShard("long", 0)
	})
}

// A replica that is marked as lost never responds, so an uncertain replica must not wait for it.
func TestUncertainReplicaDoesNotWaitForLostReplica(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		lane := w.Machines[0].Process.Shard("long", 0).LaneID()
		leader, corrupt, lost := w.LaneRoles(lane)
		w.PublishAcknowledged(b, leader, 1)
		sim.Sleep(10 * time.Millisecond)
		w.KillTogether(w.Machines...)
		sim.ZeroLast(1)(corrupt, lane)
		lost.Rejoin = true
		for _, m := range w.Machines {
			w.Boot(m)
		}
		w.AwaitStable()
		b.VerifyShard("long", 0)
	})
}

// An operator can go on without the only intact replica.
func TestRecoverCommandOverridesUncertainty(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		lane := w.Machines[0].Process.Shard("long", 0).LaneID()
		leader, corrupt, other := w.LaneRoles(lane)
		w.PublishAcknowledged(b, leader, 1)
		sim.Sleep(time.Second)
		w.KillTogether(leader, corrupt, other)
		sim.ZeroLast(1)(corrupt, lane)
		w.Boot(corrupt)
		p := w.Boot(other)
		sim.Sleep(10 * time.Second)
		_, _, err := p.Node.Recover(p.Ctx, []string{leader.Name}, false)
		w.Must(err)
		w.Join(w.NewMachine("d"))
		w.AwaitStable()
		w.PublishAcknowledged(b, other, 1)
		b.VerifyShard("long", 0)
	})
}

// A disk that is put back from an image without --rejoin loses entries undetectably. The replica
// that still has them must keep them.
func TestDivergedReplicaStopsAndKeepsItsFiles(t *testing.T) {
	for _, test := range []struct {
		name     string
		nodes    int
		records  int  // that the other replicas commit in the meantime
		snapshot bool // the leader has to send a snapshot
	}{
		{"shorter log", 3, 0, false},
		{"longer log", 3, 9, false},
		{"snapshot", 3, 9, true},
		{"replaced on another node", 4, 9, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			sim.RunOnCluster(t, test.nodes, func(w *sim.World, _ *sim.History) {
				lane := w.Machines[0].Process.Shard("long", 0).LaneID()
				dir := cluster.LaneDir("lanes", lane) + "/"
				holder, followers, _ := w.Roles("long")
				restored, lagging := followers[0], followers[1]
				w.Kill(lagging)
				sim.Sleep(3 * time.Second)
				image := restored.Disk.CrashProcess()
				for range 4 {
					w.ExpectPublish(holder, "long", sim.SingleRecord("the only instance"), model.Appended)
				}
				sim.Sleep(time.Second)
				w.KillTogether(holder, restored)
				for _, name := range image.FileNames() {
					if strings.HasPrefix(name, dir) {
						restored.Disk.WriteFile(name, image.ReadFile(name))
					}
				}
				w.Boot(restored)
				w.Boot(lagging)
				sim.Sleep(10 * time.Second)
				for i := range record.Offset(test.records) {
					w.ExpectPublish(lagging, "long", sim.SingleRecord(fmt.Sprint("other ", i)), model.Appended)
				}
				if test.snapshot {
					sim.Sleep(time.Second)
					w.Kill(restored)()
					w.Kill(lagging)()
					sim.Sleep(10 * time.Second)
				}

				for range 2 {
					w.Boot(holder)
					sim.Sleep(time.Minute)
					if !slices.ContainsFunc(holder.Process.Node.Faults(), func(f health.Fault) bool {
						return f.Critical && strings.Contains(f.Text, "conflict with the leader's log")
					}) {
						w.T.Fatalf("no critical problem is raised: %v", holder.Process.Node.Faults())
					}
					if !slices.ContainsFunc(holder.Disk.FileNames(), func(name string) bool {
						return bytes.Contains(holder.Disk.ReadFile(name), []byte("the only instance"))
					}) {
						w.T.Fatal("the records were deleted")
					}
					w.Kill(holder)
				}

				// The remedy that the problem names.
				for _, name := range holder.Disk.FileNames() {
					if strings.HasPrefix(name, dir) {
						w.Must(holder.Disk.Remove(name))
					}
				}
				w.Boot(holder)
				sim.Sleep(5 * time.Second)
				w.AwaitStable()
				if got := len(w.Layout().Lane(lane).Members().Voters); got != placement.MinReplicationFactor {
					w.T.Errorf("the lane has %d voters", got)
				}
			})
		})
	}
}

// TestSimulationOfCorruptTails is TestSimulation with only corrupt tails and power cuts of all
// machines, which the general mix seldom brings together.
func TestSimulationOfCorruptTails(t *testing.T) {
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+*sim.Seeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim.Run(t, seed, func(w *sim.World, b *sim.History) {
				b.StartClients()
				w.Bootstrap(w.Machines[0])
				for _, name := range []string{"b", "c", "d"}[:2+w.Rand.IntN(2)] {
					w.Join(w.NewMachine(name))
				}
				for range 3 {
					w.AwaitStable()
					w.CorruptTail(b, w.PickMachine())
					w.AwaitStable()
					w.Move(w.PickMachine())()
					restartAllUncertain(w)
				}
				b.StopClientsAndVerify()
			})
		})
	}
}

// restartAllUncertain cuts the power of all machines and corrupts their END files, so that every replica of
// every lane starts uncertain.
func restartAllUncertain(w *sim.World) {
	w.WaitUpTo(100 * time.Millisecond)
	for _, m := range w.Machines {
		w.PowerCut(m)
		for _, name := range m.Disk.FileNames() {
			if strings.HasSuffix(name, "/END") {
				m.Disk.FlipBit(name, 20, 0)
			}
		}
	}
	for _, m := range w.Machines {
		w.Restart(m)()
	}
}
