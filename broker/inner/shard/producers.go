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
	id       uint64
	expected uint64 // sequence of the next batch
	first    uint64 // nothing is known of sequences below; above 0 where the log has lost earlier batches
	// batches holds the newest, sequence n at n mod rememberedBatches. Sequences count from 0, so it grows by
	// appending.
	batches []rememberedBatch
	// Of a writer to keys, the newest write in place of batches.
	write write

	of    *producers
	links [2]struct{ older, newer *producer } // in the shard's list and in the host's
}

type rememberedBatch struct {
	digest uint64
	base   record.Offset
}

// Which of the links a list uses.
const (
	inShard = iota
	inHost
)

// A producerList is ordered by the newest batch, oldest first.
type producerList struct {
	oldest, newest *producer
	n              int
}

func (list *producerList) push(p *producer, by int) {
	p.links[by].older, p.links[by].newer = list.newest, nil
	if list.newest == nil {
		list.oldest = p
	} else {
		list.newest.links[by].newer = p
	}
	list.newest = p
	list.n++
}

func (list *producerList) remove(p *producer, by int) {
	older, newer := p.links[by].older, p.links[by].newer
	if older == nil {
		list.oldest = newer
	} else {
		older.links[by].newer = newer
	}
	if newer == nil {
		list.newest = older
	} else {
		newer.links[by].older = older
	}
	list.n--
}

// producers is the part of a shard that makes appends idempotent.
type producers struct {
	host *Host
	all  *producerList        // of its lane, or in memory of its host
	byID map[uint64]*producer // nil before the first
	list producerList
}

// judge looks up an idempotent batch. It returns Appended when the batch is the next one, and otherwise fills in a's
// answer. It compares the stored form of the records, because recovery reads that from the log.
func (ps *producers) judge(a *Append, stored []byte) Outcome {
	p := ps.byID[a.ProducerID]
	switch {
	case p == nil && a.Sequence == 0, p != nil && a.Sequence == p.expected:
		return Appended
	case p == nil:
		return UnknownProducer
	case a.Sequence > p.expected:
		a.Expected = p.expected
		return SequenceGap
	case p.expected-a.Sequence > rememberedBatches || a.Sequence < p.first:
		return SequenceExpired
	}
	b := p.batches[a.Sequence%rememberedBatches]
	a.Base = b.base
	if b.digest != digest(stored) {
		return SequenceReused
	}
	return Duplicate
}

// remember notes a batch that judge let pass.
func (ps *producers) remember(a *Append, stored []byte) {
	ps.note(a.ProducerID, a.Sequence, rememberedBatch{digest: digest(stored), base: a.Base})
}

// note records a batch. Batches read from the log may repeat, and some may be missing: then earlier ones are forgotten.
func (ps *producers) note(id, sequence uint64, b rememberedBatch) {
	if p := ps.byID[id]; p != nil && sequence < p.expected {
		return
	}
	p := ps.touch(id)
	if sequence > p.expected {
		p.first = sequence
		p.batches = append(p.batches, make([]rememberedBatch, rememberedBatches-len(p.batches))...)
	}
	if len(p.batches) < rememberedBatches {
		p.batches = append(p.batches, b)
	} else {
		p.batches[sequence%rememberedBatches] = b
	}
	p.expected = sequence + 1
}

// touch returns a producer, which becomes the newest one. At a bound a new one takes the place of that whose newest
// batch is oldest.
func (ps *producers) touch(id uint64) *producer {
	h, p := ps.host, ps.byID[id]
	if p == nil {
		if ps.list.n >= h.cfg.ShardProducers {
			ps.list.oldest.forget()
		}
		if ps.all.n >= h.cfg.Producers {
			ps.all.oldest.forget()
		}
		if ps.byID == nil {
			ps.byID = make(map[uint64]*producer)
		}
		p = &producer{id: id, of: ps}
		ps.byID[p.id] = p
	} else {
		ps.list.remove(p, inShard)
		ps.all.remove(p, inHost)
	}
	ps.list.push(p, inShard)
	ps.all.push(p, inHost)
	return p
}

// oldestSequence returns the first sequence that is remembered.
func (p *producer) oldestSequence() uint64 {
	return max(p.first, p.expected-min(p.expected, rememberedBatches))
}

func (p *producer) forget() {
	delete(p.of.byID, p.id)
	p.of.list.remove(p, inShard)
	p.of.all.remove(p, inHost)
}

// forget frees all, of a deleted shard.
func (ps *producers) forget() {
	for p := ps.list.oldest; p != nil; p = ps.list.oldest {
		p.forget()
	}
	ps.byID = nil
}
