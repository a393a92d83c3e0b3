package shard

import (
	"hash/crc32"
	"maps"

	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/wal/record"
)

// dedupWindowBatches is the number of recent batches per producer for which a shard detects
// duplicates. FLX1 guarantees this window to clients.
const dedupWindowBatches = 64

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// digest returns the CRC-32C and length of a batch's records, packed into 64 bits. It detects a
// client that reuses a sequence number by mistake. It is not a cryptographic hash.
func digest(records []byte) uint64 { return extendDigest(0, records) }

// extendDigest returns the digest of some earlier data followed by records. The first argument is
// the digest of the earlier data.
func extendDigest(before uint64, records []byte) uint64 {
	crc := crc32.Update(uint32(before>>32), castagnoli, records)
	length := uint32(before) + uint32(len(records))
	return uint64(crc)<<32 | uint64(length)
}

// A producer is a shard's state for one idempotent producer or writer. It is owned by the shard's
// loop.
type producer struct {
	id           uint64
	nextSequence uint64 // sequence number of the next batch
	// firstSequence is the lowest sequence number whose batch may be known. It is nonzero after a
	// gap in the log.
	firstSequence uint64
	// batches is a ring of the newest batches, with sequence n at index n mod dedupWindowBatches.
	// Sequences start at 0, so it grows by appending until it is full.
	batches []dedupEntry
	// lastWrite is the result of the last write. It is used instead of batches in an
	// idempotentWriteTable.
	lastWrite writeResult
	// epochs is used instead of the fields above for batches with a RecordSequence. It may be nil.
	epochs *epochHistory

	table    *producerTable
	lruLinks [2]struct{ older, newer *producer } // indexed by shardLRULink and tenantLRULink
}

// A dedupEntry holds the data needed to respond to a duplicate of a batch.
type dedupEntry struct {
	digest     uint64
	baseOffset record.Offset
}

// Indexes into producer.lruLinks, for producerTable.shardLRU and tenantProducers.lru.
const (
	shardLRULink = iota
	tenantLRULink
)

// A producerList is an intrusive list of producers, from the least to the most recently active.
type producerList struct {
	oldest, newest *producer
	length         int
}

func (list *producerList) push(p *producer, link int) {
	p.lruLinks[link].older, p.lruLinks[link].newer = list.newest, nil
	if list.newest == nil {
		list.oldest = p
	} else {
		list.newest.lruLinks[link].newer = p
	}
	list.newest = p
	list.length++
}

func (list *producerList) remove(p *producer, link int) {
	older, newer := p.lruLinks[link].older, p.lruLinks[link].newer
	if older == nil {
		list.oldest = newer
	} else {
		older.lruLinks[link].newer = newer
	}
	if newer == nil {
		list.newest = older
	} else {
		newer.lruLinks[link].older = older
	}
	list.length--
}

// A producerTable tracks the sequence numbers of a shard's idempotent producers, to detect
// duplicate batches.
type producerTable struct {
	host       *Host
	tenant     *quota.Tenant
	owner      *tenantProducers     // nil while the table is empty
	byID       map[uint64]*producer // nil while the table is empty
	peakLength int                  // the largest size of byID since the map was allocated
	shardLRU   producerList
}

// checkSequence returns Appended if the batch has its producer's next sequence number. Otherwise it
// returns Duplicate or a rejection, and sets the response fields. Duplicates are compared by the
// stored form of their records, because recovery rebuilds the digests from the log.
func (ps *producerTable) checkSequence(a *Append, stored []byte) model.Outcome {
	p := ps.byID[a.ProducerID]
	switch {
	case p == nil && a.Sequence == 0, p != nil && a.Sequence == p.nextSequence:
		return model.Appended
	case p == nil:
		return model.UnknownProducer
	case a.Sequence > p.nextSequence:
		a.ExpectedSequence = p.nextSequence
		return model.SequenceGap
	case p.nextSequence-a.Sequence > dedupWindowBatches || a.Sequence < p.firstSequence:
		return model.SequenceExpired
	}
	b := p.batches[a.Sequence%dedupWindowBatches]
	a.BaseOffset = b.baseOffset
	if b.digest != digest(stored) {
		return model.SequenceReused
	}
	return model.Duplicate
}

