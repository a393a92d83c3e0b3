package archiver

import (
	"context"
	"fmt"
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
	for _, node := range a.config.peers() {
		for ctx.Err() == nil && a.notify(ctx, node, Request{IsDraining: true}).IsDraining {
			pace.Sleep(ctx, drainPollInterval)
		}
	}
	point := a.status.report().Point
	if err == nil || a.config.timeline().IsZero() || !a.config.reachesQuorum() && a.hasNothingAfter(point) {
		return nil
	}
	missing := "recent writes"
	if point.Key != "" {
		missing = "the writes after " + point.Time.UTC().Format(time.RFC3339)
	}
	return fmt.Errorf("the final backup failed: %w; the object store may lack %s, so keep this broker's disk", err, missing)
}

// hasNothingAfter reports whether a point includes every entry that this member of a cluster knows to be committed.
// If the brokers stop one after another, the last ones have no quorum for a round, but usually need none.
func (a *Archiver) hasNothingAfter(point pointSummary) bool {
	c := a.config.Catalog
	for _, lane := range c.Layout().DataLanes() {
		if c.Lane(&lane).Log().CommitIndexOffCore() > point.Indexes[lane.ID] {
			return false
		}
	}
	return c.Revision() <= point.CatalogRevision
}
