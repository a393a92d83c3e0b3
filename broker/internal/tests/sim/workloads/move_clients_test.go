package workloads

import (
	"math/rand/v2"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/tests/sim"
)

// This file holds the simulated clients that move and add shards, and the checks of their results.

// grownShards is the number of shards to which the stream "long" grows.
const grownShards = sim.Shards + 2

// startShardChanges starts the balancers, the clients that move and add shards, and the publishers of the
// added shards and of an in-memory stream.
func startShardChanges(b *sim.History) {
	p := b.World.Running()[0]
	b.World.Must(p.Catalog.CreateStreamWithParents(p.Ctx,
		model.StreamConfig{Tenant: "t", Namespace: "n", Name: "memory"}))
	b.Publisher("memory", 0)
	for index := sim.Shards; index < grownShards; index++ {
		b.Producer(index)
	}
	shardMover(b)
	shardMover(b)
	grower(b)
	startBalancing(b)
}

// shardMover moves random shards. It continues until the run has had both a switch and a rollback.
func shardMover(b *sim.History) {
	b.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		moveRandomShard(p, rng)
		return b.World.Switches.Load() > 0 && b.World.Rollbacks.Load() > 0
	})
}

// moveRandomShard starts the move of a random shard to a random lane, and sometimes cancels it. Either may fail.
func moveRandomShard(p *sim.Process, rng *rand.Rand) {
	names := []string{
		"long", "long", "long", "short", "cache", "doomed", "memory", sim.JobStream, sim.JobStream, tableStream,
		tableStream,
	}
	if p.World.Store != nil {
		names = []string{trimmedStream, trimmedStream, limitedStream, tableStream, "cache", "doomed"}
	}
	stream := p.Stream(names[rng.IntN(len(names))])
	if stream == nil {
		return
	}
	request := catalog.MoveRequest{Stream: stream, Shard: rng.Uint32N(stream.ShardCount())}
	// The balancer leaves a stream alone after a manual move, so most seeds have no manual moves.
	request.Automatic = p.World.Seed%4 != 0
	if !stream.Config.Durable { // an automatic move is rejected while the shard holds data
		request.Automatic = rng.IntN(4) == 0
	}
	request.ToLane = rng.Uint64N(uint64(len(p.Hosts)))
	if layout := p.Catalog.Layout(); layout != nil {
		request.ToLane = layout.DataLanes()[rng.IntN(len(layout.DataLanes()))].ID
	}
	move, err := p.Catalog.Moves.Start(p.Ctx, request)
	if err != nil {
		return
	}
	p.World.Logf("%s starts move %d of %v", p.Machine.Name, move.Generation, move)
	if rng.IntN(4) > 0 {
		return
	}
	sim.Sleep(time.Duration(rng.Int64N(int64(time.Millisecond) << rng.IntN(8))))
	if cancelled, _ := p.Catalog.Moves.Cancel(p.Ctx, stream, move.Shard, move.Generation, ""); cancelled {
		p.World.Logf("%s has cancelled move %d of %v", p.Machine.Name, move.Generation, move)
		p.World.Rollbacks.Add(1)
	}
}

// pickMachineDuringMove starts a few moves, and returns shortly after a random step of a move, or after a
// timeout. It returns a random machine, with a bias towards the machine that has taken the step.
func pickMachineDuringMove(b *sim.History) *sim.Machine {
	w := b.World
	for range w.Rand.IntN(5) {
		rng := rand.New(rand.NewPCG(w.Seed, w.Rand.Uint64()))
		if p := w.RandomProcess(rng); p != nil {
			b.Clients.Go(func() {
				// Requests that start at the same instant would continue in a random order.
				sim.Sleep(time.Duration(rng.Int64N(int64(100 * time.Microsecond))))
				moveRandomShard(p, rng)
			})
		}
	}
	for {
		select {
		case step := <-w.MoveSteps:
			close(step.Proceed)
			if w.Rand.IntN(3) > 0 {
				continue
			}
			sim.Sleep(w.Jitter("scenario", time.Millisecond<<w.Rand.IntN(4)))
			if w.Rand.IntN(3) == 0 {
				return step.Machine
			}
		case <-time.After(50 * time.Millisecond):
		}
		return w.PickMachine()
	}
}

// grower occasionally adds a shard to the stream "long".
func grower(b *sim.History) {
	b.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		count := p.Stream("long").ShardCount() + 1
		if count <= grownShards && (rng.IntN(20) == 0 || b.Done.Load()) {
			_, err := p.Catalog.Streams.Patch(p.Ctx, "t", "n", "long", catalog.Patch{Shards: &count})
			b.World.Logf("%s grows the stream to %d shards: %v", p.Machine.Name, count, err)
		}
		return count > grownShards
	})
}

// verifyShardsChanged checks that the run has exercised both outcomes of a move, and has left nothing behind.
func verifyShardsChanged(b *sim.History) {
	w := b.World
	w.AwaitMovesAtRest()
	for index := range wideShards {
		b.VerifyShard("wide", index)
	}
	w.Logf("%d switches, %d rollbacks", w.Switches.Load(), w.Rollbacks.Load())
	if w.Switches.Load() == 0 || w.Rollbacks.Load() == 0 {
		w.T.Errorf("the run had %d switches and %d rollbacks, want both", w.Switches.Load(), w.Rollbacks.Load())
	}
}

// wideShards is the number of shards of the stream "wide", which only the balancer moves.
const wideShards = 6

// startBalancing creates a stream on the first broker, which the balancer must spread as the cluster grows.
func startBalancing(b *sim.History) {
	p := b.World.Running()[0]
	b.World.Must(p.Catalog.CreateStreamWithParents(p.Ctx, model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "wide", Shards: wideShards, Durable: true,
		Retention: model.Retention{MaxAge: 24 * time.Hour},
	}))
	b.Publisher("wide", 0)
	b.Publisher("wide", wideShards-1)
	b.World.IsBalancing.Store(true)
}
