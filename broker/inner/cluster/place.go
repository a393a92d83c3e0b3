package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

const (
	// keptEntries of the catalog stay in its lane behind those that every node has applied.
	keptEntries = 10_000
	// revisionsAhead is more than a lost majority can have used without a survivor hearing of it. Ids of streams are
	// revisions, and lanes may have records under those.
	revisionsAhead = 1 << 12
)

// place takes the steps of placement while this node leads the catalog's lane.
func (n *Node) place() {
	own := n.Catalog.ByID(0).Shards[0]
	for own.Here() && placement.Next(n.View()) != nil {
		step, err := n.Do(n.ctx, false, func(v *placement.View) (*placement.Step, error) { return placement.Next(v), nil })
		if step == nil || err != nil {
			return // the next news or the next second tries again
		}
	}
	if v := n.View(); own.Here() && len(v.Away) == 0 {
		least := v.Revision
		for _, said := range v.Said {
			least = min(least, said.Revision)
		}
		if start, _, _ := n.logOf(replicate.CatalogLane).RangeOffCore(0); least > uint64(start)+2*keptEntries {
			_ = own.TrimOffCore(n.ctx, record.Offset(least-keptEntries), shard.AnyTime) // likewise
		}
	}
}

// A Command is an operator command of placement.View.
type Command func(*placement.View) (*placement.Step, error)

// Do carries a command out, or with dryRun only says what it would do. The step is nil when all is as asked.
func (n *Node) Do(ctx context.Context, dryRun bool, command Command) (*placement.Step, error) {
	if dryRun {
		return command(n.View())
	}
	step, err := n.Catalog.ChangeLayout(ctx, func(layout *placement.Layout, revision uint64) (*placement.Step, error) {
		return command(n.viewOf(layout, revision))
	})
	if step != nil && err == nil {
		n.Log.Info("cluster: " + step.Why)
	}
	return step, err
}

// Recover gives up nodes whose lanes have no majority without them, as placement.View.Recover says. It also returns the
// view that the step was made from.
func (n *Node) Recover(ctx context.Context, lost []string, dryRun bool) (*placement.Step, *placement.View, error) {
	n.mu.Lock()
	began := n.began
	n.mu.Unlock()
	if n.Elapsed()-began < awayAfter && !pause(ctx, awayAfter) { // those who run are heard first
		return nil, nil, ctx.Err()
	}
	v := n.View()
	first := slices.Min(append(slices.Collect(maps.Keys(v.Said)), n.Self)) // two that recover would fork the catalog
	command := func(v *placement.View) (*placement.Step, error) { return v.Recover(lost, first) }
	step, err := command(v)
	if err != nil || dryRun {
		return step, v, err
	}
	if first != n.Self {
		if _, err = n.call(ctx, first, request{Recover: new(append([]string{}, lost...))}, nil); err != nil {
			err = fmt.Errorf("%w: %w", placement.ErrRefused, err)
		}
		return step, v, err
	}
	if n.recovering.Swap(true) {
		return nil, v, fmt.Errorf("%w: a recovery is under way; `felix cluster status` shows it", placement.ErrRefused)
	}
	defer n.recovering.Store(false)
	if step.Lanes[len(step.Lanes)-1].ID != replicate.CatalogLane {
		step, err = n.Do(ctx, false, command)
		return step, v, err
	}

	if err := n.levelCatalogs(ctx, v); err != nil {
		return nil, v, err
	}
	v = n.View()
	v.Revision += revisionsAhead
	if step, err = command(v); err == nil {
		n.Log.Warn("cluster: " + step.Why)
		err = n.applyAll(record.Append(nil, catalog.EntryOf(step, v.Revision)))
	}
	if err == nil {
		err = n.awaitLevel(ctx, v.Revision)
	}
	return step, v, err
}

// levelCatalogs gives all survivors the longest catalog that one of them has.
func (n *Node) levelCatalogs(ctx context.Context, v *placement.View) error {
	lane := v.Lane(replicate.CatalogLane)
	revision := v.Said[n.newest(v)].Revision
	if best := v.Longest(lane, false); best.ID != 0 {
		var salvaged uint64
		if _, err := n.call(ctx, replicate.NodeOf(best.ID), request{Salvage: true}, &salvaged); err != nil {
			return err
		}
		revision = max(revision, salvaged)
	}
	return n.awaitLevel(ctx, revision)
}

// awaitLevel returns when every node that is there has a revision of the catalog.
func (n *Node) awaitLevel(ctx context.Context, revision uint64) error {
	ctx, cancel := context.WithTimeout(ctx, callWait)
	defer cancel()
	for {
		v := n.View()
		late := slices.IndexFunc(v.Nodes, func(o placement.Node) bool {
			return v.Said[o.ID] != nil && v.Said[o.ID].Revision < revision
		})
		if late < 0 {
			return nil
		}
		if !pause(ctx, 10*time.Millisecond) {
			return fmt.Errorf("%w: the catalog of %s does not come up to revision %d; stop that node and name it as lost, too",
				placement.ErrRefused, v.Nodes[late].Name, revision)
		}
	}
}
