package main

import (
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"sync"

	"felix/client"
)

// recordHeaderBytes is the size of the header of every record: the sender's ID (4 bytes) and the
// record's sequence number (8 bytes), both counted from 0.
const recordHeaderBytes = 12

// A shardID identifies a shard of a stream.
type shardID struct {
	stream string
	shard  uint32
}

func (p shardID) String() string { return fmt.Sprintf("%s/%d", p.stream, p.shard) }

// observationFlags is a bit set of the ways in which a record was observed. Bits are never cleared.
type observationFlags uint8

const (
	observedInAck      observationFlags = 1 << iota
	observedInDelivery                  // by a surviving subscriber
	observedInReadBack                  // by the verifier after a restart
)

func (e observationFlags) String() string {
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

// An observedRecord describes the record that was observed at an offset.
type observedRecord struct {
	checksum     uint64
	senderID     uint32
	sequence     uint32
	observations observationFlags // 0 if the offset has not been observed
}

// A deliveryGuarantee is the delivery guarantee with which a sender publishes.
type deliveryGuarantee uint8

const (
	atMostOnce  deliveryGuarantee = iota // stored at most once
	atLeastOnce                          // may be stored again after an unknown outcome
	idempotent                           // stored once and in order
)

// A sender is the oracle's state for one publisher. Its records are numbered in the order in which
// they were sent.
type sender struct {
	guarantee         deliveryGuarantee
	stream            string
	recordChecksums   []uint64
	rejectedSequences map[uint32]bool // sequence numbers that the broker rejected
}

// An oracle records everything that was sent to, acknowledged by and received from the brokers of
// one data directory, and detects contradictions. It is safe for concurrent use.
type oracle struct {
	checksumSeed maphash.Seed

	mu              sync.Mutex
	senders         []*sender
	observedRecords map[shardID][]observedRecord // by offset
	counts          struct{ acked, seen, read int64 }
}

func newOracle() *oracle {
	return &oracle{checksumSeed: maphash.MakeSeed(), observedRecords: make(map[shardID][]observedRecord)}
}

// registerSender registers a sender and returns its ID.
func (l *oracle) registerSender(stream string, m deliveryGuarantee) uint32 {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.senders = append(l.senders, &sender{guarantee: m, stream: stream, rejectedSequences: make(map[uint32]bool)})
	return uint32(len(l.senders) - 1)
}

// registerRecord assigns the sender's next sequence number to a record and returns that number. It
// writes the header into the first recordHeaderBytes bytes of the record and stores the record's
// checksum. It must be called before the record is published.
func (l *oracle) registerRecord(id uint32, record []byte) (number uint32) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.senders[id]
	number = uint32(len(s.recordChecksums))
	binary.LittleEndian.PutUint32(record, id)
	binary.LittleEndian.PutUint64(record[4:], uint64(number))
	s.recordChecksums = append(s.recordChecksums, maphash.Bytes(l.checksumSeed, record))
	return number
}

// recordAck notes that the broker acknowledged n consecutive records of a sender, starting at the
// given sequence number.
func (l *oracle) recordAck(id, first uint32, n int, ack client.Ack) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.senders[id]
	p := shardID{s.stream, ack.Shard}
	l.counts.acked += int64(n)
	if !ack.HasOffset { // the broker treated the batch as a duplicate of another batch
		return fmt.Errorf("%v: record %d of sender %d was acknowledged without an offset", p, first, id)
	}
	for i := range uint32(n) {
		e := observedRecord{checksum: s.recordChecksums[first+i], senderID: id, sequence: first + i, observations: observedInAck}
		if err := l.recordObservation(p, ack.Offset+client.Offset(i), e); err != nil {
			return err
		}
	}
	return nil
}

// recordRejection notes that the broker did not store n consecutive records of a sender, starting
// at the given sequence number.
func (l *oracle) recordRejection(id, first uint32, n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range uint32(n) {
		l.senders[id].rejectedSequences[first+i] = true
	}
}

// maxOffsetJump limits how far an offset may exceed the highest known offset of its shard, so that
// a corrupt offset causes an error instead of a huge allocation.
const maxOffsetJump = 1 << 24

// recordObservation notes that record e was seen at the given offset, and returns an error if a
// different record was seen there before. The caller holds l.mu.
func (l *oracle) recordObservation(p shardID, offset client.Offset, e observedRecord) error {
	known := l.observedRecords[p]
	if offset >= client.Offset(len(known)+maxOffsetJump) {
		return fmt.Errorf("%v: offset %d is implausible: only %d offsets are known", p, offset, len(known))
	}
	for client.Offset(len(known)) <= offset {
		known = append(known, observedRecord{})
	}
	l.observedRecords[p] = known
	old := &known[offset]
	if old.observations != 0 && (old.checksum != e.checksum || old.senderID != e.senderID || old.sequence != e.sequence) {
		return fmt.Errorf("%v: offset %d is used twice: record %d of sender %d was %v there, now %d of %d is %v",
			p, offset, old.sequence, old.senderID, old.observations, e.sequence, e.senderID, e.observations)
	}
	e.observations |= old.observations
	*old = e
	return nil
}

