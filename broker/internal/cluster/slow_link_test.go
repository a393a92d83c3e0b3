package cluster_test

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
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/client"
	"felix/core/pace"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/replicate/placement"
	"felix/wal"
)

// This file limits the bandwidth of the simulated machines, and has the scenarios with slow links.

const (
	megabit = 125_000 // in bytes
	// turnBytes is the amount of data after which a connection lets the other connections of a port send.
	turnBytes = 16 << 10
)

// A networkPort is the full-duplex link of a machine.
type networkPort struct {
	bytesPerSec    atomic.Int64 // in each direction; 0 means no limit
	dropsLarge     atomic.Bool  // outgoing connections stall at their first large frame, as with a wrong MTU
	sent, received portDirection
}

type portDirection struct {
	bytes  atomic.Int64
	freeAt time.Time // guarded by world.mu
}

// reserve queues data, and returns the time until it has passed.
func (d *portDirection) reserve(bytes int, bytesPerSec int64) time.Duration {
	d.bytes.Add(int64(bytes))
	if bytesPerSec == 0 {
		return 0
	}
	wait := max(time.Until(d.freeAt), 0) + pace.Cost(int64(bytes), bytesPerSec)
	d.freeAt = time.Now().Add(wait)
	return wait
}

// A transfer moves the frames of one connection through two ports, and reports slow progress as peer.Mesh does.
type transfer struct {
	from, to *process
	channel  int
	isBroken *atomic.Bool

	turnAt        time.Time // of the latest turn
	turnLeftBytes int
	periodStart   time.Time
	waited        time.Duration
}

// carry blocks until a frame has arrived or is lost.
func (t *transfer) carry(frameBytes int, readyAt time.Time) {
	w, out, in := t.from.w, &t.from.m.port, &t.to.m.port
	for frameBytes > turnBytes && out.dropsLarge.Load() && t.from.ctx.Err() == nil {
		sleep(time.Second)
	}
	for done := 0; done < frameBytes && !t.isBroken.Load(); done += turnBytes {
		bytes := min(frameBytes-done, turnBytes)
		w.mu.Lock()
		if t.from.ctx.Err() != nil || t.to.ctx.Err() != nil || w.partitioned[[2]*machine{t.from.m, t.to.m}] {
			w.mu.Unlock()
			return
		}
		wait := max(out.sent.reserve(bytes, out.bytesPerSec.Load()), in.received.reserve(bytes, in.bytesPerSec.Load()))
		w.mu.Unlock()
		t.from.m.networkBytes.Add(uint64(bytes))
		t.to.m.networkBytes.Add(uint64(bytes))
		if bytes <= t.turnLeftBytes && !readyAt.After(t.turnAt) { // The frames that have waited for a turn share it.
			t.turnLeftBytes -= bytes
			continue
		}
		t.turnAt, t.turnLeftBytes = time.Now().Add(wait), turnBytes-bytes
		if wait > 0 && done > 0 {
			t.waitWithinFrame(wait)
		} else if wait > 0 {
			sleep(wait)
		}
	}
}

func (t *transfer) waitWithinFrame(wait time.Duration) {
	if time.Since(t.periodStart) > 2*peer.TransferWindow {
		t.periodStart, t.waited = time.Now(), 0
	}
	sleep(wait)
	t.waited += wait
	if period := time.Since(t.periodStart); period >= peer.TransferWindow {
		if t.waited >= period/2 {
			t.to.node.OnSlowTransfer(t.from.node.Self, t.channel)
		}
		t.periodStart, t.waited = time.Now(), 0
	}
}

// limitLink is a random fault. The simulated clients send few large frames, so the fault also reports the slow
// transfers of other traffic. The machine's Raft messages then change between its connections.
func (w *world) limitLink(m *machine) func() {
	m.port.bytesPerSec.Store(megabit / 4 << w.rng.IntN(8))
	w.logf("the link of %s carries %d bytes/s", m.name, m.port.bytesPerSec.Load())
	if p := w.randomProcess(w.rng); p != nil && p.m != m {
		p.node.OnSlowTransfer(m.id, replicate.ChannelConsensus)
	}
	return func() { m.port.bytesPerSec.Store(0) }
}

func withLargeDisks(w *world) { w.extraDiskBytes = 1 << 30 }

