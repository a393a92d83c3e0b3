package catalog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file is the catalog of a cluster. Its entries are the records of one shard in a lane of its own, each at the
// offset of its revision, and every node applies them:
//
//	any node      catch up with the shard's end; decide; append if the end is still the same, else again
//	every node    Apply: its own journal, State.apply, open

// ErrNoQuorum is wrapped by the errors of commands that the cluster has not taken, or not in time.
var ErrNoQuorum = errors.New("the catalog cannot be changed without a majority of its copies")

const (
	// commandTimeout bounds a command.
	commandTimeout = 8 * time.Second
	// maxDeletedStreams bounds the deleted streams that a cluster remembers for lanes which had no leader at the time.
	maxDeletedStreams = 16384
)

// A proposal is an entry that this node waits for.
type proposal struct {
	entry   []byte
	observe func()
	applied bool
}

// Layout returns the cluster's layout, or nil for a standalone broker.
func (st *State) Layout() *placement.Layout { return st.layout }

// HasUserData reports whether the catalog has streams or identities.
func (st *State) HasUserData() bool { return st.secured || len(st.streams) > 0 }

// IsChangelog reports whether a shard id holds changes to groups or keys rather than the records of a stream.
func (c *Catalog) IsChangelog(shardID uint64) bool {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	s := c.state.streams[shardID/shard.MaxShards]
	return shardID&shard.SideLog != 0 || s != nil && s.Config.Kind == shard.KindCache
}

// Layout is as State.Layout. It waits for nobody.
func (c *Catalog) Layout() *placement.Layout { return c.layout.Load() }

// Revision returns the revision of the last entry applied in a cluster. It never blocks.
func (c *Catalog) Revision() uint64 { return c.applied.Load().revision }

// A appliedRevision is a revision; passed is closed when there is a later one.
type appliedRevision struct {
	revision   uint64
	superseded chan struct{}
}

func (c *Catalog) setAppliedRevision(revision uint64) {
	if before := c.applied.Swap(&appliedRevision{revision, make(chan struct{})}); before != nil {
		close(before.superseded)
	}
}

