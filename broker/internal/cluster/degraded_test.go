package cluster_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
)

// This file simulates nodes that are slow but alive.

// withoutProbes makes all machines except the first ignore slow peers, like an earlier build. No node can then be
// degraded, so a scenario may change the distances between the machines without losing its leaders.
func withoutProbes(w *world) { w.lacksProbes = true }

// workCounters returns the value of cluster.Config.Work. Simulated work takes no CPU time.
func (p *process) workCounters() func() (time.Duration, uint64) {
	if p.w.lacksProbes && p.m != p.w.machines[0] {
		return nil
	}
	return func() (time.Duration, uint64) { return 0, p.m.networkBytes.Load() }
}

// cpuPeriod is the period of a CPU quota, as in Linux.
const cpuPeriod = 100 * time.Millisecond

// awaitCPU blocks while the process has used up its CPU quota. Each waiter resumes at a time of its own, because
// synctest fires simultaneous timers in random order.
func (p *process) awaitCPU(waiter any) {
	quota := time.Duration(p.m.cpuQuota.Load())
	if phase := time.Since(p.w.startedAt) % cpuPeriod; quota > 0 && phase >= quota && p.ctx.Err() == nil {
		sleep(cpuPeriod - phase + p.w.jitter(fmt.Sprint(waiter), quota/10))
	}
}

// A cpuThrottle applies the CPU quota to an event loop.
type cpuThrottle struct{ *process }

func (c cpuThrottle) Poll(l *core.Loop) int {
	c.awaitCPU(l.ID())
	return 0
}

// retransmissionDelay returns the time that TCP needs to get a frame through to a machine that loses packets.
func (w *world) retransmissionDelay(to *machine, way string) (delay time.Duration) {
	percent := time.Duration(to.lossPercent.Load())
	for percent > 0 && delay < time.Second && w.jitter(fmt.Sprint("loss", way, delay), 100) < percent {
		delay = 2*delay + 55*time.Millisecond
	}
	return delay
}

func (w *world) starve(m *machine) func() {
	w.logf("%s gets 3 %% of a CPU", m.name)
	m.cpuQuota.Store(int64(cpuPeriod * 3 / 100))
	return func() { m.cpuQuota.Store(0) }
}

func (w *world) losePackets(m *machine) func() {
	w.logf("%s loses 25 %% of its incoming packets", m.name)
	m.lossPercent.Store(25)
	return func() { m.lossPercent.Store(0) }
}

func delaySyncs(delay time.Duration) func(*world, *machine) func() {
	return func(_ *world, m *machine) func() {
		m.syncDelay.Store(int64(delay))
		return func() { m.syncDelay.Store(0) }
	}
}

// longestPublish publishes to the stream "long" through a machine for some time, and returns the longest wait. Like a
// client, it repeats a publish whose outcome is unknown.
func (w *world) longestPublish(via *machine, period time.Duration) (longest time.Duration) {
	p := via.process
	for end := time.Now().Add(period); time.Now().Before(end); sleep(20 * time.Millisecond) {
		start := time.Now()
		if outcome := p.publish(p.shard("long", 0), singleRecord("x"))[0]; outcome == model.LeaderLost {
			w.expectPublish(via, "long", singleRecord("x"), model.Appended)
		} else if outcome != model.Appended {
			w.t.Fatalf("a publish ends with %v", outcome)
		}
		longest = max(longest, time.Since(start))
	}
	return longest
}

