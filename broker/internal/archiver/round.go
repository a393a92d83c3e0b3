package archiver

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/cluster"
	"felix/core/compat"
)

const (
	// pinTimeout limits how long an unresponsive leader delays the commits of transactions. It is below txncoord.HoldLease.
	pinTimeout = 2 * time.Second
	// maxHistoryConflicts is the number of spoiled cuts after which compaction is paused. A pause lasts for several rounds,
	// so pausing in every round would stop compaction for good.
	maxHistoryConflicts = 3
)

var (
	errLayoutChanged  = temporaryError{errors.New("shards or lanes keep moving during the backup; check `felix shard moves`")}
	errHistoryChanged = temporaryError{errors.New("a stream was compacted while the backup took its snapshots; try again")}
)

// A laneStep is the coordinator's view of a step.
type laneStep struct {
	stepRequest
	node   cluster.NodeID
	result stepResult
}

// A storedCatalog identifies an object with a snapshot of the catalog.
type storedCatalog struct {
	key      string
	revision uint64
}

// A cut is a consistent state of the cluster, whose lanes are pinned.
type cut struct {
	time     time.Time
	elapsed  time.Duration // the reading of Config.Elapsed at that time
	catalog  []byte        // nil if coordinator.catalog is still current
	revision uint64
	version  compat.Version
}

// runRound tries once to store a point.
func (c *coordinator) runRound(ctx context.Context) error {
	if err := c.config.checkWritable(ctx, c.term.timeline); err != nil {
		return err
	}
	if c.newestPoint() == nil {
		if err := c.load(ctx); err != nil {
			return err
		}
	}
	steps, err := c.planSteps()
	if err != nil {
		return err
	}
	return c.withinGrace(ctx, func(ctx context.Context) error {
		if err := forEach(steps, func(s *laneStep) error { return c.prepare(ctx, s) }); err != nil {
			return err
		}
		state, err := c.takeCut(ctx, steps)
		if err != nil {
			_ = forEach(steps, func(s *laneStep) error {
				c.archiver.notify(ctx, s.node, Request{Release: &s.stepID})
				return nil
			})
			return err
		}
		if err := c.uploadSteps(ctx, steps); err != nil {
			return err
		}
		return c.storePoint(ctx, state, steps)
	})
}

// planSteps selects the chain and the leader of each lane. It adopts finished bases, and abandons corrupt objects.
func (c *coordinator) planSteps() (steps []*laneStep, err error) {
	ids := c.config.laneIDs()
	nodes, err := c.config.leaders(ids...)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.findings.has(c.catalog.key) {
		c.catalog = storedCatalog{}
	}
	maps.DeleteFunc(c.lanes, func(id uint64, _ *laneState) bool { return !slices.Contains(ids, id) })
	for i, id := range ids {
		l := cmp.Or(c.lanes[id], new(laneState))
		c.lanes[id] = l
		l.leader = nodes[i]
		l.adoptFinishedBase()
		isCorrupt := func(run backup.Run) bool { return c.findings.has(c.term.timeline.RunPrefix(id, run.ID)) }
		if slices.ContainsFunc(l.chain.Runs, isCorrupt) {
			l.abandonChain()
		}
		steps = append(steps, c.newStep(track{Lane: id}, l.leader, l.chain))
	}
	return steps, nil
}

func (c *coordinator) newStep(k track, node cluster.NodeID, chain backup.Chain) *laneStep {
	id := stepID{track: k, Token: c.config.Random()}
	return &laneStep{node: node, stepRequest: stepRequest{stepID: id, Timeline: c.term.timeline, Chain: chain}}
}

func (c *coordinator) prepare(ctx context.Context, s *laneStep) error {
	response, err := c.archiver.call(ctx, s.node, Request{Prepare: &s.stepRequest})
	if response.Corruption != "" {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.addFindingLocked(s.Timeline.RunPrefix(s.Lane, lastRun(s.Chain).ID), response.Corruption)
	}
	return err
}

func (c *coordinator) pin(ctx context.Context, s *laneStep) error {
	ctx, cancel := context.WithTimeout(ctx, pinTimeout)
	defer cancel()
	_, err := c.archiver.call(ctx, s.node, Request{Pin: &s.stepID})
	return err
}

func (c *coordinator) upload(ctx context.Context, s *laneStep) error {
	response, err := c.archiver.call(ctx, s.node, Request{Upload: &s.stepID})
	s.result = response.Step
	return err
}

