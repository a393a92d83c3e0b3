package dedup

import (
	"hash/crc32"
	"maps"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/core/intrusive"
	"felix/wal/record"
)

// windowBatches is the number of recent batches per producer for which a shard detects
// duplicates. FLX1 guarantees this window to clients.
const windowBatches = 64

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// digest returns the CRC-32C and length of a batch's records, packed into 64 bits. It detects a
// client that reuses a sequence number by mistake. It is not a cryptographic hash.
func digest(records []byte) uint64 { return ExtendDigest(0, records) }

// ExtendDigest returns the digest of some earlier data followed by records. The first argument is
// the digest of the earlier data.
func ExtendDigest(before uint64, records []byte) uint64 {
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
	// batches is a ring of the newest batches, with sequence n at index n mod windowBatches.
	// Sequences start at 0, so it grows by appending until it is full.
	batches []batchEntry
	// lastWrite is the result of the last write. It is used instead of batches in Writers.
	lastWrite WriteResult
	// epochs is used instead of the fields above for batches with a RecordSequence. It may be nil.
	epochs *epochHistory

	table      *Producers
	shardLink  intrusive.Link[producer] // in Producers.shardLRU
	tenantLink intrusive.Link[producer] // in tenantProducers.lru
}

// A batchEntry holds the data needed to respond to a duplicate of a batch.
type batchEntry struct {
	digest     uint64
	baseOffset record.Offset
}

// Producers tracks the sequence numbers of a shard's idempotent producers, to detect
// duplicate batches. It must not be copied after its first use.
type Producers struct {
	// IsPinned, if not nil, selects producers that must not be evicted. The caller limits their number.
	IsPinned func(id uint64) bool

	pool       *Pool
	tenant     *quota.Tenant
	owner      *tenantProducers         // nil while the table is empty
	byID       map[uint64]*producer     // nil while the table is empty
	peakLength int                      // the largest size of byID since the map was allocated
	shardLRU   intrusive.List[producer] // least recently active first
}

// A Sequence identifies one batch of an idempotent producer.
type Sequence struct {
	Producer    uint64
	Number      uint64         // counts the producer's batches from 0
	Records     RecordSequence // replaces Number unless it is zero
	RecordCount uint32         // size of the batch; used only with Records
	// MayResume lets an unknown producer start at any value of Records.
	MayResume bool
}

// Len returns the number of producers in the table.
func (ps *Producers) Len() int { return ps.shardLRU.Len() }

// NextSequence returns the Sequence.Number that the producer's next batch must have.
func (ps *Producers) NextSequence(id uint64) uint64 {
	if p := ps.byID[id]; p != nil {
		return p.nextSequence
	}
	return 0
}

// Check returns Appended if q is its producer's next batch, and otherwise Duplicate or a rejection. With Duplicate
// and SequenceReused, it also returns the offset of the original. Batches are compared by the stored form of their
// records, because recovery rebuilds the digests from the log. committed is the shard's commit offset.
func (ps *Producers) Check(q Sequence, stored []byte, committed record.Offset) (model.Outcome, record.Offset) {
	if q.Records != 0 {
		return ps.checkRecordSequence(q, committed)
	}
	p := ps.byID[q.Producer]
	switch {
	case p == nil && q.Number == 0, p != nil && q.Number == p.nextSequence:
		return model.Appended, 0
	case p == nil:
		return model.UnknownProducer, 0
	case q.Number > p.nextSequence:
		return model.SequenceGap, 0
	case p.nextSequence-q.Number > windowBatches || q.Number < p.firstSequence:
		return model.SequenceExpired, 0
	}
	b := p.batches[q.Number%windowBatches]
	if b.digest != digest(stored) {
		return model.SequenceReused, b.baseOffset
	}
	return model.Duplicate, b.baseOffset
}

// Remember records a batch that Check has accepted and that the shard has stored at the offset base.
func (ps *Producers) Remember(q Sequence, stored []byte, base record.Offset) {
	if q.Records != 0 {
		ps.recordEpochBatch(q.Producer, epochBatch{sequence: q.Records.Stored(q.RecordCount), baseOffset: base})
		return
	}
	ps.recordBatch(q.Producer, q.Number, batchEntry{digest: digest(stored), baseOffset: base})
}

