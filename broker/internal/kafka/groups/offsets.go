package groups

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"

	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// A Position is a committed offset with the values that the client stored beside it.
type Position struct {
	Offset      int64 // of the next record to read
	LeaderEpoch int32
	Metadata    string
}

// A Partition is one shard of a stream.
type Partition struct {
	Stream *shard.Stream
	Index  int32
}

// A PartitionOffset is the position of a group in a partition.
type PartitionOffset struct {
	Partition
	Position
}

// A Commit asks to store a position. Coordinator.Commit sets Err if it rejects only this position.
type Commit struct {
	PartitionOffset
	Err error
}

type storedOffset struct {
	Position
	commitMillis int64              // Unix time
	incarnation  record.Incarnation // of the stream at the time of the commit
}

// A topicID identifies the records to which offsets refer.
type topicID struct {
	name     string
	streamID uint64
	// incarnation is 0 for a durable stream. An in-memory stream reuses its offsets after a restart of a standalone
	// broker. A durable stream gets a new incarnation from a backup, but keeps its offsets; see rollback.go.
	incarnation uint64
}

func topicIDOf(s *shard.Stream) topicID {
	id := topicID{name: s.Config.Name, streamID: s.ID}
	if !s.Config.Durable {
		id.incarnation = uint64(s.Incarnation())
	}
	return id
}

// streamOf returns the stream of a topic, or nil if it was deleted.
func (g *group) streamOf(topic topicID) *shard.Stream {
	s := g.table.config.Catalog.Streams.Resolve([]byte(g.key.Tenant), []byte(g.key.Namespace), []byte(topic.name))
	if s == nil || topicIDOf(s) != topic {
		return nil
	}
	return s
}

// topicOffsets holds a group's offsets for one topic. It is never empty.
type topicOffsets struct {
	id         topicID
	partitions map[int32]storedOffset
}

// Approximate memory without the strings. The size for an offset includes its key in the cache.
const (
	topicOverheadBytes  = 512
	offsetOverheadBytes = 160
)

func (g *group) bytesOfOffset(topic topicID, metadata string) int64 {
	return offsetOverheadBytes + g.key.prefixBytes() + int64(len(topic.name)+len(metadata))
}

// growthOf returns the memory that setOffset would add.
func (g *group) growthOf(id topicID, partition int32, metadata string) int64 {
	topic := g.topics[id.name]
	if topic == nil {
		return topicOverheadBytes + g.bytesOfOffset(id, metadata)
	}
	if old, exists := topic.partitions[partition]; exists {
		return int64(len(metadata) - len(old.Metadata))
	}
	return g.bytesOfOffset(id, metadata)
}

// setOffset sets an offset in memory. The group must have no offsets for another stream of that name.
func (g *group) setOffset(id topicID, partition int32, o storedOffset) {
	g.offsetBytes += g.growthOf(id, partition, o.Metadata)
	if g.topics[id.name] == nil {
		g.topics[id.name] = &topicOffsets{id, make(map[int32]storedOffset)}
	}
	g.topics[id.name].partitions[partition] = o
	g.oldestCommitMillis = min(g.oldestCommitMillis, o.commitMillis)
	g.newestCommitMillis = max(g.newestCommitMillis, o.commitMillis)
}

// removeOffset deletes an offset, if it exists.
func (g *group) removeOffset(topic *topicOffsets, partition int32) {
	o, exists := topic.partitions[partition]
	if !exists {
		return
	}
	g.table.remove(g.key.offsetKey(topic.id, partition))
	g.offsetBytes -= g.bytesOfOffset(topic.id, o.Metadata)
	delete(topic.partitions, partition)
	if len(topic.partitions) == 0 {
		g.offsetBytes -= topicOverheadBytes
		delete(g.topics, topic.id.name)
	}
}

func (g *group) removeTopic(topic *topicOffsets) {
	for partition := range topic.partitions {
		g.removeOffset(topic, partition)
	}
}

// removeObsoleteOffsets deletes the offsets of deleted streams.
func (g *group) removeObsoleteOffsets() {
	for _, topic := range g.topics {
		if g.streamOf(topic.id) == nil {
			g.removeTopic(topic)
		}
	}
	for topic := range g.pending.byTopic {
		if g.streamOf(topic) == nil {
			g.removePendingOfTopic(topic)
		}
	}
}

// Commit stores offsets and waits until they are committed. The streams must belong to the group's namespace, and
// the caller must already be authorized for them. If it returns nil, every element without Err is stored. A
// sender that is not a member creates a missing group.
func (c *Coordinator) Commit(ctx context.Context, caller Caller, sender Sender, commits []Commit) error {
	if err := c.probeLog(ctx, caller.Key); err != nil {
		return err
	}
	return c.withGroup(ctx, caller, sender.commitAccess(), func(g *group) error {
		if err := g.validateCommit(caller, sender, commits); err != nil {
			return err
		}
		nowMillis := c.config.Now().UnixMilli()
		writeLastPositions(commits, func(o *PartitionOffset) error { return g.commit(o, nowMillis) })
		return nil
	})
}

// commitAccess returns the access of a commit by s.
func (s Sender) commitAccess() access {
	if s.Generation < 0 {
		return creating | paced
	}
	return existing | paced
}

