package compaction

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/wal/record"
)

// candidateBytes is the memory of a candidate and of its offset in pass.obsolete, with the growth of both slices.
const candidateBytes = 80

// A keyVersion orders the records that one key has in several shards.
type keyVersion struct {
	appendMicros int64 // see routing.versionOf
	epoch        int   // see model.KeyHistory; or unrouted
}

// unrouted is the epoch of a record whose shard was not chosen by the stream's routing.
const unrouted = -1

// supersedes reports whether both the routing and the append times show that v is later than other.
func (v keyVersion) supersedes(other keyVersion) bool {
	return other.epoch != unrouted && v.epoch > other.epoch && v.appendMicros >= other.appendMicros
}

// A routing assigns the records of one shard to epochs.
type routing struct {
	model.KeyHistory
	shard  uint32
	starts []record.Offset // see model.KeyHistory.EpochOf
	skew   time.Duration   // by which the clocks of two shards' leaders may differ, also before a restore
}

// routingOf returns the routing of a shard. It runs on the shard's loop.
func routingOf(s *shard.Shard) routing {
	r := routing{KeyHistory: s.Stream().KeyHistory(), shard: s.Index(), skew: clocks.MaxSkew}
	for _, growth := range r.Growths {
		start := record.Offset(math.MaxUint64) // a shard marks a growth before its next append
		if mark, isMarked := s.Growth().MarkOf(growth); isMarked {
			start = mark.Grown
		}
		r.starts = append(r.starts, start)
	}
	return r
}

// epochOf returns the epoch of a record. A record with a timestamp may come from a Kafka producer, which has its own
// partitioner.
func (r routing) epochOf(hash uint64, offset record.Offset, meta record.Meta) int {
	epoch, isRouted := r.EpochOf(hash, r.shard, offset, r.starts)
	if !isRouted || meta.HasTimestamp {
		return unrouted
	}
	return epoch
}

// versionOf returns the version of a record. A publisher with the old shard count can write a key after the key has
// left the shard. No offset orders that record and those of the key's new shard, so it counts as appended at the latest
// time that the other leader's clock can have shown.
func (r routing) versionOf(hash uint64, offset record.Offset, meta record.Meta, appendMicros int64) keyVersion {
	v := keyVersion{appendMicros, r.epochOf(hash, offset, meta)}
	for epoch := v.epoch; epoch != unrouted && epoch < len(r.starts) && offset >= r.starts[epoch]; epoch++ {
		if r.Home(hash, epoch+1) != r.shard {
			v.appendMicros += r.skew.Microseconds()
			break
		}
	}
	return v
}

// hasMovedSince reports whether a key belonged to another shard in the given epoch or a later one.
func (r routing) hasMovedSince(hash uint64, epoch int) bool {
	for ; epoch <= len(r.Growths); epoch++ {
		if r.Home(hash, epoch) != r.shard {
			return true
		}
	}
	return false
}

// A candidate is a record of the history whose removal depends on other shards.
type candidate struct {
	keyVersion
	offset       record.Offset
	isExpired    bool // it is a tombstone whose retention is over, and no other shard was found to have a value
	isSuperseded bool
}

// A comparison holds the candidates that fit into memory at one time.
type comparison struct {
	comparisonResult
	routing       routing
	keys          *keyTable // maps a key to its index in candidates
	candidates    []candidate
	maxCandidates int
	shards        map[uint32]bool // the shards that may have the keys
	// hasUnroutedKey is set if any shard from before the last growth may have a value for a tombstone.
	hasUnroutedKey bool

	// If guardsRetention is set, the comparison also finds the first record that supersedes a value in another shard,
	// and all shards with such values.
	guardsRetention  bool
	firstSuperseding record.Offset
	staleShards      map[uint32]bool
}

func (p *pass) newComparison(memoryBytes int64) (*comparison, error) {
	size := p.cleanSize()
	c := &comparison{
		shards: make(map[uint32]bool), staleShards: make(map[uint32]bool),
		guardsRetention: p.IsRetentionHeld, firstSuperseding: p.directory.End,
		keys:          newKeyTable(memoryBytes/2, size.Records, size.DecodedBytes),
		maxCandidates: int(memoryBytes/2/candidateBytes) + 1,
	}
	c.versions = map[uint32]shardVersion{p.Shard.Index(): versionOf(p.Shard, p.bounds)}
	p.comparisonBytes = c.keys.memoryBytes() + candidateBytes*min(c.maxCandidates, int(size.Records))
	return c, p.Shard.Host().RunOffCore(func(*core.Loop) { c.routing = routingOf(p.Shard) })
}

