package cleaner

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// This file compares a shard with the other shards of a grown stream; see "Added shards" in the package documentation.

const (
	// comparisonSpacing limits the comparisons of all shards of a stream to about a tenth of the time.
	comparisonSpacing = 10
	// candidateBytes is the memory of a candidate and of its offset in pass.obsolete, with the growth of both slices.
	candidateBytes = 64
)

// A comparisonTime records the end and the duration of a shard's last comparison, on Config.Elapsed.
type comparisonTime struct{ endedAt, took time.Duration }

// A candidate is a record of the history whose removal depends on other shards.
type candidate struct {
	offset       record.Offset
	appendMicros int64
	hasMoved     bool // the stream's routing has since assigned its key to another shard
	isExpired    bool // it is a tombstone whose retention is over, and no other shard was found to have a value
	isSuperseded bool
}

// A comparison holds the candidates that fit into memory at one time.
type comparison struct {
	routing       model.KeyHistory
	self          uint32
	keys          *keyTable // maps a key to its index in candidates
	candidates    []candidate
	maxCandidates int
	shards        map[uint32]bool // the shards that may have the keys
	// hasUnroutedKey is set if any shard from before the last growth may have a value for a tombstone.
	hasUnroutedKey bool
}

// isComparisonDue reports whether the shard of p must be compared with the other shards.
func (c *Cleaner) isComparisonDue(p *plan, isForced bool) bool {
	stream := p.Shard.Stream()
	if len(stream.Growths()) == 0 || !p.settings.IsEnabled() || p.cleanSize().Records == 0 || p.isInterrupted() {
		return false
	}
	last, hasCompared := c.comparisons.Load(p.Shard)
	interval := min(p.settings.EffectiveDeleteRetention(), model.DefaultDeleteRetention) / 4
	if p.settings.MaxLag > 0 {
		interval = min(interval, p.settings.MaxLag/4)
	}
	interval = max(interval, last.took*comparisonSpacing*time.Duration(len(stream.Shards())))
	return isForced || !hasCompared || c.config.Elapsed()-last.endedAt >= interval
}

// compareIfDue removes the records that other shards supersede, and the tombstones that no shard needs.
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
	began := c.config.Elapsed()
	p := pass{plan: plan, cleaner: c}
	defer p.setCharge(0)
	isComplete, err := p.findObsolete(ctx, memoryBytes)
	now := c.config.Elapsed()
	if err == nil && len(p.obsolete) > 0 {
		err = p.run(ctx, jobCopy, memoryBytes)
	}
	if err == nil && isComplete {
		c.comparisons.Store(w.Shard, comparisonTime{now, now - began})
	} else {
		c.comparisons.Delete(w.Shard)
	}
	return err
}

// forgetComparisons drops the times of the shards that this broker no longer serves.
func (c *Cleaner) forgetComparisons() {
	for s := range c.comparisons.Range {
		if !s.ServedLocally() || s.Stream().Deleted() {
			c.comparisons.Delete(s)
		}
	}
}

// findObsolete fills p.obsolete. It stops early if that list has reached the memory limit.
func (p *pass) findObsolete(ctx context.Context, memoryBytes int64) (isComplete bool, err error) {
	size, stream := p.cleanSize(), p.Shard.Stream()
	c := comparison{
		routing: stream.KeyHistory(), self: p.Shard.Index(), shards: make(map[uint32]bool),
		keys:          newKeyTable(memoryBytes/2, size.Records, size.DecodedBytes),
		maxCandidates: int(memoryBytes/2/candidateBytes) + 1,
	}
	p.comparisonBytes = c.keys.memoryBytes() + candidateBytes*min(c.maxCandidates, int(size.Records))
	from := p.Start
	for from < p.directory.End && len(p.obsolete) < c.maxCandidates {
		from, err = p.collectCandidates(ctx, &c, from)
		if err != nil {
			return false, err
		}
		for _, index := range c.otherShards() {
			if int(index) >= len(stream.Shards()) {
				return false, errOutdated // the growth is still being applied
			}
			visit := func(k listedKey) { c.compare(index, k) }
			if err := p.cleaner.listKeys(ctx, stream.Shards()[index], visit); err != nil {
				return false, fmt.Errorf("compare the keys with shard %d: %w", index, err)
			}
		}
		for _, found := range c.candidates {
			if found.isSuperseded || found.isExpired {
				p.obsolete = append(p.obsolete, found.offset)
			}
		}
	}
	return from >= p.directory.End, nil
}

