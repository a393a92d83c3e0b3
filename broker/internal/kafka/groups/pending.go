package groups

import (
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/txn"
)

// This file keeps the offsets that transactions have written, until their markers arrive. transactions.go has the
// requests.

// Approximate memory in addition to that of an ordinary offset, without the transactional ID.
const (
	pendingOverheadBytes     = 256
	transactionOverheadBytes = 512
)

// superseded is the sequence of a pending offset after a later write has become the partition's committed offset.
const superseded = 0

// A pendingOffset replaces a committed offset if its transaction commits.
type pendingOffset struct {
	storedOffset
	transaction *pendingTransaction
	topic       topicID
	partition   int32
	// sequence orders the pending offsets of a group by the time of their writes, or is superseded.
	sequence uint64
}

// A pendingTransaction holds the offsets that one transaction has written to a group. It is never empty.
type pendingTransaction struct {
	id      txn.ID
	name    string        // the transactional ID
	since   time.Duration // on the clock Config.Elapsed
	offsets map[*pendingOffset]struct{}
}

// pendingOffsets indexes the pending offsets of a group. Its maps are nil while there are none.
type pendingOffsets struct {
	byTransaction map[txn.ID]*pendingTransaction
	byTopic       map[topicID]map[int32][]*pendingOffset
	lastSequence  uint64
}

func (x *pendingOffsets) isEmpty() bool { return x.byTransaction == nil }

// shrink releases the memory that the maps keep for removed elements.
func (x *pendingOffsets) shrink() {
	if x.isEmpty() {
		return
	}
	x.byTransaction = maps.Collect(maps.All(x.byTransaction))
	for _, tx := range x.byTransaction {
		tx.offsets = maps.Collect(maps.All(tx.offsets))
	}
	x.byTopic = maps.Collect(maps.All(x.byTopic))
	for topic, partitions := range x.byTopic {
		x.byTopic[topic] = maps.Collect(maps.All(partitions))
	}
}

// find returns a transaction's offset for a partition, or nil.
func (x *pendingOffsets) find(id txn.ID, topic topicID, partition int32) *pendingOffset {
	for _, p := range x.byTopic[topic][partition] {
		if p.transaction.id == id {
			return p
		}
	}
	return nil
}

// bytesOfPending exceeds the growth that the commit of p causes, apart from that for a new topic.
func (g *group) bytesOfPending(p *pendingOffset, transactionalID string) int64 {
	return pendingOverheadBytes + int64(len(transactionalID)) + g.bytesOfOffset(p.topic, p.Metadata)
}

// growthOfPending returns the memory that setPending would add.
func (g *group) growthOfPending(id txn.ID, name string, p *pendingOffset) int64 {
	if old := g.pending.find(id, p.topic, p.partition); old != nil {
		return int64(len(p.Metadata) - len(old.Metadata))
	}
	bytes := g.bytesOfPending(p, name)
	if g.pending.byTransaction[id] == nil {
		bytes += transactionOverheadBytes
	}
	if g.pending.byTopic[p.topic] == nil {
		bytes += topicOverheadBytes
	}
	return bytes
}

// setPending adds or replaces an offset of a transaction in memory, and sets p.transaction.
func (g *group) setPending(id txn.ID, name string, p *pendingOffset) {
	g.offsetBytes += g.growthOfPending(id, name, p)
	x := &g.pending
	if x.isEmpty() {
		x.byTransaction = make(map[txn.ID]*pendingTransaction)
		x.byTopic = make(map[topicID]map[int32][]*pendingOffset)
		g.table.groupsWithPending[g] = struct{}{}
	}
	if x.byTransaction[id] == nil {
		x.byTransaction[id] = &pendingTransaction{id, name, g.now(), make(map[*pendingOffset]struct{})}
	}
	p.transaction = x.byTransaction[id]
	x.lastSequence = max(x.lastSequence, p.sequence)
	if old := x.find(id, p.topic, p.partition); old != nil {
		*old = *p
		return
	}
	if x.byTopic[p.topic] == nil {
		x.byTopic[p.topic] = make(map[int32][]*pendingOffset)
	}
	x.byTopic[p.topic][p.partition] = append(x.byTopic[p.topic][p.partition], p)
	p.transaction.offsets[p] = struct{}{}
}

