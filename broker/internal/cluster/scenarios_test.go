package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/affinity"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/cluster"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// This file holds simulations with scripted faults.

// runScenario runs a scenario on a stable cluster with the given number of nodes.
func runScenario(t *testing.T, nodes int, scenario func(*world, *history), options ...func(*world)) {
	simulate(t, *firstSeed, func(w *world, b *history) {
		w.bootstrap(w.machines[0])
		for i := 1; i < nodes; i++ {
			w.join(w.newMachine(string(rune('a' + i))))
		}
		w.awaitStable()
		scenario(w, b)
	}, options...)
}

// roles divides the running machines into the leader of a stream's first shard, its followers, and
// the machines without a replica.
func (w *world) roles(stream string) (leader *machine, followers, others []*machine) {
	for _, p := range w.running() {
		switch s := p.shard(stream, 0); {
		case s.ServedLocally():
			leader = p.m
		case p.catalog.Layout().Lane(s.LaneID()).ReplicaOn(p.m.id) != nil:
			followers = append(followers, p.m)
		default:
			others = append(others, p.m)
		}
	}
	return leader, followers, others
}

// expectPublish publishes through a machine, checks the outcome, and returns the latency.
func (w *world) expectPublish(m *machine, stream string, a *shard.Append, want model.Outcome) time.Duration {
	w.t.Helper()
	start := time.Now()
	if got := m.process.publish(m.process.shard(stream, 0), a)[0]; got != want {
		w.t.Fatalf("a publish to %s through %s ends with %v, want %v", stream, m.name, got, want)
	}
	return time.Since(start)
}

func (w *world) create(name string, shards uint32) {
	p := w.running()[0]
	c := model.StreamConfig{Tenant: "t", Namespace: "n", Name: name, Shards: shards, Durable: true}
	w.must(p.catalog.CreateStreamWithParents(p.ctx, c))
	sleep(time.Second)
}

func (w *world) recreate(name string) {
	p := w.running()[0]
	w.must(p.catalog.Streams.Delete(p.ctx, "t", "n", name))
	w.create(name, 1)
}

func (w *world) moveTo(stream string, m *machine) {
	lane := m.process.shard(stream, 0).LaneID()
	w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, m.name) })
}

func (w *world) layout() *placement.Layout { return w.running()[0].catalog.Layout() }

func (w *world) hasReplicas(m *machine) bool {
	return slices.ContainsFunc(w.layout().Lanes, func(l placement.Lane) bool { return l.ReplicaOn(m.id) != nil })
}

// A forwarded publish that waits for a slow lane does not delay a publish to another lane over the
// same connection.
func TestSlowLaneDoesNotBlockOtherForwardedPublishes(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("other", 1)
		leader, followers, _ := w.roles("long")
		w.moveTo("other", leader)
		w.awaitStable()
		via := followers[0].process
		leader.disk.InjectFaults(func(op faultfs.Op) error {
			if op.Kind == faultfs.OpSync && strings.HasPrefix(op.Path, cluster.LaneDir("lanes", via.shard("long", 0).LaneID())) {
				sleep(500 * time.Millisecond)
			}
			return nil
		})
		waiting, _ := via.shard("long", 0).AppendOffCore(singleRecord("waits"))
		if took := w.expectPublish(via.m, "other", singleRecord("passes"), model.Appended); len(waiting) > 0 {
			w.t.Errorf("it has waited for %v", took)
		}
	})
}

// The shards of a stream are spread evenly over the leaders, regardless of the shards of other
// streams.
func TestShardsOfNewStreamAreSpreadOverLeaders(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("wide", 12)
		for _, p := range w.running() {
			all := slices.Clone(p.shard("wide", 0).Stream().Shards())
			if leads := 12 - len(slices.DeleteFunc(all, (*shard.Shard).ServedLocally)); leads != 4 {
				w.t.Errorf("%s leads %d of 12 shards", p.m.name, leads)
			}
		}
	})
}

