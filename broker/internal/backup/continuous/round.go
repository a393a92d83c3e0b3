package continuous

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/cluster"
	"felix/core/compat"
)

// pinTimeout limits the wait for the pin of a single lane.
const pinTimeout = 2 * time.Second

var errLayoutChanged = temporaryError{errors.New("shards or lanes keep moving during the backup; " +
	"check `felix shard moves ls`")}

// A laneStep is the controller's view of a step.
type laneStep struct {
	stepRequest
	node   cluster.NodeID
	result stepResult
	err    error // the reason why the lane takes no further part in its round
}

// A storedCatalog identifies an object with a snapshot of the catalog.
type storedCatalog struct {
	key      string
	revision uint64
}

// A pinnedState describes the state of the cluster at which the lanes of a round are pinned.
type pinnedState struct {
	time    time.Time
	elapsed time.Duration // the reading of Config.Elapsed at that time
	endTime time.Time     // see backup.Point.EndTime
	catalog cut.Catalog   // has no snapshot if controller.catalog is still current
	version compat.Version
}

// runRound tries once to store a point.
func (c *controller) runRound(ctx context.Context) error {
	if err := c.config.checkWritable(ctx, c.term.timeline); err != nil {
		return err
	}
	if c.newestPoint() == nil {
		if err := c.load(ctx); err != nil {
			return err
		}
	}
	r := round{steps: c.planSteps(), mayOmit: c.mayOmitLanes()}
	if err := r.check(); err != nil {
		return err
	}
	return c.withinGrace(ctx, func(ctx context.Context) error {
		state, err := c.prepareAndCut(ctx, &r)
		for r.omitSlowNode(err) {
			state, err = c.prepareAndCut(ctx, &r)
		}
		if err != nil {
			return err
		}
		if err := r.runPhase(ctx, c.uploadAndKeep); err != nil {
			return err
		}
		if slices.ContainsFunc(r.activeSteps(), func(s *laneStep) bool { return !s.result.IsComplete }) {
			return errBehind
		}
		return cmp.Or(c.storePoint(ctx, state, r.steps), r.stepError())
	})
}

// prepareAndCut pins the active lanes. After an error, no step keeps a pin.
func (c *controller) prepareAndCut(ctx context.Context, r *round) (pinnedState, error) {
	if err := c.prepareSteps(ctx, r); err != nil {
		return pinnedState{}, err
	}
	state, err := c.takeCut(ctx, r)
	if err != nil {
		_ = forEach(r.activeSteps(), func(s *laneStep) error {
			releaseMethod.notify(ctx, c.archiver, s.node, s.stepID)
			return nil
		})
	}
	return state, err
}

func (c *controller) prepareSteps(ctx context.Context, r *round) error {
	planned := len(r.activeSteps())
	err := r.runPhase(ctx, c.prepare)
	if err == nil && len(r.activeSteps()) < planned { // The other steps may have expired while one was slow to fail.
		err = r.runPhase(ctx, c.prepare)
	}
	return err
}

// planSteps selects the chain and the leader of each lane. It adopts finished bases, and abandons corrupt objects.
// The step of a lane without a leader has already failed.
func (c *controller) planSteps() (steps []*laneStep) {
	ids := c.config.Node.LaneIDs()
	nodes := make([]cluster.NodeID, len(ids))
	for i, id := range ids {
		nodes[i] = c.config.Node.LeaderOf(id)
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
		if nodes[i] == 0 {
			failed := &laneStep{err: noLeaderError(id)}
			failed.Lane = id
			steps = append(steps, failed)
			continue
		}
		l.leader = nodes[i]
		l.adoptFinishedBase()
		isCorrupt := func(run backup.Run) bool { return c.findings.has(c.term.timeline.RunPrefix(id, run.ID)) }
		if slices.ContainsFunc(l.chain.Runs, isCorrupt) {
			l.abandonChain(c.config.Settings, c.config.Elapsed())
		}
		steps = append(steps, c.newStep(track{Lane: id}, l.leader, l.chain))
	}
	return steps
}

func (c *controller) newStep(k track, node cluster.NodeID, chain backup.Chain) *laneStep {
	id := stepID{track: k, Token: c.config.Random()}
	return &laneStep{node: node, stepRequest: stepRequest{stepID: id, Timeline: c.term.timeline, Chain: chain}}
}

func (c *controller) prepare(ctx context.Context, s *laneStep) error {
	corruption, err := prepareMethod.call(ctx, c.archiver, s.node, s.stepRequest)
	if corruption != "" {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.addFindingLocked(s.Timeline.RunPrefix(s.Lane, lastRun(s.Chain).ID), corruption)
	}
	return err
}

func (c *controller) pin(ctx context.Context, s *laneStep) error {
	ctx, cancel := context.WithTimeout(ctx, pinTimeout)
	defer cancel()
	_, err := pinMethod.call(ctx, c.archiver, s.node, s.stepID)
	return err
}

