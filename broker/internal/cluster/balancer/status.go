package balancer

import (
	"fmt"
	"strings"
	"time"

	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/replicate/balance"
)

const (
	// reportAfter is how long an imbalance must last before it is reported as a fault.
	reportAfter = 30 * time.Second
	// reportedDeviation is the deviation of bytes or traffic from which it counts as an imbalance.
	reportedDeviation = 0.25
)

// A Status is the result of the latest round. It is zero on a broker whose balancer is not active, and
// for a moment after the lanes have changed.
type Status struct {
	// AtRest is set if a fresh measurement has called for no move, and no move is running or held up.
	AtRest bool
	// The next fields are copied from balance.Result.
	UnevenStreams                    int
	BytesDeviation, TrafficDeviation float64
	// Faults describes the imbalances, once some imbalance has lasted for reportAfter.
	Faults []health.Fault
}

// Status returns the result of the latest round without blocking. The caller must not modify it.
func (b *Balancer) Status() *Status { return b.status.Load() }

// EmitMetrics calls emit with the name and value of each metric of the balancer.
func (b *Balancer) EmitMetrics(emit func(name string, value float64)) {
	s := b.Status()
	atRest := 0.0
	if s.AtRest {
		atRest = 1
	}
	emit("felix_balancer_at_rest", atRest)
	emit("felix_balancer_moves_total", float64(b.startedMoves.Load()))
	emit("felix_balancer_uneven_streams", float64(s.UnevenStreams))
	emit("felix_balancer_bytes_deviation_ratio", s.BytesDeviation)
	emit("felix_balancer_traffic_deviation_ratio", s.TrafficDeviation)
}

// publishStatus publishes the result of a round. obstacle is the reason why it could start no move, or "".
func (b *Balancer) publishStatus(streams []catalog.StreamLanes, r *balance.Result, obstacle string, isFresh bool) {
	hasWork := b.isBusy || len(r.Moves) > 0
	s := &Status{
		AtRest:        isFresh && !hasWork && b.topology.Obstacle == "",
		UnevenStreams: r.UnevenStreams, BytesDeviation: r.BytesDeviation, TrafficDeviation: r.TrafficDeviation,
	}
	defer b.status.Store(s)
	texts := b.describeImbalances(streams, r, hasWork)
	now := b.config.Elapsed()
	if texts == nil {
		b.unevenSince = 0
		return
	}
	if b.unevenSince == 0 {
		b.unevenSince = now
	}
	if now-b.unevenSince < reportAfter {
		return
	}
	switch {
	case obstacle != "":
		texts[0] += "; no shard moves, because " + obstacle
	case hasWork:
		texts[0] += "; the balancer is moving shards"
	default:
		texts[0] += "; the balancer may not move the shards, or finds no disk space for them"
	}
	for _, text := range texts {
		s.Faults = append(s.Faults, health.Fault{Code: health.Imbalance, Text: text})
	}
}

// describeImbalances returns a description of each kind of imbalance. Uneven bytes or traffic count only
// if hasWork is true, because no placement can even out a single large shard.
func (b *Balancer) describeImbalances(streams []catalog.StreamLanes, r *balance.Result, hasWork bool) (texts []string) {
	t := b.topology
	if t.NodesWithoutLane != nil {
		texts = append(texts, "no shard is led by "+strings.Join(t.NodesWithoutLane, " or "))
	}
	if r.UnevenStreams > 0 {
		w := r.Worst
		c := &streams[w.Stream].Stream.Config
		text := fmt.Sprintf("%s leads %d shards of %s %q, and %s leads %d",
			t.LeaderNames[w.MostLeader], w.MostShards, c.Kind.Noun(), c.Tenant+"/"+c.Namespace+"/"+c.Name,
			t.LeaderNames[w.FewestLeader], w.FewestShards)
		if r.UnevenStreams > 1 {
			text += fmt.Sprintf(" (%d streams and caches are uneven)", r.UnevenStreams)
		}
		texts = append(texts, text)
	}
	if hasWork && r.BytesDeviation > reportedDeviation {
		texts = append(texts, fmt.Sprintf("the bytes on one disk differ from its share by %.0f %%", 100*r.BytesDeviation))
	}
	if hasWork && r.TrafficDeviation > reportedDeviation {
		texts = append(texts, fmt.Sprintf("the traffic of one leader differs from the mean by %.0f %%", 100*r.TrafficDeviation))
	}
	if r.ShardsInRetiringLanes > 0 {
		texts = append(texts, fmt.Sprintf("retiring lanes still hold %d shards", r.ShardsInRetiringLanes))
	}
	return texts
}
