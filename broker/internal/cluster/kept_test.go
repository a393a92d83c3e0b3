package cluster_test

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
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/faultfs"
)

// This file has a scenario for each place where a node deletes a replica or a copy of a shard.

// keptRecords returns the number of readable records of a stream in the directories that m has set aside.
func (m *machine) keptRecords(w *world, stream uint64) (count uint64) {
	for _, dir := range m.keptDirs() {
		log, err := wal.Inspect(m.disk, dir)
		w.must(err)
		for _, s := range log.Shards {
			if id, _, _ := model.ParseStorageID(s.Shard); id == stream && s.Shard&model.LogIDBits == 0 {
				count += s.RecordCount
			}
		}
	}
	return count
}

func (m *machine) keptDirs() (dirs []string) {
	names, _ := m.disk.ReadDir("lanes")
	for _, name := range names {
		if strings.HasPrefix(name, "kept-") {
			dirs = append(dirs, "lanes/"+name)
		}
	}
	return dirs
}

func (m *machine) reportsKeptData() bool {
	return slices.ContainsFunc(m.process.node.Faults(), func(f health.Fault) bool { return f.Code == health.DataKept })
}

// expectKept checks that m keeps and reports at least the given number of records of a stream, also after a restart,
// and that the report ends when an operator deletes them.
func (w *world) expectKept(m *machine, stream, records uint64) {
	w.t.Helper()
	w.eventually(m.name+" reports kept data", m.reportsKeptData)
	w.kill(m)()
	sleep(2 * simPurgeAfter)
	if got := m.keptRecords(w, stream); got < records || !m.reportsKeptData() {
		w.t.Errorf("%s keeps %d records, want %d; its faults are %v", m.name, got, records, m.process.node.Faults())
	}
	for _, name := range m.disk.FileNames() {
		if strings.HasPrefix(name, "lanes/kept-") {
			w.must(m.disk.Remove(name))
		}
	}
	w.eventually("the report ends", func() bool { return !m.reportsKeptData() })
}

// markLost marks the replica of a lane on a stopped machine as lost.
func (w *world) markLost(m *machine, lane uint64) {
	replica := w.layout().Lane(lane).ReplicaOn(m.id)
	m.disk.WriteFile(fmt.Sprintf("%s/lost-%x", cluster.LaneDir("lanes", lane), replica.ID), nil)
}

// copyCatalog gives a stopped machine the current catalog, as if it had received nothing else.
func (w *world) copyCatalog(m *machine) {
	p := w.running()[0]
	w.must(p.catalog.CatchUp(p.ctx))
	m.journal = [][]byte{p.catalog.Snapshot()}
}

// missCatalog keeps m from receiving the entries of the catalog and of the given lanes.
func (w *world) missCatalog(m *machine, lanes ...uint64) {
	m.journalFails.Store(true)
	w.locked(func() {
		w.dropsRaft = func(from, to *machine, lane uint64) bool {
			return (from == m || to == m) && (lane == cluster.CatalogLane || slices.Contains(lanes, lane))
		}
	})
	sleep(5 * time.Second)
}

// A moveRoles holds the parts of a move of the stream "long". The survivor leads neither lane.
type moveRoles struct {
	source, survivor *machine
	from, to, stream uint64
}

func (w *world) planMove(b *history) (r moveRoles) {
	b.fill(5)
	sleep(time.Second)
	source, followers, _ := w.roles("long")
	to, destination := w.otherLane("long")
	s := source.process.shard("long", 0)
	return moveRoles{source, followers[1-slices.Index(followers, destination)], s.LaneID(), to, s.Stream().ID}
}

// loseSwitch moves a shard and publishes to it, while the survivor misses the catalog and the given lanes.
func (w *world) loseSwitch(b *history, r moveRoles, missedLanes ...uint64) {
	w.missCatalog(r.survivor, missedLanes...)
	w.startMove(r.source, "long", r.to)
	w.expectMoveEnd(r.source, "")
	w.publishAcknowledged(b, r.source, 2)
	sleep(time.Second)
	w.recoverAlone(r.survivor)
	w.expectKept(r.survivor, r.stream, 7)
}

