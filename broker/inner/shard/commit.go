package shard

import (
	"errors"
	"slices"

	"felix/broker/inner/cache"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A Commit makes an Append to a durable stream conditional, has it change keyed state of the shard, or both. All of it
// happens or nothing. publish_if is an Append with a condition alone.
type Commit struct {
	// Expected has to be the shard's next offset if HasExpected is set. Otherwise the Append ends with OffsetMismatch
	// and the next offset in Base.
	Expected    record.Offset
	HasExpected bool
	// Changes are made with the records. What they write has the offset of the first record as its version, and is read
	// as the values of a cache are (SubmitCache). Readers who see the records find the changes. The Append waits for the
	// disk, whatever the stream's mode is. Nil, which no changes are not, leaves a publish that is only conditional.
	Changes []StateChange
	// KeyPrefix is put in front of the key of every change. It is kept apart so that a commit holds
	// one copy of it while it waits. With the prefix a key has at most MaxKeyBytes.
	KeyPrefix []byte
}

// A StateChange puts or deletes a key. A later change of the same key wins.
type StateChange struct {
	Key, Value []byte
	Delete     bool
}

func (c *Commit) offsetMismatch(next record.Offset) bool {
	return c != nil && c.HasExpected && c.Expected != next
}

var errKeyMemoryFull = errors.New("replicate: keys have all the memory that they may")

// checkIdempotentCommit answers a numbered commit that is not to be appended: since it was before, or since the shard is not where
// it expects it to be, which takes its number, too. It returns false for done when the lane is busy, and next for one
// that is to be appended.
func (s *Shard) checkIdempotentCommit(l *core.Loop, a *Append) (proceed, done bool) {
	cl, digest := s.ensureChangelog(), a.digest()
	w, expected, o := s.store.writers.checkSequence(a.ProducerID, a.Sequence, digest)
	switch {
	case o == Duplicate:
	case o != Appended:
		a.ExpectedSequence = expected
		s.finishWithoutAppend(l, a, o)
		return false, true
	case !a.Commit.offsetMismatch(s.appended):
		return true, false
	default:
		o, busy := cl.reserve(l, changeHeaderBytes+writeResultBytes, false)
		if busy {
			return false, false
		}
		if o != Pending {
			a.finish(l, o)
			return false, true
		}
		w = writeResult{digest: digest, value: uint64(s.appended)}
		w.offset = s.store.writers.appendResult(l, cl, a.ProducerID, a.Sequence, w)
	}
	a.Base, a.deferredOutcome = record.Offset(w.value), OffsetMismatch
	if w.flags&writeApplied != 0 {
		a.deferredOutcome = Duplicate
	}
	a.heldBy = s
	cl.waitForCommit(l, w.offset+1, a)
	return false, true
}

// OnCommitted implements committer, for the answer to a numbered commit that was not appended now.
func (a *Append) OnCommitted(l *core.Loop, ok bool) {
	if !ok {
		a.deferredOutcome = a.heldBy.abandonedOutcome()
	}
	a.finish(l, a.deferredOutcome)
}

// appendCommit appends a batch of the shard in one group with its changes, which stand before it.
func (s *Shard) appendCommit(l *core.Loop, a *Append, b *wal.Batch) error {
	ln, c := s.log.lane, a.Commit
	if len(c.Changes) == 0 && !a.Idempotent {
		_, err := ln.Log().Append(b, wal.OnCommit, ln.token(s, tokenAppend))
		return err
	}
	cl := s.ensureChangelog()
	if cl.failed {
		return wal.ErrPoisoned
	}
	full := s.store.keyMemoryFull()
	bytes, count, first := len(cl.buffer), cl.bufferCount, cl.appended
	key := slices.Clip(c.KeyPrefix)
	for i := range c.Changes {
		from := &c.Changes[i]
		key = append(key[:len(c.KeyPrefix)], from.Key...)
		change := cache.Change{Op: cache.Put, Key: key, Value: from.Value, Version: b.Base, HasVersion: true}
		if from.Delete {
			change.Op, change.Value = cache.Delete, nil
		} else if full && !s.store.Look(false, key, 0).Found {
			cl.buffer, cl.bufferCount, cl.appended = cl.buffer[:bytes], count, first
			return errKeyMemoryFull
		}
		s.host.changeBuf = change.Append(s.host.changeBuf[:0])
		cl.bufferChange(slotOf(changeCache, s.store.PartOf(&change)), s.host.changeBuf)
	}
	if a.Idempotent {
		w := writeResult{digest: a.digest(), flags: writeApplied, value: uint64(b.Base)}
		s.host.changeBuf = appendWriteResult(s.host.changeBuf[:0], a.ProducerID, a.Sequence, &w)
		cl.bufferChange(slotOf(changeWriter, 0), s.host.changeBuf)
	}
	changes, err := cl.buildBatch(l)
	if err == nil {
		err = ln.Log().AppendPair(changes, b, wal.OnCommit, ln.token(s, tokenChangelog), ln.token(s, tokenAppend))
	}
	if err != nil {
		cl.buffer, cl.bufferCount, cl.appended = cl.buffer[:bytes], count, first
		return err
	}
	for change := range record.All(cl.buffer[bytes:]) {
		cl.machines[kindOf(change[0])].Apply(first, change[1:])
		first++
	}
	cl.onBatchWritten(true)
	return nil
}
