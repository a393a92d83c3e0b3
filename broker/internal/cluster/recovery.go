package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

const (
	// recoveryRevisionGap is the number of catalog revisions that a forced recovery skips. The lost
	// nodes may have used revisions that no survivor has seen, and the gap is large enough to skip
	// those. Revisions must not be reused, because they serve as stream IDs and lanes may hold
	// records under those IDs.
	recoveryRevisionGap = 1 << 12
	// replicaOpenTimeout limits how long a recovery waits for logs to be opened. It leaves time for the recovery
	// within the call to the initiator.
	replicaOpenTimeout = route.CallTimeout / 2
	// detectionTimeout limits how long a recovery waits for the failure detector to notice a stop or a start.
	detectionTimeout = unreachableAfter + 2*heartbeatInterval
)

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
		step, v, err := n.recoverer.attempt(ctx, lost, dryRun)
		mayRetry := errors.Is(err, placement.ErrReplicaOpening) && waited < replicaOpenTimeout ||
			errors.Is(err, placement.ErrWrongNodes) && waited < detectionTimeout
		if !mayRetry || !pace.Sleep(ctx, heartbeatInterval) {
			return step, v, err
		}
	}
}

// A recoverer carries out a forced recovery, as its initiator or as another survivor.
type recoverer struct {
	environment
	endpoint       *route.Endpoint
	replicas       *replicaManager
	follower       *catalogFollower
	executeCommand func(ctx context.Context, dryRun bool, command Command) (*placement.Step, error)
	isNodeOutdated func() bool

	recovering atomic.Bool // this node is the initiator of a running recovery
}

// attempt is Node.Recover without its waits and retries.
func (r *recoverer) attempt(ctx context.Context, lost []string, dryRun bool) (*placement.Step, *placement.View, error) {
	v := r.view()
	if r.isNodeOutdated() { // The other nodes only seem lost, so a recovery would create a second cluster.
		return nil, v, fmt.Errorf("%w: this node %w", placement.ErrRejected, peer.ErrOutdated)
	}
	// Only the reachable node with the lowest ID recovers. Two recoveries would fork the catalog.
	initiator := slices.Min(append(slices.Collect(maps.Keys(v.NodeStatuses)), r.Self))
	command := func(v *placement.View) (*placement.Step, error) { return v.Recover(lost, initiator) }
	step, err := command(v)
	if err != nil || dryRun {
		return step, v, err
	}
	if initiator != r.Self {
		_, err = recoverMethod.CallNode(ctx, r.endpoint, initiator, lost)
		if err != nil {
			err = fmt.Errorf("%w: %w", placement.ErrRejected, err)
		}
		return step, v, err
	}
	alreadyRecovering := r.recovering.Swap(true)
	if alreadyRecovering {
		return nil, v, fmt.Errorf("%w: a recovery is already in progress; see `felix cluster status`",
			placement.ErrRejected)
	}
	defer r.recovering.Store(false)
	if step.Lanes[len(step.Lanes)-1].ID != replicate.CatalogLane {
		step, err = r.executeCommand(ctx, false, command)
		return step, v, err
	}

	// The catalog's lane has no quorum, so the step bypasses Raft.
	if err := r.syncSurvivorCatalogs(ctx, v); err != nil {
		return nil, v, err
	}
	v = r.view()
	v.NextRevision += recoveryRevisionGap
	step, err = command(v)
	if err == nil {
		r.Log.Warn("cluster: " + step.Reason)
		err = r.follower.applyEntries(record.Append(nil, r.Catalog.EncodeLayoutEntry(step, v.NextRevision)))
	}
	if err == nil {
		err = r.awaitRevisionOnAll(ctx, v.NextRevision)
	}
	return step, v, err
}

// syncSurvivorCatalogs brings all reachable nodes to the newest catalog revision that any of them
// holds, including uncommitted entries.
func (r *recoverer) syncSurvivorCatalogs(ctx context.Context, v *placement.View) error {
	lane := v.Lane(replicate.CatalogLane)
	revision := v.NodeStatuses[nodeWithNewestCatalog(v, r.Self)].CatalogRevision
	if best := v.LongestLog(lane, false); best.ID != 0 {
		salvaged, err := salvageMethod.CallNode(ctx, r.endpoint, replicate.NodeOf(best.ID), struct{}{})
		if err != nil {
			return err
		}
		revision = max(revision, salvaged)
	}
	return r.awaitRevisionOnAll(ctx, revision)
}

// salvageCatalog is part of a forced recovery. It applies the uncommitted entries in the local
// replica of the catalog's lane, because the lost quorum may have acknowledged them, and returns
// the resulting catalog revision. The replica takes no further part in Raft.
func (r *recoverer) salvageCatalog() (uint64, error) {
	r.replicas.filesLock.lock()
	defer r.replicas.filesLock.unlock()
	lane := r.Catalog.Layout().Lane(replicate.CatalogLane)
	c, _ := r.replicas.table.lookup(lane.ID)
	if !c.open {
		return r.Catalog.Revision(), nil
	}
	if err := r.replicas.closeReplica(lane); err != nil {
		return 0, err
	}
	log, recovered, err := r.replicas.files.openLog(lane)
	if err != nil {
		return 0, err
	}
	// Forcing a configuration commits all entries. Its only voter does not exist, so the log stays
	// readable but can never elect a leader.
	unreachableConfig := replicate.Members{Voters: []uint64{c.id + 1<<62}}
	write := &wal.RaftWrite{ReplicaID: c.id, Term: recovered.Term + 1, Members: unreachableConfig.Encode()}
	err = errors.Join(log.Store(write), log.Close())
	if err == nil {
		err = r.replicas.openReplica(r.view(), lane, placement.Replica{ID: c.id, Role: placement.RoleVoter})
	}
	r.replicas.recordOpenResult(lane, c.id, err)
	if err != nil {
		return 0, fmt.Errorf("salvage the catalog replica: %w", err)
	}
	r.follower.followCatalog()
	return r.Catalog.Revision(), nil
}

// awaitRevisionOnAll waits up to route.CallTimeout until every reachable node has applied the given
// catalog revision.
func (r *recoverer) awaitRevisionOnAll(ctx context.Context, revision uint64) error {
	ctx, cancel := context.WithTimeout(ctx, route.CallTimeout)
	defer cancel()
	for {
		v := r.view()
		lagging := slices.IndexFunc(v.Nodes, func(o placement.Node) bool {
			return v.NodeStatuses[o.ID] != nil && v.NodeStatuses[o.ID].CatalogRevision < revision
		})
		if lagging < 0 {
			return nil
		}
		if !pace.Sleep(ctx, 10*time.Millisecond) {
			return fmt.Errorf("%w: the catalog of %s did not reach revision %d; "+
				"stop that node and also name it as lost",
				placement.ErrRejected, v.Nodes[lagging].Name, revision)
		}
	}
}