// identifyRecord decodes a record's header and checks that the record was sent to this stream, is
// unmodified and was not rejected. The caller holds l.mu.
func (l *oracle) identifyRecord(p shardID, offset client.Offset, data []byte) (observedRecord, *sender, error) {
	if len(data) < recordHeaderBytes {
		return observedRecord{}, nil, fmt.Errorf("%v: the record at %d has %d bytes and was never sent", p, offset, len(data))
	}
	id, number := binary.LittleEndian.Uint32(data), binary.LittleEndian.Uint64(data[4:])
	if uint64(id) >= uint64(len(l.senders)) || number >= uint64(len(l.senders[id].recordChecksums)) {
		return observedRecord{}, nil, fmt.Errorf("%v: the record at %d claims to be number %d of sender %d, which was never sent",
			p, offset, number, id)
	}
	s := l.senders[id]
	e := observedRecord{checksum: maphash.Bytes(l.checksumSeed, data), senderID: id, sequence: uint32(number)}
	switch {
	case e.checksum != s.recordChecksums[number]:
		return e, s, fmt.Errorf("%v: the record at %d is number %d of sender %d, but its content differs",
			p, offset, number, id)
	case s.stream != p.stream:
		return e, s, fmt.Errorf("%v: the record at %d was sent to %s", p, offset, s.stream)
	case s.rejectedSequences[e.sequence]:
		return e, s, fmt.Errorf("%v: the record at %d, number %d of sender %d, was rejected but is stored",
			p, offset, number, id)
	}
	return e, s, nil
}

// A shardChecker checks one sequential read of a shard, starting at offset 0. It is not safe for
// concurrent use.
type shardChecker struct {
	oracle               *oracle
	shard                shardID
	observationKind      observationFlags
	nextOffset           client.Offset
	lastSequenceBySender map[uint32]uint32          // latest sequence number of each idempotent sender
	seenSequences        map[uint32]map[uint32]bool // sequence numbers seen of each at-most-once sender
}

func (l *oracle) newShardChecker(p shardID, how observationFlags) *shardChecker {
	return &shardChecker{
		oracle: l, shard: p, observationKind: how,
		lastSequenceBySender: make(map[uint32]uint32),
		seenSequences:        make(map[uint32]map[uint32]bool),
	}
}

// checkNext checks the next record of the shard.
func (p *shardChecker) checkNext(offset client.Offset, data []byte) error {
	l := p.oracle
	l.mu.Lock()
	defer l.mu.Unlock()
	if offset != p.nextOffset {
		return fmt.Errorf("%v: got offset %d, want %d (%v)", p.shard, offset, p.nextOffset, p.observationKind)
	}
	p.nextOffset++
	e, s, err := l.identifyRecord(p.shard, offset, data)
	if err != nil {
		return err
	}
	switch s.guarantee {
	case idempotent:
		if last, ok := p.lastSequenceBySender[e.senderID]; ok && e.sequence <= last {
			return fmt.Errorf("%v: record %d of idempotent sender %d is at %d, after its record %d",
				p.shard, e.sequence, e.senderID, offset, last)
		}
		p.lastSequenceBySender[e.senderID] = e.sequence
	case atMostOnce:
		if p.seenSequences[e.senderID] == nil {
			p.seenSequences[e.senderID] = make(map[uint32]bool)
		}
		if p.seenSequences[e.senderID][e.sequence] {
			return fmt.Errorf("%v: record %d of at-most-once sender %d is stored again at %d",
				p.shard, e.sequence, e.senderID, offset)
		}
		p.seenSequences[e.senderID][e.sequence] = true
	}
	switch p.observationKind {
	case observedInDelivery:
		l.counts.seen++
	case observedInReadBack:
		l.counts.read++
	}
	e.observations = p.observationKind
	return l.recordObservation(p.shard, offset, e)
}

// checkEndOfShard is called at the end of the shard. It returns an error if a record was observed
// earlier at an offset that this scan did not reach.
func (p *shardChecker) checkEndOfShard() error {
	l := p.oracle
	l.mu.Lock()
	defer l.mu.Unlock()
	known := l.observedRecords[p.shard]
	for offset := int(p.nextOffset); offset < len(known); offset++ {
		if e := known[offset]; e.observations != 0 {
			return fmt.Errorf("%v ends at %d, but record %d of sender %d was %v at %d",
				p.shard, p.nextOffset, e.sequence, e.senderID, e.observations, offset)
		}
	}
	return nil
}
