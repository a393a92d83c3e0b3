package main

import (
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"sync"

	"felix/client"
)

// headerBytes is the size of the header of every record: the sender's ID (4 bytes) and the record's
// sequence number (8 bytes), both counted from 0.
const headerBytes = 12

// A shardID identifies a shard of a stream.
type shardID struct {
	stream string
	shard  uint32
}

func (p shardID) String() string { return fmt.Sprintf("%s/%d", p.stream, p.shard) }

// evidence is a bit set of the ways in which a record was observed. Bits are never cleared.
type evidence uint8

const (
	acked     evidence = 1 << iota
	delivered          // by a surviving subscriber
	readBack           // by the verifier after a restart
)

func (e evidence) String() string {
	text := ""
	for i, word := range [...]string{"acknowledged", "delivered", "read"} {
		if e&(1<<i) != 0 {
			text += ", " + word
		}
	}
	if text == "" {
		return "never observed"
	}
	return text[2:]
}

// An entry describes the record that was observed at an offset.
type entry struct {
	checksum uint64
	sender   uint32
	number   uint32
	observed evidence // 0 if the offset has not been observed
}

// A guarantee is the delivery guarantee with which a sender publishes.
type guarantee uint8

const (
	atMostOnce  guarantee = iota // stored at most once
	atLeastOnce                  // may be stored again after an unknown outcome
	idempotent                   // stored once and in order
)

// A sender is the oracle's state for one publisher. Its records are numbered in the order in which
// they were sent.
type sender struct {
	guarantee guarantee
	stream    string
	checksums []uint64
	rejected  map[uint32]bool // sequence numbers that the broker rejected
}

// An oracle records everything that was sent to, acknowledged by and received from the brokers of
// one data directory, and detects contradictions. It is safe for concurrent use.
type oracle struct {
	seed maphash.Seed

	mu      sync.Mutex
	senders []*sender
	known   map[shardID][]entry // by offset
	counts  struct{ acked, seen, read int64 }
}

func newOracle() *oracle {
	return &oracle{seed: maphash.MakeSeed(), known: make(map[shardID][]entry)}
}

// newSender registers a sender and returns its ID.
func (l *oracle) newSender(stream string, m guarantee) uint32 {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.senders = append(l.senders, &sender{guarantee: m, stream: stream, rejected: make(map[uint32]bool)})
	return uint32(len(l.senders) - 1)
}

// send writes the header into the first headerBytes bytes of record, stores the checksum and
// returns the sequence number. It must be called before the record is published.
func (l *oracle) send(id uint32, record []byte) (number uint32) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.senders[id]
	number = uint32(len(s.checksums))
	binary.LittleEndian.PutUint32(record, id)
	binary.LittleEndian.PutUint64(record[4:], uint64(number))
	s.checksums = append(s.checksums, maphash.Bytes(l.seed, record))
	return number
}

// ack records that the broker acknowledged the sender's records [first, first+n).
func (l *oracle) ack(id, first uint32, n int, ack client.Ack) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.senders[id]
	p := shardID{s.stream, ack.Shard}
	l.counts.acked += int64(n)
	if !ack.HasOffset { // the broker treated the batch as a duplicate of another batch
		return fmt.Errorf("%v: record %d of sender %d was acknowledged without an offset", p, first, id)
	}
	for i := range uint32(n) {
		e := entry{checksum: s.checksums[first+i], sender: id, number: first + i, observed: acked}
		if err := l.observe(p, ack.Offset+client.Offset(i), e); err != nil {
			return err
		}
	}
	return nil
}

// reject records that the broker did not store the sender's records [first, first+n).
func (l *oracle) reject(id, first uint32, n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range uint32(n) {
		l.senders[id].rejected[first+i] = true
	}
}

// maxOffsetJump limits how far an offset may exceed the highest known offset of its shard, so that
// a corrupt offset causes an error instead of a huge allocation.
const maxOffsetJump = 1 << 24

// observe adds an observation of an offset, and returns an error if it contradicts an earlier
// observation. The caller holds l.mu.
func (l *oracle) observe(p shardID, offset client.Offset, e entry) error {
	known := l.known[p]
	if offset >= client.Offset(len(known)+maxOffsetJump) {
		return fmt.Errorf("%v: offset %d is implausible: only %d offsets are known", p, offset, len(known))
	}
	for client.Offset(len(known)) <= offset {
		known = append(known, entry{})
	}
	l.known[p] = known
	old := &known[offset]
	if old.observed != 0 && (old.checksum != e.checksum || old.sender != e.sender || old.number != e.number) {
		return fmt.Errorf("%v: offset %d is used twice: record %d of sender %d was %v there, now %d of %d is %v",
			p, offset, old.number, old.sender, old.observed, e.number, e.sender, e.observed)
	}
	e.observed |= old.observed
	*old = e
	return nil
}

