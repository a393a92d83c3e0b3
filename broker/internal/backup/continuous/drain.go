package continuous

import (
	"context"
	"fmt"
	"slices"
	"time"

	"felix/core/pace"
)

// drainPollInterval is the pause between two queries to a broker whose final round has not ended.
const drainPollInterval = 20 * time.Millisecond

// BeginDrain announces a call of FinishDrain, for which other draining brokers will wait.
func (a *Archiver) BeginDrain() { a.isDraining.Store(true) }

// FinishDrain runs the final round, and then blocks until the other draining brokers have run theirs or ctx ends. The
// broker must have stopped accepting writes. It returns an error if the bucket may lack acknowledged writes.
func (a *Archiver) FinishDrain(ctx context.Context) error {
	err := a.requestPoint(ctx, pointRequest{})
	a.isDraining.Store(false)
	for _, node := range a.config.Node.Peers() {
		query := func(ctx context.Context) (bool, error) { return isDrainingMethod.call(ctx, a, node, none{}) }
		awaitDrain(ctx, query, func() bool { return slices.Contains(a.config.Node.Peers(), node) })
	}
	point := a.status.report().Point
	if err == nil || a.config.timeline().IsZero() || !a.config.Node.ReachesQuorum() && a.hasNothingAfter(point) {
		return nil
	}
	missing := "recent writes"
	if point.Key != "" {
		missing = "the writes after " + point.Time.UTC().Format(time.RFC3339)
	}
	return fmt.Errorf("the final backup failed: %w; the object store may lack %s, so keep this broker's disk", err, missing)
}

// awaitDrain blocks until a peer has run its final round or has stopped, or until ctx ends. A peer that responds too
// late may only be busy, so it counts as draining for as long as its heartbeats arrive.
func awaitDrain(ctx context.Context, query func(context.Context) (bool, error), isReachable func() bool) {
	for ctx.Err() == nil {
		attempt, cancel := context.WithTimeout(ctx, noticeTimeout)
		isDraining, err := query(attempt)
		isBusy := err != nil && attempt.Err() != nil && isReachable()
		cancel()
		if !isDraining && !isBusy {
			return
		}
		pace.Sleep(ctx, drainPollInterval)
	}
}

// hasNothingAfter reports whether a point includes every entry that this member of a cluster knows to be committed.
// If the brokers stop one after another, the last ones have no quorum for a round, but usually need none.
func (a *Archiver) hasNothingAfter(point pointSummary) bool {
	c := a.config.Catalog
	for _, lane := range a.config.Node.Layout().DataLanes() {
		if c.Lane(&lane).Log().CommitIndexOffCore() > point.Indexes[lane.ID] {
			return false
		}
	}
	return c.Revision() <= point.CatalogRevision
}
