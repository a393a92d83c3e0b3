package cluster_test

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// This file has the faults and scenarios for corrupt log tails.

// A diskGroup is the position of a commit group in a segment, parsed as wal/doc.go describes it.
type diskGroup struct {
	file             string
	pos, headerBytes int64
	bodyBytes        int64
	sequence         uint64
}

// groupsOf returns the groups of a lane on a machine's disk, oldest first.
func groupsOf(m *machine, lane uint64) (groups []diskGroup) {
	le := binary.LittleEndian
	for _, name := range m.disk.FileNames() {
		if !strings.HasPrefix(name, cluster.LaneDir("lanes", lane)+"/") || !strings.HasSuffix(name, ".seg") {
			continue
		}
		data := m.disk.ReadFile(name)
		for pos := 8192; pos < len(data); pos += 4096 {
			h := data[pos:]
			if string(h[:4]) != "FXG1" || !bytes.Equal(h[16:32], data[24:40]) { // epoch and salt
				continue
			}
			groups = append(groups, diskGroup{
				file: name, pos: int64(pos), sequence: le.Uint64(h[32:]), bodyBytes: int64(le.Uint32(h[56:])),
				headerBytes: 112 + 32*int64(le.Uint16(h[60:])) + 16*int64(le.Uint16(h[62:])),
			})
		}
	}
	slices.SortFunc(groups, func(a, b diskGroup) int { return cmp.Compare(a.sequence, b.sequence) })
	return groups
}

// A tailFault corrupts the last groups of a lane on a stopped machine.
type tailFault func(m *machine, lane uint64)

// flipLastByte flips a bit at the end of the last group: in its body, or in its header if it has none.
func flipLastByte(m *machine, lane uint64) {
	groups := groupsOf(m, lane)
	g := groups[len(groups)-1]
	m.disk.FlipBit(g.file, g.pos+g.headerBytes+g.bodyBytes-1, 3)
}

func flipLastHeader(m *machine, lane uint64) {
	groups := groupsOf(m, lane)
	g := groups[len(groups)-1]
	m.disk.FlipBit(g.file, g.pos+33, 3)
}

// zeroLast zeroes the last n groups, but never the first group of the log.
func zeroLast(n int) tailFault {
	return func(m *machine, lane uint64) {
		groups := groupsOf(m, lane)
		for _, g := range groups[max(1, len(groups)-n):] {
			data := m.disk.ReadFile(g.file)
			clear(data[g.pos:])
			m.disk.WriteFile(g.file, data)
		}
	}
}

// writeBack makes the current content of a file durable, as the kernel's writeback does.
func writeBack(m *machine, name string) {
	m.disk.WriteFile(name, m.disk.ReadFile(name))
}

// isRecovering reports whether the process is still opening its logs.
func (p *process) isRecovering() bool {
	select {
	case <-p.started:
		return false
	default:
		return true
	}
}

// killTogether kills machines at one instant, so that none of them reacts to the end of another.
func (w *world) killTogether(machines ...*machine) {
	disks := make([]*faultfs.Disk, len(machines))
	for i, m := range machines {
		disks[i] = m.disk.CrashProcess()
	}
	for i, m := range machines {
		w.logf("%s is killed", m.name)
		w.stop(m, true)
		m.disk = disks[i]
	}
}

