package sim

import (
	"log/slog"
	"slices"
	"time"

	"felix/broker/internal/cluster/balancer"
	"felix/replicate/placement"
	"felix/wal/faultfs"
)

// newBalancer returns the balancer of a process. It starts moves only while World.IsBalancing is set.
func (p *Process) newBalancer(disk *faultfs.Disk) *balancer.Balancer {
	start := time.Now()
	return balancer.New(balancer.Config{
		Catalog: p.Catalog,
		Hosts:   p.Hosts,
		Node:    p.local,
		Disk: func() (freeBytes, totalBytes int64, err error) {
			freeBytes, err = disk.FreeBytes("")
			return freeBytes, DiskBytes, err
		},
		Enabled: p.World.IsBalancing.Load,
		Elapsed: func() time.Duration { return time.Since(start) + 1 },
		Log:     slog.New(slog.DiscardHandler),
	})
}

// awaitBalancerAtRest waits until the active balancer finds nothing to move, and then turns the balancers off.
func awaitBalancerAtRest(w *World) {
	w.T.Helper()
	if !w.IsBalancing.Load() {
		return
	}
	// The clients have stopped, so a status that appears after this pause describes the final placement.
	w.AwaitMovesAtRest()
	Sleep(3 * time.Second)
	w.Eventually("the balancer is at rest", func() bool {
		for _, p := range w.Running() {
			if status := p.balancer.Status(); status.AtRest {
				w.Logf("the balancer of %s is at rest after %d moves: %+v", p.Machine.Name, balancerMoves(w), *status)
				return true
			}
		}
		return false
	})
	w.IsBalancing.Store(false)
	// The balancer leaves the shards of a lane with a pinned leader where they are.
	isPinned := func(l placement.Lane) bool { return l.LeaderPinned }
	if balancerMoves(w) == 0 && !slices.ContainsFunc(w.Running()[0].Catalog.Layout().DataLanes(), isPinned) {
		w.T.Error("no balancer has moved a shard, although the stream \"wide\" was created on one broker")
	}
}

// balancerMoves returns the number of moves that the balancers of all past and present processes have started.
func balancerMoves(w *World) (moves int) {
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
