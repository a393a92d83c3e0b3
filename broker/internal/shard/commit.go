package shard

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A Commit extends an Append to a durable stream with a condition, with changes to the shard's
// key-value state, or both. The records and changes are applied atomically. The FLX1 request
// publish_if is a Commit with only a condition.
type Commit struct {
	// If HasExpectedOffset is set, the shard's next offset must equal ExpectedOffset. Otherwise the
	// Append fails with OffsetMismatch, and its BaseOffset has the actual next offset.
	ExpectedOffset    record.Offset
	HasExpectedOffset bool
	expectsGap        bool // the shard has only skipped offsets from ExpectedOffset on, which meets the condition
	// Changes are applied together with the records, and are visible to every reader that has seen
	// the records. Their version is the offset of the first record. cache.Submit reads them.
	// If Changes is non-nil, even if it is empty, the Append waits for an fsync regardless of the
	// stream's mode. If it is nil, the Append is a plain conditional publish.
	Changes []StateChange
	// KeyPrefix is prepended to the key of every change. It is stored separately so that a waiting
	// commit holds only one copy of it. A key has at most MaxKeyBytes, including the prefix.
	KeyPrefix []byte
}

// A StateChange puts or deletes a key. A later change of the same key wins.
type StateChange struct {
	Key, Value []byte
	Delete     bool
}

// OffsetMismatch reports whether c expects an offset other than next, the shard's next offset. c
// may be nil.
func (c *Commit) OffsetMismatch(next record.Offset) bool {
	return c != nil && c.HasExpectedOffset && c.ExpectedOffset != next && !c.expectsGap
}

// A CommitStore holds the keys that commits change, and the results of idempotent commits. The Attachment of
// KeyService implements it.
type CommitStore interface {
	// CheckCommit checks an idempotent commit, given the shard's next offset. It returns Appended if the commit must be
	// appended, and Pending if the lane is busy. With Duplicate and OffsetMismatch it sets a.BaseOffset, and the
	// response must wait until the changelog is committed up to upTo. Any other outcome is a rejection.
	CheckCommit(l *core.Loop, a *Append, next record.Offset) (o model.Outcome, upTo record.Offset)
	// AppendCommit writes the changes of a and then its records to the lane, both in one commit group. It returns
	// the lane's error or a model.RejectedError.
	AppendCommit(l *core.Loop, a *Append, records *wal.Batch) error
}

func commitStoreOf(s *Shard) CommitStore {
	s.Changelog() // attaches the services
	return s.Attachments[KeyService].(CommitStore)
}

// checkCommit checks the sequence number and the expected offset of an append with a Commit. If proceed is true, the
// caller must append the commit. Otherwise, if done is true, the response has been sent or scheduled. If both are
// false, the lane is busy and the caller must retry.
func (log *DurableLog) checkCommit(l *core.Loop, a *Append) (proceed, done bool) {
	s, c := log.shard, a.Commit
	if c.HasExpectedOffset {
		c.expectsGap = log.endsWithGapFrom(c.ExpectedOffset)
	}
	if a.Idempotent {
		if proceed, done := log.checkIdempotentCommit(l, a); !proceed {
			return false, done
		}
	}
	if !c.OffsetMismatch(s.appended) {
		return true, false
	}
	a.BaseOffset, a.deferredOutcome = s.appended, model.OffsetMismatch
	switch {
	case s.appended <= s.committed:
		log.finishWithoutAppend(l, a, model.OffsetMismatch)
	case log.failed:
		a.finish(l, model.StorageFailed)
	default:
		log.awaitingDisk.push(a)
	}
	return false, true
}

// checkIdempotentCommit is the part of checkCommit that the CommitStore decides. A commit with the wrong expected
// offset still consumes its sequence number.
func (log *DurableLog) checkIdempotentCommit(l *core.Loop, a *Append) (proceed, done bool) {
	s := log.shard
	switch o, upTo := commitStoreOf(s).CheckCommit(l, a, s.appended); o {
	case model.Appended:
		return true, false
	case model.Pending:
		return false, false
	case model.Duplicate, model.OffsetMismatch:
		a.deferredOutcome = o
		a.waitingShard = s
		s.changelog.WaitForCommit(l, upTo, a)
	case model.UnknownProducer, model.SequenceGap, model.SequenceExpired, model.SequenceReused:
		log.finishWithoutAppend(l, a, o)
	default:
		a.finish(l, o)
	}
	return false, true
}

// OnCommitted implements changelog.CommitWaiter. It completes an idempotent commit that was a duplicate or
// failed its condition.
func (a *Append) OnCommitted(l *core.Loop, ok bool) {
	if !ok {
		a.deferredOutcome = a.waitingShard.AbandonedOutcome()
	}
	a.finish(l, a.deferredOutcome)
}

// appendCommit writes the request's state changes and then its record batch b to the lane, both in
// one commit group.
func (log *DurableLog) appendCommit(l *core.Loop, a *Append, b *wal.Batch) error {
	ln, c := log.lane, a.Commit
	if len(c.Changes) == 0 && !a.Idempotent {
		_, err := ln.Log().Append(b, wal.OnCommit, log.writer.Token(lane.TokenAppend))
		return err
	}
	return commitStoreOf(log.shard).AppendCommit(l, a, b)
}