// corruptTail is a fault of the simulation. It crashes a machine and usually a second one, often
// while a third lags, and corrupts the tail of one lane on the first.
func (w *world) corruptTail(_ *history, victim *machine) {
	lane := victim.process.shard([]string{"long", "short", "cache"}[w.rng.IntN(3)], 0).LaneID()
	if w.rng.IntN(4) == 0 {
		lane = replicate.CatalogLane
	}
	var holders []*machine
	for _, i := range w.rng.Perm(len(w.machines)) {
		if m := w.machines[i]; w.layout().Lane(lane).ReplicaOn(m.id) != nil {
			holders = append(holders, m)
		}
	}
	victim, witness, lagging := holders[0], holders[1], holders[2]
	if w.rng.IntN(4) > 0 {
		w.kill(lagging)
		w.waitUpTo(4 * time.Second)
	}
	crashed := []*machine{victim, witness}[:min(2, 1+w.rng.IntN(4))]
	faults := []tailFault{flipLastByte, flipLastHeader}
	bitFlips := len(faults)
	if w.rng.IntN(2) == 0 {
		// After a power cut, the zeroing of the last second is not detectable.
		faults = append(faults, zeroLast(1+w.rng.IntN(8)), zeroLast(1+w.rng.IntN(8)))
		w.killTogether(crashed...)
	} else {
		for _, m := range crashed {
			w.powerCut(m)
		}
	}
	fault := w.rng.IntN(len(faults))
	w.logf("the tail of lane %d on %s gets fault %d", lane, victim.name, fault)
	faults[fault](victim, lane)
	w.restart(victim)()
	if w.rng.IntN(2) == 0 {
		w.waitUpTo(time.Second)
		if zeroed := fault >= bitFlips; zeroed && victim.process.isRecovering() {
			// Until recovery has run, only the END file shows that the zeroed groups existed. If the
			// power cut reverted it, the disk would equal one that never received them. That is the
			// limit "Three faults together" in docs/reference/guarantees/exceptions.md.
			writeBack(victim, cluster.LaneDir("lanes", lane)+"/END")
		}
		w.powerCut(victim)()
	}
	w.restart(lagging)()
	w.waitUpTo(6 * time.Second)
	w.restart(witness)()
	sleep(4 * time.Second)
}

func (w *world) logged(text string) (recovered bool) {
	w.locked(func() { recovered = strings.Contains(w.log.String(), text) })
	return recovered
}

// laneRoles returns the leader of a lane and the two other machines of a cluster of three.
func (w *world) laneRoles(lane uint64) (leader, second, third *machine) {
	v := w.running()[0].node.View()
	i := slices.IndexFunc(w.machines, func(m *machine) bool {
		return m.id == replicate.NodeOf(v.Leader(v.Lane(lane)).ID)
	})
	return w.machines[i], w.machines[(i+1)%3], w.machines[(i+2)%3]
}

// publishAcknowledged publishes n records to the stream "long" and adds them to the history.
func (w *world) publishAcknowledged(b *history, via *machine, n int) {
	for i := range n {
		payload := fmt.Sprint("record ", i, " at ", time.Since(w.startedAt))
		a := singleRecord(payload)
		w.expectPublish(via, "long", a, model.Appended)
		b.expectRecord(position{"long", 0, a.BaseOffset}, payload)
	}
}

func TestCorruptTailLosesNoAcknowledgedRecord(t *testing.T) {
	zeroEverything := func(m *machine, lane uint64) {
		zeroLast(6)(m, lane)
		m.disk.WriteFile(cluster.LaneDir("lanes", lane)+"/END", make([]byte, 56))
	}
	for _, test := range []struct {
		name     string
		records  int
		fault    tailFault
		onLeader bool
		restarts int
		logged   string
	}{
		{"bit in a record", 1, flipLastByte, false, 0, "discarded a torn or corrupt tail"},
		{"bit in a header", 1, flipLastHeader, false, 0, "discarded a torn or corrupt tail"},
		{"zeroed", 6, zeroLast(6), false, 0, "synced_groups=6"},
		{"zeroed with the END file", 6, zeroEverything, false, 0, "END is missing or corrupt"},
		{"zeroed on the leader", 6, zeroLast(6), true, 0, "synced_groups=6"},
		{"bit and two more restarts", 1, flipLastByte, false, 2, "discarded a torn or corrupt tail"},
		{"zeroed and two more restarts", 6, zeroLast(6), false, 2, "synced_groups=6"},
	} {
		t.Run(test.name, func(t *testing.T) {
			runScenario(t, 3, func(w *world, b *history) {
				lane := w.machines[0].process.shard("long", 0).LaneID()
				intact, corrupt, lagging := w.laneRoles(lane)
				w.kill(lagging)
				sleep(3 * time.Second)
				w.publishAcknowledged(b, intact, test.records)
				w.killTogether(intact, corrupt)
				if test.onLeader {
					intact, corrupt = corrupt, intact
				}
				test.fault(corrupt, lane)
				w.boot(corrupt)
				for range test.restarts {
					sleep(2 * time.Second)
					w.powerCut(corrupt)()
				}
				w.boot(lagging)
				sleep(10 * time.Second)
				w.expectPublish(lagging, "long", singleRecord("must wait"), model.NoLeader)
				if !w.logged(test.logged) {
					w.t.Errorf("%q was not logged", test.logged)
				}
				w.boot(intact)
				w.awaitStable()
				w.publishAcknowledged(b, lagging, 1)
				b.verifyShard("long", 0)

				// The repaired replica votes again, also after a restart.
				w.kill(intact)
				w.powerCut(corrupt)()
				sleep(5 * time.Second)
				w.publishAcknowledged(b, lagging, 1)
			})
		})
	}
}

