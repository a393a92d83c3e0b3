package catalog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file replicates the catalog in a cluster. Entries are stored as the records of a single
// shard in a dedicated lane, and the offset of each record equals the entry's revision.
//
// Any node can run a command. It catches up with the shard, validates the command, and appends the
// entry on the condition that the shard's end offset has not changed; otherwise it starts over.
// Every node then passes each committed entry to Apply, which writes it to the node's own journal
// and applies it.

// ErrNoQuorum is wrapped by the error of a command that the cluster could not commit in time. The
// error's text states whether the change may still take effect.
var ErrNoQuorum = errors.New("cannot change the catalog without a quorum of its replicas")

const (
	// commandTimeout limits how long a command or a read barrier may take in a cluster.
	commandTimeout = 8 * time.Second
	// maxDeletedStreams limits how many deleted streams a cluster remembers. They are kept for
	// lanes that had no leader at the time of the deletion and must delete the shards later.
	maxDeletedStreams = 16384
)

// A proposal is an entry that this node has submitted to the catalog's lane and is waiting to see
// applied.
type proposal struct {
	entry     []byte
	onApplied func()
	applied   bool
}

// Layout returns the cluster's layout, or nil for a standalone broker.
func (st *State) Layout() *placement.Layout { return st.layout }

// HasUserData reports whether the catalog contains any stream or has ever had access control
// configured.
func (st *State) HasUserData() bool { return st.hasAccessControl || len(st.streams) > 0 }

// LogShardName is State.LogShardName for the current state.
func (c *Catalog) LogShardName(shardID uint64) string {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return c.state.LogShardName(shardID)
}

// Layout returns the cluster's current layout, or nil for a standalone broker. It never blocks. The
// caller must not modify the layout.
func (c *Catalog) Layout() *placement.Layout { return c.layout.Load() }

// Revision returns the revision of the last entry that this node has applied. It never blocks. It is 0 on
// a standalone broker, which has no other node to wait for.
func (c *Catalog) Revision() uint64 { return c.appliedRevision.Load().revision }

// An appliedRevision is the latest revision that this node has applied. superseded is closed when a
// later revision is applied.
type appliedRevision struct {
	revision   uint64
	superseded chan struct{}
}

// setAppliedRevision publishes revision and wakes the callers of WaitForRevision.
func (c *Catalog) setAppliedRevision(revision uint64) {
	before := c.appliedRevision.Swap(&appliedRevision{revision, make(chan struct{})})
	if before != nil {
		close(before.superseded)
	}
}

