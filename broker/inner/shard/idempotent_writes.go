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

// A write is what a shard keeps of a numbered write.
type write struct {
	digest uint64 // of all that was asked
	flags  uint8
	value  uint64 // the version, the sum, or the offset of a commit

	at record.Offset // in the ledger
}

// Flags of a write.
const (
	writeApplied = 1 << iota
	writeFound
	writeOverflowed
)

// writers is the fold that knows them. It is bounded as the producers of a shard are.
type writers struct {
	producers
	committed record.Offset
}

var _ fold = (*writers)(nil)

// judge says whether a write is the next one of its writer: Appended. A Duplicate has its answer in w.
func (ws *writers) judge(id, sequence, digest uint64) (w write, expected uint64, o Outcome) {
	p := ws.byID[id]
	switch {
	case p == nil && sequence == 0, p != nil && sequence == p.expected:
		return w, sequence, Appended
	case p == nil:
		return w, 0, UnknownProducer
	case sequence > p.expected:
		return w, p.expected, SequenceGap
	case sequence+1 < p.expected:
		return w, p.expected, SequenceExpired
	case p.write.digest != digest:
		return w, p.expected, SequenceReused
	}
	return p.write, p.expected, Duplicate
}

// writeBytes is what a write takes in a ledger, and in a snapshot:
//
//	u64 writer  u64 sequence  u64 digest  u8 flags  u64 value
const writeBytes = 8 + 8 + 8 + 1 + 8

func appendWrite(dst []byte, id, sequence uint64, w *write) []byte {
	le := binary.LittleEndian
	dst = le.AppendUint64(le.AppendUint64(le.AppendUint64(dst, id), sequence), w.digest)
	return le.AppendUint64(append(dst, w.flags), w.value)
}

// note writes the answer to a write, which whoever waits for it gets once it is committed.
func (ws *writers) note(l *core.Loop, g *ledger, id, sequence uint64, w write) record.Offset {
	var b [writeBytes]byte
	return g.note(l, changeWriter, 0, appendWrite(b[:0], id, sequence, &w))
}

// Apply implements fold.
func (ws *writers) Apply(at record.Offset, b []byte) {
	if len(b) != writeBytes {
		ws.Lose(0, at)
		return
	}
	le := binary.LittleEndian
	p := ws.touch(le.Uint64(b))
	p.expected = le.Uint64(b[8:]) + 1
	p.write = write{digest: le.Uint64(b[16:]), flags: b[24], value: le.Uint64(b[25:]), at: at}
}

// Commit implements fold.
func (ws *writers) Commit(upTo record.Offset) { ws.committed = upTo }

// Rollback implements fold. What came before a write that is undone had its answer: nobody asks for it again.
func (ws *writers) Rollback(from record.Offset) {
	for p := ws.list.newest; p != nil && p.write.at >= from; {
		older := p.links[inShard].older
		if p.expected--; p.expected == 0 {
			p.forget()
		} else {
			p.write = write{}
		}
		p = older
	}
}

// AppendPart implements fold.
func (ws *writers) AppendPart(dst []byte, _ int) []byte {
	for p := ws.list.oldest; p != nil; p = p.links[inShard].newer {
		sequence, w := p.expected-1, p.write
		if w.at >= ws.committed {
			if sequence == 0 {
				continue
			}
			sequence, w = sequence-1, write{}
		}
		dst = appendWrite(dst, p.id, sequence, &w)
	}
	return dst
}

// RestorePart implements fold.
func (ws *writers) RestorePart(_ int, b []byte) error {
	if len(b)%writeBytes != 0 {
		return errors.New("the table of writers does not parse")
	}
	for ; len(b) > 0; b = b[writeBytes:] {
		ws.Apply(0, b[:writeBytes])
	}
	return nil
}

// Lose implements fold. Writers who are not known begin anew.
func (ws *writers) Lose(int, record.Offset) { ws.forget() }

// Oldest implements fold.
func (ws *writers) Oldest() record.Offset { return math.MaxUint64 }

// digestOf returns the digest of what is asked behind that of something else, which may be 0.
func digestOf(sum uint64, numbers [4]uint64, key, value []byte) uint64 {
	var b [5 * 8]byte
	for i, n := range numbers {
		binary.LittleEndian.PutUint64(b[8*i:], n)
	}
	binary.LittleEndian.PutUint64(b[4*8:], uint64(len(key)))
	return extendDigest(extendDigest(extendDigest(sum, b[:]), key), value)
}

func (a *keyedAsk) digest() uint64 {
	return digestOf(0, [4]uint64{uint64(a.Op) | uint64(a.If)<<8, uint64(a.TTL), uint64(a.Version), uint64(a.Delta)},
		a.Key, a.Value)
}

func (a *Append) digest() uint64 {
	c := a.Commit
	sum := digestOf(0, [4]uint64{uint64(c.Expected), uint64(flag(c.HasExpected, 1))}, nil, a.Records)
	key := slices.Clip(c.KeyPrefix)
	for i := range c.Changes {
		change := &c.Changes[i]
		key = append(key[:len(c.KeyPrefix)], change.Key...)
		sum = digestOf(sum, [4]uint64{uint64(flag(change.Delete, 1))}, key, change.Value)
	}
	return sum
}
