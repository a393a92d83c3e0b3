package replication

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/tests/sim"
	"felix/replicate/placement"
)

// This file has the scenarios in which one machine loses files of a lane, or large parts of them.

func truncateNewestSegment(m *sim.Machine, lane uint64) {
	groups := sim.GroupsOf(m, lane)
	g := groups[len(groups)-1]
	m.Disk.WriteFile(g.File, m.Disk.ReadFile(g.File)[:g.Pos])
}

func deleteNewestSegment(m *sim.Machine, lane uint64) {
	groups := sim.GroupsOf(m, lane)
	m.Disk.Remove(groups[len(groups)-1].File)
}

func zeroNewestSegment(m *sim.Machine, lane uint64) {
	groups := sim.GroupsOf(m, lane)
	file := groups[len(groups)-1].File
	data := m.Disk.ReadFile(file)
	clear(data[8192:])
	m.Disk.WriteFile(file, data)
}

func TestLostFilesLoseNoAcknowledgedRecord(t *testing.T) {
	for name, fault := range map[string]sim.TailFault{
		"truncated segment": truncateNewestSegment,
		"deleted segment":   deleteNewestSegment,
		"zeroed segment":    zeroNewestSegment,
		"deleted directory": sim.DeleteLaneFiles,
	} {
		for when, roll := range map[string]bool{"first segment": false, "after a roll": true} {
			t.Run(name+"/"+when, func(t *testing.T) {
				sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
					lane := w.Machines[0].Process.Shard("long", 0).LaneID()
					intact, corrupt, lagging := w.LaneRoles(lane)
					w.Kill(lagging)
					sim.Sleep(3 * time.Second)
					w.PublishAcknowledged(b, intact, 1)
					for roll {
						w.PublishAcknowledged(b, intact, 1)
						groups := sim.GroupsOf(corrupt, lane)
						roll = groups[0].File == groups[len(groups)-1].File
					}
					w.KillTogether(intact, corrupt)
					fault(corrupt, lane)
					w.Boot(corrupt)
					w.Boot(lagging)
					sim.Sleep(10 * time.Second)
					w.ExpectPublish(lagging, "long", sim.SingleRecord("must wait"), model.NoLeader)
					w.Boot(intact)
					sim.Sleep(5 * time.Second)
					w.AwaitStable()
					w.PublishAcknowledged(b, lagging, 1)
					b.VerifyShard("long", 0)
				})
			})
		}
	}
}

// Without the END file, the replica does not know the term of the entries that it has lost.
func TestZeroedTermAndEndFileLoseNoAcknowledgedRecord(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		lane := w.Machines[0].Process.Shard("long", 0).LaneID()
		leader, corrupt, _ := w.LaneRoles(lane)
		w.PublishAcknowledged(b, leader, 1)
		sim.Sleep(time.Second)
		before := len(sim.GroupsOf(corrupt, lane))
		restart := w.Kill(leader)
		sim.Sleep(5 * time.Second)
		restart()
		w.AwaitStable()

		var others []*sim.Machine
		for _, m := range w.Machines {
			if m != corrupt {
				others = append(others, m)
			}
		}
		intact, lagging := others[0], others[1]
		w.Kill(lagging)
		sim.Sleep(5 * time.Second)
		w.PublishAcknowledged(b, intact, 3)
		w.KillTogether(intact, corrupt)
		sim.ZeroLast(len(sim.GroupsOf(corrupt, lane))-before)(corrupt, lane)
		corrupt.Disk.WriteFile(cluster.LaneDir("lanes", lane)+"/END", make([]byte, 4096))
		w.Boot(corrupt)
		w.Boot(lagging)
		sim.Sleep(10 * time.Second)
		w.ExpectPublish(lagging, "long", sim.SingleRecord("must wait"), model.NoLeader)
		w.Boot(intact)
		w.AwaitStable()
		b.VerifyShard("long", 0)
	})
}

// Recovery of a truncated segment moves the shards' ends far ahead and extends the file. The replica
// must not pass for intact afterwards, even if the node crashed before it marked it as lost.
func TestTruncatedReplicaIsRebuiltWithoutLostMarker(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		lane := w.Machines[0].Process.Shard("long", 0).LaneID()
		leader, corrupt, other := w.LaneRoles(lane)
		w.PublishAcknowledged(b, leader, 3)
		sim.Sleep(time.Second)
		w.KillTogether(w.Machines...)
		truncateNewestSegment(corrupt, lane)
		w.Boot(corrupt)
		sim.Sleep(3 * time.Second)
		w.Kill(corrupt)
		for _, name := range corrupt.Disk.FileNames() {
			if strings.Contains(name, "/lost-") {
				w.Must(corrupt.Disk.Remove(name))
			}
		}
		for _, m := range []*sim.Machine{corrupt, leader, other} {
			w.Boot(m)
		}
		w.AwaitStable()
		w.MoveTo("long", corrupt)
		w.AwaitStable()
		a := sim.SingleRecord("next")
		w.ExpectPublish(corrupt, "long", a, model.Appended)
		if a.BaseOffset != 3 {
			w.T.Errorf("the next record has offset %d, want 3", a.BaseOffset)
		}
		b.ExpectRecord(sim.Position{Stream: "long", Shard: 0, Offset: a.BaseOffset}, "next")
		b.VerifyShard("long", 0)
	})
}

// No other voter has the lost entries, so the operator must learn of the loss.
func TestOnlyVoterReportsLostTail(t *testing.T) {
	sim.RunOnCluster(t, 1, func(w *sim.World, _ *sim.History) {
		m := w.Machines[0]
		lane := m.Process.Shard("long", 0).LaneID()
		w.ExpectPublish(m, "long", sim.SingleRecord("lost"), model.Appended)
		w.KillTogether(m)
		sim.ZeroLast(1)(m, lane)
		w.Boot(m)
		sim.Sleep(10 * time.Second)
		faults := m.Process.Node.Faults()
		if len(faults) != 2 || !strings.Contains(faults[0].Text, "acknowledged records may be lost") {
			w.T.Errorf("the problems are %v", faults)
		}
		w.ExpectPublish(m, "long", sim.SingleRecord("next"), model.Appended)
	})
}

// A leader that still has its log from the first entry could refill an empty voter without a snapshot.
func TestEmptyVoterIsReplacedUnderNewLeader(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		moveAll := func(m *sim.Machine) {
			for _, lane := range w.Layout().DataLanes() {
				w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane.ID, m.Name) })
			}
			sim.Sleep(10 * time.Second)
		}
		moveAll(w.Machines[1])
		emptied := w.Machines[2]
		before := w.Layout().DataLanes()
		w.Kill(emptied)
		for _, lane := range before {
			sim.DeleteLaneFiles(emptied, lane.ID)
		}
		moveAll(w.Machines[0])
		w.Boot(emptied)
		sim.Sleep(10 * time.Second)
		w.AwaitStable()
		for _, lane := range before {
			if w.Layout().Lane(lane.ID).ReplicaOn(emptied.ID).ID == lane.ReplicaOn(emptied.ID).ID {
				w.T.Errorf("the replica of lane %d forgot its log and its vote, and is a voter again", lane.ID)
			}
		}
	})
}
