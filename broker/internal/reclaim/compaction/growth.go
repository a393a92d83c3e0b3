package compaction

import (
	"context"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/wal/record"
)

// This file schedules the comparisons of a grown stream's shards; see "Added shards" in the package documentation.

// comparisonSpacing limits the comparisons of all shards of a stream to about a tenth of the time.
const comparisonSpacing = 10

// A shardVersion changes whenever a comparison with the shard may have a new result.
type shardVersion struct {
	Revision   uint64        `json:"revision"`
	Start      record.Offset `json:"start"`
	ShardCount int           `json:"shard_count"`
}

func versionOf(s *shard.Shard, b history.Bounds) shardVersion {
	return shardVersion{Revision: b.Revision, Start: b.Start, ShardCount: len(s.Stream().Shards())}
}

// A comparisonResult describes a shard's last comparison. Times are readings of Config.Elapsed.
type comparisonResult struct {
	endedAt, took time.Duration
	versions      map[uint32]shardVersion // of the shards that it has read, including its own
	// nextKeptMicros is the history.Run.KeptMicros of the tombstone that expires next, or 0.
	nextKeptMicros int64
}

// isComparisonDue reports whether the shard of p must be compared with the other shards.
func (c *Cleaner) isComparisonDue(p *plan, isForced bool) bool {
	stream := p.Shard.Stream()
	if len(stream.Growths()) == 0 || !p.removesByKey || p.isInterrupted() {
		return false
	}
	interval := min(p.settings.EffectiveDeleteRetention(), model.DefaultDeleteRetention) / 4
	switch {
	case p.IsRetentionHeld:
		interval = 0
	case p.cleanSize().Records == 0:
		return false
	case p.settings.MaxLag > 0:
		interval = min(interval, p.settings.MaxLag/4)
	}
	last, hasCompared := c.comparisons.Load(p.Shard)
	interval = max(interval, last.took*comparisonSpacing*time.Duration(len(stream.Shards())))
	return isForced || !hasCompared || c.config.Elapsed()-last.endedAt >= interval
}

// compareIfDue compares a shard with the other shards, unless that would only repeat the last comparison.
func (c *Cleaner) compareIfDue(ctx context.Context, w shard.HistoryWriter, isForced bool, memoryBytes int64) error {
	if len(w.Shard.Stream().Growths()) == 0 {
		return nil
	}
	if err := w.RefreshOffCore(ctx); err != nil {
		return err
	}
	plan, err := c.newPlan(w)
	if err != nil || !c.isComparisonDue(&plan, isForced) {
		return err
	}
	last, hasCompared := c.comparisons.LoadAndDelete(w.Shard)
	if hasCompared && !isForced && !w.IsRetentionHeld && last.isCurrent(ctx, &plan) {
		last.endedAt = c.config.Elapsed()
		c.comparisons.Store(w.Shard, last)
		return nil
	}
	p := pass{plan: plan, cleaner: c}
	return p.compare(ctx, memoryBytes)
}

// isCurrent reports whether it is certain that no input of the comparison has changed.
func (r *comparisonResult) isCurrent(ctx context.Context, p *plan) bool {
	for index, compared := range r.versions {
		current, err := versionCall.Call(ctx, p.Shard.Stream().Shards()[index].Target(), struct{}{})
		if err != nil || current != compared {
			return false
		}
	}
	return !p.isPastRetention(r.nextKeptMicros)
}

// compare removes the records that other shards supersede and the tombstones that no shard needs. It also lets
// retention continue.
func (p *pass) compare(ctx context.Context, memoryBytes int64) error {
	defer p.setCharge(0)
	began := p.cleaner.config.Elapsed()
	c, err := p.newComparison(memoryBytes)
	if err != nil {
		return err
	}
	end, err := p.findObsolete(ctx, c)
	if err != nil {
		return err
	}
	c.endedAt = p.cleaner.config.Elapsed()
	c.took = c.endedAt - began
	if c.guardsRetention {
		if err := p.continueRetention(ctx, c, end); err != nil {
			return err
		}
	}
	if len(p.obsolete) > 0 {
		if err := p.run(ctx, jobCopy, memoryBytes); err != nil {
			return err
		}
	}
	if end >= p.directory.End {
		p.cleaner.comparisons.Store(p.Shard, c.comparisonResult)
	}
	return nil
}

// continueRetention applies a comparison that has covered the records below end.
func (p *pass) continueRetention(ctx context.Context, c *comparison, end record.Offset) error {
	if err := p.AllowRetentionOffCore(ctx, min(end, c.firstSuperseding)); err != nil {
		return err
	}
	for index := range c.staleShards {
		if _, err := requestPassCall.Call(ctx, p.Shard.Stream().Shards()[index].Target(), struct{}{}); err != nil {
			return fmt.Errorf("ask shard %d to remove its superseded values: %w", index, err)
		}
	}
	return nil
}

// forgetComparisons drops the results of the shards that this broker no longer serves.
func (c *Cleaner) forgetComparisons() {
	for s := range c.comparisons.Range {
		if !s.ServedLocally() || s.Stream().Deleted() {
			c.comparisons.Delete(s)
		}
	}
}