// degradedCauses returns the causes that a machine reports to doctor, by the name of the degraded broker.
func degradedCauses(m *machine) map[string]string {
	var status health.Status
	m.process.node.FillHealthStatus(&status)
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
		inject      func(*world, *machine) func()
	}{
		{"frozen disk", "disk", 3, delaySyncs(5 * time.Second)},
		{"slightly slow disk", "disk", 3, delaySyncs(15 * time.Millisecond)},
		{"starved", "cpu", 3, (*world).starve},
		{"starved among six", "cpu", 6, (*world).starve},
		{"packet loss", "network", 3, (*world).losePackets},
	} {
		t.Run(test.name, func(t *testing.T) {
			runScenario(t, test.nodes, func(w *world, _ *history) {
				leader, followers, _ := w.roles("long")
				via := followers[0]
				healthy := w.longestPublish(via, 2*time.Second)
				undo := test.inject(w, leader)
				if longest := w.longestPublish(via, 2*time.Second); longest > time.Second {
					w.t.Errorf("a publish has waited %v", longest)
				}
				if longest := w.longestPublish(via, 2*time.Second); longest > 2*healthy {
					w.t.Errorf("after 2 s, a publish takes %v instead of %v", longest, healthy)
				}
				if got := degradedCauses(via); !maps.Equal(got, map[string]string{leader.name: test.cause}) {
					w.t.Errorf("%s is slow, but the degraded brokers are %v", leader.name, got)
				}
				if got := via.process.node.ClientEndpoints(); len(got) != test.nodes-1 {
					w.t.Errorf("clients are sent to %v", got)
				}
				undo()
				sleep(13 * time.Second)
				if now, _, _ := w.roles("long"); now != leader || len(degradedCauses(via)) > 0 {
					w.t.Errorf("%s has not got its lane back", leader.name)
				}
			})
		})
	}
}

func (w *world) leaderTerms() (terms []wal.Term) {
	v := w.running()[0].node.View()
	for _, lane := range v.Lanes {
		terms = append(terms, v.Leader(&lane).Term)
	}
	return terms
}

func TestLeadersStayWhenAllNodesAreSlow(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		before := w.leaderTerms()
		for i, inject := range []func(*world, *machine) func(){
			delaySyncs(100 * time.Millisecond), delaySyncs(2 * time.Second), (*world).starve,
		} {
			var undos []func()
			for _, m := range w.machines {
				undos = append(undos, inject(w, m))
			}
			w.longestPublish(w.machines[0], 10*time.Second)
			for _, undo := range undos {
				undo()
			}
			if now := w.leaderTerms(); !slices.Equal(now, before) {
				w.t.Fatalf("fault %d has changed the terms from %v to %v", i, before, now)
			}
		}
	})
}

func TestOnlyLastingSevereDelaysEraseInMemoryShards(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, _, _ := w.roles("long")
		inEveryLane := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "memory", Shards: 12}
		w.must(leader.process.catalog.CreateStreamWithParents(leader.process.ctx, inEveryLane))
		w.longestPublish(leader, time.Second)
		time.AfterFunc(100*time.Millisecond, delaySyncs(600*time.Millisecond)(w, leader))
		w.longestPublish(leader, 2*time.Second)
		if now, _, _ := w.roles("long"); now != leader || degradedCauses(leader)[leader.name] != "disk" {
			w.t.Fatalf("after one pause of %s, %s leads: %v", leader.name, now.name, degradedCauses(leader))
		}
		sleep(10 * time.Second)
		for _, delay := range []time.Duration{20 * time.Millisecond, 200 * time.Millisecond} {
			leader.syncDelay.Store(int64(delay))
			w.longestPublish(leader, 3*time.Second)
			now, _, _ := w.roles("long")
			if degradedCauses(leader)[leader.name] != "disk" || (now == leader) != (delay < 50*time.Millisecond) {
				w.t.Errorf("with a delay of %v on %s, %s leads: %v", delay, leader.name, now.name, degradedCauses(leader))
			}
		}
	})
}

// The watchdog needs this result during an upgrade too, when no probe samples the disk.
func TestLaneReportsAStalledDiskWhileItLasts(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, _, laneID := w.pinnedRoles()
		s := leader.process.shard("zoned", 0)
		lane := leader.process.hosts[s.Owner()].FindLaneOffCore(laneID)
		leader.syncDelay.Store(int64(2 * time.Second))
		s.AppendOffCore(singleRecord("late"))
		for i, want := range []bool{false, true, false} {
			sleep(800 * time.Millisecond)
			leader.syncDelay.Store(0)
			if got := lane.DiskStalledOffCore(); got != want {
				w.t.Errorf("sample %d: DiskStalledOffCore is %v", i, got)
			}
		}
	}, withoutProbes)
}
