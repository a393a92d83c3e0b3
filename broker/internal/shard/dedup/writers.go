package dedup

import (
	"encoding/binary"
	"fmt"
	"math"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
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

// A WriteResult is the saved response to an idempotent write.
type WriteResult struct {
	Digest uint64 // digest of the request, to detect a reused sequence number
	Flags  uint8
	Value  uint64 // the new version, the counter's value, or the offset of a commit

	Offset record.Offset // offset of this result in the changelog
}

// Bits of WriteResult.Flags. They are part of the on-disk format.
const (
	WriteApplied    = 0x01
	WriteFound      = 0x02
	WriteOverflowed = 0x04
)

// Writers is the state machine that remembers each client's last idempotent cache
// write or commit, to detect retries. It has the same size limits as Producers.
type Writers struct {
	table           Producers
	committedOffset record.Offset
}

// NewWriters returns an empty table of writers.
func (pool *Pool) NewWriters(tenant *quota.Tenant) *Writers {
	return &Writers{table: pool.NewProducers(tenant)}
}

// Len returns the number of writers in the table.
func (ws *Writers) Len() int { return ws.table.Len() }

// Reset removes all writers from the table.
func (ws *Writers) Reset() { ws.table.Reset() }

// Check returns Appended if sequence is the writer's next sequence number. For a retry of
// the last write it returns Duplicate and the saved result. Any other outcome is a rejection.
func (ws *Writers) Check(id, sequence, digest uint64) (w WriteResult, expected uint64, o model.Outcome) {
	p := ws.table.byID[id]
	switch {
	case p == nil && sequence == 0, p != nil && sequence == p.nextSequence:
		return w, sequence, model.Appended
	case p == nil:
		return w, 0, model.UnknownProducer
	case sequence > p.nextSequence:
		return w, p.nextSequence, model.SequenceGap
	case sequence+1 < p.nextSequence:
		return w, p.nextSequence, model.SequenceExpired
	case p.lastWrite.Digest != digest:
		return w, p.nextSequence, model.SequenceReused
	}
	return p.lastWrite, p.nextSequence, model.Duplicate
}

// WriteResultBytes is the encoded size of a WriteResult in a changelog or checkpoint. The layout is
// little-endian:
//
//	u64 writer  u64 sequence  u64 digest  u8 flags  u64 value
const WriteResultBytes = 8 + 8 + 8 + 1 + 8

// AppendWriteResult appends the encoding of w to dst.
func AppendWriteResult(dst []byte, id, sequence uint64, w *WriteResult) []byte {
	le := binary.LittleEndian
	dst = le.AppendUint64(le.AppendUint64(le.AppendUint64(dst, id), sequence), w.Digest)
	return le.AppendUint64(append(dst, w.Flags), w.Value)
}

// CheckChange implements changelog.StateMachine.
func (*Writers) CheckChange(b []byte) error {
	if len(b) != WriteResultBytes {
		return fmt.Errorf("%w of idempotent writes: a change of %d bytes", record.ErrUnknownFormat, len(b))
	}
	return nil
}

// Apply implements changelog.StateMachine.
func (ws *Writers) Apply(at record.Offset, b []byte) (deletesData bool) {
	if len(b) != WriteResultBytes {
		ws.MarkPartitionStale(0, at)
		return false
	}
	le := binary.LittleEndian
	p := ws.table.touch(le.Uint64(b))
	p.nextSequence = le.Uint64(b[8:]) + 1
	p.lastWrite = WriteResult{Digest: le.Uint64(b[16:]), Flags: b[24], Value: le.Uint64(b[25:]), Offset: at}
	return false
}

// Commit implements changelog.StateMachine.
func (ws *Writers) Commit(upTo record.Offset) { ws.committedOffset = upTo }

// Rollback implements changelog.StateMachine. It need not restore a writer's previous result, because the
// writer had received that response before it sent the write that is undone.
func (ws *Writers) Rollback(from record.Offset) {
	for p := ws.table.shardLRU.Back(); p != nil && p.lastWrite.Offset >= from; {
		older := p.shardLink.Prev()
		p.nextSequence--
		if p.nextSequence == 0 {
			p.remove()
		} else {
			p.lastWrite = WriteResult{}
		}
		p = older
	}
}

// AppendPartition implements changelog.StateMachine. An uncommitted write is saved as if it had been rolled back.
func (ws *Writers) AppendPartition(dst []byte, _ int) []byte {
	for p := ws.table.shardLRU.Front(); p != nil; p = p.shardLink.Next() {
		sequence, w := p.nextSequence-1, p.lastWrite
		if w.Offset >= ws.committedOffset {
			if sequence == 0 {
				continue
			}
			sequence, w = sequence-1, WriteResult{}
		}
		dst = AppendWriteResult(dst, p.id, sequence, &w)
	}
	return dst
}

// RestorePartition implements changelog.StateMachine.
func (ws *Writers) RestorePartition(_ int, b []byte) error {
	if len(b)%WriteResultBytes != 0 {
		return fmt.Errorf("%w of idempotent writes: a snapshot of %d bytes", record.ErrUnknownFormat, len(b))
	}
	for ; len(b) > 0; b = b[WriteResultBytes:] {
		ws.Apply(0, b[:WriteResultBytes])
	}
	return nil
}

// MarkPartitionStale implements changelog.StateMachine. It drops all writers, which then get UnknownProducer
// and restart their sequences.
func (ws *Writers) MarkPartitionStale(int, record.Offset) { ws.Reset() }

// LiveSize implements changelog.StateMachine.
func (ws *Writers) LiveSize() (logBytes int64, entries int) {
	return 0, ws.table.shardLRU.Len()
}

// The table never reads from the log, and has neither deadlines nor spare capacity.

func (*Writers) OldestNeededOffset() record.Offset          { return math.MaxUint64 }
func (*Writers) OldestLiveOffset() record.Offset            { return math.MaxUint64 }
func (*Writers) RewriteIfLive(record.Offset, []byte) []byte { return nil }
func (*Writers) HasDeadlines() bool                         { return false }
func (*Writers) Shrink()                                    {}
