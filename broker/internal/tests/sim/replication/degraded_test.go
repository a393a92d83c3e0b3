package replication

import (
	"maps"
	"slices"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/tests/sim"
	"felix/wal"
)

func delaySyncs(delay time.Duration) func(*sim.World, *sim.Machine) func() {
	return func(_ *sim.World, m *sim.Machine) func() {
		m.SyncDelay.Store(int64(delay))
		return func() { m.SyncDelay.Store(0) }
	}
}

// longestPublish publishes to the stream "long" through a machine for some time, and returns the longest wait. Like a
// client, it repeats a publish whose outcome is unknown.
func longestPublish(w *sim.World, via *sim.Machine, period time.Duration) (longest time.Duration) {
	p := via.Process
	for end := time.Now().Add(period); time.Now().Before(end); sim.Sleep(20 * time.Millisecond) {
		start := time.Now()
		if outcome := p.Publish(p.Shard("long", 0), sim.SingleRecord("x"))[0]; outcome == model.LeaderLost {
			w.ExpectPublish(via, "long", sim.SingleRecord("x"), model.Appended)
		} else if outcome != model.Appended {
			w.T.Fatalf("a publish ends with %v", outcome)
		}
		longest = max(longest, time.Since(start))
	}
	return longest
}

// degradedCauses returns the causes that a machine reports to doctor, by the name of the degraded broker.
func degradedCauses(m *sim.Machine) map[string]string {
	var status health.Status
	m.Process.Node.FillHealthStatus(&status)
	causes := map[string]string{}
	for _, b := range status.Brokers {
		if b.DegradedCause != "" {
			causes[b.Name] = b.DegradedCause
		}
	}
	return causes
}

func TestPeersTakeOverFromDegradedLeader(t *testing.T) {
	for _, test := range []struct {
		name, cause string
		nodes       int
		inject      func(*sim.World, *sim.Machine) func()
	}{
		{"frozen disk", "disk", 3, delaySyncs(5 * time.Second)},
		{"slightly slow disk", "disk", 3, delaySyncs(15 * time.Millisecond)},
		{"starved", "cpu", 3, (*sim.World).Starve},
		{"starved among six", "cpu", 6, (*sim.World).Starve},
		{"packet loss", "network", 3, (*sim.World).LosePackets},
	} {
		t.Run(test.name, func(t *testing.T) {
			sim.RunOnCluster(t, test.nodes, func(w *sim.World, _ *sim.History) {
				leader, followers, _ := w.Roles("long")
				via := followers[0]
				healthy := longestPublish(w, via, 2*time.Second)
				undo := test.inject(w, leader)
				if longest := longestPublish(w, via, 2*time.Second); longest > time.Second {
					w.T.Errorf("a publish has waited %v", longest)
				}
				if longest := longestPublish(w, via, 2*time.Second); longest > 2*healthy {
					w.T.Errorf("after 2 s, a publish takes %v instead of %v", longest, healthy)
				}
				if got := degradedCauses(via); !maps.Equal(got, map[string]string{leader.Name: test.cause}) {
					w.T.Errorf("%s is slow, but the degraded brokers are %v", leader.Name, got)
				}
				if got := via.Process.Node.ClientEndpoints(); len(got) != test.nodes-1 {
					w.T.Errorf("clients are sent to %v", got)
				}
				undo()
				sim.Sleep(13 * time.Second)
				if now, _, _ := w.Roles("long"); now != leader || len(degradedCauses(via)) > 0 {
					w.T.Errorf("%s has not got its lane back", leader.Name)
				}
			})
		})
	}
}

func leaderTerms(w *sim.World) (terms []wal.Term) {
	v := w.Running()[0].Node.View()
	for _, lane := range v.Lanes {
		terms = append(terms, v.Leader(&lane).Term)
	}
	return terms
}

func TestLeadersStayWhenAllNodesAreSlow(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		before := leaderTerms(w)
		for i, inject := range []func(*sim.World, *sim.Machine) func(){
			delaySyncs(100 * time.Millisecond), delaySyncs(2 * time.Second), (*sim.World).Starve,
		} {
			var undos []func()
			for _, m := range w.Machines {
				undos = append(undos, inject(w, m))
			}
			longestPublish(w, w.Machines[0], 10*time.Second)
			for _, undo := range undos {
				undo()
			}
			if now := leaderTerms(w); !slices.Equal(now, before) {
				w.T.Fatalf("fault %d has changed the terms from %v to %v", i, before, now)
			}
		}
	})
}

func TestOnlyLastingSevereDelaysEraseInMemoryShards(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, _, _ := w.Roles("long")
		inEveryLane := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "memory", Shards: 12}
		w.Must(leader.Process.Catalog.CreateStreamWithParents(leader.Process.Ctx, inEveryLane))
		longestPublish(w, leader, time.Second)
		time.AfterFunc(100*time.Millisecond, delaySyncs(600*time.Millisecond)(w, leader))
		longestPublish(w, leader, 2*time.Second)
		if now, _, _ := w.Roles("long"); now != leader || degradedCauses(leader)[leader.Name] != "disk" {
			w.T.Fatalf("after one pause of %s, %s leads: %v", leader.Name, now.Name, degradedCauses(leader))
		}
		sim.Sleep(10 * time.Second)
		for _, delay := range []time.Duration{20 * time.Millisecond, 200 * time.Millisecond} {
			leader.SyncDelay.Store(int64(delay))
			longestPublish(w, leader, 3*time.Second)
			now, _, _ := w.Roles("long")
			if degradedCauses(leader)[leader.Name] != "disk" || (now == leader) != (delay < 50*time.Millisecond) {
				w.T.Errorf("with a delay of %v on %s, %s leads: %v",
					delay, leader.Name, now.Name, degradedCauses(leader))
			}
		}
	})
}

// The watchdog needs this result during an upgrade too, when no probe samples the disk.
func TestLaneReportsAStalledDiskWhileItLasts(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, _, laneID := sim.PinnedRoles(w)
		s := leader.Process.Shard("zoned", 0)
		lane := leader.Process.Hosts[s.Owner()].FindLaneOffCore(laneID)
		leader.SyncDelay.Store(int64(2 * time.Second))
		s.AppendOffCore(sim.SingleRecord("late"))
		for i, want := range []bool{false, true, false} {
			sim.Sleep(800 * time.Millisecond)
			leader.SyncDelay.Store(0)
			if got := lane.DiskStalledOffCore(); got != want {
				w.T.Errorf("sample %d: DiskStalledOffCore is %v", i, got)
			}
		}
	}, sim.WithoutProbes)
}
