package shard

import (
	"bytes"
	"cmp"
	"slices"
	"time"
	"unsafe"

	"felix/broker/internal/model"
	"felix/core"
	"felix/wal/record"
)

// This file drops the messages of a batch whose IDs the shard has already stored. See "Message IDs" in
// the package documentation.

const (
	// DefaultDedupWindow is how long a shard remembers a message ID if its stream sets no window. NATS
	// JetStream has the same default.
	DefaultDedupWindow = 2 * time.Minute
	// MaxDedupWindow is the longest window. A shard reads the records of one window when it is loaded.
	MaxDedupWindow = 24 * time.Hour
	// maxResendGrace limits how long an ID stays in the table after its window; see Shard.idLifetime.
	maxResendGrace = 10 * time.Second
	// idHeadroomDivisor keeps an eighth of the memory for state free of message IDs, so that a busy
	// publisher cannot prevent new keys and groups.
	idHeadroomDivisor = 8
)

// An idTable holds the message IDs that a shard has stored recently. It is owned by the shard's loop.
type idTable struct {
	index idIndex
	spans []idSpan // oldest first
	count int      // the sum of idSpan.count
	// savedFloor is the replay offset that this broker has written to SlotMessageIDs. It is valid if
	// isFloorSaved is set, which requires that the broker has served the shard ever since.
	savedFloor   record.Offset
	isFloorSaved bool
	// lastAppliedHash and lastAppliedMicros identify the last message that applyIDs has seen.
	lastAppliedHash   idHash
	lastAppliedMicros int64
}

// An idSpan describes the IDs that were added within one second. They expire together.
type idSpan struct {
	first, end record.Offset
	count      int
	addedAt    time.Duration // loop time of the last addition
	// appendMicros is the append time of the last ID if the IDs were loaded from the log. It is 0 if this
	// process has appended or replicated them, because addedAt then gives their age without a wall clock.
	appendMicros int64
}

// addSpan records that the IDs described by next have been inserted into the index.
func (t *idTable) addSpan(next idSpan) {
	if next.count == 0 {
		return
	}
	t.count += next.count
	if len(t.spans) > 0 {
		last := &t.spans[len(t.spans)-1]
		if last.addedAt/time.Second == next.addedAt/time.Second && last.appendMicros/1e6 == next.appendMicros/1e6 {
			next.first = last.first
			next.count += last.count
			*last = next
			return
		}
	}
	t.spans = append(t.spans, next)
}

// memoryBytes returns the memory to charge for t, which may be nil, with extraIDs more IDs.
func (t *idTable) memoryBytes(extraIDs int) int64 {
	const fixedBytes, spanBytes = int64(unsafe.Sizeof(idTable{})), int64(unsafe.Sizeof(idSpan{}))
	switch {
	case t != nil:
		return fixedBytes + int64(cap(t.spans))*spanBytes + max(t.index.slotBytes(), int64(t.count+extraIDs)*bytesPerID)
	case extraIDs > 0:
		return fixedBytes + int64(extraIDs)*bytesPerID
	}
	return 0
}

// DedupWindow returns how long the stream's shards remember a message ID. Any goroutine may call it.
func (s *Stream) DedupWindow() time.Duration {
	return cmp.Or(s.settings.Load().DedupWindow, DefaultDedupWindow)
}

// ShardForID returns the shard for a message that has an ID and no key. Added shards do not change the
// result, so that a retry finds the original.
func (s *Stream) ShardForID(id []byte) *Shard {
	return s.Shards()[record.ShardOf(s.Config.Routing, id, true, s.InitialShardCount())]
}

// A message is a run of adjacent records of a batch that have the same ID, or no ID.
type message struct {
	hash         idHash
	hasID        bool
	index, count uint32 // position of the first record in the batch, and number of records
	from, to     int    // range of the encoded records in the batch
}

// splitMessages divides records with attribute prefixes into messages, and counts the messages that have an
// ID. The result is valid until the next call.
func (h *Host) splitMessages(records []byte) (messages []message, idCount int) {
	messages = h.messageBuf[:0]
	var previous []byte
	for index, rest := uint32(0), records; len(rest) > 0; index++ {
		from := len(records) - len(rest)
		var b []byte
		b, rest = record.Next(rest)
		id, _ := record.IDOf(b)
		if index == 0 || !bytes.Equal(id, previous) {
			m := message{hasID: len(id) > 0, index: index, from: from}
			if m.hasID {
				m.hash = hashID(id)
				idCount++
			}
			messages = append(messages, m)
			previous = id
		}
		last := &messages[len(messages)-1]
		last.count++
		last.to = len(records) - len(rest)
	}
	h.messageBuf = messages
	return messages, idCount
}

// withoutDuplicates returns the records of a that are not in a.Duplicates. The result is valid until the
// next call of this method or of recordsToStore.
func (h *Host) withoutDuplicates(a *Append, messages []message) []byte {
	if len(a.Duplicates) == 0 {
		return a.Records
	}
	records, ds := h.keyedRecordsBuf[:0], a.Duplicates
	for _, m := range messages {
		if len(ds) > 0 && m.index >= ds[0].Index+ds[0].Count {
			ds = ds[1:]
		}
		if len(ds) == 0 || m.index < ds[0].Index {
			records = append(records, a.Records[m.from:m.to]...)
		}
	}
	if cap(records) <= maxKeyedRecordsBufferBytes {
		h.keyedRecordsBuf = records
	}
	return records
}

