package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/cluster"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/tests/sim"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// This file holds simulations with scripted faults.

// A forwarded publish that waits for a slow lane does not delay a publish to another lane over the
// same connection.
func TestSlowLaneDoesNotBlockOtherForwardedPublishes(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("other", 1)
		leader, followers, _ := w.Roles("long")
		w.MoveTo("other", leader)
		w.AwaitStable()
		via := followers[0].Process
		leader.Disk.InjectFaults(func(op faultfs.Op) error {
			if op.Kind == faultfs.OpSync &&
				strings.HasPrefix(op.Path, cluster.LaneDir("lanes", via.Shard("long", 0).LaneID())) {
				sim.Sleep(500 * time.Millisecond)
			}
			return nil
		})
		waiting, _ := via.Shard("long", 0).AppendOffCore(sim.SingleRecord("waits"))
		if took := w.ExpectPublish(via.Machine, "other", sim.SingleRecord("passes"), model.Appended); len(waiting) > 0 {
			w.T.Errorf("it has waited for %v", took)
		}
	})
}

// The shards of a stream are spread evenly over the leaders, regardless of the shards of other
// streams.
func TestShardsOfNewStreamAreSpreadOverLeaders(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("wide", 12)
		for _, p := range w.Running() {
			all := slices.Clone(p.Shard("wide", 0).Stream().Shards())
			if leads := 12 - len(slices.DeleteFunc(all, (*shard.Shard).ServedLocally)); leads != 4 {
				w.T.Errorf("%s leads %d of 12 shards", p.Machine.Name, leads)
			}
		}
	})
}

// No request waits forever for brokers that have lost power.
func TestRequestsTimeOutWithoutQuorum(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, followers, _ := w.Roles("long")
		w.PowerCut(leader)
		w.PowerCut(followers[0])
		p, start := followers[1].Process, time.Now()
		w.ExpectPublish(p.Machine, "long", sim.SingleRecord("in flight"), model.LeaderLost)
		w.ExpectPublish(p.Machine, "long", sim.SingleRecord("later"), model.NoLeader)
		if p.Catalog.Streams.Delete(p.Ctx, "t", "n", "long") == nil {
			w.T.Error("the catalog has changed without a majority")
		}
		if p.Node.TransferLeadership(p.Ctx); time.Since(start) > 15*time.Second {
			w.T.Errorf("all that took %v", time.Since(start))
		}
	})
}

func TestReadsFromRemoteLeaderEndWithTheirContext(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("other", 1)
		leader, followers, _ := w.Roles("other")
		w.ExpectPublish(leader, "other", sim.SingleRecord("first"), model.Appended)
		p := followers[0].Process
		s := p.Shard("other", 0)
		page, _, err := inspect.Read(p.Ctx, s, 0, 1, 1, 1)
		w.Must(err)
		if got := inspect.FirstAppendTime(p.Ctx, s, 0, 1).UnixMicro(); got != page[0].AppendMicros {
			w.T.Errorf("the append time is %d, want %d", got, page[0].AppendMicros)
		}
		read := route.Method[map[string]bool, struct{ Page []model.Record }]{Name: "read"}
		response, err := read.Call(p.Ctx, s.Target(), map[string]bool{"times_only": true})
		w.Must(err)
		if len(response.Page[0].Payload) > 0 {
			w.T.Error("the leader has sent a payload with the append time")
		}

		w.PowerCut(leader)
		w.PowerCut(followers[1])
		const limit = 100 * time.Millisecond
		ctx, cancel := context.WithTimeout(p.Ctx, limit)
		defer cancel()
		start := time.Now()
		_, _, readErr := inspect.Read(ctx, s, 0, 1, 1, 1)
		_, _, searchErr := inspect.OffsetForTime(ctx, s, 0)
		_, letterErr := queue.ReadDeadLetterOffCore(ctx, s, queuestate.DeadLetter{})
		errs := []error{readErr, searchErr, letterErr}
		if took := time.Since(start); took > 2*limit || slices.Contains(errs, nil) {
			w.T.Errorf("the reads ended after %v with %v", took, errs)
		}
	})
}

