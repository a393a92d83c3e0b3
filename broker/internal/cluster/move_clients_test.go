package cluster_test

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
)

// This file holds the simulated clients that move and add shards, and the checks of their results.

// grownShards is the number of shards to which the stream "long" grows.
const grownShards = simShards + 2

// A moveStep is a step that a mover has announced. The mover waits until proceed is closed.
type moveStep struct {
	name    string // copying, fencing, switching, moved or rolled
	machine *machine
	proceed chan struct{}
}

// A moveObserver is the log handler of a mover. It passes each step to a scenario that is waiting for it.
type moveObserver struct {
	slog.Handler
	p *process
}

func (moveObserver) Enabled(context.Context, slog.Level) bool { return true }

func (o moveObserver) Handle(_ context.Context, r slog.Record) error {
	if o.p.ctx.Err() != nil {
		return nil
	}
	w, step := o.p.w, moveStep{strings.Fields(r.Message)[1], o.p.m, make(chan struct{})}
	fmt.Fprintf(w, "at=%s %s\n", o.p.m.name, r.Message)
	switch step.name {
	case "moved":
		w.switches.Add(1)
	case "rolled":
		w.rollbacks.Add(1)
	}
	select {
	case w.moveSteps <- step:
		<-step.proceed
	default:
	}
	return nil
}

// startShardChanges starts the balancers, the clients that move and add shards, and the publishers of the
// added shards and of an in-memory stream.
func (b *history) startShardChanges() {
	p := b.w.running()[0]
	b.w.must(p.catalog.CreateStreamWithParents(p.ctx, model.StreamConfig{Tenant: "t", Namespace: "n", Name: "memory"}))
	b.publisher("memory", 0)
	for index := simShards; index < grownShards; index++ {
		b.producer(index)
	}
	b.shardMover()
	b.shardMover()
	b.grower()
	b.startBalancing()
}

// shardMover moves random shards. It continues until the run has had both a switch and a rollback.
func (b *history) shardMover() {
	b.runClient(func(p *process, rng *rand.Rand) bool {
		p.moveRandomShard(rng)
		return b.w.switches.Load() > 0 && b.w.rollbacks.Load() > 0
	})
}

// moveRandomShard starts the move of a random shard to a random lane, and sometimes cancels it. Either may fail.
func (p *process) moveRandomShard(rng *rand.Rand) {
	names := []string{
		"long", "long", "long", "short", "cache", "doomed", "memory", jobStream, jobStream, tableStream, tableStream,
	}
	if p.w.store != nil {
		names = []string{trimmedStream, trimmedStream, limitedStream, tableStream, "cache", "doomed"}
	}
	stream := p.stream(names[rng.IntN(len(names))])
	if stream == nil {
		return
	}
	request := catalog.MoveRequest{Stream: stream, Shard: rng.Uint32N(stream.ShardCount())}
	// The balancer leaves a stream alone after a manual move, so most seeds have no manual moves.
	request.Automatic = p.w.seed%4 != 0
	if !stream.Config.Durable { // an automatic move is rejected while the shard holds data
		request.Automatic = rng.IntN(4) == 0
	}
	request.ToLane = rng.Uint64N(uint64(len(p.hosts)))
	if layout := p.catalog.Layout(); layout != nil {
		request.ToLane = layout.DataLanes()[rng.IntN(len(layout.DataLanes()))].ID
	}
	move, err := p.catalog.Moves.Start(p.ctx, request)
	if err != nil {
		return
	}
	p.w.logf("%s starts move %d of %v", p.m.name, move.Generation, move)
	if rng.IntN(4) > 0 {
		return
	}
	sleep(time.Duration(rng.Int64N(int64(time.Millisecond) << rng.IntN(8))))
	if cancelled, _ := p.catalog.Moves.Cancel(p.ctx, stream, move.Shard, move.Generation, ""); cancelled {
		p.w.logf("%s has cancelled move %d of %v", p.m.name, move.Generation, move)
		p.w.rollbacks.Add(1)
	}
}