// writeLastPositions calls write and sets Commit.Err. Only the last position of a partition is written, which limits the
// size of the write.
func writeLastPositions(commits []Commit, write func(*PartitionOffset) error) {
	written := make(map[Partition]bool, len(commits))
	for i := range slices.Backward(commits) {
		if commit := &commits[i]; !written[commit.Partition] {
			commit.Err = write(&commit.PartitionOffset)
			written[commit.Partition] = commit.Err == nil
		}
	}
}

// probeLog returns an error if the log of the group's shard would reject a commit. After one successful probe, it
// returns nil until the table is loaded again.
func (c *Coordinator) probeLog(ctx context.Context, key Key) error {
	t, err := c.lockTableOf(ctx, key)
	if err != nil {
		return err
	}
	t.mu.Unlock()
	if t.acceptsCommits.Load() {
		return nil
	}
	probe := &cache.ExclusiveWrite{IsProbe: true}
	t.store.Submit(probe)
	if err := awaitWrite(ctx, probe); err != nil {
		return err
	}
	t.acceptsCommits.Store(true)
	return nil
}

func (g *group) commit(p *PartitionOffset, nowMillis int64) error {
	if len(p.Metadata) > MaxMetadataBytes {
		return ErrLargeMetadata
	}
	id := topicIDOf(p.Stream)
	if !g.adoptTopic(id) {
		return nil // the stream was deleted after the lookup, and the offset with it
	}
	if growth := g.growthOf(id, p.Index, p.Metadata); growth > 0 && !g.allowsGrowth(growth) {
		return ErrQuotaReached
	}
	g.storeOffset(id, p.Index, storedOffset{p.Position, nowMillis, p.Stream.Incarnation()})
	g.supersedePending(id, p.Index, math.MaxUint64)
	return nil
}

// adoptTopic deletes the offsets for an earlier stream with the topic's name. It returns false if the group has offsets
// for another stream of that name, and the topic's own stream was deleted.
func (g *group) adoptTopic(id topicID) bool {
	if other := g.topics[id.name]; other != nil && other.id != id {
		if g.streamOf(id) == nil {
			return false
		}
		g.removeTopic(other)
	}
	return true
}

// storeOffset calls setOffset and records the change.
func (g *group) storeOffset(id topicID, partition int32, o storedOffset) {
	g.setOffset(id, partition, o)
	g.table.put(g.key.offsetKey(id, partition), o.encode())
}

// Fetch returns the committed offsets for the named topics, or for all topics if topics is nil, sorted by topic
// and partition. A missing group has no offsets. Fetch waits for earlier commits and for a quorum.
func (c *Coordinator) Fetch(
	ctx context.Context, caller Caller, sender Sender, topics map[string]bool,
) ([]PartitionOffset, error) {
	offsets, _, err := c.FetchStable(ctx, caller, sender, topics)
	return offsets, err
}

// FetchStable is like Fetch, and also returns the partitions for which a transaction has a pending offset. A consumer
// that started at the committed offset of such a partition could repeat the work of that transaction.
func (c *Coordinator) FetchStable(
	ctx context.Context, caller Caller, sender Sender, topics map[string]bool,
) (offsets []PartitionOffset, unstable []Partition, err error) {
	err = c.withGroup(ctx, caller, confirmed, func(g *group) error {
		if topics == nil {
			if err := g.authorizeOffsetList(caller); err != nil {
				return err
			}
		}
		offsets = g.offsets(topics)
		unstable = g.unstablePartitions(topics)
		g.renewEpochs(offsets)
		return g.validateFetch(caller, sender)
	})
	if err != nil && err != ErrNotFound {
		return nil, nil, err
	}
	sortOffsets(offsets)
	return offsets, unstable, nil
}

// offsets returns the offsets for the named topics, or for all topics if topics is nil, in no particular order.
func (g *group) offsets(topics map[string]bool) (offsets []PartitionOffset) {
	for name, topic := range g.topics {
		if topics != nil && !topics[name] {
			continue
		}
		if stream := g.streamOf(topic.id); stream != nil {
			for partition, o := range topic.partitions {
				offsets = append(offsets, PartitionOffset{Partition{stream, partition}, o.Position})
			}
		}
	}
	return offsets
}

func sortOffsets(offsets []PartitionOffset) {
	slices.SortFunc(offsets, func(a, b PartitionOffset) int {
		return cmp.Or(strings.Compare(a.Stream.Config.Name, b.Stream.Config.Name), cmp.Compare(a.Index, b.Index))
	})
}

// DeleteOffsets deletes committed and pending offsets, and returns ErrSubscribed or nil for each partition. It fails
// with ErrNotEmpty if the group has members whose topics are unknown.
func (c *Coordinator) DeleteOffsets(ctx context.Context, caller Caller, partitions []Partition) ([]error, error) {
	errs := make([]error, len(partitions))
	return errs, c.withGroup(ctx, caller, confirmed, func(g *group) error {
		subscribed := make(map[string]bool)
		for subgroup := range g.all() {
			topics, isComplete := subgroup.members.Topics()
			if !isComplete {
				return ErrNotEmpty
			}
			for name := range topics {
				subscribed[name] = true
			}
		}
		for i, p := range partitions {
			name := p.Stream.Config.Name
			if subscribed[name] {
				errs[i] = ErrSubscribed
				continue
			}
			g.removePendingOfPartition(topicIDOf(p.Stream), p.Index)
			if topic := g.topics[name]; topic != nil && topic.id == topicIDOf(p.Stream) {
				g.removeOffset(topic, p.Index)
			}
		}
		return nil
	})
}