// limitAllLinks limits every machine. The result fails the test if a lane has had an election since then.
func (w *world) limitAllLinks(bytesPerSec int64) (expectNoElection func()) {
	terms := func() map[uint64]uint64 {
		byLane := map[uint64]uint64{}
		for _, lane := range w.running()[0].node.Report().Lanes {
			byLane[lane.ID] = lane.Term
		}
		return byLane
	}
	before := terms()
	for _, m := range w.machines {
		m.port.bytesPerSec.Store(bytesPerSec)
	}
	return func() {
		w.t.Helper()
		if after := terms(); !maps.Equal(before, after) {
			w.t.Errorf("the terms of the lanes have changed from %v to %v", before, after)
		}
	}
}

func incompressible(bytes int) string {
	data := make([]byte, bytes)
	rand.NewChaCha8([32]byte{}).Read(data)
	return string(data)
}

// publishAtLeader publishes to a shard of the stream "wide", and returns the latency.
func (w *world) publishAtLeader(index int, payload string) time.Duration {
	start, all := time.Now(), w.running()
	p := all[max(slices.IndexFunc(all, func(p *process) bool { return p.shard("wide", index).ServedLocally() }), 0)]
	a := singleRecord(payload)
	a.Deadline = p.group.NowOffCore() + 2*time.Second // the default of Limits.QueueWait
	if o := p.publish(p.shard("wide", index), a)[0]; o != model.Appended {
		w.t.Errorf("a publish of %d bytes has ended with %v after %v", len(payload), o, time.Since(start))
	}
	return time.Since(start)
}

// Six publishers of large records saturate the link of one leader. Each other shard has a publisher of small records.
func TestLargeRecordsOnSaturatedLink(t *testing.T) {
	const shards, publishers, recordBytes, rate = 12, 6, 4_000_000, 40 * megabit
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("wide", shards)
		leader, _, _ := w.roles("wide")
		p := leader.process
		laneOf := func(index int) uint64 { return p.shard("wide", index).LaneID() }
		// A second lane has the same leader, so that lanes share a connection.
		second, _ := w.otherLane("wide")
		w.command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(second, leader.name) })
		w.awaitStable()
		defer w.limitAllLinks(rate)()

		var large, small sync.WaitGroup
		var isDone atomic.Bool
		payload, start := incompressible(recordBytes), time.Now()
		for range publishers {
			large.Go(func() { w.publishAtLeader(0, payload) })
		}
		oneRecord := pace.Cost(2*recordBytes, rate)
		sleep(500 * time.Millisecond) // Until then, the leader does not know that its link is slow.
		for index := 1; index < shards; index++ {
			small.Go(func() {
				var worst time.Duration
				for ; !isDone.Load(); sleep(300 * time.Millisecond) {
					worst = max(worst, w.publishAtLeader(index, fmt.Sprint("small ", index)))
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
	}, withLargeDisks)
}

func TestShardsTakeTurnsOnSaturatedLink(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("wide", 12)
		shards := w.running()[0].stream("wide").Shards()
		neighbor := 1
		for shards[neighbor].LaneID() != shards[0].LaneID() {
			neighbor++
		}
		defer w.limitAllLinks(40 * megabit)()
		payload := incompressible(2_500_000) // takes a second
		var earlier sync.WaitGroup
		for range 4 {
			earlier.Go(func() { w.publishAtLeader(0, payload) })
		}
		sleep(500 * time.Millisecond)
		if took := w.publishAtLeader(neighbor, payload); took > 3*time.Second {
			t.Errorf("the second shard has waited for %v", took)
		}
		earlier.Wait()
	}, withLargeDisks)
}

// Each step takes longer than the deadlines on its path.
func TestDeadlinesOnSlowLinks(t *testing.T) {
	const recordBytes = 2_000_000
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("wide", 1)
		leader, followers, _ := w.roles("wide")
		p, payload := followers[0].process, incompressible(recordBytes)
		s := p.shard("wide", 0)
		defer w.limitAllLinks(megabit)()
		// step checks that run has sent the record the given number of times, one after another.
		step := func(name string, copies int64, run func()) {
			start, ideal := time.Now(), pace.Cost(copies*recordBytes, megabit)
			run()
			if took := time.Since(start); took < route.CallTimeout || took > ideal*3/2 {
				t.Errorf("%s took %v, and the link needs %v", name, took, ideal)
			}
		}
		step("a forwarded publish", 3, func() { w.expectPublish(p.m, "wide", singleRecord(payload), model.Appended) })
		step("a call to the leader", 1, func() {
			_, _, err := inspect.Read(p.ctx, s, 0, 1, 2*recordBytes, 2*recordBytes)
			w.must(err)
		})
		step("a fetch for a repair or a backup", 1, func() {
			_, fetch, err := p.node.FetchSnapshot(p.ctx, s.LaneID(), true)
			w.must(err)
			_, err = fetch([]wal.MissingRange{{Shard: s.ID(), To: 1}})
			w.must(err)
		})
		step("a move", 3, func() {
			target, _ := w.otherLane("wide")
			w.startMove(leader, "wide", target)
			w.expectMoveEnd(leader, "")
		})
	}, withLargeDisks)
}