// findObsolete fills p.obsolete, and returns the end of the records that it has examined. It stops early if that list
// has reached the memory limit.
func (p *pass) findObsolete(ctx context.Context, c *comparison) (end record.Offset, err error) {
	for end = p.Start; end < p.directory.End && len(p.obsolete) < c.maxCandidates; {
		end, err = p.collectCandidates(ctx, c, end)
		if err != nil {
			return 0, err
		}
		for _, index := range c.otherShards() {
			if err := p.compareWith(ctx, c, index); err != nil {
				return 0, fmt.Errorf("compare the keys with shard %d: %w", index, err)
			}
		}
		for _, found := range c.candidates {
			if found.isSuperseded || found.isExpired {
				p.obsolete = append(p.obsolete, found.offset)
			}
		}
	}
	return end, nil
}

// compareWith applies the records of another shard to the candidates.
func (p *pass) compareWith(ctx context.Context, c *comparison, index uint32) (err error) {
	shards := p.Shard.Stream().Shards()
	if int(index) >= len(shards) {
		return errOutdated // the growth is still being applied
	}
	if _, isKnown := c.versions[index]; !isKnown {
		c.versions[index], err = versionCall.Call(ctx, shards[index].Target(), struct{}{})
		if err != nil {
			return err
		}
	}
	return p.cleaner.listKeys(ctx, shards[index], c.routing.ShardCount(), func(k listedKey) { c.apply(index, k) })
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
	willExpire := e.isTombstone && !isExpired && e.run.KeptMicros != 0
	if willExpire && (c.nextKeptMicros == 0 || e.run.KeptMicros < c.nextKeptMicros) {
		c.nextKeptMicros = e.run.KeptMicros
	}
	hash, lastEpoch := record.KeyHash(e.key), len(c.routing.Growths)
	payload, _ := record.Next(e.run.Records[e.from:])
	version := c.routing.versionOf(hash, e.offset, record.MetaOf(payload), e.run.AppendMicros)
	epoch := version.epoch
	mayBeSuperseded := epoch != unrouted && c.routing.hasMovedSince(hash, epoch)
	mayHoldRetention := c.guardsRetention && epoch > 0
	if !mayBeSuperseded && !mayHoldRetention && !isExpired {
		return true
	}
	if len(c.candidates) == c.maxCandidates || !c.keys.put(e.key, record.Offset(len(c.candidates))) {
		return false
	}
	c.candidates = append(c.candidates, candidate{
		keyVersion: version, offset: e.offset, isExpired: isExpired,
	})
	// A stream forgets its oldest growths, and with them some of a key's shards.
	if isExpired && (epoch == unrouted || lastEpoch == model.MaxGrowths) {
		c.hasUnroutedKey = true
	}
	for epoch := range lastEpoch + 1 {
		c.shards[c.routing.Home(hash, epoch)] = true
	}
	return true
}

// otherShards returns the shards with which the candidates must be compared.
func (c *comparison) otherShards() []uint32 {
	if c.hasUnroutedKey {
		for index := range c.routing.Growths[len(c.routing.Growths)-1].FromShards {
			c.shards[index] = true
		}
	}
	delete(c.shards, c.routing.shard)
	return slices.Sorted(maps.Keys(c.shards))
}

// apply applies a record of another shard to the candidate with the same key.
func (c *comparison) apply(shard uint32, other listedKey) {
	index, isCandidate := c.keys.get(other.key)
	if !isCandidate {
		return
	}
	own := &c.candidates[index]
	if other.isInHistory && other.supersedes(own.keyVersion) {
		own.isSuperseded = true
	}
	if other.isTombstone {
		return
	}
	own.isExpired = false
	if own.supersedes(other.keyVersion) {
		c.firstSuperseding = min(c.firstSuperseding, own.offset)
		c.staleShards[shard] = true
	}
}
