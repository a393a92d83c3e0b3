package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/replicate/placement"
	"felix/wal/record"
)

const (
	// retainedCatalogEntries is how many entries the catalog's lane keeps after every node has
	// applied them.
	retainedCatalogEntries = 10_000
	// recoveryRevisionGap is the number of catalog revisions that a forced recovery skips. The lost
	// nodes may have used revisions that no survivor has seen, and the gap is large enough to skip
	// those. Revisions must not be reused, because they serve as stream IDs and lanes may hold
	// records under those IDs.
	recoveryRevisionGap = 1 << 12
	// replicaOpenTimeout limits how long a recovery waits for logs to be opened. It leaves time for the recovery
	// within the call to the coordinator.
	replicaOpenTimeout = route.CallTimeout / 2
	// detectionTimeout limits how long a recovery waits for the failure detector to notice a stop or a start.
	detectionTimeout = unreachableAfter + 2*heartbeatInterval
)

// runPlacement commits placement steps until none is left, and then trims the catalog's lane. It
// does nothing unless this node leads that lane.
func (n *Node) runPlacement() {
	catalogShard := n.Catalog.StreamByID(0).Shards()[0]
	next := func(v *placement.View) (*placement.Step, error) { return placement.NextStep(v), nil }
	for catalogShard.ServedLocally() && placement.NextStep(n.View()) != nil {
		step, err := n.ExecuteCommand(n.ctx, false, next)
		if step == nil || err != nil {
			return // the next wakeup retries
		}
	}
	if v := n.View(); catalogShard.ServedLocally() && len(v.UnreachableFor) == 0 {
		minRevision := v.NextRevision
		for _, status := range v.NodeStatuses {
			minRevision = min(minRevision, status.CatalogRevision)
		}
		start, _, _ := n.laneLog(replicate.CatalogLane).RangeOffCore(0)
		if minRevision > uint64(start)+2*retainedCatalogEntries {
			newStart := record.Offset(minRevision - retainedCatalogEntries)
			_ = catalogShard.TrimOffCore(n.ctx, newStart, shard.AnyTime) // the next wakeup retries
		}
	}
}

// A Command computes a placement step from a view, usually by calling an operator command such as
// placement.View.DrainNode.
type Command func(*placement.View) (*placement.Step, error)

// ExecuteCommand runs a command and blocks until its step is committed to the catalog. With dryRun
// it only returns the step. The step is nil if the layout is already as requested.
func (n *Node) ExecuteCommand(ctx context.Context, dryRun bool, command Command) (*placement.Step, error) {
	if dryRun {
		return command(n.View())
	}
	step, err := n.Catalog.ChangeLayout(ctx, func(layout *placement.Layout, revision uint64) (*placement.Step, error) {
		return command(n.buildView(layout, revision))
	})
	if step != nil && err == nil {
		n.Log.Info("cluster: " + step.Reason)
	}
	return step, err
}

// Recover declares nodes permanently lost and restores the lanes that have no quorum without them;
// see placement.View.Recover. It works even if the catalog's lane has no quorum. It returns the
// step and the view from which the step was computed. With dryRun it changes nothing. It waits up to
// replicaOpenTimeout for replicas that are being opened, and up to detectionTimeout until the lost nodes are
// exactly the unreachable ones.
func (n *Node) Recover(ctx context.Context, lost []string, dryRun bool) (*placement.Step, *placement.View, error) {
	n.mu.Lock()
	start := n.startedAt
	n.mu.Unlock()
	// Just after a start, wait until the running nodes have sent a heartbeat.
	if n.Elapsed()-start < unreachableAfter && !pace.Sleep(ctx, unreachableAfter) {
		return nil, nil, ctx.Err()
	}
	firstAttempt := n.Elapsed()
	for {
		waited := n.Elapsed() - firstAttempt
		step, v, err := n.tryRecover(ctx, lost, dryRun)
		mayRetry := errors.Is(err, placement.ErrReplicaOpening) && waited < replicaOpenTimeout ||
			errors.Is(err, placement.ErrWrongNodes) && waited < detectionTimeout
		if !mayRetry || !pace.Sleep(ctx, heartbeatInterval) {
			return step, v, err
		}
	}
}

