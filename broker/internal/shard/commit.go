package shard

import (
	"slices"

	"felix/broker/internal/cache"
	"felix/broker/internal/changelog"
	"felix/broker/internal/dedup"
	"felix/broker/internal/lane"
	"felix/broker/internal/model"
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
	// Changes are applied together with the records, and are visible to every reader that has seen
	// the records. Their version is the offset of the first record. Shard.SubmitCache reads them.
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

// offsetMismatch reports whether c expects an offset other than next, the shard's next offset. c
// may be nil.
func (c *Commit) offsetMismatch(next record.Offset) bool {
	return c != nil && c.HasExpectedOffset && c.ExpectedOffset != next
}

// estimateEncodedBytes returns about the size of c's changes in the changelog, so that its buffer grows
// only once.
func (c *Commit) estimateEncodedBytes() int {
	const overheadBytes = 32 // lengths, flags and the version
	bytes := 0
	for i := range c.Changes {
		bytes += overheadBytes + len(c.KeyPrefix) + len(c.Changes[i].Key) + len(c.Changes[i].Value)
	}
	return bytes
}

// admitCommit returns a model.RejectedError if the tenant may not add the new keys of c. A commit that
// only overwrites and deletes keys is always admitted.
func (s *Shard) admitCommit(c *Commit) error {
	var count, bytes int64
	key := slices.Clip(c.KeyPrefix)
	for i := range c.Changes {
		key = append(key[:len(c.KeyPrefix)], c.Changes[i].Key...)
		if !c.Changes[i].Delete && !s.cacheStore.Lookup(false, key, 0).Found {
			count++
			bytes += cache.NewKeyBytes(len(key))
		}
	}
	if count == 0 {
		return nil
	}
	if o := s.cacheStore.admitKeys(count, bytes); o != model.Pending {
		return model.RejectedError{Outcome: o}
	}
	return nil
}

// checkIdempotentCommit checks the sequence number and the expected offset of an idempotent commit.
// If proceed is true, the caller must append the commit. Otherwise, if done is true, the response
// has been sent or scheduled. If both are false, the lane is busy and the caller must retry. A
// commit with the wrong expected offset still consumes its sequence number.
func (s *Shard) checkIdempotentCommit(l *core.Loop, a *Append) (proceed, done bool) {
	cl, digest := s.Changelog(), a.digest()
	w, expected, o := s.cacheStore.idempotentWriters.Check(a.ProducerID, a.Sequence, digest)
	switch {
	case o == model.Duplicate:
	case o != model.Appended:
		a.ExpectedSequence = expected
		s.finishWithoutAppend(l, a, o)
		return false, true
	case !cl.HasMemoryForChange():
		a.finish(l, model.KeyMemoryFull)
		return false, true
	case !a.Commit.offsetMismatch(s.appended):
		return true, false
	default:
		o, busy := cl.Reserve(l, changelog.HeaderBytes+dedup.WriteResultBytes, false)
		if busy {
			return false, false
		}
		if o != model.Pending {
			a.finish(l, o)
			return false, true
		}
		w = dedup.WriteResult{Digest: digest, Value: uint64(s.appended)}
		w.Offset = appendResult(l, cl, a.ProducerID, a.Sequence, w)
	}
	a.BaseOffset, a.deferredOutcome = record.Offset(w.Value), model.OffsetMismatch
	if w.Flags&dedup.WriteApplied != 0 {
		a.deferredOutcome = model.Duplicate
	}
	a.waitingShard = s
	cl.WaitForCommit(l, w.Offset+1, a)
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
func (s *Shard) appendCommit(l *core.Loop, a *Append, b *wal.Batch) error {
	ln, c := s.log.lane, a.Commit
	if len(c.Changes) == 0 && !a.Idempotent {
		_, err := ln.Log().Append(b, wal.OnCommit, s.log.writer.Token(lane.TokenAppend))
		return err
	}
	cl := s.Changelog()
	if cl.Failed() {
		return wal.ErrPoisoned
	}
	if err := s.admitCommit(c); err != nil {
		return err
	}
	return cl.AppendWithRecords(l, b, c.estimateEncodedBytes(), func() { s.stageCommit(a, b.Base) })
}

// stageCommit stages the changes of a commit whose records start at base.
func (s *Shard) stageCommit(a *Append, base record.Offset) {
	cl, c := s.changelog, a.Commit
	key := slices.Clip(c.KeyPrefix)
	for i := range c.Changes {
		from := &c.Changes[i]
		key = append(key[:len(c.KeyPrefix)], from.Key...)
		change := cache.Change{Op: cache.Put, Key: key, Value: from.Value, Version: base, HasVersion: true}
		if from.Delete {
			change.Op, change.Value = cache.Delete, nil
		}
		s.host.changeBuf = change.Append(s.host.changeBuf[:0])
		cl.Stage(changelog.KindCache, s.cacheStore.PartitionOf(&change), s.host.changeBuf)
	}
	if a.Idempotent {
		w := dedup.WriteResult{Digest: a.digest(), Flags: dedup.WriteApplied, Value: uint64(base)}
		s.host.changeBuf = dedup.AppendWriteResult(s.host.changeBuf[:0], a.ProducerID, a.Sequence, &w)
		cl.Stage(changelog.KindIdempotentWrite, 0, s.host.changeBuf)
	}
	if cap(s.host.changeBuf) > model.MaxScratchBytes {
		s.host.changeBuf = nil
	}
}