// WaitForRevision returns when the entry of a revision has taken effect here, or with the error of ctx.
func (c *Catalog) WaitForRevision(ctx context.Context, revision uint64) error {
	for applied := c.applied.Load(); applied.revision < revision; applied = c.applied.Load() {
		select {
		case <-applied.superseded:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// StreamByID returns a stream of a cluster, also a deleted one while it is remembered; else nil. The catalog's own has the id
// 0. It may be called on a loop.
func (c *Catalog) StreamByID(id uint64) *shard.Stream {
	s, _ := c.byID.Load(id)
	return s
}

// Lane returns the host's side of a lane of the layout.
func (c *Catalog) Lane(lane *placement.Lane) *shard.Lane {
	return c.cfg.Hosts[lane.Ordinal%len(c.cfg.Hosts)].LaneOffCore(lane.ID, lane.HashSeed)
}

// ShardsIn returns the shards that a lane of a cluster serves, the broker's own ones too, by stream and index.
func (c *Catalog) ShardsIn(lane uint64) (shards []*shard.Shard) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var ids []uint64
	for id, s := range c.state.streams {
		if slices.Contains(s.lanes, lane) {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	for _, id := range ids {
		s := c.state.streams[id]
		for i, shardLane := range s.lanes {
			if shardLane == lane {
				shards = append(shards, s.Shards[i])
			}
		}
	}
	return shards
}

// ShardCountByLane returns the number of shards in each lane.
func (c *Catalog) ShardCountByLane() map[uint64]int {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return maps.Clone(c.state.shardCountByLane)
}

// openInCluster gives a stream's shards their lanes.
func (c *Catalog) openInCluster(s *stream) {
	lanes := make([]*shard.Lane, len(s.lanes))
	for i, id := range s.lanes {
		lanes[i] = c.Lane(c.state.layout.Lane(id))
	}
	s.OpenInCluster(lanes, s.creationTerms)
	c.byID.Store(s.ID, s.Stream)
}

// startClusterMode makes this the catalog of a cluster, whose streams have entered their lanes.
func (c *Catalog) startClusterMode() {
	c.openInCluster(&stream{lanes: []uint64{replicate.CatalogLane}, Stream: shard.NewStream(0, shard.StreamConfig{
		Tenant: internalTenant, Namespace: internalTenant, Name: "catalog", Shards: 1, Durable: true,
		Retention: shard.Retention{MaxAge: math.MaxInt64, MaxSizeBytes: math.MaxInt64}, // not the broker's default
	})})
	for id, s := range c.state.deleted {
		c.byID.Store(id, s)
	}
	c.state.audit.mu.Lock()
	c.state.audit.revision = c.state.revision
	c.state.audit.mu.Unlock()
	c.setAppliedRevision(c.state.revision)
	c.layout.Store(c.state.layout)
}

// BootstrapCluster makes a broker that is alone the first node of a cluster, while it serves. The hosts have joined it.
func (c *Catalog) BootstrapCluster(clusterID string, version int, first placement.Node, secrets []byte) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.state
	var lanes []placement.Lane
	next := uint64(0)
	for _, l := range st.lanes {
		lanes, next = append(lanes, placement.Lane{ID: l.ID, HashSeed: l.HashSeed(), OffsetGeneration: len(l.LostLogIDs)}), max(next, l.ID+1)
	}
	for ; len(lanes) < len(c.cfg.Hosts); next++ { // shards in memory stay with their cores
		lanes = append(lanes, placement.Lane{ID: next, HashSeed: lanes[0].HashSeed + next, BootstrapEmpty: true})
	}
	e := &entry{Revision: st.revision + 1, Op: opLayout}
	e.LayoutStep = placement.Bootstrap(clusterID, e.Revision, version, first, lanes)
	e.LayoutStep.Secrets, e.LayoutStep.AuditedRevision = secrets, st.revision
	if pending := st.audit.pendingEntries(); len(pending) > 0 {
		e.LayoutStep.AuditedRevision = pending[0].Audit.Revision - 1
	}
	ids := slices.Sorted(maps.Keys(st.streams))
	for _, clusterID := range ids {
		if s := st.streams[clusterID]; !s.Config.Durable {
			inMemory := s.createEntry()
			for _, shard := range s.Shards {
				inMemory.ShardLanes = append(inMemory.ShardLanes, lanes[shard.Owner()].ID)
			}
			e.Entries = append(e.Entries, *inMemory)
		}
	}
	if _, err := c.writeAndApply(e); err != nil {
		return err
	}
	for _, clusterID := range ids {
		c.openInCluster(st.streams[clusterID])
	}
	c.startClusterMode()
	return nil
}

// Apply takes the next entry of the cluster, and returns when it has taken effect. One that was applied changes
// nothing. Calls come one after the other. After an error it may be tried again.
func (c *Catalog) Apply(encoded []byte) error {
	e, err := parseEntry(encoded)
	if err != nil || e.Revision <= c.Revision() {
		return err
	}
	c.mu.Lock()
	deleted, err := c.writeAndApply(e)
	if p := c.proposal; err == nil && p != nil && bytes.Equal(p.entry, encoded) {
		if p.applied = true; p.observe != nil {
			p.observe()
		}
	}
	c.layout.Store(c.state.layout)
	c.mu.Unlock()
	if err != nil {
		return err
	}
	ctx := context.Background() // with which neither of the two fails
	_ = c.afterApply(ctx, e, deleted)
	if s := c.StreamByID(e.StreamID); e.Op == opPatchStream && s != nil {
		_ = s.ApplyRetention(ctx)
	}
	c.setAppliedRevision(e.Revision)
	return nil
}

// CatchUp is a read barrier: it returns once this node has applied every change acknowledged before the call.
func (c *Catalog) CatchUp(ctx context.Context) error {
	if c.Layout() == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	end, err := c.StreamByID(0).Shards[0].EndOffCore(ctx)
	if err != nil {
		return err
	}
	return c.WaitForRevision(ctx, uint64(end)-1)
}

// RequireQuorum is CatchUp for a caller that is about to decide a command from the local state. It
// blocks for up to 8 s, and its error wraps ErrNoQuorum. A standalone broker returns nil at once.
func (c *Catalog) RequireQuorum(ctx context.Context) error {
	if c.CatchUp(ctx) != nil {
		return noQuorumError(false)
	}
	return nil
}

// executeInCluster is the cluster's version of do. It calls decide only on a state that a quorum has confirmed
// as current, because "nothing to do", "not found" and "already exists" can all be false otherwise.
func (c *Catalog) executeInCluster(ctx context.Context, plan func() (*entry, error), observe func()) (revision uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	if err := c.RequireQuorum(ctx); err != nil {
		return 0, err
	}
	select {
	case c.proposalLock <- struct{}{}:
	case <-ctx.Done():
		return 0, noQuorumError(false)
	}
	p := &proposal{observe: observe}
	mayBeCommitted := false // an earlier attempt may have been committed
	var catchUpErr error    // why the state could not be brought up to date after an attempt
	c.mu.Lock()
	defer func() {
		c.proposal = nil
		c.mu.Unlock()
		<-c.proposalLock
	}()
	for c.proposal = p; !p.applied; c.mu.Lock() {
		if catchUpErr != nil {
			return 0, noQuorumError(mayBeCommitted)
		}
		e, err := c.prepareEntry(ctx, plan)
		if e == nil && err == nil && observe != nil {
			observe()
		}
		if e == nil {
			return 0, err
		}
		revision, p.entry = e.Revision, e.encode()
		c.mu.Unlock()
		switch o := c.propose(ctx, revision, p.entry); o {
		case shard.Appended, shard.OffsetMismatch:
			catchUpErr = c.WaitForRevision(ctx, revision)
			// Until the entry at this revision is known, it may be that of an earlier attempt.
			mayBeCommitted = catchUpErr != nil && (mayBeCommitted || o == shard.Appended)
		case shard.LeaderLost:
			mayBeCommitted, catchUpErr = true, c.CatchUp(ctx)
		case shard.NoLeader:
			catchUpErr = ErrNoQuorum
		default:
			c.mu.Lock()
			return 0, fmt.Errorf("%w: %s: its lane says %v", ErrJournal, e.Op, o)
		}
	}
	return revision, nil
}

// propose appends an entry if its revision is the next one.
func (c *Catalog) propose(ctx context.Context, revision uint64, entry []byte) shard.Outcome {
	done, err := c.StreamByID(0).Shards[0].AppendOffCore(&shard.Append{
		Records: record.Append(nil, entry), Count: 1,
		Commit: &shard.Commit{Expected: record.Offset(revision), HasExpected: true},
	})
	if err != nil {
		return shard.NoLeader
	}
	select {
	case o := <-done:
		return o
	case <-ctx.Done():
		return shard.LeaderLost
	}
}

func noQuorumError(mayBeCommitted bool) error {
	outcome := "nothing was changed"
	if mayBeCommitted {
		outcome = "this change may still take effect"
	}
	return fmt.Errorf("%w: %s; `felix cluster status` says which brokers are missing", ErrNoQuorum, outcome)
}

// ChangeLayout carries out the step that decide returns for the newest layout and the next revision, if there is one.
// decide may be called several times, and does not call the catalog but for Load.
func (c *Catalog) ChangeLayout(
	ctx context.Context, plan func(l *placement.Layout, revision uint64) (*placement.Step, error),
) (step *placement.Step, err error) {
	_, err = c.executeInCluster(ctx, func() (e *entry, err error) {
		if step, err = plan(c.state.layout, c.state.revision+1); step != nil {
			e = &entry{Op: opLayout, LayoutStep: step}
		}
		return e, err
	}, nil)
	return step, err
}

// EncodeLayoutEntry returns a step as the entry of a revision, for Apply where the catalog's lane cannot agree on it.
func EncodeLayoutEntry(step *placement.Step, revision uint64) []byte {
	return (&entry{Revision: revision, Op: opLayout, LayoutStep: step}).encode()
}

// assignClusterLanes chooses the lanes of a new stream in a cluster.
func (c *Catalog) assignClusterLanes(e *entry) {
	layout := c.state.layout
	if e.ShardLanes = layout.AssignShards(int(e.Config.Shards), c.state.shardCountByLane); !e.Config.Durable {
		for _, id := range e.ShardLanes {
			e.CreationTerms = append(e.CreationTerms, c.Lane(layout.Lane(id)).Route().Term)
		}
	}
}

// pruneOldestDeleted bounds the deleted streams of a cluster, where no node knows whether all lanes have let go of them.
func (c *Catalog) pruneOldestDeleted() {
	ids := slices.Sorted(maps.Keys(c.state.deleted))
	for _, id := range ids[:max(len(ids)-maxDeletedStreams, 0)] {
		delete(c.state.deleted, id)
		c.byID.Delete(id)
	}
}

// RestoreStandalone returns the state in a snapshot as that of a broker in no cluster, with the lanes that it has then. logOf
// makes the log of each and returns its id. Every stream and cache gets a new origin.
func RestoreStandalone(
	snapshot []byte, entropy Entropy, restoreLog func(lane uint64, used bool) (uint64, error),
) (*State, error) {
	st, err := Replay([][]byte{snapshot})
	if err != nil {
		return nil, err
	}
	if st.layout != nil {
		st.lanes = nil
		for _, l := range st.layout.DataLanes() {
			st.lanes = append(st.lanes, Lane{ID: l.ID, RestoredHashSeed: l.HashSeed, LostLogIDs: make([]uint64, l.OffsetGeneration)})
		}
	}
	for i := range st.lanes {
		l := &st.lanes[i]
		l.RestoredHashSeed = l.HashSeed()
		if l.LogID, err = restoreLog(l.ID, st.shardCountByLane[l.ID] > 0); err != nil {
			return nil, err
		}
	}
	for _, s := range st.streams {
		if !s.Config.Durable {
			s.lanes, s.creationTerms = nil, nil
		}
	}
	st.layout = nil
	st.renewRestoredOrigins(entropy)
	return st, nil
}