// StoredRecordCount returns the number of the batch's records that are not duplicates.
func (a *Append) StoredRecordCount() uint32 { return a.RecordCount - a.Duplicates.RecordCount() }

// StoredBytes returns the size of the batch's records that are not duplicates, without their length
// prefixes.
func (a *Append) StoredBytes() int {
	stored := len(a.Records) - record.LengthPrefixBytes*int(a.RecordCount)
	index, rest := uint32(0), a.Records
	for _, d := range a.Duplicates {
		for ; index < d.Index+d.Count; index++ {
			var b []byte
			b, rest = record.Next(rest)
			if index >= d.Index {
				stored -= len(b)
			}
		}
	}
	return stored
}

// errIDMemoryFull is the error of a batch whose new IDs exceed the memory of its tenant.
var errIDMemoryFull error = keysRejectedError{model.IDMemoryFull}

// insertIDs sets a.Duplicates, inserts the other IDs of a into the index, and returns the records to store
// at s.appended. The caller must then call keepIDs or discardIDs. After an error, which is errIDMemoryFull
// or an error of the lane, nothing was inserted.
func (s *Shard) insertIDs(l *core.Loop, a *Append) (records []byte, added idSpan, err error) {
	messages, idCount := s.host.splitMessages(a.Records)
	from := s.oldestIDOffset(l, s.stream.DedupWindow())
	if s.log != nil {
		from = max(from, s.log.startOffset)
	}
	if !s.admitsIDs(messages, idCount, from) {
		return nil, added, errIDMemoryFull
	}
	if s.ids == nil {
		s.ids = &idTable{index: idIndex{floor: s.appended}}
		s.host.trackRetention(l, s)
	}
	if s.log != nil && !s.ids.isFloorSaved {
		if err := s.saveIDFloor(); err != nil {
			s.UpdateUsage()
			return nil, added, err
		}
	}
	index := &s.ids.index
	index.prefetch(messages)
	added = idSpan{first: s.appended, end: s.appended, addedAt: l.Now()}
	for _, m := range messages {
		if m.hasID {
			if s.addRemoteDuplicate(a, m, from) {
				continue
			}
			if original, found := index.insert(m.hash, from, added.end); found {
				a.Duplicates = a.Duplicates.Add(record.Duplicate{Index: m.index, Count: m.count, Offset: original})
				continue
			}
			added.count++
		}
		added.end += record.Offset(m.count)
	}
	return s.host.withoutDuplicates(a, messages), added, nil
}

// admitsIDs reports whether the tenant has memory for the IDs of a batch. A batch without a new ID is always
// admitted. IDs below the offset from have expired.
func (s *Shard) admitsIDs(messages []message, idCount int, from record.Offset) bool {
	growth := s.ids.memoryBytes(idCount) - s.ids.memoryBytes(0)
	if growth == 0 || s.tenant.AllowsState(growth+s.tenant.StateLimitBytes()/idHeadroomDivisor) {
		return true
	}
	return s.ids != nil && !slices.ContainsFunc(messages, func(m message) bool {
		_, found := s.ids.index.lookup(m.hash, from)
		return m.hasID && !found
	})
}

// keepIDs completes insertIDs after the records have been appended.
func (s *Shard) keepIDs(added idSpan) {
	s.ids.addSpan(added)
	s.UpdateUsage()
}

// discardIDs undoes insertIDs after the lane has rejected the records.
func (s *Shard) discardIDs(a *Append) {
	messages, _ := s.host.splitMessages(a.Records)
	for _, m := range messages {
		if m.hasID {
			s.ids.index.remove(m.hash, s.appended)
		}
	}
	a.Duplicates = nil
	s.UpdateUsage()
}

// checkSequence is like producerTable.checkSequence, but also recognizes a resent batch from which duplicates
// were dropped, and sets a.Duplicates as the first attempt did. The digest of the stored records verifies the
// reconstruction. If an original has left the table, the result is SequenceExpired.
func (s *Shard) checkSequence(a *Append, records []byte) model.Outcome {
	if a.RecordSequence != 0 {
		return s.checkRecordSequence(a)
	}
	o := s.producers.checkSequence(a, records)
	if o != model.SequenceReused || !a.HasIDs {
		return o
	}
	messages, _ := s.host.splitMessages(a.Records)
	next := a.BaseOffset
	for _, m := range messages {
		if original, found := s.lookUpID(m.hash, 0); m.hasID && found && original < next {
			a.Duplicates = a.Duplicates.Add(record.Duplicate{Index: m.index, Count: m.count, Offset: original})
		} else if !s.addRemoteDuplicate(a, m, 0) {
			next += record.Offset(m.count)
		}
	}
	if s.producers.checkSequence(a, s.host.withoutDuplicates(a, messages)) != model.Duplicate {
		a.Duplicates = nil
		return model.SequenceExpired
	}
	return model.Duplicate
}
