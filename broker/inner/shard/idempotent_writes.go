package shard

import (
	"encoding/binary"
	"errors"
	"math"
	"slices"

	"felix/core"
	"felix/wal/record"
)

// This file has numbered writes count once: those to keys and counters, commits, and conditional publishes. A writer has
// one of them on its way at a time, and numbers them from 0. So all that has to be known of it is the newest write, with
// its answer: who sends the next one has had it.
//
// The answer is a change of the ledger, in the batch of what the write has changed, if anything: a condition that did not
// hold takes its number, too. Otherwise a try that was held up on its way could still be carried out after a later one
// was refused.

// A writeResult is what a shard keeps of a numbered write.
type writeResult struct {
	digest uint64 // of all that was asked
	flags  uint8
	value  uint64 // the version, the sum, or the offset of a commit

	offset record.Offset // in the ledger
}

// Flags of a write.
const (
	writeApplied = 1 << iota
	writeFound
	writeOverflowed
)

// writerTable is the fold that knows them. It is bounded as the producers of a shard are.
type writerTable struct {
	producerTable
	committed record.Offset
}

var _ stateMachine = (*writerTable)(nil)

// checkSequence says whether a write is the next one of its writer: Appended. A Duplicate has its answer in w.
func (ws *writerTable) checkSequence(id, sequence, digest uint64) (w writeResult, expected uint64, o Outcome) {
	p := ws.byID[id]
	switch {
	case p == nil && sequence == 0, p != nil && sequence == p.nextSequence:
		return w, sequence, Appended
	case p == nil:
		return w, 0, UnknownProducer
	case sequence > p.nextSequence:
		return w, p.nextSequence, SequenceGap
	case sequence+1 < p.nextSequence:
		return w, p.nextSequence, SequenceExpired
	case p.lastWrite.digest != digest:
		return w, p.nextSequence, SequenceReused
	}
	return p.lastWrite, p.nextSequence, Duplicate
}

// writeResultBytes is what a write takes in a ledger, and in a snapshot:
//
//	u64 writer  u64 sequence  u64 digest  u8 flags  u64 value
const writeResultBytes = 8 + 8 + 8 + 1 + 8

func appendWriteResult(dst []byte, id, sequence uint64, w *writeResult) []byte {
	le := binary.LittleEndian
	dst = le.AppendUint64(le.AppendUint64(le.AppendUint64(dst, id), sequence), w.digest)
	return le.AppendUint64(append(dst, w.flags), w.value)
}

// appendResult writes the answer to a write, which whoever waits for it gets once it is committed.
func (ws *writerTable) appendResult(l *core.Loop, cl *changelog, id, sequence uint64, w writeResult) record.Offset {
	var b [writeResultBytes]byte
	return cl.append(l, changeWriter, 0, appendWriteResult(b[:0], id, sequence, &w))
}

// Apply implements fold.
func (ws *writerTable) Apply(at record.Offset, b []byte) {
	if len(b) != writeResultBytes {
		ws.Lose(0, at)
		return
	}
	le := binary.LittleEndian
	p := ws.touch(le.Uint64(b))
	p.nextSequence = le.Uint64(b[8:]) + 1
	p.lastWrite = writeResult{digest: le.Uint64(b[16:]), flags: b[24], value: le.Uint64(b[25:]), offset: at}
}

// Commit implements fold.
func (ws *writerTable) Commit(upTo record.Offset) { ws.committed = upTo }

// Rollback implements fold. What came before a write that is undone had its answer: nobody asks for it again.
func (ws *writerTable) Rollback(from record.Offset) {
	for p := ws.list.newest; p != nil && p.lastWrite.offset >= from; {
		older := p.links[shardLinks].older
		if p.nextSequence--; p.nextSequence == 0 {
			p.remove()
		} else {
			p.lastWrite = writeResult{}
		}
		p = older
	}
}

// AppendPart implements fold.
func (ws *writerTable) AppendPart(dst []byte, _ int) []byte {
	for p := ws.list.oldest; p != nil; p = p.links[shardLinks].newer {
		sequence, w := p.nextSequence-1, p.lastWrite
		if w.offset >= ws.committed {
			if sequence == 0 {
				continue
			}
			sequence, w = sequence-1, writeResult{}
		}
		dst = appendWriteResult(dst, p.id, sequence, &w)
	}
	return dst
}

// RestorePart implements fold.
func (ws *writerTable) RestorePart(_ int, b []byte) error {
	if len(b)%writeResultBytes != 0 {
		return errors.New("the table of writers does not parse")
	}
	for ; len(b) > 0; b = b[writeResultBytes:] {
		ws.Apply(0, b[:writeResultBytes])
	}
	return nil
}

// Lose implements fold. Writers who are not known begin anew.
func (ws *writerTable) Lose(int, record.Offset) { ws.reset() }

// Oldest implements fold.
func (ws *writerTable) Oldest() record.Offset { return math.MaxUint64 }

// digestOf returns the digest of what is asked behind that of something else, which may be 0.
func digestOf(sum uint64, numbers [4]uint64, key, value []byte) uint64 {
	var b [5 * 8]byte
	for i, n := range numbers {
		binary.LittleEndian.PutUint64(b[8*i:], n)
	}
	binary.LittleEndian.PutUint64(b[4*8:], uint64(len(key)))
	return extendDigest(extendDigest(extendDigest(sum, b[:]), key), value)
}

func (r *cacheCall) digest() uint64 {
	return digestOf(0, [4]uint64{uint64(r.Op) | uint64(r.Condition)<<8, uint64(r.TTL), uint64(r.Version), uint64(r.Delta)},
		r.Key, r.Value)
}

func (a *Append) digest() uint64 {
	c := a.Commit
	sum := digestOf(0, [4]uint64{uint64(c.Expected), uint64(bitIf(c.HasExpected, 1))}, nil, a.Records)
	key := slices.Clip(c.KeyPrefix)
	for i := range c.Changes {
		change := &c.Changes[i]
		key = append(key[:len(c.KeyPrefix)], change.Key...)
		sum = digestOf(sum, [4]uint64{uint64(bitIf(change.Delete, 1))}, key, change.Value)
	}
	return sum
}