// A move to a node that has failed delays no publish and is cancelled, even while placement is
// paused.
func TestMoveToDeadNodeIsCancelledWhilePaused(t *testing.T) {
	sim.RunOnCluster(t, 4, func(w *sim.World, _ *sim.History) {
		leader, _, others := w.Roles("long")
		w.Command(func(v *placement.View) (*placement.Step, error) { return v.SetPaused(true) })
		lane := leader.Process.Shard("long", 0).LaneID()
		others[0].SyncDelay.Store(int64(300 * time.Millisecond))
		w.MoveTo("long", others[0])
		w.Eventually("the move begins", func() bool { return w.Layout().Lane(lane).IsMoving() })
		w.PowerCut(others[0])
		w.Eventually("the move is cancelled", func() bool {
			took := w.ExpectPublish(leader, "long", sim.SingleRecord("meanwhile"), model.Appended)
			if took > 10*time.Millisecond {
				w.T.Errorf("a publish has waited for %v", took)
			}
			return w.Layout().Lane(lane).ReplicaOn(others[0].ID) == nil
		})
	})
}

// A node to which a stream was moved stops serving it after its deletion, and can take over a new
// stream with the same name.
func TestMovedStreamCanBeDeletedAndRecreated(t *testing.T) {
	sim.RunOnCluster(t, 4, func(w *sim.World, _ *sim.History) {
		_, _, others := w.Roles("short")
		p := others[0].Process
		for range 2 {
			w.MoveTo("short", p.Machine)
			w.AwaitStable()
			old, a := p.Shard("short", 0), sim.SingleRecord("first")
			if w.ExpectPublish(p.Machine, "short", a, model.Appended); a.BaseOffset != old.Stream().FirstOffset() ||
				a.Forwarded {
				w.T.Errorf("offset %d, forwarded %v", a.BaseOffset, a.Forwarded)
			}
			sim.Recreate(w, "short")
			if o := p.Publish(old, sim.SingleRecord("late"))[0]; o != model.StreamDeleted {
				w.T.Errorf("the deleted stream says %v", o)
			}
		}
	})
}

// A follower that was down while a stream was deleted and recreated does not mistake the old
// records for the new stream's.
func TestFollowerThatMissedRecreationDiscardsOldStream(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		leader, followers, _ := w.Roles("short")
		w.ExpectPublish(leader, "short", sim.SingleRecord("old"), model.Appended)
		start := w.Kill(followers[0])
		sim.Recreate(w, "short")
		start()
		w.AwaitStable()
		start = w.PlannedStop(followers[1])
		sim.Sleep(time.Second)
		w.ExpectPublish(leader, "short", sim.SingleRecord("new"), model.Appended)
		start()
		first := leader.Process.Shard("short", 0).Stream().FirstOffset()
		b.Trimmed = first // the recreated stream has no earlier offsets
		b.ExpectRecord(sim.Position{Stream: "short", Shard: 0, Offset: first}, "new")
		b.VerifyShard("short", 0)
	})
}

// A publish is acknowledged without waiting for a sync of the catalog.
func TestAckDoesNotWaitForCatalog(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		for _, m := range w.Machines {
			m.Disk.InjectFaults(func(op faultfs.Op) error {
				if strings.Contains(op.Path, "catalog") && op.Kind == faultfs.OpSync {
					sim.Sleep(time.Second)
				}
				return nil
			})
		}
		leader, _, _ := w.Roles("long")
		took := w.ExpectPublish(leader, "long", sim.SingleRecord("quick"), model.Appended)
		if took > 640*time.Microsecond {
			w.T.Errorf("an ack took %v, which is more than one round trip", took)
		}
	})
}

// Replication continues while all nodes forward publishes to each other at full speed.
func TestHeavyForwardingDoesNotBlockReplication(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("wide", 3)
		var responses []<-chan model.Outcome
		for i := range 9000 {
			response, _ := w.Machines[i%3].Process.Shard("wide", i/3%3).AppendOffCore(sim.SingleRecord(fmt.Sprint(i)))
			responses = append(responses, response)
		}
		for i, response := range responses {
			if o := <-response; o != model.Appended {
				w.T.Fatalf("publish %d: %v", i, o)
			}
		}
	})
}