// No request waits forever for brokers that have lost power.
func TestRequestsTimeOutWithoutQuorum(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, followers, _ := w.roles("long")
		w.powerCut(leader)
		w.powerCut(followers[0])
		p, start := followers[1].process, time.Now()
		w.expectPublish(p.m, "long", singleRecord("in flight"), model.LeaderLost)
		w.expectPublish(p.m, "long", singleRecord("later"), model.NoLeader)
		if p.catalog.Streams.Delete(p.ctx, "t", "n", "long") == nil {
			w.t.Error("the catalog has changed without a majority")
		}
		if p.node.TransferLeadership(p.ctx); time.Since(start) > 15*time.Second {
			w.t.Errorf("all that took %v", time.Since(start))
		}
	})
}

func TestReadsFromRemoteLeaderEndWithTheirContext(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("other", 1)
		leader, followers, _ := w.roles("other")
		w.expectPublish(leader, "other", singleRecord("first"), model.Appended)
		p := followers[0].process
		s := p.shard("other", 0)
		page, _, err := inspect.Read(p.ctx, s, 0, 1, 1, 1)
		w.must(err)
		if got := inspect.FirstAppendTime(p.ctx, s, 0, 1).UnixMicro(); got != page[0].AppendMicros {
			w.t.Errorf("the append time is %d, want %d", got, page[0].AppendMicros)
		}
		target := leader.process.shard("other", 0).Target()
		result := route.EncodeResult(route.ServeCall(p.ctx, target, "read", []byte(`{"times_only": true}`)))
		var response struct{ Page []model.Record }
		_, err = route.ParseResult(slices.Concat(result...), &response)
		w.must(err)
		if len(response.Page[0].Payload) > 0 {
			w.t.Error("the leader has sent a payload with the append time")
		}

		w.powerCut(leader)
		w.powerCut(followers[1])
		const limit = 100 * time.Millisecond
		ctx, cancel := context.WithTimeout(p.ctx, limit)
		defer cancel()
		start := time.Now()
		_, _, readErr := inspect.Read(ctx, s, 0, 1, 1, 1)
		_, _, searchErr := inspect.OffsetForTime(ctx, s, 0)
		_, letterErr := queue.ReadDeadLetterOffCore(ctx, s, queuestate.DeadLetter{})
		errs := []error{readErr, searchErr, letterErr}
		if took := time.Since(start); took > 2*limit || slices.Contains(errs, nil) {
			w.t.Errorf("the reads ended after %v with %v", took, errs)
		}
	})
}

// A move to a node that has failed delays no publish and is cancelled, even while placement is
// paused.
func TestMoveToDeadNodeIsCancelledWhilePaused(t *testing.T) {
	runScenario(t, 4, func(w *world, _ *history) {
		leader, _, others := w.roles("long")
		w.command(func(v *placement.View) (*placement.Step, error) { return v.SetPaused(true) })
		lane := leader.process.shard("long", 0).LaneID()
		others[0].syncDelay.Store(int64(300 * time.Millisecond))
		w.moveTo("long", others[0])
		w.eventually("the move begins", func() bool { return w.layout().Lane(lane).IsMoving() })
		w.powerCut(others[0])
		w.eventually("the move is cancelled", func() bool {
			if took := w.expectPublish(leader, "long", singleRecord("meanwhile"), model.Appended); took > 10*time.Millisecond {
				w.t.Errorf("a publish has waited for %v", took)
			}
			return w.layout().Lane(lane).ReplicaOn(others[0].id) == nil
		})
	})
}

// A node to which a stream was moved stops serving it after its deletion, and can take over a new
// stream with the same name.
func TestMovedStreamCanBeDeletedAndRecreated(t *testing.T) {
	runScenario(t, 4, func(w *world, _ *history) {
		_, _, others := w.roles("short")
		p := others[0].process
		for range 2 {
			w.moveTo("short", p.m)
			w.awaitStable()
			old, a := p.shard("short", 0), singleRecord("first")
			if w.expectPublish(p.m, "short", a, model.Appended); a.BaseOffset != old.Stream().FirstOffset() || a.Forwarded {
				w.t.Errorf("offset %d, forwarded %v", a.BaseOffset, a.Forwarded)
			}
			w.recreate("short")
			if o := p.publish(old, singleRecord("late"))[0]; o != model.StreamDeleted {
				w.t.Errorf("the deleted stream says %v", o)
			}
		}
	})
}