// RollBack removes the uncommitted batch at the offset base, and all later batches of its producer, from the table.
func (ps *Producers) RollBack(q Sequence, base record.Offset) {
	p := ps.byID[q.Producer]
	switch {
	case q.Records != 0:
		ps.rollbackEpochBatches(q.Producer, base)
	case p == nil || q.Number >= p.nextSequence:
	case q.Number == 0:
		p.remove()
	default:
		p.firstSequence, p.nextSequence = min(p.oldestSequence(), q.Number-1), q.Number
		if len(p.batches) < windowBatches {
			p.batches = p.batches[:q.Number]
		}
	}
}

// recordBatch adds a batch to its producer's history. During replay, it ignores repeated batches,
// and it drops the older history if batches are missing.
func (ps *Producers) recordBatch(id, sequence uint64, b batchEntry) {
	if p := ps.byID[id]; p != nil && sequence < p.nextSequence {
		return
	}
	p := ps.touch(id)
	bytesBefore := p.memoryBytes()
	if sequence > p.nextSequence {
		p.firstSequence = sequence
		p.batches = append(p.batches, make([]batchEntry, windowBatches-len(p.batches))...)
	}
	if len(p.batches) < windowBatches {
		p.batches = append(p.batches, b)
	} else {
		p.batches[sequence%windowBatches] = b
	}
	p.nextSequence = sequence + 1
	if grown := p.memoryBytes() - bytesBefore; grown > 0 {
		ps.owner.charge(grown)
		ps.owner.evictToLimits(p)
	}
}

// touch returns the producer with the given ID and marks it as the most recently active. It creates
// the producer if necessary. At a limit, it evicts the least recently active producers of the same
// tenant.
func (ps *Producers) touch(id uint64) *producer {
	if p := ps.byID[id]; p != nil {
		p.markActive()
		return p
	}
	for skips := 0; ps.shardLRU.Len() >= ps.pool.MaxPerTable && skips < maxPinnedSkips; {
		if !ps.shardLRU.Front().evict() {
			skips++
		}
	}
	if ps.byID == nil {
		ps.byID = make(map[uint64]*producer)
		ps.owner = ps.pool.producersOf(ps.tenant)
	}
	p := &producer{id: id, table: ps}
	ps.byID[id] = p
	ps.peakLength = max(ps.peakLength, len(ps.byID))
	ps.shardLRU.PushBack(p, &p.shardLink)
	ps.owner.lru.PushBack(p, &p.tenantLink)
	ps.owner.charge(p.memoryBytes())
	ps.owner.evictToLimits(p)
	return p
}

// oldestSequence returns the lowest sequence number that is still remembered.
func (p *producer) oldestSequence() uint64 {
	return max(p.firstSequence, p.nextSequence-min(p.nextSequence, windowBatches))
}

// markActive makes p the most recently active producer.
func (p *producer) markActive() {
	p.table.shardLRU.MoveToBack(&p.shardLink)
	p.table.owner.lru.MoveToBack(&p.tenantLink)
}

// evict removes p and returns true, unless p is pinned. A pinned producer counts as active instead.
func (p *producer) evict() bool {
	if isPinned := p.table.IsPinned; isPinned != nil && isPinned(p.id) {
		p.markActive()
		return false
	}
	p.remove()
	return true
}

// remove deletes p from its table and from both lists.
func (p *producer) remove() {
	ps := p.table
	delete(ps.byID, p.id)
	ps.shardLRU.Remove(&p.shardLink)
	ps.owner.remove(p)
	switch {
	case len(ps.byID) == 0:
		ps.byID, ps.owner, ps.peakLength = nil, nil, 0
	case len(ps.byID) < ps.peakLength/2: // a Go map never shrinks
		ps.byID = maps.Collect(maps.All(ps.byID))
		ps.peakLength = len(ps.byID)
	}
}

// Reset removes all producers from the table.
func (ps *Producers) Reset() {
	for p := ps.shardLRU.Front(); p != nil; p = ps.shardLRU.Front() {
		p.remove()
	}
}
