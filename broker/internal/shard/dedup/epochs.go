package dedup

import (
	"encoding/binary"
	"slices"

	"felix/broker/internal/base/model"
	"felix/wal"
	"felix/wal/record"
)

// This file implements the rule for producers that have epochs and number their records, as Kafka's
// producers do. See "Producers with epochs" in the package documentation.

// A RecordSequence identifies a batch of a producer that numbers its records. It is stored as the
// sequence number of the batch in the log, so the layout is part of the on-disk format:
//
//	bit 63  set      bits 62-47  record count - 1      bits 46-31  epoch      bits 30-0  first record
//
// The sequence numbers of other producers count their batches from 0, and so never reach bit 63.
//
// A RecordSequence covers at most maxSequenceRecords. A larger batch arrives with the sequence of its first
// records, which must follow the previous batch. It is stored with the sequence of its last records, which the
// next batch must follow; see Stored.
type RecordSequence uint64

const (
	recordSequenceFlag = 1 << 63
	recordCountShift   = 47
	epochShift         = 31
	maxSequenceRecords = 1 << 16
	// recordNumberMask wraps record numbers at 2^31.
	recordNumberMask = 1<<epochShift - 1
	// maxRecordDistance is half of the range of record numbers. A number that is further behind
	// another number counts as ahead of it.
	maxRecordDistance = 1 << 30

	// epochWindowBatches is the number of recent batches per producer whose offsets a shard remembers.
	// Kafka's clients have at most 5 batches in flight on one connection.
	epochWindowBatches = 16
)

// NewRecordSequence returns the sequence of a batch of at least one record. epoch and
// firstRecord must not be negative.
func NewRecordSequence(epoch int16, firstRecord int32, recordCount uint32) RecordSequence {
	return recordSequenceFlag | RecordSequence(min(recordCount, maxSequenceRecords)-1)<<recordCountShift |
		RecordSequence(epoch)<<epochShift | RecordSequence(firstRecord)
}

// IsValidFor reports whether q is a result of NewRecordSequence for a batch of recordCount records.
func (q RecordSequence) IsValidFor(recordCount uint32) bool {
	epoch := int16(q.epoch())
	return recordCount > 0 && epoch >= 0 && q == NewRecordSequence(epoch, int32(q.firstRecord()), recordCount)
}

// Stored returns the sequence with which a batch of recordCount records that starts with q is stored. It
// returns zero if q is zero.
func (q RecordSequence) Stored(recordCount uint32) RecordSequence {
	if q == 0 || recordCount <= maxSequenceRecords {
		return q
	}
	first := (q.firstRecord() + recordCount - maxSequenceRecords) & recordNumberMask
	return q&^recordNumberMask | RecordSequence(first)
}

func (q RecordSequence) epoch() uint16       { return uint16(q >> epochShift) }
func (q RecordSequence) firstRecord() uint32 { return uint32(q & recordNumberMask) }
func (q RecordSequence) recordCount() uint32 { return uint32(uint16(q>>recordCountShift)) + 1 }

// distanceTo returns the number of records from the start of q to the start of later.
func (q RecordSequence) distanceTo(later RecordSequence) uint32 {
	return (later.firstRecord() - q.firstRecord()) & recordNumberMask
}

// follows reports whether q is the batch directly after previous.
func (q RecordSequence) follows(previous RecordSequence) bool {
	return q.epoch() == previous.epoch() && previous.distanceTo(q) == previous.recordCount()
}

// SameEpoch reports whether both batches belong to the same epoch of their producer.
func (q RecordSequence) SameEpoch(other RecordSequence) bool { return q.epoch() == other.epoch() }

// After reports whether q starts after the start of other, which must have the same epoch.
func (q RecordSequence) After(other RecordSequence) bool {
	return q.distanceTo(other) > maxRecordDistance
}

// An epochHistory holds the latest batches of a producer with epochs. It is never empty.
type epochHistory struct {
	batches [epochWindowBatches]epochBatch // oldest first
	length  uint32
	// olderRecords is the number of stored records that directly precede the oldest batch in its
	// epoch. It is at most maxRecordDistance.
	olderRecords uint32
}

type epochBatch struct {
	sequence   RecordSequence
	baseOffset record.Offset
}

func (h *epochHistory) newest() epochBatch { return h.batches[h.length-1] }

// add appends b, and drops the oldest batch if the history is full.
func (h *epochHistory) add(b epochBatch) {
	if h.length == epochWindowBatches {
		if dropped := h.batches[0].sequence; h.batches[1].sequence.follows(dropped) {
			h.olderRecords = min(h.olderRecords+dropped.recordCount(), maxRecordDistance)
		} else {
			h.olderRecords = 0
		}
		copy(h.batches[:], h.batches[1:])
		h.length--
	}
	h.batches[h.length] = b
	h.length++
}

