package replication

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/backup/cut"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/tests/sim"
	"felix/client"
	"felix/core/pace"
	"felix/replicate/placement"
	"felix/wal"
)

// This file has the scenarios with slow links.

// limitAllLinks limits every machine. The result fails the test if a lane has had an election since then.
func limitAllLinks(w *sim.World, bytesPerSec int64) (expectNoElection func()) {
	terms := func() map[uint64]uint64 {
		byLane := map[uint64]uint64{}
		for _, lane := range w.Running()[0].Node.Report().Lanes {
			byLane[lane.ID] = lane.Term
		}
		return byLane
	}
	before := terms()
	for _, m := range w.Machines {
		m.Port.BytesPerSec.Store(bytesPerSec)
	}
	return func() {
		w.T.Helper()
		if after := terms(); !maps.Equal(before, after) {
			w.T.Errorf("the terms of the lanes have changed from %v to %v", before, after)
		}
	}
}

func incompressible(bytes int) string {
	data := make([]byte, bytes)
	rand.NewChaCha8([32]byte{}).Read(data)
	return string(data)
}

// publishAtLeader publishes to a shard of the stream "wide", and returns the latency.
func publishAtLeader(w *sim.World, index int, payload string) time.Duration {
	start, all := time.Now(), w.Running()
	p := all[max(slices.IndexFunc(all, func(p *sim.Process) bool { return p.Shard("wide", index).ServedLocally() }), 0)]
	a := sim.SingleRecord(payload)
	a.Deadline = p.Group.NowOffCore() + 2*time.Second // the default of Limits.QueueWait
	if o := p.Publish(p.Shard("wide", index), a)[0]; o != model.Appended {
		w.T.Errorf("a publish of %d bytes has ended with %v after %v", len(payload), o, time.Since(start))
	}
	return time.Since(start)
}

// Six publishers of large records saturate the link of one leader. Each other shard has a publisher of small records.
func TestLargeRecordsOnSaturatedLink(t *testing.T) {
	const shards, publishers, recordBytes, rate = 12, 6, 4_000_000, 40 * sim.Megabit
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("wide", shards)
		leader, _, _ := w.Roles("wide")
		p := leader.Process
		laneOf := func(index int) uint64 { return p.Shard("wide", index).LaneID() }
		// A second lane has the same leader, so that lanes share a connection.
		second, _ := w.OtherLane("wide")
		w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(second, leader.Name) })
		w.AwaitStable()
		defer limitAllLinks(w, rate)()

		var large, small sync.WaitGroup
		var isDone atomic.Bool
		payload, start := incompressible(recordBytes), time.Now()
		for range publishers {
			large.Go(func() { publishAtLeader(w, 0, payload) })
		}
		oneRecord := pace.Cost(2*recordBytes, rate)
		sim.Sleep(500 * time.Millisecond) // Until then, the leader does not know that its link is slow.
		for index := 1; index < shards; index++ {
			small.Go(func() {
				var worst time.Duration
				for ; !isDone.Load(); sim.Sleep(300 * time.Millisecond) {
					worst = max(worst, publishAtLeader(w, index, fmt.Sprint("small ", index)))
				}
				limit := 50 * time.Millisecond
				if laneOf(index) == laneOf(0) {
					limit += oneRecord
				}
				t.Logf("shard %d in lane %d has waited up to %v", index, laneOf(index), worst)
				if worst > limit {
					t.Errorf("a small publish to shard %d took %v, want at most %v", index, worst, limit)
				}
			})
		}
		large.Wait()
		if took, ideal := time.Since(start), publishers*oneRecord; took > ideal*11/10 {
			t.Errorf("the large records took %v, but the link needs only %v", took, ideal)
		}
		isDone.Store(true)
		small.Wait()
	}, sim.WithLargeDisks)
}

func TestShardsTakeTurnsOnSaturatedLink(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("wide", 12)
		shards := w.Running()[0].Stream("wide").Shards()
		neighbor := 1
		for shards[neighbor].LaneID() != shards[0].LaneID() {
			neighbor++
		}
		defer limitAllLinks(w, 40*sim.Megabit)()
		payload := incompressible(2_500_000) // takes a second
		var earlier sync.WaitGroup
		for range 4 {
			earlier.Go(func() { publishAtLeader(w, 0, payload) })
		}
		sim.Sleep(500 * time.Millisecond)
		if took := publishAtLeader(w, neighbor, payload); took > 3*time.Second {
			t.Errorf("the second shard has waited for %v", took)
		}
		earlier.Wait()
	}, sim.WithLargeDisks)
}

// Each step takes longer than the deadlines on its path.
func TestDeadlinesOnSlowLinks(t *testing.T) {
	const recordBytes = 2_000_000
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("wide", 1)
		leader, followers, _ := w.Roles("wide")
		p, payload := followers[0].Process, incompressible(recordBytes)
		s := p.Shard("wide", 0)
		defer limitAllLinks(w, sim.Megabit)()
		// step checks that run has sent the record the given number of times, one after another.
		step := func(name string, copies int64, run func()) {
			start, ideal := time.Now(), pace.Cost(copies*recordBytes, sim.Megabit)
			run()
			if took := time.Since(start); took < route.CallTimeout || took > ideal*3/2 {
				t.Errorf("%s took %v, and the link needs %v", name, took, ideal)
			}
		}
		step("a forwarded publish", 3, func() {
			w.ExpectPublish(p.Machine, "wide", sim.SingleRecord(payload), model.Appended)
		})
		step("a call to the leader", 1, func() {
			_, _, err := inspect.Read(p.Ctx, s, 0, 1, 2*recordBytes, 2*recordBytes)
			w.Must(err)
		})
		step("a fetch for a repair or a backup", 1, func() {
			_, fetch, err := p.Node.FetchSnapshot(p.Ctx, s.LaneID(), true)
			w.Must(err)
			_, err = fetch([]wal.MissingRange{{Shard: s.ID(), To: 1}})
			w.Must(err)
		})
		step("a move", 3, func() {
			target, _ := w.OtherLane("wide")
			w.StartMove(leader, "wide", target)
			w.ExpectMoveEnd(leader, "")
		})
	}, sim.WithLargeDisks)
}

