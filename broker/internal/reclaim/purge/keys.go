package purge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/shard"
	"felix/core/pace"
)

const (
	// maxPassAttempts is how often a shard's pass may fail. A trim or a change of settings interrupts a pass.
	maxPassAttempts = 3
	// passRetryInterval is the pause before the failed and the paused shards are tried again.
	passRetryInterval = 200 * time.Millisecond
	// maxNamedFailures limits the shards that the error of a step names. The others are only counted.
	maxNamedFailures = 5
)

// CompactKeys implements [Broker].
func (l *Local) CompactKeys(ctx context.Context, step Step) (LaneCoverage, error) {
	if err := l.waitForCatalog(ctx, step.CatalogRevision); err != nil {
		return nil, err
	}
	coverage := LaneCoverage{}
	var shards []*shard.Shard
	for stream := range l.Catalog.Streams.Each {
		if !stream.Config.Durable || step.StreamID != AllStreams && stream.ID != step.StreamID {
			continue
		}
		isEnabled := stream.Compaction().IsEnabled()
		for _, s := range stream.Shards() {
			isServed := s.ServedLocally()
			// The history of a stream that is no longer compacted may still hold trimmed records.
			bounds := s.Log().HistoryBounds()
			if isServed && (isEnabled || bounds.Revision > 0 && !bounds.IsTiered) {
				shards = append(shards, s)
			}
			if isEnabled {
				isCovered, isKnown := coverage[s.LaneID()]
				coverage[s.LaneID()] = isServed && (isCovered || !isKnown)
			}
		}
	}
	return coverage, forcePasses(ctx, shards, l.forcePass)
}

// forcePass compacts one shard. It returns shard.ErrHistoryPaused only if waiting can help.
func (l *Local) forcePass(ctx context.Context, s *shard.Shard) error {
	err := l.Cleaner.Compact(ctx, s)
	if err == nil || s.Stream().Deleted() {
		return nil
	}
	isOwnMove := func(m catalog.Move) bool { return m.Stream == s.Stream() && m.Shard == s.Index() }
	if !s.ServedLocally() || slices.ContainsFunc(l.Catalog.Moves.Running(), isOwnMove) {
		err = errors.New("the shard has moved, is moving or has changed its leader, so purge again")
	}
	return fmt.Errorf("stream %s, shard %d: %w", datadir.StreamName(s.Stream()), s.Index(), err)
}

// forcePasses calls compact for one shard at a time, so that passes with a deadline get their turns in between.
// A shard that fails or is paused does not delay the others. It waits for paused shards until ctx ends.
func forcePasses(ctx context.Context, shards []*shard.Shard, compact func(context.Context, *shard.Shard) error) error {
	attempts := map[*shard.Shard]int{}
	var failures []error
	for {
		var remaining []*shard.Shard
		for _, s := range shards {
			err := compact(ctx, s)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if err == nil {
				continue
			}
			if !errors.Is(err, shard.ErrHistoryPaused) {
				attempts[s]++
			}
			if attempts[s] < maxPassAttempts {
				remaining = append(remaining, s)
			} else {
				failures = append(failures, err)
			}
		}
		if len(remaining) == 0 || !pace.Sleep(ctx, passRetryInterval) {
			return cmp.Or(ctx.Err(), joinFailures(failures))
		}
		shards = remaining
	}
}

// joinFailures returns an error of one line, or nil if there are no failures.
func joinFailures(failures []error) (joined error) {
	for i, err := range failures {
		switch i {
		case 0:
			joined = err
		case maxNamedFailures:
			return fmt.Errorf("%w; and %d more", joined, len(failures)-i)
		default:
			joined = fmt.Errorf("%w; %w", joined, err)
		}
	}
	return joined
}