func TestLeaderAuthorizesForwardedPublish(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		_, followers, _ := w.Roles("long")
		for caller, want := range map[string]model.Outcome{"ann": model.Appended, "mallory": model.Forbidden} {
			a := sim.SingleRecord("record")
			a.CallerIdentity = []byte(caller)
			w.ExpectPublish(followers[0], "long", a, want)
		}
	})
}

func TestReplicasSpanThreeZonesAndAreReplaced(t *testing.T) {
	sim.RunOnCluster(t, 5, func(w *sim.World, b *sim.History) {
		for _, lane := range w.Layout().Lanes {
			if zones := w.Layout().ZonesAfterMove(&lane, 0, 0); len(zones) != 3 {
				w.T.Errorf("%s is in %v", lane.Name(), zones)
			}
		}
		b.Slow.Store(true)
		b.StartClients()
		gone := w.Machines[0]
		start := w.PowerCut(gone)
		if sim.Sleep(placement.ReplaceUnreachableAfter - 10*time.Second); !sim.HasReplicas(w, gone) {
			w.T.Error("replicas are replaced early")
		}
		startOther := w.PowerCut(w.Machines[3]) // in the same zone
		if sim.Sleep(time.Minute); !sim.HasReplicas(w, gone) {
			w.T.Error("replicas are replaced while a zone is down")
		}
		startOther()
		w.Eventually("its replicas are elsewhere", func() bool { return !sim.HasReplicas(w, gone) })
		start()
		b.StopClientsAndVerify()
	})
}

func TestLeaderWithOutdatedCatalogDoesNotReturnItsLane(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		lane := w.Layout().DataLanes()[0]
		target := w.Machines[2]
		w.PinLane(lane.ID, w.Machines[1])
		w.AwaitStable()
		link := target.Process.Catalog.Lane(&lane).Link()
		want := link.Leader().Term + 1
		undo := w.DropRaft(replicate.CatalogLane, target)
		target.JournalFails.Store(true) // the target cannot fetch the change from a peer either
		w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane.ID, target.Name) })
		sim.Sleep(500 * time.Millisecond)
		target.JournalFails.Store(false)
		undo()
		w.AwaitStable()
		if got := link.Leader().Term; got != want {
			t.Errorf("the lane is in term %d, want %d", got, want)
		}
	})
}

// During an upgrade, a leader must find its slow disk without the probes of its peers.
func TestLeaderWithSlowDiskStepsDown(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, followers, _ := w.Roles("long")
		leader.SyncDelay.Store(int64(50 * time.Millisecond))
		publish := func() time.Duration {
			return w.ExpectPublish(followers[0], "long", sim.SingleRecord("x"), model.Appended)
		}
		for start := time.Now(); publish() > 10*time.Millisecond; {
			if time.Since(start) > 20*time.Second {
				w.T.Fatal("the slow disk still leads")
			}
		}
	}, sim.WithoutProbes)
}

// While two of three disks are full, publishes are rejected. A trim frees space on all replicas.
func TestFullQuorumRejectsPublishesUntilTrim(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		leader, followers, _ := w.Roles("short")
		p, large := leader.Process, func() *shard.Append {
			return sim.SingleRecord(fmt.Sprintf("%-16000v", time.Now()))
		}
		for range 100 {
			w.ExpectPublish(leader, "short", large(), model.Appended)
		}
		followers[0].Disk.ConsumeSpace(sim.DiskBytes)
		followers[1].Disk.ConsumeSpace(sim.DiskBytes)
		for i := 0; p.Publish(p.Shard("short", 0), large())[0] != model.DiskFull; i++ {
			if sim.Sleep(100 * time.Millisecond); i > 200 {
				w.T.Fatal("no publish is rejected")
			}
		}
		b.Trimmed = 100
		w.Must(p.Shard("short", 0).TrimOffCore(p.Ctx, b.Trimmed, shard.AnyTime))
		w.Eventually("publishes succeed again", func() bool {
			return p.Publish(p.Shard("short", 0), large())[0] == model.Appended
		})
		b.VerifyShard("short", 0)
	})
}

