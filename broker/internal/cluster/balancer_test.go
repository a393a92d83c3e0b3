package cluster_test

import (
	"log/slog"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/balancer"
	"felix/replicate/placement"
	"felix/wal/faultfs"
)

// wideShards is the number of shards of the stream "wide", which only the balancer moves.
const wideShards = 6

// startBalancing creates a stream on the first broker, which the balancer must spread as the cluster grows.
func (b *history) startBalancing() {
	p := b.w.running()[0]
	b.w.must(p.catalog.CreateStreamWithParents(p.ctx, model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "wide", Shards: wideShards, Durable: true,
		Retention: model.Retention{MaxAge: 24 * time.Hour},
	}))
	b.publisher("wide", 0)
	b.publisher("wide", wideShards-1)
	b.w.isBalancing.Store(true)
}

// newBalancer returns the balancer of a process. It starts moves only while world.isBalancing is set.
func (p *process) newBalancer(disk *faultfs.Disk) *balancer.Balancer {
	start := time.Now()
	return balancer.New(balancer.Config{
		Catalog: p.catalog,
		Hosts:   p.hosts,
		Node:    p.startedNode,
		Disk: func() (freeBytes, totalBytes int64, err error) {
			freeBytes, err = disk.FreeBytes("")
			return freeBytes, diskBytes, err
		},
		Enabled: p.w.isBalancing.Load,
		Elapsed: func() time.Duration { return time.Since(start) + 1 },
		Log:     slog.New(slog.DiscardHandler),
	})
}

// awaitBalancerAtRest waits until the active balancer finds nothing to move, and then turns the balancers off.
func (w *world) awaitBalancerAtRest() {
	w.t.Helper()
	if !w.isBalancing.Load() {
		return
	}
	// The clients have stopped, so a status that appears after this pause describes the final placement.
	w.awaitMovesAtRest()
	sleep(3 * time.Second)
	w.eventually("the balancer is at rest", func() bool {
		for _, p := range w.running() {
			if status := p.balancer.Status(); status.AtRest {
				w.logf("the balancer of %s is at rest after %d moves: %+v", p.m.name, w.balancerMoves(), *status)
				return true
			}
		}
		return false
	})
	w.isBalancing.Store(false)
	// The balancer leaves the shards of a lane with a pinned leader where they are.
	isPinned := func(l placement.Lane) bool { return l.LeaderPinned }
	if w.balancerMoves() == 0 && !slices.ContainsFunc(w.running()[0].catalog.Layout().DataLanes(), isPinned) {
		w.t.Error("no balancer has moved a shard, although the stream \"wide\" was created on one broker")
	}
}

// balancerMoves returns the number of moves that the balancers of all past and present processes have started.
func (w *world) balancerMoves() (moves int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, b := range w.balancers {
		b.EmitMetrics(func(name string, value float64) {
			if name == "felix_balancer_moves_total" {
				moves += int(value)
			}
		})
	}
	return moves
}