// identify decodes a record's header and checks that the record was sent to this stream, is
// unmodified and was not rejected. The caller holds l.mu.
func (l *oracle) identify(p shardID, offset client.Offset, data []byte) (entry, *sender, error) {
	if len(data) < headerBytes {
		return entry{}, nil, fmt.Errorf("%v: the record at %d has %d bytes and was never sent", p, offset, len(data))
	}
	id, number := binary.LittleEndian.Uint32(data), binary.LittleEndian.Uint64(data[4:])
	if uint64(id) >= uint64(len(l.senders)) || number >= uint64(len(l.senders[id].checksums)) {
		return entry{}, nil, fmt.Errorf("%v: the record at %d claims to be number %d of sender %d, which was never sent",
			p, offset, number, id)
	}
	s := l.senders[id]
	e := entry{checksum: maphash.Bytes(l.seed, data), sender: id, number: uint32(number)}
	switch {
	case e.checksum != s.checksums[number]:
		return e, s, fmt.Errorf("%v: the record at %d is number %d of sender %d, but its content differs",
			p, offset, number, id)
	case s.stream != p.stream:
		return e, s, fmt.Errorf("%v: the record at %d was sent to %s", p, offset, s.stream)
	case s.rejected[e.number]:
		return e, s, fmt.Errorf("%v: the record at %d, number %d of sender %d, was rejected but is stored",
			p, offset, number, id)
	}
	return e, s, nil
}

// A scan checks one sequential read of a shard, starting at offset 0. It is not safe for concurrent
// use.
type scan struct {
	oracle        *oracle
	shard         shardID
	evidence      evidence
	next          client.Offset
	lastSequence  map[uint32]uint32          // latest sequence number of each idempotent sender
	seenSequences map[uint32]map[uint32]bool // sequence numbers seen of each at-most-once sender
}

func (l *oracle) newScan(p shardID, how evidence) *scan {
	return &scan{
		oracle: l, shard: p, evidence: how,
		lastSequence:  make(map[uint32]uint32),
		seenSequences: make(map[uint32]map[uint32]bool),
	}
}

// checkNext checks the next record of the shard.
func (p *scan) checkNext(offset client.Offset, data []byte) error {
	l := p.oracle
	l.mu.Lock()
	defer l.mu.Unlock()
	if offset != p.next {
		return fmt.Errorf("%v: got offset %d, want %d (%v)", p.shard, offset, p.next, p.evidence)
	}
	p.next++
	e, s, err := l.identify(p.shard, offset, data)
	if err != nil {
		return err
	}
	switch s.guarantee {
	case idempotent:
		if last, ok := p.lastSequence[e.sender]; ok && e.number <= last {
			return fmt.Errorf("%v: record %d of idempotent sender %d is at %d, after its record %d",
				p.shard, e.number, e.sender, offset, last)
		}
		p.lastSequence[e.sender] = e.number
	case atMostOnce:
		if p.seenSequences[e.sender] == nil {
			p.seenSequences[e.sender] = make(map[uint32]bool)
		}
		if p.seenSequences[e.sender][e.number] {
			return fmt.Errorf("%v: record %d of at-most-once sender %d is stored again at %d",
				p.shard, e.number, e.sender, offset)
		}
		p.seenSequences[e.sender][e.number] = true
	}
	switch p.evidence {
	case delivered:
		l.counts.seen++
	case readBack:
		l.counts.read++
	}
	e.observed = p.evidence
	return l.observe(p.shard, offset, e)
}

// finish is called at the end of the shard. It returns an error if a record was observed earlier at
// an offset that this scan did not reach.
func (p *scan) finish() error {
	l := p.oracle
	l.mu.Lock()
	defer l.mu.Unlock()
	known := l.known[p.shard]
	for offset := int(p.next); offset < len(known); offset++ {
		if e := known[offset]; e.observed != 0 {
			return fmt.Errorf("%v ends at %d, but record %d of sender %d was %v at %d",
				p.shard, p.next, e.number, e.sender, e.observed, offset)
		}
	}
	return nil
}