// A follower with a full disk keeps enough space to store a trim, however long the quorum continues
// without it.
func TestFullFollowerKeepsSpaceForTrim(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		leader, followers, _ := w.Roles("short")
		p := leader.Process
		for i := range record.Offset(400) {
			if i == 100 {
				followers[0].Disk.ConsumeSpace(sim.DiskBytes)
			}
			w.ExpectPublish(leader, "short", sim.SingleRecord(fmt.Sprintf("%-16000v", time.Now())), model.Appended)
			// small trims, like those of retention, which free no space yet
			if sim.Sleep(200 * time.Millisecond); i > 100 && i%50 == 0 {
				w.Must(p.Shard("short", 0).TrimOffCore(p.Ctx, i/50, shard.AnyTime))
			}
		}
		b.Trimmed = 399
		w.Must(p.Shard("short", 0).TrimOffCore(p.Ctx, b.Trimmed, shard.AnyTime))
		b.VerifyShard("short", 0)
	})
}

// fillUntilFull lets another program leave the given space on the disk of m, and publishes until its replica is full.
func fillUntilFull(w *sim.World, leader, m *sim.Machine, freeBytes int64) {
	free, _ := m.Disk.FreeBytes("")
	m.Disk.ConsumeSpace(free - freeBytes)
	publishUntilFull(w, leader, m)
}

func publishUntilFull(w *sim.World, leader, m *sim.Machine) {
	for !m.Process.Shard("short", 0).Log().WAL().DiskFullOffCore() {
		leader.Process.Publish(leader.Process.Shard("short", 0), sim.SingleRecord(strings.Repeat("x", 16000)))
		sim.Sleep(20 * time.Millisecond)
	}
}

// The second of two brokers has no vote. Its headroom belongs to the workers and trims of all its lanes.
func TestFullLearnerLeavesTheHeadroom(t *testing.T) {
	sim.RunOnCluster(t, 2, func(w *sim.World, b *sim.History) {
		leader, followers, _ := w.Roles("short")
		fillUntilFull(w, leader, followers[0], 1<<20)
		// A defragmentation or a purge may free a segment, which the learner then reuses without any headroom.
		sim.Sleep(2 * sim.PurgeAfter)
		publishUntilFull(w, leader, followers[0])
		lane := followers[0].Process.Shard("short", 0).Log().WAL()
		before := lane.StatsOffCore().BatchBytes
		for range 100 {
			w.ExpectPublish(leader, "short", sim.SingleRecord(strings.Repeat("x", 16000)), model.Appended)
			sim.Sleep(100 * time.Millisecond)
		}
		if written := lane.StatsOffCore().BatchBytes - before; written > 16000 {
			w.T.Errorf("the learner has written %d bytes to its full disk", written)
		}
		s := leader.Process.Shard("short", 0)
		b.Trimmed = s.Log().Contents().End - 1
		w.Must(s.TrimOffCore(leader.Process.Ctx, b.Trimmed, shard.AnyTime))
		followers[0].Disk.ConsumeSpace(-sim.DiskBytes / 2)
		b.VerifyShard("short", 0)
	})
}

// A leader that has space cannot commit if another program has filled the disks of its followers.
func TestWorkersAreRejectedWhileTheQuorumHasNoHeadroom(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		leader, followers, _ := w.Roles("short")
		p := leader.Process
		followers[0].Disk.ConsumeSpace(sim.DiskBytes)
		fillUntilFull(w, leader, followers[1], -sim.DiskBytes)
		join := func() model.Outcome {
			ctx, cancel := context.WithTimeout(p.Ctx, time.Second)
			defer cancel()
			r := &queue.Admin{Group: "workers", Op: queue.Seek}
			if queuetest.Do(ctx, p.Shard("short", 0), r) != nil {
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
				w.T.Fatal("the requests of the group wait without an error")
			}
		}
		followers[0].Disk.ConsumeSpace(-sim.DiskBytes)
		followers[1].Disk.ConsumeSpace(-2 * sim.DiskBytes)
		w.Eventually("the group continues", func() bool { return join() == model.Succeeded })
	})
}

// A follower with a full disk accepts entries when the leader cannot reach the other follower, even
// though it can reach both itself.
func TestFullFollowerCompletesQuorum(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		leader, followers, _ := w.Roles("short")
		p := leader.Process
		for i := range 200 {
			if i == 100 {
				followers[0].Disk.ConsumeSpace(sim.DiskBytes)
			}
			w.ExpectPublish(leader, "short", sim.SingleRecord(fmt.Sprintf("%-16000v", time.Now())), model.Appended)
			sim.Sleep(50 * time.Millisecond)
		}
		undo := w.Partition(func(from, to *sim.Machine) bool { return from != followers[0] && to != followers[0] })
		sim.Sleep(5 * time.Second)
		b.Trimmed = 199
		w.Must(p.Shard("short", 0).TrimOffCore(p.Ctx, b.Trimmed, shard.AnyTime))
		undo()
		b.VerifyShard("short", 0)
	})
}

