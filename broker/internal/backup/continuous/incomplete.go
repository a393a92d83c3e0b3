package continuous

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
)

// This file lets a round continue without some of its lanes; see "Incomplete points" in the package documentation.

// omitLanesAfter is how long rounds must fail before they omit lanes. It outlasts an ordinary election.
const omitLanesAfter = 3 * time.Second

// mayOmitLanes reports whether the next round may store an incomplete point. Such points are as far apart as complete
// points. The rounds between them only try for a complete point, which costs no request while a lane has no leader.
func (c *controller) mayOmitLanes() bool {
	now := c.config.Elapsed()
	if now-c.failingSince < omitLanesAfter {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lastErr != nil && now >= c.nextIncompleteAt
}

// A round holds one step for each lane. A step that has failed takes no part in the later phases.
type round struct {
	steps   []*laneStep
	mayOmit bool
}

// activeSteps returns the steps that have not failed.
func (r *round) activeSteps() []*laneStep {
	return slices.DeleteFunc(slices.Clone(r.steps), func(s *laneStep) bool { return s.err != nil })
}

// stepError returns the error of a failed step, or nil.
func (r *round) stepError() error {
	return forEach(r.steps, func(s *laneStep) error { return s.err })
}

// check returns an error if the failed steps end the round.
func (r *round) check() error {
	if r.mayOmit && len(r.activeSteps()) > 0 {
		return nil
	}
	return r.stepError()
}

// omitSlowNode fails the steps of a broker that err names as too slow for a cut. It reports whether there were such steps,
// and the round may try again without them.
func (r *round) omitSlowNode(err error) (mayRetry bool) {
	slow, ok := errors.AsType[*cut.SlowNodeError](err)
	if !ok || !r.mayOmit {
		return false
	}
	for _, s := range r.activeSteps() {
		if s.node == slow.Node {
			s.err = err
			mayRetry = true
		}
	}
	return mayRetry && r.check() == nil
}

// runPhase runs a phase of all active steps concurrently, and returns the result of check.
func (r *round) runPhase(ctx context.Context, phase func(context.Context, *laneStep) error) error {
	_ = forEach(r.activeSteps(), func(s *laneStep) error {
		s.err = phase(ctx, s)
		return nil
	})
	return r.check()
}

// omittedLane returns the entry of a lane that keeps its state from the previous point. It does not use the
// controller's chain, which may end with a partial snapshot.
func omittedLane(previous *backup.Point, id uint64) backup.Lane {
	lane := previous.Lane(id)
	origin := new(backup.Origin)
	if len(lane.Chain.Runs) > 0 {
		origin = &backup.Origin{Time: previous.Time, Catalog: previous.Catalog}
	}
	lane.Older = cmp.Or(lane.Older, origin)
	return lane
}
