package moves

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/tests/sim"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/faultfs"
)

// This file has a scenario for each place where a node deletes a replica or a copy of a shard.

// keptRecords returns the number of readable records of a stream in the directories that m has set aside.
func keptRecords(m *sim.Machine, w *sim.World, stream uint64) (count uint64) {
	for _, dir := range keptDirs(m) {
		log, err := wal.Inspect(m.Disk, dir)
		w.Must(err)
		for _, s := range log.Shards {
			if id, _, _ := model.ParseStorageID(s.Shard); id == stream && s.Shard&model.LogIDBits == 0 {
				count += s.RecordCount
			}
		}
	}
	return count
}

func keptDirs(m *sim.Machine) (dirs []string) {
	names, _ := m.Disk.ReadDir("lanes")
	for _, name := range names {
		if strings.HasPrefix(name, "kept-") {
			dirs = append(dirs, "lanes/"+name)
		}
	}
	return dirs
}

func reportsKeptData(m *sim.Machine) bool {
	return slices.ContainsFunc(m.Process.Node.Faults(), func(f health.Fault) bool { return f.Code == health.DataKept })
}

// expectKept checks that m keeps and reports at least the given number of records of a stream, also after a restart,
// and that the report ends when an operator deletes them.
func expectKept(w *sim.World, m *sim.Machine, stream, records uint64) {
	w.T.Helper()
	w.Eventually(m.Name+" reports kept data", func() bool { return reportsKeptData(m) })
	w.Kill(m)()
	sim.Sleep(2 * sim.PurgeAfter)
	if got := keptRecords(m, w, stream); got < records || !reportsKeptData(m) {
		w.T.Errorf("%s keeps %d records, want %d; its faults are %v", m.Name, got, records, m.Process.Node.Faults())
	}
	for _, name := range m.Disk.FileNames() {
		if strings.HasPrefix(name, "lanes/kept-") {
			w.Must(m.Disk.Remove(name))
		}
	}
	w.Eventually("the report ends", func() bool { return !reportsKeptData(m) })
}

// markLost marks the replica of a lane on a stopped machine as lost.
func markLost(w *sim.World, m *sim.Machine, lane uint64) {
	replica := w.Layout().Lane(lane).ReplicaOn(m.ID)
	m.Disk.WriteFile(fmt.Sprintf("%s/lost-%x", cluster.LaneDir("lanes", lane), replica.ID), nil)
}

// copyCatalog gives a stopped machine the current catalog, as if it had received nothing else.
func copyCatalog(w *sim.World, m *sim.Machine) {
	p := w.Running()[0]
	w.Must(p.Catalog.CatchUp(p.Ctx))
	m.Journal = [][]byte{p.Catalog.Snapshot()}
}

// missCatalog keeps m from receiving the entries of the catalog and of the given lanes.
func missCatalog(w *sim.World, m *sim.Machine, lanes ...uint64) {
	m.JournalFails.Store(true)
	w.Locked(func() {
		w.DropsRaft = func(from, to *sim.Machine, lane uint64) bool {
			return (from == m || to == m) && (lane == cluster.CatalogLane || slices.Contains(lanes, lane))
		}
	})
	sim.Sleep(5 * time.Second)
}

// A moveRoles holds the parts of a move of the stream "long". The survivor leads neither lane.
type moveRoles struct {
	source, survivor *sim.Machine
	from, to, stream uint64
}

func planMove(w *sim.World, b *sim.History) (r moveRoles) {
	b.Fill(5)
	sim.Sleep(time.Second)
	source, followers, _ := w.Roles("long")
	to, destination := w.OtherLane("long")
	s := source.Process.Shard("long", 0)
	return moveRoles{source, followers[1-slices.Index(followers, destination)], s.LaneID(), to, s.Stream().ID}
}

// loseSwitch moves a shard and publishes to it, while the survivor misses the catalog and the given lanes.
func loseSwitch(w *sim.World, b *sim.History, r moveRoles, missedLanes ...uint64) {
	missCatalog(w, r.survivor, missedLanes...)
	w.StartMove(r.source, "long", r.to)
	w.ExpectMoveEnd(r.source, "")
	w.PublishAcknowledged(b, r.source, 2)
	sim.Sleep(time.Second)
	recoverAlone(w, r.survivor)
	expectKept(w, r.survivor, r.stream, 7)
}