// A follower that was down while a stream was deleted and recreated does not mistake the old
// records for the new stream's.
func TestFollowerThatMissedRecreationDiscardsOldStream(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		leader, followers, _ := w.roles("short")
		w.expectPublish(leader, "short", singleRecord("old"), model.Appended)
		start := w.kill(followers[0])
		w.recreate("short")
		start()
		w.awaitStable()
		start = w.plannedStop(followers[1])
		sleep(time.Second)
		w.expectPublish(leader, "short", singleRecord("new"), model.Appended)
		start()
		first := leader.process.shard("short", 0).Stream().FirstOffset()
		b.trimmed = first // the recreated stream has no earlier offsets
		b.expectRecord(position{"short", 0, first}, "new")
		b.verifyShard("short", 0)
	})
}

// A publish is acknowledged without waiting for a sync of the catalog.
func TestAckDoesNotWaitForCatalog(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		for _, m := range w.machines {
			m.disk.InjectFaults(func(op faultfs.Op) error {
				if strings.Contains(op.Path, "catalog") && op.Kind == faultfs.OpSync {
					sleep(time.Second)
				}
				return nil
			})
		}
		leader, _, _ := w.roles("long")
		if took := w.expectPublish(leader, "long", singleRecord("quick"), model.Appended); took > 640*time.Microsecond {
			w.t.Errorf("an ack took %v, which is more than one round trip", took)
		}
	})
}

// Replication continues while all nodes forward publishes to each other at full speed.
func TestHeavyForwardingDoesNotBlockReplication(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("wide", 3)
		var responses []<-chan model.Outcome
		for i := range 9000 {
			response, _ := w.machines[i%3].process.shard("wide", i/3%3).AppendOffCore(singleRecord(fmt.Sprint(i)))
			responses = append(responses, response)
		}
		for i, response := range responses {
			if o := <-response; o != model.Appended {
				w.t.Fatalf("publish %d: %v", i, o)
			}
		}
	})
}

func TestLeaderAuthorizesForwardedPublish(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		_, followers, _ := w.roles("long")
		for caller, want := range map[string]model.Outcome{"ann": model.Appended, "mallory": model.Forbidden} {
			a := singleRecord("record")
			a.CallerIdentity = []byte(caller)
			w.expectPublish(followers[0], "long", a, want)
		}
	})
}

func TestReplicasSpanThreeZonesAndAreReplaced(t *testing.T) {
	runScenario(t, 5, func(w *world, b *history) {
		for _, lane := range w.layout().Lanes {
			if zones := w.layout().ZonesAfterMove(&lane, 0, 0); len(zones) != 3 {
				w.t.Errorf("%s is in %v", lane.Name(), zones)
			}
		}
		b.slow.Store(true)
		b.startClients()
		gone := w.machines[0]
		start := w.powerCut(gone)
		if sleep(placement.ReplaceUnreachableAfter - 10*time.Second); !w.hasReplicas(gone) {
			w.t.Error("replicas are replaced early")
		}
		startOther := w.powerCut(w.machines[3]) // in the same zone
		if sleep(time.Minute); !w.hasReplicas(gone) {
			w.t.Error("replicas are replaced while a zone is down")
		}
		startOther()
		w.eventually("its replicas are elsewhere", func() bool { return !w.hasReplicas(gone) })
		start()
		b.stopClientsAndVerify()
	})
}