// storedEarlier reports whether all records of q were stored before the oldest remembered batch.
func (h *epochHistory) storedEarlier(q RecordSequence) bool {
	oldest := h.batches[0].sequence
	distance := q.distanceTo(oldest)
	return q.SameEpoch(oldest) && distance >= q.recordCount() && distance <= h.olderRecords
}

// historyOf returns the history of a producer with epochs, or nil if the producer is unknown.
func (ps *Producers) historyOf(id uint64) *epochHistory {
	if p := ps.byID[id]; p != nil {
		return p.epochs
	}
	return nil
}

// EachWithEpochs calls f for each producer that has epochs, with the epoch and the number of its latest record.
func (ps *Producers) EachWithEpochs(f func(id uint64, epoch int16, lastRecord int32)) {
	for id, p := range ps.byID {
		if p.epochs != nil {
			q := p.epochs.newest().sequence
			f(id, int16(q.epoch()), int32((q.firstRecord()+q.recordCount()-1)&recordNumberMask))
		}
	}
}

// checkRecordSequence implements Check for a batch that has a RecordSequence.
func (ps *Producers) checkRecordSequence(batch Sequence, committed record.Offset) (model.Outcome, record.Offset) {
	q, h := batch.Records, ps.historyOf(batch.Producer)
	if h == nil {
		// The rule also applies to an empty shard, whose stream may have replaced a stream that knew the producer.
		if q.firstRecord() == 0 || batch.MayResume {
			return model.Appended, 0
		}
		return model.UnknownProducer, 0
	}
	newest := h.newest().sequence
	switch {
	case q.follows(newest), q.epoch() > newest.epoch() && q.firstRecord() == 0:
		return model.Appended, 0
	case q.epoch() < newest.epoch():
		return model.StaleEpoch, 0
	}
	stored := q.Stored(batch.RecordCount)
	for _, b := range slices.Backward(h.batches[:h.length]) {
		if b.sequence == stored {
			return model.Duplicate, b.baseOffset
		}
	}
	switch {
	case !h.storedEarlier(q) || !h.storedEarlier(stored):
		return model.SequenceGap, 0
	case h.batches[0].baseOffset > committed:
		return model.Overloaded, 0 // the original may not be committed yet
	}
	return model.SequenceExpired, 0
}

// recordEpochBatch adds a batch to the history of its producer, and returns that history.
func (ps *Producers) recordEpochBatch(id uint64, b epochBatch) *epochHistory {
	p := ps.touch(id)
	if p.epochs != nil {
		p.epochs.add(b)
		return p.epochs
	}
	bytesBefore := p.memoryBytes()
	p.epochs = new(epochHistory)
	p.epochs.add(b)
	ps.owner.charge(p.memoryBytes() - bytesBefore)
	ps.owner.evictToLimits(p)
	return p.epochs
}

// applyEpochBatch records a batch from the log. It does not check the sequence, because the leader may
// have evicted a producer that this replica remembers. It ignores a batch that the history already
// covers, and the later pieces of a batch that is read in pieces.
func (ps *Producers) applyEpochBatch(b *wal.Batch) {
	q := RecordSequence(b.Sequence)
	if h := ps.historyOf(b.Producer); h != nil && (h.newest().sequence == q || h.newest().baseOffset >= b.Base) {
		return
	}
	ps.recordEpochBatch(b.Producer, epochBatch{sequence: q, baseOffset: b.Base})
}

// rollbackEpochBatches removes the batches of a producer from the given offset on.
func (ps *Producers) rollbackEpochBatches(id uint64, from record.Offset) {
	h := ps.historyOf(id)
	if h == nil {
		return
	}
	for h.length > 0 && h.newest().baseOffset >= from {
		h.length--
	}
	if h.length == 0 {
		ps.byID[id].remove()
	}
}

// appendSnapshotEntry appends the entry of the producer with the given ID to a producer snapshot.
func (h *epochHistory) appendSnapshotEntry(dst []byte, id uint64) []byte {
	le := binary.LittleEndian
	dst = le.AppendUint64(dst, id)
	dst = le.AppendUint64(dst, recordSequenceFlag|uint64(h.olderRecords))
	dst = le.AppendUint32(dst, h.length)
	for _, b := range h.batches[:h.length] {
		dst = le.AppendUint64(dst, uint64(b.sequence))
		dst = le.AppendUint64(dst, uint64(b.baseOffset))
	}
	return dst
}

// restoreEpochHistory adds the encoded batches of a snapshot entry, of which there is at least one, to
// the table. It reports whether the entry is valid.
func (ps *Producers) restoreEpochHistory(id, olderRecords uint64, batches []byte) bool {
	if olderRecords > maxRecordDistance || len(batches) > epochWindowBatches*batchEntryBytes {
		return false
	}
	le := binary.LittleEndian
	var h *epochHistory
	for b := range slices.Chunk(batches, batchEntryBytes) {
		h = ps.recordEpochBatch(id, epochBatch{RecordSequence(le.Uint64(b)), record.Offset(le.Uint64(b[8:]))})
	}
	h.olderRecords = uint32(olderRecords)
	return true
}