// removeLanesWithOrphan lets a recovery lose a stream from the catalog, and then removes all data lanes but one.
func removeLanesWithOrphan(
	w *sim.World, b *sim.History, beforeRemoval func(*sim.Machine),
) (survivor *sim.Machine, stream uint64) {
	r := planMove(w, b)
	missCatalog(w, r.survivor)
	lanes := len(w.Layout().DataLanes())
	p := r.source.Process
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "orphan", Durable: true}
	config.Shards = 4 * uint32(lanes)
	w.Must(p.Catalog.CreateStreamWithParents(p.Ctx, config))
	sim.Sleep(time.Second)
	orphan := p.Stream("orphan")
	for _, s := range orphan.Shards() {
		if s.ServedLocally() || p.Catalog.Layout().Lane(s.LaneID()).PreferredLeader != r.survivor.ID {
			p.Publish(s, sim.SingleRecord("orphan"))
		}
	}
	sim.Sleep(time.Second)
	r.survivor.Cores = 1
	recoverAlone(w, r.survivor)
	beforeRemoval(r.survivor)
	w.IsBalancing.Store(true)
	w.Eventually("the surplus lanes are removed", func() bool { return len(w.Layout().DataLanes()) == 1 })
	return r.survivor, orphan.ID
}

func TestNoDeletionDiscardsTheLastCopy(t *testing.T) {
	for name, test := range map[string]struct {
		nodes    int
		scenario func(*sim.World, *sim.History)
	}{
		"rebuild of a replica, interrupted by a recovery": {3, func(w *sim.World, b *sim.History) {
			r := planMove(w, b)
			old := w.Layout().Lane(r.from).ReplicaOn(r.survivor.ID).ID
			w.Kill(r.survivor)
			markLost(w, r.survivor, r.from)
			r.survivor.JournalFails.Store(true)
			w.Boot(r.survivor)
			w.Eventually("the replica is replaced", func() bool {
				return r.source.Process.Catalog.Layout().Lane(r.from).ReplicaOn(r.survivor.ID).ID != old
			})
			w.Kill(r.survivor)
			copyCatalog(w, r.survivor)
			recoverAlone(w, r.survivor)
			b.VerifyShard("long", 0)
		}},
		"rebuild of a replica that has a record that its leader has lost": {2, func(w *sim.World, b *sim.History) {
			voter, learner := w.Machines[0], w.Machines[1]
			s := voter.Process.Shard("long", 0)
			w.ExpectPublish(voter, "long", sim.SingleRecord("only on the learner"), model.Appended)
			b.Fill(40)
			sim.Sleep(time.Second)
			w.Kill(learner)
			markLost(w, learner, s.LaneID())
			voter.FlipText(s.LaneID(), []byte("only on the learner"))
			w.Eventually("the voter gives the record up", func() bool {
				return slices.ContainsFunc(voter.Process.Node.Faults(), func(f health.Fault) bool { return f.Critical })
			})
			w.Boot(learner)
			expectKept(w, learner, s.Stream().ID, 41)
		}},
		"dropped replicas of a lane that restarts empty": {5, func(w *sim.World, b *sim.History) {
			b.Fill(5)
			sim.Sleep(time.Second)
			leader, survivors, _ := w.Roles("long")
			s := leader.Process.Shard("long", 0)
			for _, m := range survivors {
				w.Kill(m)
				w.Command(func(v *placement.View) (*placement.Step, error) { return v.DrainNode(m.Name) })
				w.Eventually(m.Name+" has no replica", func() bool { return !sim.HasReplicas(w, m) })
			}
			var lost []string
			for _, m := range survivors {
				copyCatalog(w, m)
			}
			for _, p := range w.Running() {
				lost = append(lost, p.Machine.Name)
				w.PowerCut(p.Machine)
			}
			w.Boot(survivors[0])
			p := w.Boot(survivors[1])
			sim.Sleep(5 * time.Second)
			_, _, err := p.Node.Recover(p.Ctx, lost, false)
			w.Must(err)
			for _, m := range survivors {
				expectKept(w, m, s.Stream().ID, 5)
			}
		}},
		"source of a move whose destination restarts empty": {3, func(w *sim.World, b *sim.History) {
			r := planMove(w, b)
			w.Kill(r.survivor)
			w.StartMove(r.source, "long", r.to)
			w.ExpectMoveEnd(r.source, "")
			copyCatalog(w, r.survivor)
			sim.DeleteLaneFiles(r.survivor, r.to)
			recoverAlone(w, r.survivor)
			expectKept(w, r.survivor, r.stream, 5)
		}},
		"destination of a move whose source restarts empty": {3, func(w *sim.World, b *sim.History) {
			r := planMove(w, b)
			proceed := startMoveUntil(w, "switching", r.source, "long", r.to)
			sim.Sleep(500 * time.Millisecond)
			w.KillTogether(w.Machines...)
			proceed()
			sim.DeleteLaneFiles(r.survivor, r.from)
			recoverAlone(w, r.survivor)
			expectKept(w, r.survivor, r.stream, 5)
		}},
		"destination of a move that the catalog has lost": {3, func(w *sim.World, b *sim.History) {
			loseSwitch(w, b, planMove(w, b))
		}},
		"destination of a move that the catalog and the source have lost": {3, func(w *sim.World, b *sim.History) {
			r := planMove(w, b)
			loseSwitch(w, b, r, r.from)
		}},
		"removed lane with a stream that the catalog has lost": {3, func(w *sim.World, b *sim.History) {
			survivor, orphan := removeLanesWithOrphan(w, b, func(*sim.Machine) {})
			expectKept(w, survivor, orphan, 1)
		}},
		"removed lane that cannot be inspected": {3, func(w *sim.World, b *sim.History) {
			survivor, orphan := removeLanesWithOrphan(w, b, func(m *sim.Machine) {
				m.Disk.InjectFaults(func(op faultfs.Op) error {
					if !strings.HasSuffix(op.Path, "/END") { // A running lane does not read this file.
						return nil
					}
					return disktest.FailReads(op)
				})
			})
			sim.Sleep(time.Second)
			survivor.Disk.InjectFaults(nil)
			expectKept(w, survivor, orphan, 1)
		}},
	} {
		t.Run(name, func(t *testing.T) { sim.RunOnCluster(t, test.nodes, test.scenario, sim.WithScrubber) })
	}
}

