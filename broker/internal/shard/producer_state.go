package shard

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/wal"
	"felix/wal/record"
)

// A producerState is the derived.State for idempotent producers. DurableLog.producerSnapshotter persists it.
type producerState struct {
	dedup.Producers
	shard *Shard
}

// sequence identifies an idempotent batch.
func (a *Append) sequence() dedup.Sequence {
	return dedup.Sequence{
		Producer: a.ProducerID, Number: a.Sequence,
		Records: a.RecordSequence, RecordCount: a.RecordCount, MayResume: a.MayResume,
	}
}

// checkAppend is like Check, and sets the response fields of a. It also recognizes a resent batch from which
// duplicates were dropped, and sets a.Duplicates as the first attempt did. The digest of the stored records verifies
// the reconstruction. If an original has left the table of IDs, the result is SequenceExpired.
func (d *producerState) checkAppend(a *Append, records []byte) (o model.Outcome) {
	s := d.shard
	o, a.BaseOffset = d.Check(a.sequence(), records, s.committed)
	if o == model.SequenceGap && a.RecordSequence == 0 {
		a.ExpectedSequence = d.NextSequence(a.ProducerID)
	}
	if o != model.SequenceReused || !a.HasIDs {
		return o
	}
	b := s.host.derived.Splitter.Split(a.Records, a.Key)
	a.Duplicates = s.ids.Table.EarlierDuplicates(&b, s.ids.Remote, a.BaseOffset)
	if o, _ := d.Check(a.sequence(), s.host.withoutDuplicates(a, &b), s.committed); o != model.Duplicate {
		a.Duplicates = nil
		return model.SequenceExpired
	}
	return model.Duplicate
}

func (d *producerState) Load(log wal.ShardState, r changelog.Restorer) {
	d.shard.log.producerSnapshotter.Load(log, r)
}

func (d *producerState) Apply(b *wal.Batch) {
	if b.Kind == wal.KindRecords {
		d.Producers.Apply(b)
	}
}

func (d *producerState) Resume() {
	d.shard.log.producerSnapshotter.Reset(d.Len() > 0)
}

// RollBack finds the uncommitted batches in awaitingDisk, so it must run before that queue is emptied.
func (d *producerState) RollBack(record.Offset) {
	for a := d.shard.log.awaitingDisk.first; a != nil; a = a.next {
		if a.deferredOutcome == model.Appended && a.Idempotent && a.Commit == nil {
			d.Producers.RollBack(a.sequence(), a.BaseOffset)
		}
	}
}

func (d *producerState) Reset() {
	d.Producers.Reset()
	if log := d.shard.log; log != nil {
		log.producerSnapshotter.Reset(false)
	}
}

// MemoryBytes returns 0, because dedup.Pool evicts producers across shards and therefore charges them itself.
func (d *producerState) MemoryBytes() int64 { return 0 }