func TestLeaderWithOutdatedCatalogDoesNotReturnItsLane(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		lane := w.layout().DataLanes()[0]
		target := w.machines[2]
		w.pinLane(lane.ID, w.machines[1])
		w.awaitStable()
		link := target.process.catalog.Lane(&lane).Link()
		want := link.Leader().Term + 1
		undo := w.dropRaft(replicate.CatalogLane, target)
		target.journalFails.Store(true) // the target cannot fetch the change from a peer either
		w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane.ID, target.name) })
		sleep(500 * time.Millisecond)
		target.journalFails.Store(false)
		undo()
		w.awaitStable()
		if got := link.Leader().Term; got != want {
			t.Errorf("the lane is in term %d, want %d", got, want)
		}
	})
}

// During an upgrade, a leader must find its slow disk without the probes of its peers.
func TestLeaderWithSlowDiskStepsDown(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, followers, _ := w.roles("long")
		leader.syncDelay.Store(int64(50 * time.Millisecond))
		for start := time.Now(); w.expectPublish(followers[0], "long", singleRecord("x"), model.Appended) > 10*time.Millisecond; {
			if time.Since(start) > 20*time.Second {
				w.t.Fatal("the slow disk still leads")
			}
		}
	}, withoutProbes)
}

// While two of three disks are full, publishes are rejected. A trim frees space on all replicas.
func TestFullQuorumRejectsPublishesUntilTrim(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		leader, followers, _ := w.roles("short")
		p, large := leader.process, func() *shard.Append { return singleRecord(fmt.Sprintf("%-16000v", time.Now())) }
		for range 100 {
			w.expectPublish(leader, "short", large(), model.Appended)
		}
		followers[0].disk.ConsumeSpace(diskBytes)
		followers[1].disk.ConsumeSpace(diskBytes)
		for i := 0; p.publish(p.shard("short", 0), large())[0] != model.DiskFull; i++ {
			if sleep(100 * time.Millisecond); i > 200 {
				w.t.Fatal("no publish is rejected")
			}
		}
		b.trimmed = 100
		w.must(p.shard("short", 0).TrimOffCore(p.ctx, b.trimmed, shard.AnyTime))
		w.eventually("publishes succeed again", func() bool { return p.publish(p.shard("short", 0), large())[0] == model.Appended })
		b.verifyShard("short", 0)
	})
}

// A follower with a full disk keeps enough space to store a trim, however long the quorum continues
// without it.
func TestFullFollowerKeepsSpaceForTrim(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		leader, followers, _ := w.roles("short")
		p := leader.process
		for i := range record.Offset(400) {
			if i == 100 {
				followers[0].disk.ConsumeSpace(diskBytes)
			}
			w.expectPublish(leader, "short", singleRecord(fmt.Sprintf("%-16000v", time.Now())), model.Appended)
			// small trims, like those of retention, which free no space yet
			if sleep(200 * time.Millisecond); i > 100 && i%50 == 0 {
				w.must(p.shard("short", 0).TrimOffCore(p.ctx, i/50, shard.AnyTime))
			}
		}
		b.trimmed = 399
		w.must(p.shard("short", 0).TrimOffCore(p.ctx, b.trimmed, shard.AnyTime))
		b.verifyShard("short", 0)
	})
}

// fillUntilFull lets another program leave the given space on the disk of m, and publishes until its replica is full.
func (w *world) fillUntilFull(leader, m *machine, freeBytes int64) {
	free, _ := m.disk.FreeBytes("")
	m.disk.ConsumeSpace(free - freeBytes)
	w.publishUntilFull(leader, m)
}

func (w *world) publishUntilFull(leader, m *machine) {
	for !m.process.shard("short", 0).Log().WAL().DiskFullOffCore() {
		leader.process.publish(leader.process.shard("short", 0), singleRecord(strings.Repeat("x", 16000)))
		sleep(20 * time.Millisecond)
	}
}

