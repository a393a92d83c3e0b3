package cache

import (
	"encoding/binary"
	"slices"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/core"
	"felix/wal/record"
)

// This file connects cache writes and commits to dedup.Writers.

// appendResult appends w to the changelog and returns its offset. The response must wait until that
// offset is committed.
func appendResult(l *core.Loop, cl *changelog.Log, id, sequence uint64, w dedup.WriteResult) record.Offset {
	var b [dedup.WriteResultBytes]byte
	return cl.Append(l, changelog.KindIdempotentWrite, 0, dedup.AppendWriteResult(b[:0], id, sequence, &w))
}

// digestOf adds the fields of a request to a running checksum. sum is the checksum so far, or 0 at
// the start.
func digestOf(sum uint64, numbers [4]uint64, key, value []byte) uint64 {
	var b [5 * 8]byte
	for i, n := range numbers {
		binary.LittleEndian.PutUint64(b[8*i:], n)
	}
	binary.LittleEndian.PutUint64(b[4*8:], uint64(len(key)))
	return dedup.ExtendDigest(dedup.ExtendDigest(dedup.ExtendDigest(sum, b[:]), key), value)
}

// digest returns a checksum of the request's arguments.
func (r *call) digest() uint64 {
	opAndCondition := uint64(r.Op) | uint64(r.Condition)<<8
	numbers := [4]uint64{opAndCondition, uint64(r.TTL), uint64(r.Version), uint64(r.Delta)}
	return digestOf(0, numbers, r.Key, r.Value)
}

// commitDigest returns a checksum of a commit's condition, records and state changes.
func commitDigest(a *shard.Append) uint64 {
	c := a.Commit
	sum := digestOf(0, [4]uint64{uint64(c.ExpectedOffset), uint64(bitIf(c.HasExpectedOffset, 1))}, nil, a.Records)
	key := slices.Clip(c.KeyPrefix)
	for i := range c.Changes {
		change := &c.Changes[i]
		key = append(key[:len(c.KeyPrefix)], change.Key...)
		sum = digestOf(sum, [4]uint64{uint64(bitIf(change.Delete, 1))}, key, change.Value)
	}
	return sum
}