// pickMachineDuringMove starts a few moves, and returns shortly after a random step of a move, or after a
// timeout. It returns a random machine, with a bias towards the machine that has taken the step.
func (b *history) pickMachineDuringMove() *machine {
	w := b.w
	for range w.rng.IntN(5) {
		rng := rand.New(rand.NewPCG(w.seed, w.rng.Uint64()))
		if p := w.randomProcess(rng); p != nil {
			b.clients.Go(func() {
				// Requests that start at the same instant would continue in a random order.
				sleep(time.Duration(rng.Int64N(int64(100 * time.Microsecond))))
				p.moveRandomShard(rng)
			})
		}
	}
	for {
		select {
		case step := <-w.moveSteps:
			close(step.proceed)
			if w.rng.IntN(3) > 0 {
				continue
			}
			sleep(w.jitter("scenario", time.Millisecond<<w.rng.IntN(4)))
			if w.rng.IntN(3) == 0 {
				return step.machine
			}
		case <-time.After(50 * time.Millisecond):
		}
		return w.pickMachine()
	}
}

// grower occasionally adds a shard to the stream "long".
func (b *history) grower() {
	b.runClient(func(p *process, rng *rand.Rand) bool {
		count := p.stream("long").ShardCount() + 1
		if count <= grownShards && (rng.IntN(20) == 0 || b.done.Load()) {
			_, err := p.catalog.Streams.Patch(p.ctx, "t", "n", "long", catalog.Patch{Shards: &count})
			b.w.logf("%s grows the stream to %d shards: %v", p.m.name, count, err)
		}
		return count > grownShards
	})
}

// verifyShardsChanged checks that the run has exercised both outcomes of a move, and has left nothing behind.
func (b *history) verifyShardsChanged() {
	w := b.w
	w.awaitMovesAtRest()
	for index := range wideShards {
		b.verifyShard("wide", index)
	}
	w.logf("%d switches, %d rollbacks", w.switches.Load(), w.rollbacks.Load())
	if w.switches.Load() == 0 || w.rollbacks.Load() == 0 {
		w.t.Errorf("the run had %d switches and %d rollbacks, want both", w.switches.Load(), w.rollbacks.Load())
	}
}

// awaitMovesAtRest waits until no process has a trace of an unfinished move.
func (w *world) awaitMovesAtRest() {
	w.t.Helper()
	reported := ""
	w.eventually("all moves are at rest", func() bool {
		for _, p := range w.running() {
			if trace := p.unfinishedMove(); trace != "" {
				if trace != reported {
					w.logf("%s is not at rest: %s", p.m.name, trace)
				}
				reported = trace
				return false
			}
		}
		return true
	})
}

// unfinishedMove describes a running move, a fence, a shard that its leader does not serve, or an obsolete
// copy. It returns the empty string if the process has none.
func (p *process) unfinishedMove() string {
	if err := p.catalog.CatchUp(p.ctx); err != nil {
		return err.Error()
	}
	if moves := p.catalog.Moves.Running(); len(moves) > 0 {
		return fmt.Sprint("running moves: ", moves)
	}
	for _, h := range p.hosts {
		if fences := h.FencesOffCore(); len(fences) > 0 {
			return fmt.Sprint(len(fences), " shards are fenced")
		}
	}
	for _, placed := range p.catalog.Layout().DataLanes() {
		lane := p.catalog.Lane(&placed)
		current := map[uint64]bool{}
		for _, s := range p.catalog.Lanes.ShardsIn(placed.ID) {
			current[model.StorageID(s.Stream().ID, s.Index(), s.Placement().Generation)] = true
			if s.ServedLocally() != lane.Link().LeadsOffCore() {
				return fmt.Sprintf("%s is served: %v", s.Stream().ShardName(s.Index()), s.ServedLocally())
			}
		}
		for _, stored := range lane.Log().SnapshotOffCore().Shards {
			stream, index, generation := model.ParseStorageID(stored.ID)
			if stream != 0 && !current[stored.ID&^model.LogIDBits] {
				return fmt.Sprintf("lane %d stores generation %d of shard %d of stream %d: %+v",
					placed.ID, generation, index, stream, stored)
			}
		}
	}
	return ""
}