// The second of two brokers has no vote. Its headroom belongs to the workers and trims of all its lanes.
func TestFullLearnerLeavesTheHeadroom(t *testing.T) {
	runScenario(t, 2, func(w *world, b *history) {
		leader, followers, _ := w.roles("short")
		w.fillUntilFull(leader, followers[0], 1<<20)
		// A defragmentation or a purge may free a segment, which the learner then reuses without any headroom.
		sleep(2 * simPurgeAfter)
		w.publishUntilFull(leader, followers[0])
		lane := followers[0].process.shard("short", 0).Log().WAL()
		before := lane.StatsOffCore().BatchBytes
		for range 100 {
			w.expectPublish(leader, "short", singleRecord(strings.Repeat("x", 16000)), model.Appended)
			sleep(100 * time.Millisecond)
		}
		if written := lane.StatsOffCore().BatchBytes - before; written > 16000 {
			w.t.Errorf("the learner has written %d bytes to its full disk", written)
		}
		s := leader.process.shard("short", 0)
		b.trimmed = s.Log().Contents().End - 1
		w.must(s.TrimOffCore(leader.process.ctx, b.trimmed, shard.AnyTime))
		followers[0].disk.ConsumeSpace(-diskBytes / 2)
		b.verifyShard("short", 0)
	})
}

// A leader that has space cannot commit if another program has filled the disks of its followers.
func TestWorkersAreRejectedWhileTheQuorumHasNoHeadroom(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		leader, followers, _ := w.roles("short")
		p := leader.process
		followers[0].disk.ConsumeSpace(diskBytes)
		w.fillUntilFull(leader, followers[1], -diskBytes)
		join := func() model.Outcome {
			ctx, cancel := context.WithTimeout(p.ctx, time.Second)
			defer cancel()
			r := &queue.Admin{Group: "workers", Op: queue.Seek}
			if queuetest.Do(ctx, p.shard("short", 0), r) != nil {
				return model.Pending
			}
			return r.Outcome
		}
		unanswered := 0
		for outcome := join(); outcome != model.DiskFull; outcome = join() {
			if outcome == model.Pending {
				unanswered++
			}
			if unanswered > 10 {
				w.t.Fatal("the requests of the group wait without an error")
			}
		}
		followers[0].disk.ConsumeSpace(-diskBytes)
		followers[1].disk.ConsumeSpace(-2 * diskBytes)
		w.eventually("the group continues", func() bool { return join() == model.Succeeded })
	})
}

// A follower with a full disk accepts entries when the leader cannot reach the other follower, even
// though it can reach both itself.
func TestFullFollowerCompletesQuorum(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		leader, followers, _ := w.roles("short")
		p := leader.process
		for i := range 200 {
			if i == 100 {
				followers[0].disk.ConsumeSpace(diskBytes)
			}
			w.expectPublish(leader, "short", singleRecord(fmt.Sprintf("%-16000v", time.Now())), model.Appended)
			sleep(50 * time.Millisecond)
		}
		undo := w.partition(func(from, to *machine) bool { return from != followers[0] && to != followers[0] })
		sleep(5 * time.Second)
		b.trimmed = 199
		w.must(p.shard("short", 0).TrimOffCore(p.ctx, b.trimmed, shard.AnyTime))
		undo()
		b.verifyShard("short", 0)
	})
}

// After three of five nodes are lost, each lane continues from a surviving log or restarts empty, in both cases at
// offsets that were never used.
func TestRecoverAfterLosingThreeOfFiveNodes(t *testing.T) {
	runScenario(t, 5, func(w *world, b *history) {
		w.create("wide", 5)
		leader, followers, others := w.roles("wide")
		p, next := others[0].process, map[int]record.Offset{}
		for i, s := range p.shard("wide", 0).Stream().Shards() {
			p.publish(s, singleRecord("before"))
			if lane := w.layout().Lane(s.LaneID()); lane.ReplicaOn(others[0].id) == nil && lane.ReplicaOn(others[1].id) == nil {
				next[i] = record.OffsetsPerGeneration
			} else {
				next[i] = 0
			}
		}
		sleep(10 * time.Millisecond)
		var lost []string
		for _, m := range append(followers, leader) {
			w.powerCut(m)
			lost = append(lost, m.name)
		}
		sleep(5 * time.Second)
		_, _, err := p.node.Recover(p.ctx, lost, false)
		w.must(err)
		w.restart(leader)() // the survivors must reject it
		w.restart(followers[0])()
		sleep(10 * time.Second)
		w.kill(leader)
		w.kill(followers[0])
		w.join(w.newMachine("f"))
		w.awaitStable()
		skipped := p.shard("wide", 0).Stream().Origin().MinOffset
		if skipped <= 1 {
			w.t.Errorf("the shards continue at offset %d, which a lost record may have had", skipped)
		}
		for i := range len(next) {
			next[i] += skipped
			if a := singleRecord("after"); p.publish(p.shard("wide", i), a)[0] != model.Appended || a.BaseOffset != next[i] {
				w.t.Errorf("shard %d goes on at %d with %v, want %d", i, a.BaseOffset, a.Outcome, next[i])
			}
		}
	})
}