func TestRecoveryKeepsTheBackupOfLostEntries(t *testing.T) {
	for name, lose := range map[string]func(*sim.World, moveRoles){
		"lane that restarts empty": func(w *sim.World, r moveRoles) { sim.DeleteLaneFiles(r.survivor, r.from) },
		"lane that is rolled back": func(*sim.World, moveRoles) {},
	} {
		t.Run(name, func(t *testing.T) {
			sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
				r := planMove(w, b)
				w.Kill(r.survivor)
				lose(w, r)
				w.PublishAcknowledged(b, r.source, 2)
				sim.Sleep(5 * time.Second)
				first := r.source.Process.Bucket.Record().Timeline
				_, err := r.source.Process.Archiver.BackUp(r.source.Process.Ctx, false)
				w.Must(err)
				points := w.Store.Keys(first.PointsPrefix())
				recoverAlone(w, r.survivor)
				sim.Sleep(time.Minute)
				p := r.survivor.Process
				_, err = p.Archiver.BackUp(p.Ctx, false)
				w.Must(err)
				if !slices.Contains(w.Store.Keys(first.PointsPrefix()), points[len(points)-1]) {
					t.Error("the last point before the loss has expired")
				}
				if s := p.Bucket.Status(); len(s.Inherited) != 1 || s.Inherited[0] != first {
					t.Errorf("the bucket has the status %+v", s)
				}
			}, sim.WithObjectStore(4*time.Second))
		})
	}
}

// In these recoveries, the bucket has data that the cluster has lost, although no lane is behind its backup.
func TestRecoveryKeepsObjectsThatTheClusterHasForgotten(t *testing.T) {
	publishTiered := func(w *sim.World, p *sim.Process) {
		if outcome := p.Publish(p.Shard("tiered", 0), sim.SingleRecord("tiered"))[0]; outcome != model.Appended {
			w.T.Fatalf("publish: %v", outcome)
		}
		sim.Sleep(5 * time.Second)
	}
	for name, test := range map[string]struct {
		nodes        int
		losesCatalog bool
		lose         func(*sim.World, *sim.History) (survivor *sim.Machine)
	}{
		"stream that the catalog has lost": {3, true, func(w *sim.World, b *sim.History) *sim.Machine {
			survivor := w.Machines[2]
			for _, lane := range w.Layout().DataLanes() {
				w.PinLane(lane.ID, w.Machines[0])
			}
			w.AwaitStable()
			missCatalog(w, survivor)
			sim.CreateTiered(w, "tiered", model.Retention{})
			publishTiered(w, w.Machines[0].Process)
			recoverAlone(w, survivor)
			return survivor
		}},
		"upload that the backup lacks": {5, false, func(w *sim.World, b *sim.History) *sim.Machine {
			sim.CreateTiered(w, "tiered", model.Retention{})
			lost, survivor := sim.SeparateFromCatalog(w, "tiered")
			_, followers, _ := w.Roles("tiered")
			outdated := followers[1]
			for _, p := range w.Running() {
				p.StoreView.Intercept(func(_ context.Context, op storetest.Op, key string) error {
					if op == storetest.Put && strings.Contains(key, "/lanes/") {
						return errors.New("the backup is stalled")
					}
					return nil
				})
			}
			start := w.Kill(outdated)
			publishTiered(w, lost[0].Process)
			w.PowerCut(lost[0])
			w.PowerCut(lost[1])
			start()
			sim.Sleep(10 * time.Second)
			p := survivor.Process
			_, _, err := p.Node.Recover(p.Ctx, []string{lost[0].Name, lost[1].Name}, false)
			w.Must(err)
			for _, p := range w.Running() {
				p.StoreView.Intercept(nil)
			}
			return survivor
		}},
	} {
		t.Run(name, func(t *testing.T) {
			sim.RunOnCluster(t, test.nodes, func(w *sim.World, b *sim.History) {
				p := test.lose(w, b).Process
				claims, err := bucket.Claims(p.Ctx, w.Store)
				w.Must(err)
				first := claims[0]
				tiered, points := w.Store.Keys(first.Prefix()+"tier/"), w.Store.Keys(first.PointsPrefix())
				sim.Sleep(time.Minute)
				_, err = p.Archiver.BackUp(p.Ctx, false)
				w.Must(err)
				for _, key := range []string{tiered[0], points[len(points)-1]} {
					if !slices.Contains(w.Store.Keys(first.Prefix()), key) {
						w.T.Errorf("%s was deleted", key)
					}
				}
				if ended := p.Bucket.Status().EndedTimelines(); !slices.Equal(ended, []string{first.String()}) {
					w.T.Errorf("the ended timelines are %v, want %v", ended, first)
				}
				if isPaused := p.Catalog.IsRetentionPaused(); isPaused != test.losesCatalog {
					w.T.Errorf("retention is paused: %v", isPaused)
				}
			}, sim.WithObjectStore(4*time.Second))
		})
	}
}