// removeLanesWithOrphan lets a recovery lose a stream from the catalog, and then removes all data lanes but one.
func (w *world) removeLanesWithOrphan(b *history, beforeRemoval func(*machine)) (survivor *machine, stream uint64) {
	r := w.planMove(b)
	w.missCatalog(r.survivor)
	lanes := len(w.layout().DataLanes())
	p := r.source.process
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "orphan", Durable: true}
	config.Shards = 4 * uint32(lanes)
	w.must(p.catalog.CreateStreamWithParents(p.ctx, config))
	sleep(time.Second)
	orphan := p.stream("orphan")
	for _, s := range orphan.Shards() {
		if s.ServedLocally() || p.catalog.Layout().Lane(s.LaneID()).PreferredLeader != r.survivor.id {
			p.publish(s, singleRecord("orphan"))
		}
	}
	sleep(time.Second)
	r.survivor.cores = 1
	w.recoverAlone(r.survivor)
	beforeRemoval(r.survivor)
	w.isBalancing.Store(true)
	w.eventually("the surplus lanes are removed", func() bool { return len(w.layout().DataLanes()) == 1 })
	return r.survivor, orphan.ID
}

func TestNoDeletionDiscardsTheLastCopy(t *testing.T) {
	for name, test := range map[string]struct {
		nodes    int
		scenario func(*world, *history)
	}{
		"rebuild of a replica, interrupted by a recovery": {3, func(w *world, b *history) {
			r := w.planMove(b)
			old := w.layout().Lane(r.from).ReplicaOn(r.survivor.id).ID
			w.kill(r.survivor)
			w.markLost(r.survivor, r.from)
			r.survivor.journalFails.Store(true)
			w.boot(r.survivor)
			w.eventually("the replica is replaced", func() bool {
				return r.source.process.catalog.Layout().Lane(r.from).ReplicaOn(r.survivor.id).ID != old
			})
			w.kill(r.survivor)
			w.copyCatalog(r.survivor)
			w.recoverAlone(r.survivor)
			b.verifyShard("long", 0)
		}},
		"rebuild of a replica that has a record that its leader has lost": {2, func(w *world, b *history) {
			voter, learner := w.machines[0], w.machines[1]
			s := voter.process.shard("long", 0)
			w.expectPublish(voter, "long", singleRecord("only on the learner"), model.Appended)
			b.fill(40)
			sleep(time.Second)
			w.kill(learner)
			w.markLost(learner, s.LaneID())
			voter.flipText(s.LaneID(), []byte("only on the learner"))
			w.eventually("the voter gives the record up", func() bool {
				return slices.ContainsFunc(voter.process.node.Faults(), func(f health.Fault) bool { return f.Critical })
			})
			w.boot(learner)
			w.expectKept(learner, s.Stream().ID, 41)
		}},
		"dropped replicas of a lane that restarts empty": {5, func(w *world, b *history) {
			b.fill(5)
			sleep(time.Second)
			leader, survivors, _ := w.roles("long")
			s := leader.process.shard("long", 0)
			for _, m := range survivors {
				w.kill(m)
				w.command(func(v *placement.View) (*placement.Step, error) { return v.DrainNode(m.name) })
				w.eventually(m.name+" has no replica", func() bool { return !w.hasReplicas(m) })
			}
			var lost []string
			for _, m := range survivors {
				w.copyCatalog(m)
			}
			for _, p := range w.running() {
				lost = append(lost, p.m.name)
				w.powerCut(p.m)
			}
			w.boot(survivors[0])
			p := w.boot(survivors[1])
			sleep(5 * time.Second)
			_, _, err := p.node.Recover(p.ctx, lost, false)
			w.must(err)
			for _, m := range survivors {
				w.expectKept(m, s.Stream().ID, 5)
			}
		}},
		"source of a move whose destination restarts empty": {3, func(w *world, b *history) {
			r := w.planMove(b)
			w.kill(r.survivor)
			w.startMove(r.source, "long", r.to)
			w.expectMoveEnd(r.source, "")
			w.copyCatalog(r.survivor)
			deleteLaneFiles(r.survivor, r.to)
			w.recoverAlone(r.survivor)
			w.expectKept(r.survivor, r.stream, 5)
		}},
		"destination of a move whose source restarts empty": {3, func(w *world, b *history) {
			r := w.planMove(b)
			proceed := w.startMoveUntil("switching", r.source, "long", r.to)
			sleep(500 * time.Millisecond)
			w.killTogether(w.machines...)
			proceed()
			deleteLaneFiles(r.survivor, r.from)
			w.recoverAlone(r.survivor)
			w.expectKept(r.survivor, r.stream, 5)
		}},
		"destination of a move that the catalog has lost": {3, func(w *world, b *history) {
			w.loseSwitch(b, w.planMove(b))
		}},
		"destination of a move that the catalog and the source have lost": {3, func(w *world, b *history) {
			r := w.planMove(b)
			w.loseSwitch(b, r, r.from)
		}},
		"removed lane with a stream that the catalog has lost": {3, func(w *world, b *history) {
			survivor, orphan := w.removeLanesWithOrphan(b, func(*machine) {})
			w.expectKept(survivor, orphan, 1)
		}},
		"removed lane that cannot be inspected": {3, func(w *world, b *history) {
			survivor, orphan := w.removeLanesWithOrphan(b, func(m *machine) {
				m.disk.InjectFaults(func(op faultfs.Op) error {
					if !strings.HasSuffix(op.Path, "/END") { // A running lane does not read this file.
						return nil
					}
					return disktest.FailReads(op)
				})
			})
			sleep(time.Second)
			survivor.disk.InjectFaults(nil)
			w.expectKept(survivor, orphan, 1)
		}},
	} {
		t.Run(name, func(t *testing.T) { runScenario(t, test.nodes, test.scenario, withScrubber) })
	}
}

