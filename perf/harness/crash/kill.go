package main

import (
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
	"felix/wal"
)

const (
	// cyclesPerDataDir is the number of cycles after which the kill scenario starts a new data directory.
	cyclesPerDataDir = 20
	// cyclesPerIdleRestart is the number of cycles in which the publishers are idle during one restart.
	cyclesPerIdleRestart = 5
	maxAcksBeforeKill    = 2000 // maximum number of acknowledged batches before a kill
	maxKillDelay         = 3 * time.Millisecond
	maxStartupKillDelay  = 60 * time.Millisecond
)

// fsyncModes lists the fsync modes. Each has one stream, named after the mode.
var fsyncModes = []string{string(load.SyncOnCommit), string(load.SyncPeriodically), string(load.NoSync)}

// A killScenario is the state of the kill cycles on one data directory.
type killScenario struct {
	*cluster
	broker *load.Node
	rand   *rand.Rand

	startupKills int
	moves        int // shard moves that were started under load
	tornTails    int // lanes left with a torn tail by a kill
}

// killAndRecover runs the kill scenario.
func killAndRecover(sc *scenario.Run) {
	if *killCycles < 1 {
		sc.Fatalf("-cycles is %d; it must be at least 1", *killCycles)
	}
	nextSeed := chooseSeed()
	for left := *killCycles; left > 0 && !sc.Failed(); left -= cyclesPerDataDir {
		sc.RunInSubscope(func(sc *scenario.Run) { runKillCycles(sc, nextSeed, min(left, cyclesPerDataDir)) })
		nextSeed++
	}
}

// runKillCycles repeatedly kills and restarts a broker on one data directory. After a failure, it adds that directory
// to the evidence.
func runKillCycles(sc *scenario.Run, seed uint64, cycles int) {
	// The segments are small, so that cycles cross their boundaries.
	k := &killScenario{cluster: newCluster(sc, sc.Executable("felixd"), 1, "FELIX_DURABLE_SEGMENT_BYTES=4MiB")}
	k.broker = k.Nodes[0]
	k.rand = rand.New(rand.NewPCG(seed, 0))
	k.Must(k.Start(k.ctx))
	k.drive(seed, fsyncModes...)
	defer func() {
		if evidenceDir := k.applications.Close(); evidenceDir != "" {
			err := k.Stop(syscall.SIGKILL)
			k.Must(errors.Join(err, os.Rename(k.broker.Config.DataDir, filepath.Join(evidenceDir, "data"))))
		}
	}()
	k.kill(0) // The new streams must survive in the catalog.
	k.restart()
	k.applications.StartStreams()
	k.applications.AwaitProgress()
	for cycle := range cycles {
		k.applications.WithShortLivedClient(k.loadAndKill)
		// A sending client gets a reset from the new broker, whereas an idle client may need its idle timeout.
		resumePublishers := func() {}
		if cycle%cyclesPerIdleRestart == 0 {
			resumePublishers = k.applications.PausePublishers()
		}
		k.verifyOffline()
		k.restart()
		resumePublishers()
		k.applications.AwaitProgress()
		k.applications.ReadBack()
	}
	k.applications.Finish()
	k.Must(k.Stop(syscall.SIGTERM))
	k.verifyOffline()
	sc.Logf("%d kills under load, %d during startup, %d moves, %d torn tails",
		cycles, k.startupKills, k.moves, k.tornTails)
}

// restart starts the broker. Sometimes it first starts a broker and kills it, whether or not it is ready.
func (k *killScenario) restart() {
	if k.rand.IntN(4) == 0 {
		p, err := load.LaunchProcess(k.broker.Config)
		k.Must(err)
		<-time.After(time.Duration(k.rand.Int64N(int64(maxStartupKillDelay))))
		k.startupKills++
		k.Must(p.StopWithSignal(syscall.SIGKILL))
	}
	k.Must(k.Start(k.ctx))
}

// loadAndKill floods the broker and moves its shards, and kills it shortly after a random number of acks.
func (k *killScenario) loadAndKill() {
	ctx, stopMoves := context.WithCancel(k.ctx)
	var mover sync.WaitGroup
	defer mover.Wait()
	defer stopMoves()
	mover.Go(func() { k.moves += moveRandomShards(ctx, k.broker) })
	acks := int(math.Exp(k.rand.Float64() * math.Log(maxAcksBeforeKill))) // log-uniform
	stopFlood := k.applications.Flood(acks)
	defer stopFlood()
	<-time.After(time.Duration(k.rand.Int64N(int64(maxKillDelay))))
	k.kill(0)
}

// verifyOffline checks the lanes' files while no broker is running.
func (k *killScenario) verifyOffline() {
	for _, lane := range k.laneDirs(0) {
		v, err := wal.Verify(nil, lane)
		k.Must(err)
		if v.DiscardedTail != nil {
			k.tornTails++
		}
		if len(v.Corruption) > 0 {
			k.Fatalf("offline verification: %s is corrupt after a kill: %+v", lane, v.Corruption)
		}
	}
}