// Each of these steps deletes data that the cluster still has. An earlier recovery must not make a node keep it.
func TestRedundantCopiesAreDeleted(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		r := planMove(w, b)
		recoverAlone(w, r.survivor)
		w.Locked(func() { w.Machines = []*sim.Machine{r.survivor} })
		for _, name := range []string{"d", "e", "f", "g"} {
			w.Join(w.NewMachine(name))
		}
		w.AwaitStable()
		for _, step := range []struct {
			name string
			run  func()
		}{
			{"move", func() {
				lane, _ := w.OtherLane("long")
				w.StartMove(r.survivor, "long", lane)
				w.ExpectMoveEnd(r.survivor, "")
			}},
			{"cancelled move", func() {
				lane, _ := w.OtherLane("long")
				p := r.survivor.Process
				proceed := startMoveUntil(w, "fencing", r.survivor, "long", lane)
				_, err := p.Catalog.Moves.Cancel(p.Ctx, p.Stream("long"), 0, 2, "")
				w.Must(err)
				proceed()
			}},
			{"rejoin", func() {
				start := w.Kill(w.Machines[1])
				w.Machines[1].Rejoin = true
				start()
			}},
			{"lower replication factor", func() {
				sim.SetFactor(w, 5)
				sim.AwaitVoters(w, 5)
				sim.SetFactor(w, 3)
				sim.AwaitVoters(w, 3)
			}},
			{"drain", func() {
				w.Command(func(v *placement.View) (*placement.Step, error) { return v.DrainNode(r.survivor.Name) })
			}},
		} {
			step.run()
			sim.Sleep(5 * time.Second)
			w.AwaitStable()
			w.AwaitMovesAtRest()
			for _, m := range w.Machines {
				if dirs := keptDirs(m); dirs != nil {
					w.T.Fatalf("after the step %q, %s keeps %v", step.name, m.Name, dirs)
				}
			}
		}
		b.VerifyShard("long", 0)
	})
}

func TestAdviceAfterRecoveryNamesNoRunningNodeAsLost(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		survivor := w.Machines[0]
		w.PowerCut(w.Machines[1])
		w.PowerCut(w.Machines[2])
		sim.Sleep(5 * time.Second)
		node := survivor.Process.Node
		if faults := strings.Join(node.Report().Faults, "\n"); !strings.Contains(faults, "--lost b,c`") {
			w.T.Errorf("no advice names all lost nodes: %s", faults)
		}
		survivor.SyncDelay.Store(int64(100 * time.Millisecond))
		_, _, err := node.Recover(survivor.Process.Ctx, []string{"b", "c"}, false)
		w.Must(err)
		for !node.Report().Stable && !w.T.Failed() {
			var status health.Status
			node.FillHealthStatus(&status)
			for _, lane := range status.Lanes {
				if lane.Leader == "" && lane.OutOfSyncNodes != nil {
					w.T.Errorf("doctor would declare %v lost", lane.OutOfSyncNodes)
				}
			}
			for _, fault := range node.Report().Faults {
				if strings.Contains(fault, "felix cluster recover") || strings.Contains(fault, "start it,") {
					w.T.Errorf("wrong advice: %s", fault)
				}
			}
			sim.Sleep(20 * time.Millisecond)
		}
	})
}
