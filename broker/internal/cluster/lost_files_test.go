package cluster_test

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/replicate/placement"
)

// This file has the scenarios in which one machine loses files of a lane, or large parts of them.

func truncateNewestSegment(m *machine, lane uint64) {
	groups := groupsOf(m, lane)
	g := groups[len(groups)-1]
	m.disk.WriteFile(g.file, m.disk.ReadFile(g.file)[:g.pos])
}

func deleteNewestSegment(m *machine, lane uint64) {
	groups := groupsOf(m, lane)
	m.disk.Remove(groups[len(groups)-1].file)
}

func zeroNewestSegment(m *machine, lane uint64) {
	groups := groupsOf(m, lane)
	file := groups[len(groups)-1].file
	data := m.disk.ReadFile(file)
	clear(data[8192:])
	m.disk.WriteFile(file, data)
}

func deleteLaneFiles(m *machine, lane uint64) {
	for _, name := range m.disk.FileNames() {
		if strings.HasPrefix(name, cluster.LaneDir("lanes", lane)+"/") {
			m.disk.Remove(name)
		}
	}
}

func TestLostFilesLoseNoAcknowledgedRecord(t *testing.T) {
	for name, fault := range map[string]tailFault{
		"truncated segment": truncateNewestSegment,
		"deleted segment":   deleteNewestSegment,
		"zeroed segment":    zeroNewestSegment,
		"deleted directory": deleteLaneFiles,
	} {
		for when, roll := range map[string]bool{"first segment": false, "after a roll": true} {
			t.Run(name+"/"+when, func(t *testing.T) {
				runScenario(t, 3, func(w *world, b *history) {
					lane := w.machines[0].process.shard("long", 0).LaneID()
					intact, corrupt, lagging := w.laneRoles(lane)
					w.kill(lagging)
					sleep(3 * time.Second)
					w.publishAcknowledged(b, intact, 1)
					for roll {
						w.publishAcknowledged(b, intact, 1)
						groups := groupsOf(corrupt, lane)
						roll = groups[0].file == groups[len(groups)-1].file
					}
					w.killTogether(intact, corrupt)
					fault(corrupt, lane)
					w.boot(corrupt)
					w.boot(lagging)
					sleep(10 * time.Second)
					w.expectPublish(lagging, "long", singleRecord("must wait"), model.NoLeader)
					w.boot(intact)
					sleep(5 * time.Second)
					w.awaitStable()
					w.publishAcknowledged(b, lagging, 1)
					b.verifyShard("long", 0)
				})
			})
		}
	}
}

// Without the END file, the replica does not know the term of the entries that it has lost.
func TestZeroedTermAndEndFileLoseNoAcknowledgedRecord(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		lane := w.machines[0].process.shard("long", 0).LaneID()
		leader, corrupt, _ := w.laneRoles(lane)
		w.publishAcknowledged(b, leader, 1)
		sleep(time.Second)
		before := len(groupsOf(corrupt, lane))
		restart := w.kill(leader)
		sleep(5 * time.Second)
		restart()
		w.awaitStable()

		var others []*machine
		for _, m := range w.machines {
			if m != corrupt {
				others = append(others, m)
			}
		}
		intact, lagging := others[0], others[1]
		w.kill(lagging)
		sleep(5 * time.Second)
		w.publishAcknowledged(b, intact, 3)
		w.killTogether(intact, corrupt)
		zeroLast(len(groupsOf(corrupt, lane))-before)(corrupt, lane)
		corrupt.disk.WriteFile(cluster.LaneDir("lanes", lane)+"/END", make([]byte, 4096))
		w.boot(corrupt)
		w.boot(lagging)
		sleep(10 * time.Second)
		w.expectPublish(lagging, "long", singleRecord("must wait"), model.NoLeader)
		w.boot(intact)
		w.awaitStable()
		b.verifyShard("long", 0)
	})
}

// Recovery of a truncated segment moves the shards' ends far ahead and extends the file. The replica
// must not pass for intact afterwards, even if the node crashed before it marked it as lost.
func TestTruncatedReplicaIsRebuiltWithoutLostMarker(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		lane := w.machines[0].process.shard("long", 0).LaneID()
		leader, corrupt, other := w.laneRoles(lane)
		w.publishAcknowledged(b, leader, 3)
		sleep(time.Second)
		w.killTogether(w.machines...)
		truncateNewestSegment(corrupt, lane)
		w.boot(corrupt)
		sleep(3 * time.Second)
		w.kill(corrupt)
		for _, name := range corrupt.disk.FileNames() {
			if strings.Contains(name, "/lost-") {
				w.must(corrupt.disk.Remove(name))
			}
		}
		for _, m := range []*machine{corrupt, leader, other} {
			w.boot(m)
		}
		w.awaitStable()
		w.moveTo("long", corrupt)
		w.awaitStable()
		a := singleRecord("next")
		w.expectPublish(corrupt, "long", a, model.Appended)
		if a.BaseOffset != 3 {
			w.t.Errorf("the next record has offset %d, want 3", a.BaseOffset)
		}
		b.expectRecord(position{"long", 0, a.BaseOffset}, "next")
		b.verifyShard("long", 0)
	})
}

// No other voter has the lost entries, so the operator must learn of the loss.
func TestOnlyVoterReportsLostTail(t *testing.T) {
	runScenario(t, 1, func(w *world, _ *history) {
		m := w.machines[0]
		lane := m.process.shard("long", 0).LaneID()
		w.expectPublish(m, "long", singleRecord("lost"), model.Appended)
		w.killTogether(m)
		zeroLast(1)(m, lane)
		w.boot(m)
		sleep(10 * time.Second)
		faults := m.process.node.Faults()
		if len(faults) != 2 || !strings.Contains(faults[0].Text, "acknowledged records may be lost") {
			w.t.Errorf("the problems are %v", faults)
		}
		w.expectPublish(m, "long", singleRecord("next"), model.Appended)
	})
}

// A leader that still has its log from the first entry could refill an empty voter without a snapshot.
func TestEmptyVoterIsReplacedUnderNewLeader(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		moveAll := func(m *machine) {
			for _, lane := range w.layout().DataLanes() {
				w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane.ID, m.name) })
			}
			sleep(10 * time.Second)
		}
		moveAll(w.machines[1])
		emptied := w.machines[2]
		before := w.layout().DataLanes()
		w.kill(emptied)
		for _, lane := range before {
			deleteLaneFiles(emptied, lane.ID)
		}
		moveAll(w.machines[0])
		w.boot(emptied)
		sleep(10 * time.Second)
		w.awaitStable()
		for _, lane := range before {
			if w.layout().Lane(lane.ID).ReplicaOn(emptied.id).ID == lane.ReplicaOn(emptied.id).ID {
				w.t.Errorf("the replica of lane %d forgot its log and its vote, and is a voter again", lane.ID)
			}
		}
	})
}