// commitPending is like commit for an offset of a transaction.
func (g *group) commitPending(id txn.ID, name string, o *PartitionOffset, nowMillis int64) error {
	if len(o.Metadata) > MaxMetadataBytes {
		return ErrLargeMetadata
	}
	p := &pendingOffset{
		storedOffset: storedOffset{o.Position, nowMillis, o.Stream.Incarnation()},
		topic:        topicIDOf(o.Stream), partition: o.Index, sequence: g.pending.lastSequence + 1,
	}
	if growth := g.growthOfPending(id, name, p); growth > 0 && !g.allowsGrowth(growth) {
		return ErrQuotaReached
	}
	g.setPending(id, name, p)
	g.table.put(g.key.pendingKey(p), p.encode())
	return nil
}

// removePending deletes p without applying it.
func (g *group) removePending(p *pendingOffset) {
	x, tx := &g.pending, p.transaction
	g.table.remove(g.key.pendingKey(p))
	g.offsetBytes -= g.bytesOfPending(p, tx.name)
	partitions := x.byTopic[p.topic]
	partitions[p.partition] = slices.DeleteFunc(partitions[p.partition], func(o *pendingOffset) bool { return o == p })
	if len(partitions[p.partition]) == 0 {
		delete(partitions, p.partition)
	}
	if len(partitions) == 0 {
		delete(x.byTopic, p.topic)
		g.offsetBytes -= topicOverheadBytes
	}
	delete(tx.offsets, p)
	if len(tx.offsets) == 0 {
		delete(x.byTransaction, tx.id)
		g.offsetBytes -= transactionOverheadBytes
	}
	if len(x.byTransaction) == 0 {
		*x = pendingOffsets{}
		delete(g.table.groupsWithPending, g)
	}
}

// removePendingOfPartition deletes the offsets that any transaction has written for a partition.
func (g *group) removePendingOfPartition(topic topicID, partition int32) {
	for _, p := range slices.Clone(g.pending.byTopic[topic][partition]) {
		g.removePending(p)
	}
}

func (g *group) removePendingOfTopic(topic topicID) {
	for partition := range g.pending.byTopic[topic] {
		g.removePendingOfPartition(topic, partition)
	}
}

// supersedePending ensures that the pending offsets of a partition with a sequence below the given one are never applied.
func (g *group) supersedePending(topic topicID, partition int32, below uint64) {
	for _, p := range g.pending.byTopic[topic][partition] {
		if p.sequence != superseded && p.sequence < below {
			p.sequence = superseded
			g.table.put(g.key.pendingKey(p), p.encode())
		}
	}
}

// applyMarker commits or discards the pending offsets of a transaction. It deletes each entry after the changes that
// apply it, so a repeated marker completes an interrupted one.
func (g *group) applyMarker(m txn.Marker) {
	tx := g.pending.byTransaction[m.ID]
	if tx == nil {
		return
	}
	for p := range tx.offsets {
		if m.Decision == txn.Commit && p.sequence != superseded && g.adoptTopic(p.topic) {
			g.storeOffset(p.topic, p.partition, p.storedOffset)
			g.supersedePending(p.topic, p.partition, p.sequence)
		}
		g.removePending(p)
	}
}

// unstablePartitions returns the partitions that have pending offsets. topics is as for offsets.
func (g *group) unstablePartitions(topics map[string]bool) (unstable []Partition) {
	for topic, partitions := range g.pending.byTopic {
		if topics != nil && !topics[topic.name] {
			continue
		}
		if stream := g.streamOf(topic); stream != nil {
			for index := range partitions {
				unstable = append(unstable, Partition{stream, index})
			}
		}
	}
	return unstable
}