// A later group proves that the corrupt one was synced, so recovery does not discard it.
func TestCorruptionBeforeLastGroupLosesNoAcknowledgedRecord(t *testing.T) {
	for name, offset := range map[string]func(diskGroup) int64{
		"record": func(g diskGroup) int64 { return g.headerBytes + g.bodyBytes - 1 },
		"header": func(diskGroup) int64 { return 33 },
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 3, func(w *world, b *history) {
				lane := w.machines[0].process.shard("long", 0).LaneID()
				intact, corrupt, lagging := w.laneRoles(lane)
				w.kill(lagging)
				sleep(3 * time.Second)
				w.publishAcknowledged(b, intact, 1)
				groups := groupsOf(corrupt, lane)
				g := groups[len(groups)-1]
				sleep(time.Second)
				w.killTogether(intact, corrupt)
				corrupt.disk.FlipBit(g.file, g.pos+offset(g), 3)
				w.boot(corrupt)
				w.boot(lagging)
				sleep(10 * time.Minute)
				w.boot(intact)
				w.awaitStable()
				w.publishAcknowledged(b, lagging, 1)
				b.verifyShard("long", 0)
			})
		})
	}
}

func TestCorruptCatalogTailLosesNoAcknowledgedChange(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		intact, corrupt, lagging := w.laneRoles(replicate.CatalogLane)
		w.kill(lagging)
		sleep(3 * time.Second)
		before := len(groupsOf(corrupt, replicate.CatalogLane))
		w.create("new", 1)
		w.killTogether(intact, corrupt)
		zeroLast(len(groupsOf(corrupt, replicate.CatalogLane))-before)(corrupt, replicate.CatalogLane)
		w.boot(corrupt)
		p := w.boot(lagging)
		sleep(10 * time.Second)
		if err := p.catalog.Streams.Delete(p.ctx, "t", "n", "short"); err == nil {
			w.t.Fatal("a catalog without the acknowledged change has accepted another one")
		}
		w.boot(intact)
		w.awaitStable()
		for _, p := range w.running() {
			if p.catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte("new")) == nil {
				w.t.Errorf("%s lacks the stream", p.m.name)
			}
		}
	})
}

// If the discarded group shows where the log ended, a candidate with that entry gets the vote.
func TestUncertainReplicaVotesForCompleteLog(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		lane := w.machines[0].process.shard("long", 0).LaneID()
		leader, corrupt, intact := w.laneRoles(lane)
		w.publishAcknowledged(b, leader, 1)
		sleep(10 * time.Millisecond)
		w.killTogether(leader, corrupt)
		flipLastByte(corrupt, lane)
		w.boot(corrupt)
		sleep(10 * time.Second)
		w.publishAcknowledged(b, intact, 1)
		b.verifyShard("long", 0)
	})
}

// All three replicas are uncertain, and each has another end of the log.
func TestClusterRecoversFromPowerCutWithThreeTornTails(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		lane := w.machines[0].process.shard("long", 0).LaneID()
		leader, _, _ := w.laneRoles(lane)
		w.publishAcknowledged(b, leader, 3)
		for i := range 3 { // not in the history, so they stand for writes in flight
			w.expectPublish(leader, "long", singleRecord(fmt.Sprint("in flight ", i)), model.Appended)
		}
		sleep(10 * time.Millisecond)
		for _, m := range w.machines {
			w.powerCut(m)
		}
		for i, m := range w.machines {
			zeroLast(i)(m, lane)
			flipLastHeader(m, lane)
			flipLastHeader(m, replicate.CatalogLane)
			w.boot(m)
		}
		w.awaitStable()
		w.publishAcknowledged(b, leader, 1)
		b.verifyShard("long", 0)
	})
}

// A replica that is marked as lost never responds, so an uncertain replica must not wait for it.
func TestUncertainReplicaDoesNotWaitForLostReplica(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		lane := w.machines[0].process.shard("long", 0).LaneID()
		leader, corrupt, lost := w.laneRoles(lane)
		w.publishAcknowledged(b, leader, 1)
		sleep(10 * time.Millisecond)
		w.killTogether(w.machines...)
		zeroLast(1)(corrupt, lane)
		lost.rejoin = true
		for _, m := range w.machines {
			w.boot(m)
		}
		w.awaitStable()
		b.verifyShard("long", 0)
	})
}

