package shard

import (
	"hash/crc32"

	"felix/wal/record"
)

// rememberedBatches is how many batches of a producer a shard can answer again: WIRE section 13.
const rememberedBatches = 64

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// digest is the checksum and length of a batch's payloads. It finds a client that sends other payloads under the same
// sequence; it is no defence against a forger.
func digest(records []byte) uint64 { return extendDigest(0, records) }

// extendDigest returns the digest of records behind those of another one.
func extendDigest(before uint64, records []byte) uint64 {
	return uint64(crc32.Update(uint32(before>>32), castagnoli,
		records))<<32 | uint64(uint32(before)+uint32(len(records)))
}

// A producer is what a shard knows of one idempotent producer. It is owned by the shard's loop.
type producer struct {
	id            uint64
	nextSequence  uint64 // sequence of the next batch
	firstSequence uint64 // nothing is known of sequences below; above 0 where the log has lost earlier batches
	// batches holds the newest, sequence n at n mod rememberedBatches. Sequences count from 0, so it grows by
	// appending.
	batches []rememberedBatch
	// Of a writer to keys, the newest write in place of batches.
	lastWrite writeResult

	table *producerTable
	links [2]struct{ older, newer *producer } // in the shard's list and in the host's
}

type rememberedBatch struct {
	digest uint64
	base   record.Offset
}

// Which of the links a list uses.
const (
	shardLinks = iota
	sharedLinks
)

// A producerList is ordered by the newest batch, oldest first.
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

// producerTable is the part of a shard that makes appends idempotent.
type producerTable struct {
	host       *Host
	sharedList *producerList        // of its lane, or in memory of its host
	byID       map[uint64]*producer // nil before the first
	list       producerList
}

// checkSequence looks up an idempotent batch. It returns Appended when the batch is the next one, and otherwise fills in a's
// answer. It compares the stored form of the records, because recovery reads that from the log.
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

// rememberAppend notes a batch that judge let pass.
func (ps *producerTable) rememberAppend(a *Append, stored []byte) {
	ps.recordBatch(a.ProducerID, a.Sequence, rememberedBatch{digest: digest(stored), base: a.Base})
}

// recordBatch records a batch. Batches read from the log may repeat, and some may be missing: then earlier ones are forgotten.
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

// touch returns a producer, which becomes the newest one. At a bound a new one takes the place of that whose newest
// batch is oldest.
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

// oldestSequence returns the first sequence that is remembered.
func (p *producer) oldestSequence() uint64 {
	return max(p.firstSequence, p.nextSequence-min(p.nextSequence, rememberedBatches))
}

func (p *producer) remove() {
	delete(p.table.byID, p.id)
	p.table.list.remove(p, shardLinks)
	p.table.sharedList.remove(p, sharedLinks)
}

// reset frees all, of a deleted shard.
func (ps *producerTable) reset() {
	for p := ps.list.oldest; p != nil; p = ps.list.oldest {
		p.remove()
	}
	ps.byID = nil
}
