package shard

import (
	"encoding/binary"
	"errors"
	"math"
	"slices"

	"felix/broker/internal/changelog"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal/record"
)

// This file deduplicates idempotent writes: cache and counter writes, commits, and conditional
// publishes. A writer numbers its writes from 0 and has at most one in flight. The shard therefore
// needs to remember only each writer's last write and its result, because a writer that sends the
// next write has received the previous response.
//
// The result is stored as a change in the changelog, in the same batch as the write's effects. A
// write whose condition fails also consumes its sequence number. Otherwise a delayed attempt could
// still be applied after a later attempt was rejected.

// A writeResult is the saved response to an idempotent write.
type writeResult struct {
	digest uint64 // digest of the request, to detect a reused sequence number
	flags  uint8
	value  uint64 // the new version, the counter's value, or the offset of a commit

	offset record.Offset // offset of this result in the changelog
}

// Bits of writeResult.flags. They are part of the on-disk format.
const (
	writeApplied    = 0x01
	writeFound      = 0x02
	writeOverflowed = 0x04
)

// An idempotentWriteTable is the state machine that remembers each client's last idempotent cache
// write or commit, to detect retries. It has the same size limits as a producerTable.
type idempotentWriteTable struct {
	producerTable
	committedOffset record.Offset
}

var _ changelog.StateMachine = (*idempotentWriteTable)(nil)

// checkSequence returns Appended if sequence is the writer's next sequence number. For a retry of
// the last write it returns Duplicate and the saved result. Any other outcome is a rejection.
func (ws *idempotentWriteTable) checkSequence(id, sequence, digest uint64) (w writeResult, expected uint64, o model.Outcome) {
	p := ws.byID[id]
	switch {
	case p == nil && sequence == 0, p != nil && sequence == p.nextSequence:
		return w, sequence, model.Appended
	case p == nil:
		return w, 0, model.UnknownProducer
	case sequence > p.nextSequence:
		return w, p.nextSequence, model.SequenceGap
	case sequence+1 < p.nextSequence:
		return w, p.nextSequence, model.SequenceExpired
	case p.lastWrite.digest != digest:
		return w, p.nextSequence, model.SequenceReused
	}
	return p.lastWrite, p.nextSequence, model.Duplicate
}

// writeResultBytes is the encoded size of a writeResult in a changelog or checkpoint. The layout is
// little-endian:
//
//	u64 writer  u64 sequence  u64 digest  u8 flags  u64 value
const writeResultBytes = 8 + 8 + 8 + 1 + 8

// appendWriteResult appends the encoding of w to dst.
func appendWriteResult(dst []byte, id, sequence uint64, w *writeResult) []byte {
	le := binary.LittleEndian
	dst = le.AppendUint64(le.AppendUint64(le.AppendUint64(dst, id), sequence), w.digest)
	return le.AppendUint64(append(dst, w.flags), w.value)
}

// appendResult appends w to the changelog and returns its offset. The response must wait until that
// offset is committed.
func (ws *idempotentWriteTable) appendResult(l *core.Loop, cl *ChangelogLog, id, sequence uint64, w writeResult) record.Offset {
	var b [writeResultBytes]byte
	return cl.Append(l, changelog.KindIdempotentWrite, 0, appendWriteResult(b[:0], id, sequence, &w))
}

// Apply implements changelog.StateMachine.
func (ws *idempotentWriteTable) Apply(at record.Offset, b []byte) (deletesData bool) {
	if len(b) != writeResultBytes {
		ws.MarkPartitionStale(0, at)
		return false
	}
	le := binary.LittleEndian
	p := ws.touch(le.Uint64(b))
	p.nextSequence = le.Uint64(b[8:]) + 1
	p.lastWrite = writeResult{digest: le.Uint64(b[16:]), flags: b[24], value: le.Uint64(b[25:]), offset: at}
	return false
}

// Commit implements changelog.StateMachine.
func (ws *idempotentWriteTable) Commit(upTo record.Offset) { ws.committedOffset = upTo }

// Rollback implements changelog.StateMachine. It need not restore a writer's previous result, because the
// writer had received that response before it sent the write that is undone.
func (ws *idempotentWriteTable) Rollback(from record.Offset) {
	for p := ws.shardLRU.newest; p != nil && p.lastWrite.offset >= from; {
		older := p.lruLinks[shardLRULink].older
		p.nextSequence--
		if p.nextSequence == 0 {
			p.remove()
		} else {
			p.lastWrite = writeResult{}
		}
		p = older
	}
}

// AppendPartition implements changelog.StateMachine. An uncommitted write is saved as if it had been rolled back.
func (ws *idempotentWriteTable) AppendPartition(dst []byte, _ int) []byte {
	for p := ws.shardLRU.oldest; p != nil; p = p.lruLinks[shardLRULink].newer {
		sequence, w := p.nextSequence-1, p.lastWrite
		if w.offset >= ws.committedOffset {
			if sequence == 0 {
				continue
			}
			sequence, w = sequence-1, writeResult{}
		}
		dst = appendWriteResult(dst, p.id, sequence, &w)
	}
	return dst
}

// RestorePartition implements changelog.StateMachine.
func (ws *idempotentWriteTable) RestorePartition(_ int, b []byte) error {
	if len(b)%writeResultBytes != 0 {
		return errors.New("restore idempotent writers: malformed snapshot")
	}
	for ; len(b) > 0; b = b[writeResultBytes:] {
		ws.Apply(0, b[:writeResultBytes])
	}
	return nil
}

// MarkPartitionStale implements changelog.StateMachine. It drops all writers, which then get UnknownProducer and restart
// their sequences.
func (ws *idempotentWriteTable) MarkPartitionStale(int, record.Offset) { ws.reset() }

// LiveSize implements changelog.StateMachine.
func (ws *idempotentWriteTable) LiveSize() (logBytes int64, entries int) {
	return 0, ws.shardLRU.length
}

// The table never reads from the log, and has neither deadlines nor spare capacity.

func (*idempotentWriteTable) OldestNeededOffset() record.Offset          { return math.MaxUint64 }
func (*idempotentWriteTable) OldestLiveOffset() record.Offset            { return math.MaxUint64 }
func (*idempotentWriteTable) RewriteIfLive(record.Offset, []byte) []byte { return nil }
func (*idempotentWriteTable) CheckChange([]byte) error                   { return nil }
func (*idempotentWriteTable) HasDeadlines() bool                         { return false }
func (*idempotentWriteTable) Shrink()                                    {}

// digestOf adds the fields of a request to a running checksum. sum is the checksum so far, or 0 at
// the start.
func digestOf(sum uint64, numbers [4]uint64, key, value []byte) uint64 {
	var b [5 * 8]byte
	for i, n := range numbers {
		binary.LittleEndian.PutUint64(b[8*i:], n)
	}
	binary.LittleEndian.PutUint64(b[4*8:], uint64(len(key)))
	return extendDigest(extendDigest(extendDigest(sum, b[:]), key), value)
}

// digest returns a checksum of the request's arguments.
func (r *cacheCall) digest() uint64 {
	opAndCondition := uint64(r.Op) | uint64(r.Condition)<<8
	numbers := [4]uint64{opAndCondition, uint64(r.TTL), uint64(r.Version), uint64(r.Delta)}
	return digestOf(0, numbers, r.Key, r.Value)
}

// digest returns a checksum of a commit's condition, records and state changes.
func (a *Append) digest() uint64 {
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