// After three of five nodes are lost, each lane continues from a surviving log or restarts empty, in both cases at
// offsets that were never used.
func TestRecoverAfterLosingThreeOfFiveNodes(t *testing.T) {
	sim.RunOnCluster(t, 5, func(w *sim.World, b *sim.History) {
		w.Create("wide", 5)
		leader, followers, others := w.Roles("wide")
		p, next := others[0].Process, map[int]record.Offset{}
		for i, s := range p.Shard("wide", 0).Stream().Shards() {
			p.Publish(s, sim.SingleRecord("before"))
			if lane := w.Layout().Lane(s.LaneID()); lane.ReplicaOn(others[0].ID) == nil &&
				lane.ReplicaOn(others[1].ID) == nil {
				next[i] = record.OffsetsPerGeneration
			} else {
				next[i] = 0
			}
		}
		sim.Sleep(10 * time.Millisecond)
		var lost []string
		for _, m := range append(followers, leader) {
			w.PowerCut(m)
			lost = append(lost, m.Name)
		}
		sim.Sleep(5 * time.Second)
		_, _, err := p.Node.Recover(p.Ctx, lost, false)
		w.Must(err)
		w.Restart(leader)() // the survivors must reject it
		w.Restart(followers[0])()
		sim.Sleep(10 * time.Second)
		w.Kill(leader)
		w.Kill(followers[0])
		w.Join(w.NewMachine("f"))
		w.AwaitStable()
		skipped := p.Shard("wide", 0).Stream().Origin().MinOffset
		if skipped <= 1 {
			w.T.Errorf("the shards continue at offset %d, which a lost record may have had", skipped)
		}
		for i := range len(next) {
			next[i] += skipped
			if a := sim.SingleRecord("after"); p.Publish(p.Shard("wide", i), a)[0] != model.Appended ||
				a.BaseOffset != next[i] {
				w.T.Errorf("shard %d goes on at %d with %v, want %d", i, a.BaseOffset, a.Outcome, next[i])
			}
		}
	})
}

func TestRecoverWaitsForTheFailureDetector(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, followers, _ := w.Roles("short")
		p, lost := leader.Process, []string{followers[0].Name, followers[1].Name}
		w.PowerCut(followers[0])
		if _, _, err := p.Node.Recover(p.Ctx, lost, true); !errors.Is(err, placement.ErrWrongNodes) {
			w.T.Errorf("recovery from the loss of a running node: got %v, want ErrWrongNodes", err)
		}

		w.PowerCut(followers[1])
		_, _, err := p.Node.Recover(p.Ctx, lost, false)
		w.Must(err)
		w.AwaitStable()
	})
}

// A node opens a log after a start, and also to measure it after its replica has failed.
func TestRecoverWaitsForReplicaThatIsOpening(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, followers, _ := w.Roles("short")
		p, lost := leader.Process, []string{followers[0].Name, followers[1].Name}
		w.PowerCut(followers[0])
		w.PowerCut(followers[1])
		reopen, err := cluster.HoldReplicaClosed(p.Node, p.Shard("short", 0).LaneID())
		w.Must(err)
		sim.Sleep(5 * time.Second)
		if _, _, err := p.Node.Recover(p.Ctx, lost, true); !errors.Is(err, placement.ErrReplicaOpening) {
			w.T.Errorf("recovery with a replica that stays closed: got %v, want ErrReplicaOpening", err)
		}

		time.AfterFunc(time.Second, reopen)
		_, _, err = p.Node.Recover(p.Ctx, lost, false)
		w.Must(err)
		w.AwaitStable()
	})
}