func TestRecoveryKeepsTheBackupOfLostEntries(t *testing.T) {
	for name, lose := range map[string]func(*world, moveRoles){
		"lane that restarts empty": func(w *world, r moveRoles) { deleteLaneFiles(r.survivor, r.from) },
		"lane that is rolled back": func(*world, moveRoles) {},
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 3, func(w *world, b *history) {
				r := w.planMove(b)
				w.kill(r.survivor)
				lose(w, r)
				w.publishAcknowledged(b, r.source, 2)
				sleep(5 * time.Second)
				first := r.source.process.bucket.Record().Timeline
				_, err := r.source.process.archiver.BackUp(r.source.process.ctx, false)
				w.must(err)
				points := w.store.Keys(first.PointsPrefix())
				w.recoverAlone(r.survivor)
				sleep(time.Minute)
				p := r.survivor.process
				_, err = p.archiver.BackUp(p.ctx, false)
				w.must(err)
				if !slices.Contains(w.store.Keys(first.PointsPrefix()), points[len(points)-1]) {
					t.Error("the last point before the loss has expired")
				}
				if s := p.bucket.Status(); len(s.Inherited) != 1 || s.Inherited[0] != first {
					t.Errorf("the bucket has the status %+v", s)
				}
			}, withObjectStore(4*time.Second))
		})
	}
}

// In these recoveries, the bucket has data that the cluster has lost, although no lane is behind its backup.
func TestRecoveryKeepsObjectsThatTheClusterHasForgotten(t *testing.T) {
	publishTiered := func(w *world, p *process) {
		if outcome := p.publish(p.shard("tiered", 0), singleRecord("tiered"))[0]; outcome != model.Appended {
			w.t.Fatalf("publish: %v", outcome)
		}
		sleep(5 * time.Second)
	}
	for name, test := range map[string]struct {
		nodes        int
		losesCatalog bool
		lose         func(*world, *history) (survivor *machine)
	}{
		"stream that the catalog has lost": {3, true, func(w *world, b *history) *machine {
			survivor := w.machines[2]
			for _, lane := range w.layout().DataLanes() {
				w.pinLane(lane.ID, w.machines[0])
			}
			w.awaitStable()
			w.missCatalog(survivor)
			b.newTieredLog("tiered", model.Retention{})
			publishTiered(w, w.machines[0].process)
			w.recoverAlone(survivor)
			return survivor
		}},
		"upload that the backup lacks": {5, false, func(w *world, b *history) *machine {
			b.newTieredLog("tiered", model.Retention{})
			lost, survivor := w.separateFromCatalog("tiered")
			_, followers, _ := w.roles("tiered")
			outdated := followers[1]
			for _, p := range w.running() {
				p.storeView.Intercept(func(_ context.Context, op storetest.Op, key string) error {
					if op == storetest.Put && strings.Contains(key, "/lanes/") {
						return errors.New("the backup is stalled")
					}
					return nil
				})
			}
			start := w.kill(outdated)
			publishTiered(w, lost[0].process)
			w.powerCut(lost[0])
			w.powerCut(lost[1])
			start()
			sleep(10 * time.Second)
			p := survivor.process
			_, _, err := p.node.Recover(p.ctx, []string{lost[0].name, lost[1].name}, false)
			w.must(err)
			for _, p := range w.running() {
				p.storeView.Intercept(nil)
			}
			return survivor
		}},
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, test.nodes, func(w *world, b *history) {
				p := test.lose(w, b).process
				claims, err := bucket.Claims(p.ctx, w.store)
				w.must(err)
				first := claims[0]
				tiered, points := w.store.Keys(first.Prefix()+"tier/"), w.store.Keys(first.PointsPrefix())
				sleep(time.Minute)
				_, err = p.archiver.BackUp(p.ctx, false)
				w.must(err)
				for _, key := range []string{tiered[0], points[len(points)-1]} {
					if !slices.Contains(w.store.Keys(first.Prefix()), key) {
						w.t.Errorf("%s was deleted", key)
					}
				}
				if ended := p.bucket.Status().EndedTimelines(); !slices.Equal(ended, []string{first.String()}) {
					w.t.Errorf("the ended timelines are %v, want %v", ended, first)
				}
				if isPaused := p.catalog.IsRetentionPaused(); isPaused != test.losesCatalog {
					w.t.Errorf("retention is paused: %v", isPaused)
				}
			}, withObjectStore(4*time.Second))
		})
	}
}