func TestRecoverWaitsForTheFailureDetector(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, followers, _ := w.roles("short")
		p, lost := leader.process, []string{followers[0].name, followers[1].name}
		w.powerCut(followers[0])
		if _, _, err := p.node.Recover(p.ctx, lost, true); !errors.Is(err, placement.ErrWrongNodes) {
			w.t.Errorf("recovery from the loss of a running node: got %v, want ErrWrongNodes", err)
		}

		w.powerCut(followers[1])
		_, _, err := p.node.Recover(p.ctx, lost, false)
		w.must(err)
		w.awaitStable()
	})
}

// A node opens a log after a start, and also to measure it after its replica has failed.
func TestRecoverWaitsForReplicaThatIsOpening(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, followers, _ := w.roles("short")
		p, lost := leader.process, []string{followers[0].name, followers[1].name}
		w.powerCut(followers[0])
		w.powerCut(followers[1])
		reopen, err := p.node.HoldReplicaClosed(p.shard("short", 0).LaneID())
		w.must(err)
		sleep(5 * time.Second)
		if _, _, err := p.node.Recover(p.ctx, lost, true); !errors.Is(err, placement.ErrReplicaOpening) {
			w.t.Errorf("recovery with a replica that stays closed: got %v, want ErrReplicaOpening", err)
		}

		time.AfterFunc(time.Second, reopen)
		_, _, err = p.node.Recover(p.ctx, lost, false)
		w.must(err)
		w.awaitStable()
	})
}

// The longest surviving log belongs to a new replica that has not yet backfilled most older
// records.
func TestRecoverCombinesRecordsOfSurvivors(t *testing.T) {
	runScenario(t, 4, func(w *world, b *history) {
		leader, followers, others := w.roles("short")
		publish := func(at record.Offset) {
			payload := fmt.Sprintf("%-16000d", at)
			w.expectPublish(leader, "short", singleRecord(payload), model.Appended)
			b.expectRecord(position{"short", 0, at}, payload)
		}
		for at := range record.Offset(300) {
			publish(at)
		}
		fresh, lane := others[0], leader.process.shard("short", 0).LaneID()
		fresh.repairBytesPerSec.Store(1)
		w.plannedStop(fresh)()
		w.awaitStable()
		w.moveTo("short", fresh)
		sleep(2 * time.Second)
		w.kill(followers[0])
		publish(300)
		if sleep(time.Second); fresh.process.node.View().NodeStatuses[fresh.id].Replicas[lane].MissingRecords == 0 {
			w.t.Fatal("the new replica is in sync")
		}
		for _, m := range w.machines {
			w.powerCut(m)
		}
		w.boot(followers[0])
		w.boot(fresh)
		_, _, err := fresh.process.node.Recover(fresh.process.ctx, []string{leader.name, followers[1].name}, false)
		w.must(err)
		sleep(5 * time.Second)
		fresh.repairBytesPerSec.Store(0)
		w.kill(fresh)()
		w.awaitStable()
		b.verifyShard("short", 0)
	})
}