func TestClientsAndCutsWaitForSlowCommits(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("wide", 1)
		leader, followers, _ := w.Roles("wide")
		c := w.DialWithAttempts(leader, 1)
		defer c.Close()
		defer limitAllLinks(w, sim.Megabit)()
		ctx, payload := w.T.Context(), []byte(incompressible(1_500_000))
		var publisher sync.WaitGroup
		defer publisher.Wait()
		publisher.Go(func() {
			start := time.Now()
			if _, err := c.Publish(ctx, "wide", payload); err != nil || time.Since(start) < route.CallTimeout {
				t.Errorf("the publish has ended after %v with %v", time.Since(start), err)
			}
		})
		sim.Sleep(time.Second)
		p := followers[0].Process
		// The queue of the link can fail a hold. The first attempt that gets further must succeed.
		w.Eventually("a cut is taken", func() bool {
			part, err := p.Cuts.NewPart(p.Shard("wide", 0).LaneID())
			w.Must(err)
			defer p.Cuts.Drop(ctx, []cut.Part{part})
			start := time.Now()
			_, err = p.Cuts.Take(ctx, []cut.Part{part}, 0)
			if took := time.Since(start); (err == nil) != (took >= route.CallTimeout) {
				t.Errorf("the cut has ended after %v with %v", took, err)
			}
			return err == nil
		})
		publisher.Wait()
		w.Must(c.Cache("cache").Put(ctx, "key", payload, 0))
	}, sim.WithLargeDisks, sim.WithListeners, sim.WithObjectStore(time.Hour))
}

// Forwarding the record takes longer than the lifetime of a join, and replicating it exceeds all other limits.
func TestTransactionCommitsOnSlowLinks(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("wide", 12)
		leader, _, _ := w.Roles("wide")
		c := w.Dial(leader)
		defer c.Close()
		remote := slices.IndexFunc(leader.Process.Stream("wide").Shards(), func(s *shard.Shard) bool {
			return !s.ServedLocally()
		})
		transact := func(payload string) error {
			return c.Transact(w.T.Context(), func(tx *client.Tx) error {
				w.Must(tx.Publish("wide", nil, client.ToShard(0)))
				return tx.Publish("wide", []byte(payload), client.ToShard(uint32(remote)))
			})
		}
		w.Must(transact("first"))
		defer limitAllLinks(w, sim.Megabit/2)()
		w.Must(transact(incompressible(2_200_000)))
		end, err := inspect.End(w.T.Context(), leader.Process.Shard("wide", 0))
		if err != nil || end != 4 {
			t.Errorf("the shard ends at %d, want two records and two markers: %v", end, err)
		}
	}, sim.WithLargeDisks, sim.WithListeners)
}

// A leader probes a follower after every heartbeat response until it knows where the follower's log ends.
func TestReturningFollowerReceivesLargeEntryOnce(t *testing.T) {
	const recordBytes = 2_000_000
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, followers, _ := w.Roles("long")
		restart, port := w.Kill(followers[0]), &followers[0].Port
		sim.Sleep(3 * time.Second)
		w.ExpectPublish(leader, "long", sim.SingleRecord(incompressible(recordBytes)), model.Appended)
		port.BytesPerSec.Store(8 * sim.Megabit)
		before := port.Received.Bytes.Load()
		restart()
		sim.Sleep(8 * time.Second)
		if got := port.Received.Bytes.Load() - before; got/recordBytes != 1 {
			t.Errorf("the follower has received %d bytes", got)
		}
	}, sim.WithLargeDisks)
}

func TestLeaderThatCannotSendEntriesIsReplaced(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, _, _ := w.Roles("long")
		leader.Port.DropsLarge.Store(true)
		s, start := leader.Process.Shard("long", 0), time.Now()
		s.AppendOffCore(sim.SingleRecord(incompressible(100_000)))
		w.Eventually("the leader steps down", func() bool { return !s.ServedLocally() })
		if took := time.Since(start); took > 4*time.Second {
			t.Errorf("the leader has stayed for %v", took)
		}
	})
}

func TestLeaseOfLongCallMeasuresSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lastProgress := time.Now().Add(time.Minute)
		calls := route.LongCalls[int, bool]{
			Lease: 20 * time.Second, Silence: func() time.Duration { return max(time.Since(lastProgress), 0) },
		}
		calls.Open(t.Context())
		defer calls.Close()
		silentFor := make(chan time.Duration)
		calls.Start(1, func(ctx context.Context) bool {
			<-ctx.Done()
			silentFor <- time.Since(lastProgress)
			return true
		})
		if got := <-silentFor; got != calls.Lease {
			t.Errorf("the call has ended %v after the last progress", got)
		}
	})
}