// takeCut pins all lanes, and then reads the catalog. The catalog therefore knows every stream that has pinned data, unless
// the stream was deleted. A shard that has moved in between might be complete in neither lane, so it spoils the cut.
func (c *coordinator) takeCut(ctx context.Context, steps []*laneStep) (state cut, err error) {
	catalog := c.config.Catalog
	moved := catalog.MovedShards()
	err = c.withStableHistories(ctx, steps, func() error {
		release, err := c.config.HoldCommits(ctx)
		if err != nil {
			return err
		}
		state.time = c.config.Now().UTC()
		state.elapsed = c.config.Elapsed()
		err = forEach(steps, func(s *laneStep) error { return c.pin(ctx, s) })
		releaseCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), pinTimeout)
		defer cancel()
		return cmp.Or(err, release(releaseCtx))
	})
	if err == nil {
		err = catalog.CatchUp(ctx)
	}
	if err != nil {
		return cut{}, temporaryError{err}
	}
	state.catalog, state.revision = catalog.SnapshotAfter(c.catalog.revision)
	state.version = catalog.Version().Active
	hasLane := func(s *laneStep, id uint64) bool { return s.Lane == id }
	if !maps.Equal(moved, catalog.MovedShards()) || !slices.EqualFunc(steps, c.config.laneIDs(), hasLane) {
		return cut{}, errLayoutChanged
	}
	return state, nil
}

// withStableHistories calls pinLanes, and fails if a compacted stream that has gained shards was compacted meanwhile. The
// cleaner removes a record from one such shard because of a record in another, so histories from different times could
// lack a key or revive it.
func (c *coordinator) withStableHistories(ctx context.Context, steps []*laneStep, pinLanes func() error) error {
	streams := c.grownCompactedStreams()
	sumRevisions := func() (uint64, error) {
		var sum atomic.Uint64
		err := forEach(steps, func(s *laneStep) error {
			if len(streams[s.Lane]) == 0 {
				return nil
			}
			r := historyRequest{Lane: s.Lane, Streams: streams[s.Lane], PauseCompaction: c.historyConflicts >= maxHistoryConflicts}
			response, err := c.archiver.call(ctx, s.node, Request{Histories: &r})
			sum.Add(response.Revisions)
			return err
		})
		return sum.Load(), err
	}
	before, err := sumRevisions()
	if err != nil {
		return err
	}
	if err := pinLanes(); err != nil {
		return err
	}
	after, err := sumRevisions()
	if err != nil {
		return err
	}
	if after != before {
		c.historyConflicts++
		return errHistoryChanged
	}
	c.historyConflicts = 0
	return nil
}

// grownCompactedStreams returns, by lane, the ascending IDs of the compacted streams that have gained shards.
func (c *coordinator) grownCompactedStreams() map[uint64][]uint64 {
	streams := map[uint64][]uint64{}
	for stream := range c.config.Catalog.EachStream {
		if stream.Compaction().IsEnabled() && len(stream.KeyHistory().Growths) > 0 {
			for _, s := range stream.Shards() {
				streams[s.LaneID()] = append(streams[s.LaneID()], stream.ID)
			}
		}
	}
	for lane, ids := range streams {
		slices.Sort(ids)
		streams[lane] = slices.Compact(ids)
	}
	return streams
}

// uploadSteps keeps the progress of each lane even if another lane fails.
func (c *coordinator) uploadSteps(ctx context.Context, steps []*laneStep) error {
	err := forEach(steps, func(s *laneStep) error {
		if err := c.upload(ctx, s); err != nil {
			return err
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		l := c.lanes[s.Lane]
		l.chain = s.result.Chain
		l.liveBytes = s.result.LiveBytes
		return nil
	})
	if err == nil && slices.ContainsFunc(steps, func(s *laneStep) bool { return !s.result.IsComplete }) {
		return errBehind
	}
	return err
}

// storePoint uploads the catalog if it has changed, and then the manifest.
func (c *coordinator) storePoint(ctx context.Context, state cut, steps []*laneStep) error {
	timeline, uploader := c.term.timeline, c.archiver.uploader
	if state.catalog != nil {
		key := timeline.CatalogKey(c.config.Random())
		var encoder backup.Encoder
		encoder.AddFrame(backup.FrameCatalog, state.catalog)
		if err := uploader.put(ctx, key, encoder.Finish(key)); err != nil {
			return err
		}
		c.catalog = storedCatalog{key: key, revision: state.revision}
	}
	if err := c.config.checkWritable(ctx, timeline); err != nil {
		return err
	}
	if c.config.localTerm() != c.term {
		return errNotCoordinator
	}

	c.sequence++ // A failed upload may still appear, so its number is not used again.
	point := &backup.Point{
		Timeline: timeline, Sequence: c.sequence, Time: state.time, ClusterVersion: state.version, Catalog: c.catalog.key,
	}
	indexes := map[uint64]uint64{}
	c.mu.Lock()
	for _, s := range steps {
		point.Lanes = append(point.Lanes, backup.Lane{ID: s.Lane, Chain: s.result.Chain, Pending: c.lanes[s.Lane].pending})
		indexes[s.Lane] = s.result.Index
	}
	c.mu.Unlock()
	key, object, err := backup.EncodePoint(point, c.config.Random())
	if err == nil {
		err = uploader.put(ctx, key, object)
	}
	if err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	c.setPointLocked(point, pointSummary{Key: key, CatalogRevision: state.revision, Indexes: indexes}, state.elapsed)
	return nil
}
