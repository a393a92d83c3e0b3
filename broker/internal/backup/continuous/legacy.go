package continuous

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
)

// This file takes the points of a cluster whose version precedes compat.ConsistentCuts. Such a point is not a
// consistent cut, but it tears no transaction, and loses neither a moved shard nor a compacted key.

// maxHistoryConflicts is the number of spoiled rounds after which compaction is paused. A pause lasts for several
// rounds, so pausing in every round would stop compaction for good.
const maxHistoryConflicts = 3

var (
	errHistoryChanged = temporaryError{errors.New("a stream was compacted during the backup; try again")}
	errVersionChanged = temporaryError{errors.New("the upgrade was finalized during the backup; try again")}
)

// pinWithoutCut pins all lanes, and then reads the catalog. The catalog therefore knows every stream that has pinned
// data, unless the stream was deleted. A shard that has moved in between might be complete in neither lane, so it
// spoils the round.
func (c *controller) pinWithoutCut(ctx context.Context, steps []*laneStep) (state pinnedState, err error) {
	catalog := c.config.Catalog
	moved := catalog.Moves.MovedShards()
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
		return pinnedState{}, err
	}
	state.catalog, state.revision = catalog.SnapshotAfter(c.catalog.revision)
	state.version = catalog.Version().Active
	if c.config.Cuts.IsAvailable() { // A restore would take this point for a cut.
		return pinnedState{}, errVersionChanged
	}
	if !maps.Equal(moved, catalog.Moves.MovedShards()) {
		return pinnedState{}, errLayoutChanged
	}
	return state, nil
}

// withStableHistories calls pinLanes, and fails if a compacted stream that has gained shards was compacted meanwhile.
// The cleaner removes a record from one such shard because of a record in another, so histories from different times
// could lack a key or revive it.
func (c *controller) withStableHistories(ctx context.Context, steps []*laneStep, pinLanes func() error) error {
	streams := c.grownCompactedStreams()
	sumRevisions := func() (uint64, error) {
		var sum atomic.Uint64
		err := forEach(steps, func(s *laneStep) error {
			if len(streams[s.Lane]) == 0 {
				return nil
			}
			r := historyRequest{
				Lane: s.Lane, Streams: streams[s.Lane], PauseCompaction: c.historyConflicts >= maxHistoryConflicts,
			}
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
func (c *controller) grownCompactedStreams() map[uint64][]uint64 {
	streams := map[uint64][]uint64{}
	for stream := range c.config.Catalog.Streams.Each {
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
