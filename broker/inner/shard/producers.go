package shard

import (
	"hash/crc32"

	"felix/wal/record"
)

// rememberedBatches is the number of recent batches per producer for which a shard detects
// duplicates. FLX1 guarantees this window to clients.
const rememberedBatches = 64

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// digest returns the CRC-32C and length of a batch's records, packed into 64 bits. It detects a
// client that reuses a sequence number by mistake. It is not a cryptographic hash.
func digest(records []byte) uint64 { return extendDigest(0, records) }

// extendDigest returns the digest of the data with the digest before, followed by records.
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
	// batches below this sequence are unknown; nonzero after a gap in the log
	firstSequence uint64
	// batches is a ring of the newest batches, with sequence n at index n mod rememberedBatches.
	// Sequences start at 0, so it grows by appending until it is full.
	batches []rememberedBatch
	// lastWrite replaces batches for a producer in a writerTable.
	lastWrite writeResult

	table *producerTable
	links [2]struct{ older, newer *producer } // indexed by shardLinks and sharedLinks
}

// A rememberedBatch holds the data needed to respond to a duplicate of a batch.
type rememberedBatch struct {
	digest uint64
	base   record.Offset
}

// Indexes into producer.links, for producerTable.list and producerTable.sharedList.
const (
	shardLinks = iota
	sharedLinks
)

// A producerList is an intrusive list of producers, from the least to the most recently active.
type producerList struct {
	oldest, newest *producer
	n              int
}

func (list *producerList) push(p *producer, link int) {
	p.links[link].older, p.links[link].newer = list.newest, nil
	if list.newest == nil {
		list.oldest = p
	} else {
		list.newest.links[link].newer = p
	}
	list.newest = p
	list.n++
}

func (list *producerList) remove(p *producer, link int) {
	older, newer := p.links[link].older, p.links[link].newer
	if older == nil {
		list.oldest = newer
	} else {
		older.links[link].newer = newer
	}
	if newer == nil {
		list.newest = older
	} else {
		newer.links[link].older = older
	}
	list.n--
}

// A producerTable tracks the sequence numbers of a shard's idempotent producers, to detect
// duplicate batches.
type producerTable struct {
	host *Host
	// producers of the whole lane, or of the host for in-memory shards
	sharedList *producerList
	byID       map[uint64]*producer // nil until the first producer is added
	list       producerList
}

// checkSequence returns Appended if a is its producer's next batch. Otherwise it returns the
// outcome for a and sets its response fields. It compares the stored form of the records, because
// recovery rebuilds the digests from the log.
func (ps *producerTable) checkSequence(a *Append, stored []byte) Outcome {
	p := ps.byID[a.ProducerID]
	switch {
	case p == nil && a.Sequence == 0, p != nil && a.Sequence == p.nextSequence:
		return Appended
	case p == nil:
		return UnknownProducer
	case a.Sequence > p.nextSequence:
		a.ExpectedSequence = p.nextSequence
		return SequenceGap
	case p.nextSequence-a.Sequence > rememberedBatches || a.Sequence < p.firstSequence:
		return SequenceExpired
	}
	b := p.batches[a.Sequence%rememberedBatches]
	a.Base = b.base
	if b.digest != digest(stored) {
		return SequenceReused
	}
	return Duplicate
}

// rememberAppend records a batch that checkSequence has accepted.
func (ps *producerTable) rememberAppend(a *Append, stored []byte) {
	ps.recordBatch(a.ProducerID, a.Sequence, rememberedBatch{digest: digest(stored), base: a.Base})
}

// recordBatch adds a batch to its producer's history. During replay, it ignores repeated batches,
// and it drops the older history if batches are missing.
func (ps *producerTable) recordBatch(id, sequence uint64, b rememberedBatch) {
	if p := ps.byID[id]; p != nil && sequence < p.nextSequence {
		return
	}
	p := ps.touch(id)
	if sequence > p.nextSequence {
		p.firstSequence = sequence
		p.batches = append(p.batches, make([]rememberedBatch, rememberedBatches-len(p.batches))...)
	}
	if len(p.batches) < rememberedBatches {
		p.batches = append(p.batches, b)
	} else {
		p.batches[sequence%rememberedBatches] = b
	}
	p.nextSequence = sequence + 1
}

// touch returns the producer with the given ID and marks it as the most recently active. It creates
// the producer if necessary, evicting the least recently active producer at a limit.
func (ps *producerTable) touch(id uint64) *producer {
	h, p := ps.host, ps.byID[id]
	if p == nil {
		if ps.list.n >= h.cfg.MaxProducersPerShard {
			ps.list.oldest.remove()
		}
		if ps.sharedList.n >= h.cfg.MaxProducers {
			ps.sharedList.oldest.remove()
		}
		if ps.byID == nil {
			ps.byID = make(map[uint64]*producer)
		}
		p = &producer{id: id, table: ps}
		ps.byID[p.id] = p
	} else {
		ps.list.remove(p, shardLinks)
		ps.sharedList.remove(p, sharedLinks)
	}
	ps.list.push(p, shardLinks)
	ps.sharedList.push(p, sharedLinks)
	return p
}

// oldestSequence returns the lowest sequence number that is still remembered.
func (p *producer) oldestSequence() uint64 {
	return max(p.firstSequence, p.nextSequence-min(p.nextSequence, rememberedBatches))
}

// remove deletes p from its table and from both lists.
func (p *producer) remove() {
	delete(p.table.byID, p.id)
	p.table.list.remove(p, shardLinks)
	p.table.sharedList.remove(p, sharedLinks)
}

// reset removes all producers from the table.
func (ps *producerTable) reset() {
	for p := ps.list.oldest; p != nil; p = ps.list.oldest {
		p.remove()
	}
	ps.byID = nil
}