// rememberAppend records a batch that checkSequence has accepted.
func (ps *producerTable) rememberAppend(a *Append, stored []byte) {
	if a.RecordSequence != 0 {
		ps.recordEpochBatch(a.ProducerID, epochBatch{sequence: a.RecordSequence, baseOffset: a.BaseOffset})
		return
	}
	ps.recordBatch(a.ProducerID, a.Sequence, dedupEntry{digest: digest(stored), baseOffset: a.BaseOffset})
}

// recordBatch adds a batch to its producer's history. During replay, it ignores repeated batches,
// and it drops the older history if batches are missing.
func (ps *producerTable) recordBatch(id, sequence uint64, b dedupEntry) {
	if p := ps.byID[id]; p != nil && sequence < p.nextSequence {
		return
	}
	p := ps.touch(id)
	bytesBefore := p.memoryBytes()
	if sequence > p.nextSequence {
		p.firstSequence = sequence
		p.batches = append(p.batches, make([]dedupEntry, dedupWindowBatches-len(p.batches))...)
	}
	if len(p.batches) < dedupWindowBatches {
		p.batches = append(p.batches, b)
	} else {
		p.batches[sequence%dedupWindowBatches] = b
	}
	p.nextSequence = sequence + 1
	if grown := p.memoryBytes() - bytesBefore; grown > 0 {
		ps.owner.charge(grown)
		ps.owner.evictToLimits()
	}
}

// touch returns the producer with the given ID and marks it as the most recently active. It creates
// the producer if necessary. At a limit, it evicts the least recently active producers of the same
// tenant.
func (ps *producerTable) touch(id uint64) *producer {
	if p := ps.byID[id]; p != nil {
		ps.shardLRU.remove(p, shardLRULink)
		ps.owner.lru.remove(p, tenantLRULink)
		ps.shardLRU.push(p, shardLRULink)
		ps.owner.lru.push(p, tenantLRULink)
		return p
	}
	if ps.shardLRU.length >= ps.host.cfg.MaxProducersPerShard {
		ps.shardLRU.oldest.remove()
	}
	if ps.byID == nil {
		ps.byID = make(map[uint64]*producer)
		ps.owner = ps.host.producersOf(ps.tenant)
	}
	p := &producer{id: id, table: ps}
	ps.byID[id] = p
	ps.peakLength = max(ps.peakLength, len(ps.byID))
	ps.shardLRU.push(p, shardLRULink)
	ps.owner.lru.push(p, tenantLRULink)
	ps.owner.charge(p.memoryBytes())
	ps.owner.evictToLimits()
	return p
}

// oldestSequence returns the lowest sequence number that is still remembered.
func (p *producer) oldestSequence() uint64 {
	return max(p.firstSequence, p.nextSequence-min(p.nextSequence, dedupWindowBatches))
}

// remove deletes p from its table and from both lists.
func (p *producer) remove() {
	ps := p.table
	delete(ps.byID, p.id)
	ps.shardLRU.remove(p, shardLRULink)
	ps.owner.remove(p)
	switch {
	case len(ps.byID) == 0:
		ps.byID, ps.owner, ps.peakLength = nil, nil, 0
	case len(ps.byID) < ps.peakLength/2: // a Go map never shrinks
		ps.byID = maps.Collect(maps.All(ps.byID))
		ps.peakLength = len(ps.byID)
	}
}

// reset removes all producers from the table.
func (ps *producerTable) reset() {
	for p := ps.shardLRU.oldest; p != nil; p = ps.shardLRU.oldest {
		p.remove()
	}
}