// tryRecover makes one attempt of Recover.
func (n *Node) tryRecover(ctx context.Context, lost []string, dryRun bool) (*placement.Step, *placement.View, error) {
	v := n.View()
	if n.IsOutdated() { // The other nodes only seem lost, so a recovery would create a second cluster.
		return nil, v, fmt.Errorf("%w: this node %w", placement.ErrRejected, peer.ErrOutdated)
	}
	// Only the reachable node with the lowest ID recovers. Two recoveries would fork the catalog.
	coordinator := slices.Min(append(slices.Collect(maps.Keys(v.NodeStatuses)), n.Self))
	command := func(v *placement.View) (*placement.Step, error) { return v.Recover(lost, coordinator) }
	step, err := command(v)
	if err != nil || dryRun {
		return step, v, err
	}
	if coordinator != n.Self {
		_, err = n.call(ctx, coordinator, rpcRequest{RecoverLostNodes: new(append([]string{}, lost...))}, nil)
		if err != nil {
			err = fmt.Errorf("%w: %w", placement.ErrRejected, err)
		}
		return step, v, err
	}
	alreadyRecovering := n.recovering.Swap(true)
	if alreadyRecovering {
		return nil, v, fmt.Errorf("%w: a recovery is already in progress; see `felix cluster status`",
			placement.ErrRejected)
	}
	defer n.recovering.Store(false)
	if step.Lanes[len(step.Lanes)-1].ID != replicate.CatalogLane {
		step, err = n.ExecuteCommand(ctx, false, command)
		return step, v, err
	}

	// The catalog's lane has no quorum, so the step bypasses Raft.
	if err := n.syncSurvivorCatalogs(ctx, v); err != nil {
		return nil, v, err
	}
	v = n.View()
	v.NextRevision += recoveryRevisionGap
	step, err = command(v)
	if err == nil {
		n.Log.Warn("cluster: " + step.Reason)
		err = n.applyCatalogEntries(record.Append(nil, n.Catalog.EncodeLayoutEntry(step, v.NextRevision)))
	}
	if err == nil {
		err = n.awaitRevisionOnAll(ctx, v.NextRevision)
	}
	return step, v, err
}

// syncSurvivorCatalogs brings all reachable nodes to the newest catalog revision that any of them
// holds, including uncommitted entries.
func (n *Node) syncSurvivorCatalogs(ctx context.Context, v *placement.View) error {
	lane := v.Lane(replicate.CatalogLane)
	revision := v.NodeStatuses[n.nodeWithNewestCatalog(v)].CatalogRevision
	if best := v.LongestLog(lane, false); best.ID != 0 {
		var salvaged uint64
		_, err := n.call(ctx, replicate.NodeOf(best.ID), rpcRequest{SalvageCatalog: true}, &salvaged)
		if err != nil {
			return err
		}
		revision = max(revision, salvaged)
	}
	return n.awaitRevisionOnAll(ctx, revision)
}

// awaitRevisionOnAll waits up to route.CallTimeout until every reachable node has applied the given
// catalog revision.
func (n *Node) awaitRevisionOnAll(ctx context.Context, revision uint64) error {
	ctx, cancel := context.WithTimeout(ctx, route.CallTimeout)
	defer cancel()
	for {
		v := n.View()
		lagging := slices.IndexFunc(v.Nodes, func(o placement.Node) bool {
			return v.NodeStatuses[o.ID] != nil && v.NodeStatuses[o.ID].CatalogRevision < revision
		})
		if lagging < 0 {
			return nil
		}
		if !pace.Sleep(ctx, 10*time.Millisecond) {
			return fmt.Errorf("%w: the catalog of %s did not reach revision %d; stop that node and also name it as lost",
				placement.ErrRejected, v.Nodes[lagging].Name, revision)
		}
	}
}