// The longest surviving log belongs to a new replica that has not yet backfilled most older
// records.
func TestRecoverCombinesRecordsOfSurvivors(t *testing.T) {
	sim.RunOnCluster(t, 4, func(w *sim.World, b *sim.History) {
		leader, followers, others := w.Roles("short")
		publish := func(at record.Offset) {
			payload := fmt.Sprintf("%-16000d", at)
			w.ExpectPublish(leader, "short", sim.SingleRecord(payload), model.Appended)
			b.ExpectRecord(sim.Position{Stream: "short", Shard: 0, Offset: at}, payload)
		}
		for at := range record.Offset(300) {
			publish(at)
		}
		fresh, lane := others[0], leader.Process.Shard("short", 0).LaneID()
		fresh.RepairBytesPerSec.Store(1)
		w.PlannedStop(fresh)()
		w.AwaitStable()
		w.MoveTo("short", fresh)
		sim.Sleep(2 * time.Second)
		w.Kill(followers[0])
		publish(300)
		if sim.Sleep(time.Second); fresh.Process.Node.View().NodeStatuses[fresh.ID].Replicas[lane].MissingRecords == 0 {
			w.T.Fatal("the new replica is in sync")
		}
		for _, m := range w.Machines {
			w.PowerCut(m)
		}
		w.Boot(followers[0])
		w.Boot(fresh)
		_, _, err := fresh.Process.Node.Recover(fresh.Process.Ctx, []string{leader.Name, followers[1].Name}, false)
		w.Must(err)
		sim.Sleep(5 * time.Second)
		fresh.RepairBytesPerSec.Store(0)
		w.Kill(fresh)()
		w.AwaitStable()
		b.VerifyShard("short", 0)
	})
}

func TestUnknownKeyIsNeverAdmitted(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		h := w.Machines[2].Process.Node.Hello()
		w.Kill(w.Machines[1])
		w.Kill(w.Machines[2])
		sim.Sleep(time.Minute)
		for h.Node = range 5 {
			if w.Machines[0].Process.Node.Admit(h, "another key") == nil {
				w.T.Errorf("it is let in as node %d", h.Node)
			}
		}
	})
}

func TestSlowStartDoesNotMarkPeersUnreachable(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		m := w.Machines[2]
		w.Stop(m, true)
		m.SyncDelay.Store(int64(5 * time.Second))
		start, p := time.Now(), w.Boot(m)
		<-p.Started
		m.SyncDelay.Store(0)
		if time.Since(start) < 5*time.Second {
			w.T.Fatal("the start was not slow")
		}
		for id, away := range p.Node.View().UnreachableFor {
			if away > time.Second {
				w.T.Errorf("node %d counts as silent for %v", id, away)
			}
		}
	})
}

// No leader lasts as long as the purge time. One of them removes the overwritten value nevertheless,
// and its successors do not repeat the work.
func TestLeaderChangesDoNotPostponeOrRepeatPurge(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		for range 2 {
			if !w.Running()[0].DoCache(&cache.Request{Op: cache.PutValue, Value: []byte("value")}) {
				w.T.Fatal("a put failed")
			}
		}
		for range 8 {
			_, followers, _ := w.Roles("cache")
			w.MoveTo("cache", followers[0])
			sim.Sleep(time.Second)
		}
		copies := uint64(0)
		for _, p := range w.Running() {
			for _, h := range p.Hosts {
				copies += h.Changelogs.Counters.ValuesRewritten.Load()
			}
		}
		if copies != 1 {
			w.T.Errorf("the live value was copied %d times, want once", copies)
		}
	})
}

// The catalog marks a stream as deleted before it closes the shards. A node that becomes the leader in between
// must not append to a log that it has deleted.
func TestPublishToNewLeaderDuringDeletion(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("ending", 1)
		leader, followers, _ := w.Roles("ending")
		w.ExpectPublish(leader, "ending", sim.SingleRecord("first"), model.Appended)
		next := followers[0]
		s := next.Process.Shard("ending", 0)
		s.Stream().MarkDeleted()
		w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(s.LaneID(), next.Name) })
		w.AwaitStable()
		w.Tasks.Go(func() {
			sim.Sleep(100 * time.Millisecond)
			w.Must(s.Stream().Close(next.Process.Ctx))
		})
		if got := next.Process.Publish(s, sim.SingleRecord("second"))[0]; got != model.StreamDeleted {
			w.T.Errorf("the publish ends with %v", got)
		}
	})
}