// collectCandidates replaces the candidates of c, and returns the offset of the first record that did not fit.
func (p *pass) collectCandidates(ctx context.Context, c *comparison, from record.Offset) (record.Offset, error) {
	c.keys.clear()
	c.candidates = c.candidates[:0]
	end := p.directory.End
	err := p.scan(ctx, from, end, func(b *block) error {
		for e := range b.entries {
			if e.offset >= from && e.key != nil && !c.add(e, e.isTombstone && p.isPastRetention(e.run.KeptMicros)) {
				end = e.offset
				return errStopScan
			}
		}
		return nil
	})
	return end, err
}

// add makes e a candidate if its removal depends on other shards. It returns false if there is no space.
func (c *comparison) add(e *entry, isExpired bool) bool {
	hash, lastEpoch := record.KeyHash(e.key), len(c.routing.Growths)
	payload, _ := record.Next(e.run.Records[e.from:])
	epoch := c.lastEpochIn(c.self, hash)
	isRouted := isNative(record.MetaOf(payload)) && epoch >= 0
	hasMoved := isRouted && epoch < lastEpoch
	if !hasMoved && !isExpired {
		return true
	}
	if len(c.candidates) == c.maxCandidates || !c.keys.put(e.key, record.Offset(len(c.candidates))) {
		return false
	}
	c.candidates = append(c.candidates, candidate{
		offset: e.offset, appendMicros: e.run.AppendMicros, hasMoved: hasMoved, isExpired: isExpired,
	})
	// A stream forgets its oldest growths, and with them some of a key's shards.
	if isExpired && (!isRouted || lastEpoch == model.MaxGrowths) {
		c.hasUnroutedKey = true
	}
	for epoch := range lastEpoch + 1 {
		c.shards[c.routing.Home(hash, epoch)] = true
	}
	return true
}

// isNative reports whether a record certainly does not come from a Kafka producer, which has its own partitioner.
func isNative(meta record.Meta) bool { return !meta.HasTimestamp }

// lastEpochIn returns the last epoch in which a key belonged to a shard, or -1.
func (c *comparison) lastEpochIn(shard uint32, hash uint64) int {
	epoch := len(c.routing.Growths)
	for epoch >= 0 && c.routing.Home(hash, epoch) != shard {
		epoch--
	}
	return epoch
}

// otherShards returns the shards with which the candidates must be compared.
func (c *comparison) otherShards() []uint32 {
	if c.hasUnroutedKey {
		for index := range c.routing.Growths[len(c.routing.Growths)-1].FromShards {
			c.shards[index] = true
		}
	}
	delete(c.shards, c.self)
	return slices.Sorted(maps.Keys(c.shards))
}

// compare applies a record of another shard to the candidate with the same key.
func (c *comparison) compare(shard uint32, other listedKey) {
	index, isCandidate := c.keys.get(other.key)
	if !isCandidate {
		return
	}
	own := &c.candidates[index]
	if !other.isTombstone {
		own.isExpired = false
	}
	hash := record.KeyHash(other.key)
	isLater := other.appendMicros >= own.appendMicros && c.lastEpochIn(shard, hash) > c.lastEpochIn(c.self, hash)
	if own.hasMoved && other.maySupersede && isLater {
		own.isSuperseded = true
	}
}