func TestUnknownKeyIsNeverAdmitted(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		h := w.machines[2].process.node.Hello()
		w.kill(w.machines[1])
		w.kill(w.machines[2])
		sleep(time.Minute)
		for h.Node = range 5 {
			if w.machines[0].process.node.Admit(h, "another key") == nil {
				w.t.Errorf("it is let in as node %d", h.Node)
			}
		}
	})
}

// childVariable is set in the environment of the child process of TestSimulationIsDeterministic.
const childVariable = "FELIX_TEST_SIMULATION_CHILD"

// The Go runtime preempts a goroutine that has run for 10 ms of wall time, which can change a run. On a busy
// machine that happens in every run. The test therefore runs in a child process with a large timer slack, in
// which the runtime's monitor thread wakes too rarely to see the same goroutine twice. Some preemptions
// remain, so the test requires only that two of several runs are identical.
func TestSimulationIsDeterministic(t *testing.T) {
	if info, _ := debug.ReadBuildInfo(); slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		t.Skip("the race detector shuffles goroutines")
	}
	if runtime.GOOS == "linux" {
		if os.Getenv(childVariable) == "" {
			child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", fmt.Sprint("-seed=", *firstSeed))
			child.Env = append(os.Environ(), childVariable+"=1", "GOMAXPROCS=1")
			if output, err := child.CombinedOutput(); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
			return
		}
		if err := affinity.RestartWithTimerSlack(time.Second); err != nil {
			t.Fatal(err)
		}
	}
	var traces []uint32
	for len(traces) < 10 {
		trace := simulate(t, *firstSeed, randomFaults, withScrubber)
		if slices.Contains(traces, trace) {
			return
		}
		traces = append(traces, trace)
		t.Logf("run %d has the trace %x", len(traces), trace)
	}
	t.Errorf("no two runs of a seed are the same: %x", traces)
}

func TestSlowStartDoesNotMarkPeersUnreachable(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		m := w.machines[2]
		w.stop(m, true)
		m.syncDelay.Store(int64(5 * time.Second))
		start, p := time.Now(), w.boot(m)
		<-p.started
		m.syncDelay.Store(0)
		if time.Since(start) < 5*time.Second {
			w.t.Fatal("the start was not slow")
		}
		for id, away := range p.node.View().UnreachableFor {
			if away > time.Second {
				w.t.Errorf("node %d counts as silent for %v", id, away)
			}
		}
	})
}

// No leader lasts as long as the purge time. One of them removes the overwritten value nevertheless,
// and its successors do not repeat the work.
func TestLeaderChangesDoNotPostponeOrRepeatPurge(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		for range 2 {
			if !w.running()[0].doCache(&cache.Request{Op: cache.PutValue, Value: []byte("value")}) {
				w.t.Fatal("a put failed")
			}
		}
		for range 8 {
			_, followers, _ := w.roles("cache")
			w.moveTo("cache", followers[0])
			sleep(time.Second)
		}
		copies := uint64(0)
		for _, p := range w.running() {
			for _, h := range p.hosts {
				copies += h.Changelogs.Counters.ValuesRewritten.Load()
			}
		}
		if copies != 1 {
			w.t.Errorf("the live value was copied %d times, want once", copies)
		}
	})
}

// The catalog marks a stream as deleted before it closes the shards. A node that becomes the leader in between
// must not append to a log that it has deleted.
func TestPublishToNewLeaderDuringDeletion(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("ending", 1)
		leader, followers, _ := w.roles("ending")
		w.expectPublish(leader, "ending", singleRecord("first"), model.Appended)
		next := followers[0]
		s := next.process.shard("ending", 0)
		s.Stream().MarkDeleted()
		w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(s.LaneID(), next.name) })
		w.awaitStable()
		w.tasks.Go(func() {
			sleep(100 * time.Millisecond)
			w.must(s.Stream().Close(next.process.ctx))
		})
		if got := next.process.publish(s, singleRecord("second"))[0]; got != model.StreamDeleted {
			w.t.Errorf("the publish ends with %v", got)
		}
	})
}