// WaitForRevision blocks until this node has applied the entry with the given revision, or returns
// the error of ctx.
func (c *Catalog) WaitForRevision(ctx context.Context, revision uint64) error {
	for applied := c.appliedRevision.Load(); applied.revision < revision; applied = c.appliedRevision.Load() {
		select {
		case <-applied.superseded:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// StreamByID returns the stream with the given ID, or nil if it is unknown or the broker is
// standalone. It also returns recently deleted durable streams, which may lack their configuration and shards.
// ID 0 is the stream that replicates the catalog itself. StreamByID may be called on an event loop.
func (c *Catalog) StreamByID(id uint64) *shard.Stream {
	s, _ := c.streamsByID.Load(id)
	return s
}

// Lane returns the local shard.Lane for a lane of the cluster layout.
func (c *Catalog) Lane(lane *placement.Lane) *shard.Lane {
	return c.cfg.Hosts[lane.CoreOrdinal%len(c.cfg.Hosts)].LaneOffCore(lane.ID, lane.HashSeed)
}

// openStreamInCluster attaches each shard of s to its cluster lane and registers s for StreamByID.
func (c *Catalog) openStreamInCluster(s *stream) {
	lanes := make([]*shard.Lane, len(s.shardLaneIDs))
	for i, id := range s.shardLaneIDs {
		lanes[i] = c.Lane(c.state.layout.Lane(id))
	}
	s.OpenInCluster(lanes, s.laneTermsAtCreation)
	c.streamsByID.Store(s.ID, s.Stream)
}

// startClusterMode opens the stream that replicates the catalog and publishes the layout and the
// revision. The caller must already have called openStreamInCluster for all other streams.
func (c *Catalog) startClusterMode() {
	c.openStreamInCluster(&stream{shardLaneIDs: []uint64{replicate.CatalogLane}, Stream: shard.NewStream(0, model.StreamConfig{
		Tenant: internalTenant, Namespace: internalTenant, Name: "catalog", Shards: 1, Durable: true,
		Retention: model.Retention{MaxAge: model.UnlimitedAge, MaxSizeBytes: model.UnlimitedSize},
	})})
	for id, s := range c.state.deletedStreams {
		c.streamsByID.Store(id, s)
	}
	c.state.audit.mu.Lock()
	c.state.audit.lastJournaledRevision = c.state.revision
	c.state.audit.mu.Unlock()
	c.setAppliedRevision(c.state.revision)
	c.layout.Store(c.state.layout)
}

// BootstrapCluster turns the catalog of a running standalone broker into the catalog of a new
// cluster, with firstNode as its only node. The cluster version stays the same. secrets holds
// the encrypted signing secrets. The hosts must already have joined the cluster.
func (c *Catalog) BootstrapCluster(clusterID string, firstNode placement.Node, secrets []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.state
	var lanes []placement.Lane
	next := st.removedLanes.NextID
	for _, l := range st.lanes {
		lanes = append(lanes, placement.Lane{
			ID: l.ID, HashSeed: l.HashSeed(), OffsetGeneration: len(l.LostLogIDs), Retiring: l.Retiring,
		})
		next = max(next, l.ID+1)
	}
	// Every core needs a lane, so that in-memory shards can stay on their cores.
	for ; len(lanes) < len(c.cfg.Hosts); next++ {
		lanes = append(lanes, placement.Lane{ID: next, HashSeed: lanes[0].HashSeed + next, BootstrapEmpty: true})
	}
	e := &entry{Revision: st.revision + 1, Op: opChangeLayout}
	e.LayoutStep = placement.Bootstrap(clusterID, e.Revision, st.version.Active, firstNode, lanes)
	keepLanesOnTheirCores(e.LayoutStep.Lanes, c.cfg.Hosts)
	st.clusterSettings.applyTo(&e.LayoutStep.Layout)
	e.LayoutStep.RemovedLanes = st.removedLanes
	e.LayoutStep.TokenSecrets = secrets
	e.LayoutStep.AuditedRevision = st.revision
	if pending := st.audit.pendingEntries(); len(pending) > 0 {
		e.LayoutStep.AuditedRevision = pending[0].Audit.Revision - 1
	}
	ids := slices.Sorted(maps.Keys(st.streams))
	for _, id := range ids {
		if s := st.streams[id]; !s.Config.Durable {
			inMemory := s.toCreateEntry()
			for _, shard := range s.Shards() {
				inMemory.ShardLanes = append(inMemory.ShardLanes, lanes[shard.Owner()].ID)
			}
			e.Entries = append(e.Entries, *inMemory)
		}
	}
	if _, err := c.writeAndApply(e); err != nil {
		return err
	}
	for _, id := range ids {
		c.openStreamInCluster(st.streams[id])
	}
	c.startClusterMode()
	return nil
}

// Apply writes the next committed entry of the cluster to the local journal, applies it, and
// returns once it has taken effect. An entry that was already applied is ignored. Calls must not
// overlap. After an error, the caller may retry the same entry.
func (c *Catalog) Apply(encoded []byte) error {
	e, err := parseEntry(encoded)
	if err != nil {
		return fmt.Errorf("apply the catalog entry after revision %d: %w; upgrade this broker", c.Revision(), err)
	}
	if e.Revision <= c.Revision() {
		return nil
	}
	c.mu.Lock()
	deleted, err := c.writeAndApply(e)
	if p := c.pendingProposal; err == nil && p != nil && bytes.Equal(p.entry, encoded) {
		p.applied = true
		if p.onApplied != nil {
			p.onApplied()
		}
	}
	c.layout.Store(c.state.layout)
	c.mu.Unlock()
	if err != nil {
		return err
	}
	ctx := context.Background() // The two calls below fail only if their context ends.
	_ = c.afterApply(ctx, e, deleted)
	if s := c.StreamByID(e.StreamID); e.Op == opPatchStream && s != nil {
		_ = s.ApplyRetention(ctx)
	}
	c.setAppliedRevision(e.Revision)
	return nil
}

// CatchUp is a read barrier: it returns once this node has applied every change acknowledged before
// the call.
func (c *Catalog) CatchUp(ctx context.Context) error {
	if c.Layout() == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	end, err := inspect.End(ctx, c.StreamByID(0).Shards()[0])
	if err != nil {
		return err
	}
	return c.WaitForRevision(ctx, uint64(end)-1)
}

// RequireQuorum confirms with a quorum that this node's catalog is current, so that the caller can
// validate a command against it. It blocks for up to 8 s, and its error wraps ErrNoQuorum. On a
// standalone broker it returns nil immediately.
func (c *Catalog) RequireQuorum(ctx context.Context) error {
	if c.CatchUp(ctx) != nil {
		return noQuorumError(false)
	}
	return nil
}

// executeInCluster implements execute for a cluster. It first confirms with a quorum that the local
// state is current, because plan could otherwise wrongly conclude that an object exists, is missing
// or needs no change. If another node commits an entry first, it calls plan again.
func (c *Catalog) executeInCluster(
	ctx context.Context, plan func() (*entry, error), onApplied func(),
) (revision uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	if err := c.RequireQuorum(ctx); err != nil {
		return 0, err
	}
	endTurn, err := c.commandTurns.Acquire(ctx, commandOwner(ctx))
	if err != nil {
		return 0, noQuorumError(false)
	}
	p := &proposal{onApplied: onApplied}
	mayBeCommitted := false // an earlier attempt may have been committed
	var catchUpErr error    // why the state could not be brought up to date after an attempt
	c.mu.Lock()
	defer func() {
		c.pendingProposal = nil
		c.mu.Unlock()
		endTurn()
	}()
	for c.pendingProposal = p; !p.applied; c.mu.Lock() {
		if catchUpErr != nil {
			return 0, noQuorumError(mayBeCommitted)
		}
		e, err := c.prepareEntry(ctx, plan)
		if e == nil && err == nil && onApplied != nil {
			onApplied()
		}
		if e == nil {
			return 0, err
		}
		revision = e.Revision
		p.entry = e.encode()
		c.mu.Unlock()
		o := c.propose(ctx, revision, p.entry)
		switch o {
		case model.Appended, model.OffsetMismatch:
			catchUpErr = c.WaitForRevision(ctx, revision)
			// Until this node has applied the entry at this revision, that entry may be one of our
			// own attempts.
			mayBeCommitted = catchUpErr != nil && (mayBeCommitted || o == model.Appended)
		case model.LeaderLost:
			mayBeCommitted = true
			catchUpErr = c.CatchUp(ctx)
		case model.NoLeader:
			catchUpErr = ErrNoQuorum
		default:
			c.mu.Lock()
			return 0, fmt.Errorf("%w: %s: append to the catalog lane: %v", ErrJournalWrite, e.Op, o)
		}
	}
	return revision, nil
}

// propose appends entry to the catalog's shard, on the condition that the next offset equals
// revision. It returns LeaderLost if ctx ends before the outcome is known.
func (c *Catalog) propose(ctx context.Context, revision uint64, entry []byte) model.Outcome {
	done, err := c.StreamByID(0).Shards()[0].AppendOffCore(&shard.Append{
		Records: record.Append(nil, entry), RecordCount: 1,
		Commit: &shard.Commit{ExpectedOffset: record.Offset(revision), HasExpectedOffset: true},
	})
	if err != nil {
		return model.NoLeader
	}
	select {
	case o := <-done:
		return o
	case <-ctx.Done():
		return model.LeaderLost
	}
}

func noQuorumError(mayBeCommitted bool) error {
	outcome := "nothing was changed"
	if mayBeCommitted {
		outcome = "this change may still take effect"
	}
	return fmt.Errorf("%w: %s; run `felix cluster status` to see which brokers are unreachable",
		ErrNoQuorum, outcome)
}

// ChangeLayout changes the cluster layout and returns the step that was committed. It calls plan
// with the current layout and the revision that the step will get; plan returns a nil step if
// nothing needs to change. plan may be called several times. It runs with the catalog locked, so
// the only method of the catalog that it may call is Lanes.ShardCounts.
func (c *Catalog) ChangeLayout(
	ctx context.Context, plan func(l *placement.Layout, revision uint64) (*placement.Step, error),
) (step *placement.Step, err error) {
	_, err = c.executeInCluster(ctx, func() (e *entry, err error) {
		step, err = plan(c.state.layout, c.state.revision+1)
		if step != nil {
			e = c.newLayoutEntry(step)
		}
		return e, err
	}, nil)
	return step, err
}

// EncodeLayoutEntry encodes step as the entry with the given revision. Forced recovery passes the
// result directly to Apply when the catalog's lane has lost its quorum.
func (c *Catalog) EncodeLayoutEntry(step *placement.Step, revision uint64) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.newLayoutEntry(step)
	e.Revision = revision
	return e.encode()
}