// An operator can go on without the only intact replica.
func TestRecoverCommandOverridesUncertainty(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		lane := w.machines[0].process.shard("long", 0).LaneID()
		leader, corrupt, other := w.laneRoles(lane)
		w.publishAcknowledged(b, leader, 1)
		sleep(time.Second)
		w.killTogether(leader, corrupt, other)
		zeroLast(1)(corrupt, lane)
		w.boot(corrupt)
		p := w.boot(other)
		sleep(10 * time.Second)
		_, _, err := p.node.Recover(p.ctx, []string{leader.name}, false)
		w.must(err)
		w.join(w.newMachine("d"))
		w.awaitStable()
		w.publishAcknowledged(b, other, 1)
		b.verifyShard("long", 0)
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
			runScenario(t, test.nodes, func(w *world, _ *history) {
				lane := w.machines[0].process.shard("long", 0).LaneID()
				dir := cluster.LaneDir("lanes", lane) + "/"
				holder, followers, _ := w.roles("long")
				restored, lagging := followers[0], followers[1]
				w.kill(lagging)
				sleep(3 * time.Second)
				image := restored.disk.CrashProcess()
				for range 4 {
					w.expectPublish(holder, "long", singleRecord("the only instance"), model.Appended)
				}
				sleep(time.Second)
				w.killTogether(holder, restored)
				for _, name := range image.FileNames() {
					if strings.HasPrefix(name, dir) {
						restored.disk.WriteFile(name, image.ReadFile(name))
					}
				}
				w.boot(restored)
				w.boot(lagging)
				sleep(10 * time.Second)
				for i := range record.Offset(test.records) {
					w.expectPublish(lagging, "long", singleRecord(fmt.Sprint("other ", i)), model.Appended)
				}
				if test.snapshot {
					sleep(time.Second)
					w.kill(restored)()
					w.kill(lagging)()
					sleep(10 * time.Second)
				}

				for range 2 {
					w.boot(holder)
					sleep(time.Minute)
					if !slices.ContainsFunc(holder.process.node.Faults(), func(f health.Fault) bool {
						return f.Critical && strings.Contains(f.Text, "conflict with the leader's log")
					}) {
						w.t.Fatalf("no critical problem is raised: %v", holder.process.node.Faults())
					}
					if !slices.ContainsFunc(holder.disk.FileNames(), func(name string) bool {
						return bytes.Contains(holder.disk.ReadFile(name), []byte("the only instance"))
					}) {
						w.t.Fatal("the records were deleted")
					}
					w.kill(holder)
				}

				// The remedy that the problem names.
				for _, name := range holder.disk.FileNames() {
					if strings.HasPrefix(name, dir) {
						w.must(holder.disk.Remove(name))
					}
				}
				w.boot(holder)
				sleep(5 * time.Second)
				w.awaitStable()
				if got := len(w.layout().Lane(lane).Members().Voters); got != placement.MinReplicationFactor {
					w.t.Errorf("the lane has %d voters", got)
				}
			})
		})
	}
}

// TestSimulationOfCorruptTails is TestSimulation with only corrupt tails and power cuts of all
// machines, which the general mix seldom brings together.
func TestSimulationOfCorruptTails(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+*seeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simulate(t, seed, func(w *world, b *history) {
				b.startClients()
				w.bootstrap(w.machines[0])
				for _, name := range []string{"b", "c", "d"}[:2+w.rng.IntN(2)] {
					w.join(w.newMachine(name))
				}
				for range 3 {
					w.awaitStable()
					w.corruptTail(b, w.pickMachine())
					w.awaitStable()
					w.move(w.pickMachine())()
					w.restartAllUncertain()
				}
				b.stopClientsAndVerify()
			})
		})
	}
}

// restartAllUncertain cuts the power of all machines and corrupts their END files, so that every replica of
// every lane starts uncertain.
func (w *world) restartAllUncertain() {
	w.waitUpTo(100 * time.Millisecond)
	for _, m := range w.machines {
		w.powerCut(m)
		for _, name := range m.disk.FileNames() {
			if strings.HasSuffix(name, "/END") {
				m.disk.FlipBit(name, 20, 0)
			}
		}
	}
	for _, m := range w.machines {
		w.restart(m)()
	}
}
