package cache

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file applies the key changes of a shard.Commit, and detects the retries of idempotent commits.

var _ shard.CommitStore = (*store)(nil)

// CheckCommit implements shard.CommitStore.
func (c *store) CheckCommit(l *core.Loop, a *shard.Append, next record.Offset) (model.Outcome, record.Offset) {
	digest := commitDigest(a)
	w, expected, o := c.idempotentWriters.Check(a.ProducerID, a.Sequence, digest)
	switch {
	case o == model.Duplicate:
	case o != model.Appended:
		a.ExpectedSequence = expected
		return o, 0
	case !c.changelog.HasMemoryForChange():
		return model.KeyMemoryFull, 0
	case !a.Commit.OffsetMismatch(next):
		return model.Appended, 0
	default:
		o, busy := c.changelog.Reserve(l, changelog.HeaderBytes+dedup.WriteResultBytes, false)
		if busy {
			return model.Pending, 0
		}
		if o != model.Pending {
			return o, 0
		}
		w = dedup.WriteResult{Digest: digest, Value: uint64(next)}
		w.Offset = appendResult(l, c.changelog, a.ProducerID, a.Sequence, w)
	}
	a.BaseOffset = record.Offset(w.Value)
	if w.Flags&dedup.WriteApplied != 0 {
		return model.Duplicate, w.Offset + 1
	}
	return model.OffsetMismatch, w.Offset + 1
}

// AppendCommit implements shard.CommitStore.
func (c *store) AppendCommit(l *core.Loop, a *shard.Append, records *wal.Batch) error {
	if c.changelog.Failed() {
		return wal.ErrPoisoned
	}
	if err := c.admitCommit(a.Commit); err != nil {
		return err
	}
	stage := func() { c.stageCommit(a, records.Base) }
	return c.changelog.AppendWithRecords(l, records, estimateEncodedBytes(a.Commit), stage)
}

// estimateEncodedBytes returns about the size of commit's changes in the changelog, so that its buffer grows
// only once.
func estimateEncodedBytes(commit *shard.Commit) int {
	const overheadBytes = 32 // lengths, flags and the version
	bytes := 0
	for i := range commit.Changes {
		bytes += overheadBytes + len(commit.KeyPrefix) + len(commit.Changes[i].Key) + len(commit.Changes[i].Value)
	}
	return bytes
}

// admitCommit returns a model.RejectedError if the tenant may not add the new keys of commit. A commit that
// only overwrites and deletes keys is always admitted.
func (c *store) admitCommit(commit *shard.Commit) error {
	var count, bytes int64
	key := slices.Clip(commit.KeyPrefix)
	for i := range commit.Changes {
		key = append(key[:len(commit.KeyPrefix)], commit.Changes[i].Key...)
		if !commit.Changes[i].Delete && !c.Lookup(false, key, 0).Found {
			count++
			bytes += cachestate.NewKeyBytes(len(key))
		}
	}
	if count == 0 {
		return nil
	}
	if o := c.admitKeys(count, bytes); o != model.Pending {
		return model.RejectedError{Outcome: o}
	}
	return nil
}

// stageCommit stages the changes of a commit whose records start at base.
func (c *store) stageCommit(a *shard.Append, base record.Offset) {
	cl, commit := c.changelog, a.Commit
	key := slices.Clip(commit.KeyPrefix)
	for i := range commit.Changes {
		from := &commit.Changes[i]
		key = append(key[:len(commit.KeyPrefix)], from.Key...)
		change := cachestate.Change{Op: cachestate.Put, Key: key, Value: from.Value, Version: base, HasVersion: true}
		if from.Delete {
			change.Op, change.Value = cachestate.Delete, nil
		}
		cl.Stage(changelog.KindCache, c.PartitionOf(&change), c.encode(&change))
	}
	if a.Idempotent {
		w := dedup.WriteResult{Digest: commitDigest(a), Flags: dedup.WriteApplied, Value: uint64(base)}
		c.core.changeBuf = dedup.AppendWriteResult(c.core.changeBuf[:0], a.ProducerID, a.Sequence, &w)
		cl.Stage(changelog.KindIdempotentWrite, 0, c.core.changeBuf)
	}
}
