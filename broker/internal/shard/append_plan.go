package shard

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/dedup"
	"felix/core"
)

// An append has three stages, which run without a pause on the shard's loop:
//
//  1. decide detects a resent batch and duplicate messages, and fills in an appendPlan.
//  2. The plan is written to the ring (appender.appendInMemory) or to the lane (DurableLog.writePlan).
//  3. remember records the batch, so that later decisions take it into account. If the write has failed, discard
//     runs instead.
//
// Durable and in-memory shards share the first and the last stage, which this file has.

// An appendPlan describes the part of an Append that the shard stores. It lives on the stack for one attempt.
type appendPlan struct {
	records    []byte // without duplicate messages; valid until the host's next decision
	count      uint32 // the number of records, which can be 0
	attributed bool   // each record starts with attributes
	// fromProducer reports that the producer table tracks the batch's sequence number. The changelog tracks those
	// of commits.
	fromProducer bool
	addedIDs     dedup.Span // the message IDs that decide has inserted
}

// isPlain reports whether a has no sequence number, no message IDs and no key for the whole batch. Such a batch is
// stored as it is, so its plan needs no decision.
func (a *Append) isPlain() bool { return !a.Idempotent && !a.HasIDs && a.Key == nil }

// decide fills in plan for a. If the outcome is Appended and the error is nil, the caller must call remember or
// discard. Any other outcome is that of a resent or misnumbered batch. The errors are those of derived.IDs.Insert.
func (p *appender) decide(l *core.Loop, a *Append, plan *appendPlan) (o model.Outcome, err error) {
	s := p.shard
	plan.records, plan.attributed = a.Records, a.HasAttributes
	if a.KeyExpansionBytes() > 0 {
		plan.records, plan.attributed = s.host.keyedRecords(a), true
	}
	plan.fromProducer = a.Idempotent && a.Commit == nil
	if plan.fromProducer {
		if o := s.producers.checkAppend(a, plan.records); o != model.Appended {
			return o, nil
		}
	}
	if a.HasIDs {
		plan.records, plan.addedIDs, err = s.ids.dropDuplicates(l, a)
	}
	plan.count = a.StoredRecordCount()
	return model.Appended, err
}

// remember keeps the message IDs and the sequence number of a batch that was stored at a.BaseOffset.
func (p *appender) remember(a *Append, plan *appendPlan) {
	if a.HasIDs {
		p.shard.ids.Keep(plan.addedIDs)
	}
	if plan.fromProducer {
		p.shard.producers.Remember(a.sequence(), plan.records, a.BaseOffset)
	}
}

// discard undoes decide for a batch that was not stored.
func (p *appender) discard(a *Append) {
	if a.HasIDs {
		p.shard.ids.Discard(a.Records)
		a.Duplicates = nil
	}
}