func TestClientsAndCutsWaitForSlowCommits(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("wide", 1)
		leader, followers, _ := w.roles("wide")
		c := w.dialWithAttempts(leader, 1)
		defer c.Close()
		defer w.limitAllLinks(megabit)()
		ctx, payload := w.t.Context(), []byte(incompressible(1_500_000))
		var publisher sync.WaitGroup
		defer publisher.Wait()
		publisher.Go(func() {
			start := time.Now()
			if _, err := c.Publish(ctx, "wide", payload); err != nil || time.Since(start) < route.CallTimeout {
				t.Errorf("the publish has ended after %v with %v", time.Since(start), err)
			}
		})
		sleep(time.Second)
		p := followers[0].process
		// The queue of the link can fail a hold. The first attempt that gets further must succeed.
		w.eventually("a cut is taken", func() bool {
			part, err := p.cuts.NewPart(p.shard("wide", 0).LaneID())
			w.must(err)
			defer p.cuts.Drop(ctx, []cut.Part{part})
			start := time.Now()
			_, err = p.cuts.Take(ctx, []cut.Part{part}, 0)
			if took := time.Since(start); (err == nil) != (took >= route.CallTimeout) {
				t.Errorf("the cut has ended after %v with %v", took, err)
			}
			return err == nil
		})
		publisher.Wait()
		w.must(c.Cache("cache").Put(ctx, "key", payload, 0))
	}, withLargeDisks, withListeners, withObjectStore(time.Hour))
}

// Forwarding the record takes longer than the lifetime of a join, and replicating it exceeds all other limits.
func TestTransactionCommitsOnSlowLinks(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("wide", 12)
		leader, _, _ := w.roles("wide")
		c := w.dial(leader)
		defer c.Close()
		remote := slices.IndexFunc(leader.process.stream("wide").Shards(), func(s *shard.Shard) bool {
			return !s.ServedLocally()
		})
		transact := func(payload string) error {
			return c.Transact(w.t.Context(), func(tx *client.Tx) error {
				w.must(tx.Publish("wide", nil, client.ToShard(0)))
				return tx.Publish("wide", []byte(payload), client.ToShard(uint32(remote)))
			})
		}
		w.must(transact("first"))
		defer w.limitAllLinks(megabit / 2)()
		w.must(transact(incompressible(2_200_000)))
		end, err := inspect.End(w.t.Context(), leader.process.shard("wide", 0))
		if err != nil || end != 4 {
			t.Errorf("the shard ends at %d, want two records and two markers: %v", end, err)
		}
	}, withLargeDisks, withListeners)
}

// A leader probes a follower after every heartbeat response until it knows where the follower's log ends.
func TestReturningFollowerReceivesLargeEntryOnce(t *testing.T) {
	const recordBytes = 2_000_000
	runScenario(t, 3, func(w *world, _ *history) {
		leader, followers, _ := w.roles("long")
		restart, port := w.kill(followers[0]), &followers[0].port
		sleep(3 * time.Second)
		w.expectPublish(leader, "long", singleRecord(incompressible(recordBytes)), model.Appended)
		port.bytesPerSec.Store(8 * megabit)
		before := port.received.bytes.Load()
		restart()
		sleep(8 * time.Second)
		if got := port.received.bytes.Load() - before; got/recordBytes != 1 {
			t.Errorf("the follower has received %d bytes", got)
		}
	}, withLargeDisks)
}

func TestLeaderThatCannotSendEntriesIsReplaced(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, _, _ := w.roles("long")
		leader.port.dropsLarge.Store(true)
		s, start := leader.process.shard("long", 0), time.Now()
		s.AppendOffCore(singleRecord(incompressible(100_000)))
		w.eventually("the leader steps down", func() bool { return !s.ServedLocally() })
		if took := time.Since(start); took > 4*time.Second {
			t.Errorf("the leader has stayed for %v", took)
		}
	})
}

func TestLeaseOfLongCallMeasuresSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lastProgress := time.Now().Add(time.Minute)
		calls := cluster.LongCalls[int, bool]{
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