// Each of these steps deletes data that the cluster still has. An earlier recovery must not make a node keep it.
func TestRedundantCopiesAreDeleted(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		r := w.planMove(b)
		w.recoverAlone(r.survivor)
		w.locked(func() { w.machines = []*machine{r.survivor} })
		for _, name := range []string{"d", "e", "f", "g"} {
			w.join(w.newMachine(name))
		}
		w.awaitStable()
		for _, step := range []struct {
			name string
			run  func()
		}{
			{"move", func() {
				lane, _ := w.otherLane("long")
				w.startMove(r.survivor, "long", lane)
				w.expectMoveEnd(r.survivor, "")
			}},
			{"cancelled move", func() {
				lane, _ := w.otherLane("long")
				p := r.survivor.process
				proceed := w.startMoveUntil("fencing", r.survivor, "long", lane)
				_, err := p.catalog.Moves.Cancel(p.ctx, p.stream("long"), 0, 2, "")
				w.must(err)
				proceed()
			}},
			{"rejoin", func() {
				start := w.kill(w.machines[1])
				w.machines[1].rejoin = true
				start()
			}},
			{"lower replication factor", func() {
				w.setFactor(5)
				w.awaitVoters(5)
				w.setFactor(3)
				w.awaitVoters(3)
			}},
			{"drain", func() {
				w.command(func(v *placement.View) (*placement.Step, error) { return v.DrainNode(r.survivor.name) })
			}},
		} {
			step.run()
			sleep(5 * time.Second)
			w.awaitStable()
			w.awaitMovesAtRest()
			for _, m := range w.machines {
				if dirs := m.keptDirs(); dirs != nil {
					w.t.Fatalf("after the step %q, %s keeps %v", step.name, m.name, dirs)
				}
			}
		}
		b.verifyShard("long", 0)
	})
}

func TestAdviceAfterRecoveryNamesNoRunningNodeAsLost(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		survivor := w.machines[0]
		w.powerCut(w.machines[1])
		w.powerCut(w.machines[2])
		sleep(5 * time.Second)
		node := survivor.process.node
		if faults := strings.Join(node.Report().Faults, "\n"); !strings.Contains(faults, "--lost b,c`") {
			w.t.Errorf("no advice names all lost nodes: %s", faults)
		}
		survivor.syncDelay.Store(int64(100 * time.Millisecond))
		_, _, err := node.Recover(survivor.process.ctx, []string{"b", "c"}, false)
		w.must(err)
		for !node.Report().Stable && !w.t.Failed() {
			var status health.Status
			node.FillHealthStatus(&status)
			for _, lane := range status.Lanes {
				if lane.Leader == "" && lane.OutOfSyncNodes != nil {
					w.t.Errorf("doctor would declare %v lost", lane.OutOfSyncNodes)
				}
			}
			for _, fault := range node.Report().Faults {
				if strings.Contains(fault, "felix cluster recover") || strings.Contains(fault, "start it,") {
					w.t.Errorf("wrong advice: %s", fault)
				}
			}
			sleep(20 * time.Millisecond)
		}
	})
}