func (c *controller) upload(ctx context.Context, s *laneStep) (err error) {
	s.result, err = uploadMethod.call(ctx, c.archiver, s.node, s.stepID)
	return err
}

// takeCut pins the active lanes and reads the catalog at one consistent cut. The caller releases the steps after an
// error.
func (c *controller) takeCut(ctx context.Context, r *round) (pinnedState, error) {
	var parts []cut.Part
	for _, s := range r.activeSteps() {
		parts = append(parts, cut.Part{Lane: s.Lane, Node: s.node, Token: s.Token})
	}
	state := pinnedState{time: c.config.Now().UTC(), elapsed: c.config.Elapsed()}
	catalog, err := c.config.Cuts.Take(ctx, parts, c.catalog.revision)
	if err != nil {
		return pinnedState{}, temporaryError{err}
	}
	state.catalog = catalog
	state.version = c.config.Catalog.Version().Active
	state.endTime = c.config.Now().UTC()
	hasLane := func(s *laneStep, id uint64) bool { return s.Lane == id }
	if !slices.EqualFunc(r.steps, c.config.Node.LaneIDs(), hasLane) {
		return pinnedState{}, errLayoutChanged
	}
	return state, nil
}

// uploadAndKeep uploads a step of a round, and keeps its progress even if another lane fails.
func (c *controller) uploadAndKeep(ctx context.Context, s *laneStep) error {
	if err := c.upload(ctx, s); err != nil {
		return err
	}
	if len(s.result.Chain.Runs) == 0 {
		return c.endTimeline(ctx, s.Lane)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.lanes[s.Lane]
	if lastRun(s.result.Chain) != lastRun(l.chain) {
		c.uploads.Add(1)
	}
	l.chain = s.result.Chain
	l.liveBytes = s.result.LiveBytes
	return nil
}

// endTimeline keeps the points that have the lost entries of a lane from expiring. It always fails the lane's step.
func (c *controller) endTimeline(ctx context.Context, lane uint64) error {
	c.config.Log.Warn("backup: a lane has lost entries that its backup has, so a new timeline starts; "+
		"the earlier restore points are kept until `felix bucket release`", "lane", lane, "timeline", c.term.timeline)
	if err := c.config.Ownership.EndTimeline(ctx, c.term.timeline); err != nil {
		return temporaryError{fmt.Errorf("start a new timeline after the loss in lane %d: %w", lane, err)}
	}
	return temporaryError{fmt.Errorf("a new timeline is starting after the loss in lane %d; try again", lane)}
}

// storePoint uploads the catalog if it has changed, and then the manifest. The point is incomplete if a step has
// failed.
func (c *controller) storePoint(ctx context.Context, state pinnedState, steps []*laneStep) error {
	timeline, uploader := c.term.timeline, c.archiver.uploader
	if state.catalog.Snapshot != nil {
		key := timeline.CatalogKey(c.config.Random())
		var encoder backup.Encoder
		encoder.AddFrame(backup.FrameCatalog, state.catalog.Snapshot)
		if err := uploader.put(ctx, key, encoder.Finish(key)); err != nil {
			return err
		}
		c.catalog = storedCatalog{key: key, revision: state.catalog.Revision}
	}
	if err := c.config.checkWritable(ctx, timeline); err != nil {
		return err
	}
	if c.config.localTerm() != c.term {
		return errNotController
	}

	c.sequence++ // A failed upload may still appear, so its number is not used again.
	point := &backup.Point{
		Timeline: timeline, Sequence: c.sequence, Time: state.time, EndTime: state.endTime,
		ClusterVersion: state.version, Catalog: c.catalog.key,
	}
	indexes := map[uint64]uint64{}
	c.mu.Lock()
	for _, s := range steps {
		lane := backup.Lane{ID: s.Lane, Chain: s.result.Chain}
		if s.err != nil {
			lane = omittedLane(c.protectedPointLocked(), s.Lane)
		}
		lane.Pending = c.lanes[s.Lane].pending
		point.Lanes = append(point.Lanes, lane)
		indexes[s.Lane] = s.result.Index
	}
	c.attemptedPoint = point
	c.mu.Unlock()
	random := c.pointRandom
	if !point.HasSameObjects(c.newestPoint()) { // The first point of a controller always has a new catalog.
		random = c.config.Random()
	}
	key, object, err := backup.EncodePoint(point, random)
	if err == nil {
		err = uploader.put(ctx, key, object)
	}
	if err != nil {
		return err
	}

	c.pointRandom = random
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setPointLocked(point)
	if point.IsIncomplete() {
		c.nextIncompleteAt = state.elapsed + roundInterval(c.config.Settings, len(steps))
		return nil
	}
	summary := pointSummary{Key: key, Time: point.Time, CatalogRevision: state.catalog.Revision, Indexes: indexes}
	c.setSummaryLocked(summary, state.elapsed)
	c.findings.closeUnused(point, c.config.Elapsed())
	return nil
}
