package workloads

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"felix/affinity"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/tests/sim"
	"felix/wal/record"
)

func TestSimulation(t *testing.T) {
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+*sim.Seeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim.Run(t, seed, randomFaults, sim.WithScrubber, sim.WithCommitDelayBySeed)
		})
	}
}

// randomFaults grows a standalone broker into a cluster under load, moves, balances and adds shards,
// injects random faults, and verifies the history.
func randomFaults(w *sim.World, b *sim.History) {
	b.StartClients()
	zoneFetcher(b, 0)
	locker(b)
	jobs := startJobs(b)
	table := startTable(b)
	startShardChanges(b)
	growWithFaults(w, b)
	injectFaults(w, b, 4)
	b.StopClientsAndVerify()
	jobs.verify()
	table.awaitCompacted()
	verifyPurged(b)
	table.verifyPurged()
	verifyShardsChanged(b)
}

// growWithFaults turns the first machine into a cluster, with power cuts in between.
func growWithFaults(w *sim.World, b *sim.History) {
	w.WaitUpTo(time.Second)
	pickMachineDuringMove(b)
	w.Bootstrap(w.Machines[0])
	for _, name := range []string{"b", "c", "d", "e"}[:2+w.Rand.IntN(3)] {
		w.Join(w.NewMachine(name))
		for w.Rand.IntN(2) == 0 { // while the lanes grow from one replica to three
			w.WaitUpTo(100 * time.Millisecond)
			w.PowerCut(pickMachineDuringMove(b))()
		}
	}
	w.AwaitStable()
}

// injectFaults injects and undoes random faults, up to three in each round.
func injectFaults(w *sim.World, b *sim.History, rounds int) {
	for range rounds {
		if w.Rand.IntN(3) == 0 {
			losses := []func(*sim.History, *sim.Machine){
				w.RestoreOldImage, w.CorruptSegments, w.EmptyDisk, w.Clone, w.SetClockYearAhead,
				w.FailingDisk, w.Drain, w.CorruptTail, w.CorruptTail, w.CorruptOldRecord,
				w.MoveDuringOutage, w.MoveDuringOutage,
			}
			w.AwaitStable() // three replicas tolerate one loss of data at a time
			losses[w.Rand.IntN(len(losses))](b, pickMachineDuringMove(b))
			w.AwaitStable()
			continue
		}
		var undos []func()
		for range 1 + w.Rand.IntN(3) {
			faults := []func(*sim.Machine) func(){
				w.Kill, w.PowerCut, w.PlannedStop, w.Isolate, w.PartitionRandomly, w.MakeNetworkFlaky, w.LimitLink,
				w.SlowDisk, w.FillDisk, w.StepClock, w.Move, w.ChangeAllAddrs, w.StallCatalog, w.StallLane,
				w.Starve, w.LosePackets,
			}
			undos = append(undos, faults[w.Rand.IntN(len(faults))](pickMachineDuringMove(b)))
			w.WaitUpTo(4 * time.Second)
		}
		for _, i := range w.Rand.Perm(len(undos)) {
			undos[i]()
			w.WaitUpTo(time.Second)
		}
	}
}

// verifyPurged checks that the deleted and the trimmed records leave all disks, and that the lanes have
// defragmented segments. The clients must have stopped.
func verifyPurged(b *sim.History) {
	w := b.World
	w.Eventually("the stream is deleted", func() bool {
		p := w.Running()[0]
		p.Catalog.Streams.Delete(p.Ctx, "t", "n", "doomed")
		return p.Catalog.CatchUp(p.Ctx) == nil &&
			p.Catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte("doomed")) == nil
	})
	dead := [][]byte{[]byte(sim.DoomedPayload)}
	start := record.Offset(0)
	for _, p := range w.Running() {
		if s := p.Shard("short", 0); s.ServedLocally() {
			start, _, _ = p.Contents(s)
		}
	}
	if payload, ok := b.Records[sim.Position{Stream: "short", Shard: 0, Offset: start - 1}]; ok {
		dead = append(dead, record.Append(nil, []byte(payload)))
	}
	sim.Sleep(sim.PurgeAfter + time.Second)
	for _, m := range w.Machines {
		for _, name := range m.Disk.FileNames() {
			content := m.Disk.ReadFile(name)
			for _, payload := range dead {
				if bytes.Contains(content, payload) {
					w.T.Errorf("%s of %s still holds %.20q", name, m.Name, payload)
				}
			}
		}
	}
	if w.Defrags.Load() == 0 {
		w.T.Error("no lane has defragmented a segment")
	}
	w.Logf("%d defragmentations", w.Defrags.Load())
}

// locker takes a lock without ever releasing it, and checks that it is not granted again within its TTL.
func locker(b *sim.History) {
	var heldUntil time.Time
	b.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		ttl := 500 * time.Millisecond << rng.IntN(5)
		r := &cache.Request{Op: cache.PutValue, Key: []byte("lock"), Condition: cache.IfAbsent, TTL: ttl}
		sent := time.Now()
		err := sim.DoCache(p.Ctx, p.Shard("cache", 0), r)
		if err != nil || p.Ctx.Err() != nil || r.Outcome != model.Succeeded || !r.Applied {
			return true
		}
		if early := time.Until(heldUntil); early > sim.TTLResolution {
			b.World.Logf("the lock is granted early")
			b.World.T.Errorf("the lock was granted again %v before the end of its TTL", early)
		}
		heldUntil = sent.Add(ttl)
		return true
	})
}

// childVariable is set in the environment of the child process of TestSimulationIsDeterministic.
const childVariable = "FELIX_TEST_SIMULATION_CHILD"

// The Go runtime preempts a goroutine that has run for 10 ms of wall time, which can change a run. On a busy
// machine that happens in every run. The test therefore runs in a child process with a large timer slack, in
// which the runtime's monitor thread wakes too rarely to see the same goroutine twice. Some preemptions
// remain, so the test requires only that two of several runs are identical.
func TestSimulationIsDeterministic(t *testing.T) {
	info, _ := debug.ReadBuildInfo()
	if slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		t.Skip("the race detector shuffles goroutines")
	}
	if runtime.GOOS == "linux" {
		if os.Getenv(childVariable) == "" {
			child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$",
				fmt.Sprint("-seed=", *sim.FirstSeed))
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
		trace := sim.Run(t, *sim.FirstSeed, randomFaults, sim.WithScrubber)
		if slices.Contains(traces, trace) {
			return
		}
		traces = append(traces, trace)
		t.Logf("run %d has the trace %x", len(traces), trace)
	}
	t.Errorf("no two runs of a seed are the same: %x", traces)
}
