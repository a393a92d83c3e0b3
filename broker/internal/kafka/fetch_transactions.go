package kafka

import (
	"encoding/binary"
	"slices"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/shard/logread"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

// abortedEntryBytes is the size of an entry in the list of aborted transactions: a producer ID, an offset and empty
// tags. One further byte covers the growth of the list's length.
const abortedEntryBytes = 8 + 8 + 1 + 1

// An abortedList collects the aborted transactions that have a batch in the response for one partition. A list that is
// derived from the batches cannot name a transaction whose marker compaction has removed, and is limited by their size.
type abortedList struct {
	position int    // of the empty list in fetchEncoder.frame
	entries  []byte // encoded, in the order of their first batches
	count    int
	listed   map[record.Offset]bool // the first offsets of the entries
}

func (l *abortedList) sizeBound() int { return l.count * abortedEntryBytes }

// addTransactional implements addBatch for a marker or for records of a transaction.
func (e *fetchEncoder) addTransactional(b logread.Batch) (added int, wantsMore bool) {
	info := b.Transaction()
	t := kafkabatch.Transaction{ProducerID: int64(info.ID.Producer.ID), ProducerEpoch: info.ID.Producer.Epoch}
	if info.Decision != txn.Undecided {
		t.IsControl = true
		b.Records = kafkabatch.ControlRecord(info.Decision == txn.Abort)
		b.HasAttributes = true
	}
	if e.call.message.IsolationLevel != readCommitted {
		return e.addRecords(b, t)
	}
	list := &e.aborted
	first, isAborted := b.AbortedFrom()
	if !isAborted || list.listed[first] {
		return e.addRecords(b, t)
	}
	list.count++ // the entry must fit together with the first record
	added, wantsMore = e.addRecords(b, t)
	if added == 0 {
		list.count--
		return 0, false
	}
	if list.listed == nil {
		list.listed = make(map[record.Offset]bool)
	}
	list.listed[first] = true
	list.entries = binary.BigEndian.AppendUint64(list.entries, info.ID.Producer.ID)
	list.entries = binary.BigEndian.AppendUint64(list.entries, uint64(first))
	list.entries = connection.AppendEmptyTags(list.entries, e.call.request.Flexible)
	return added, wantsMore
}

// tailProducerID is the producer of the markers of addTailMarker. Any ID would do, because a commit marker changes
// nothing in a consumer except its position.
const tailProducerID = 1

// addTailMarker moves the client's position to end, past offsets that compaction by key has removed. It adds a commit
// marker at the last of them, if that fits. An empty batch would not do, because the position that librdkafka reports
// passes only records and markers, so an application that restores a table would never reach the end.
func (e *fetchEncoder) addTailMarker(end record.Offset) {
	marker, _ := record.Next(kafkabatch.ControlRecord(false))
	e.batch.SkipTo(int64(end) - 1)
	e.batch.SetTransaction(kafkabatch.Transaction{ProducerID: tailProducerID, IsControl: true})
	e.batch.SetTimestampType(false, 0)
	if e.admit(e.batch.Len() + kafkabatch.EncodedBytesBound(len(marker), 1) - kafkabatch.EncodedBytesBound(0, 0)) {
		e.batch.Add(marker, true, 0)
	}
}

// insertAborted replaces the empty list in the header of the current partition, which moves the partition's records.
func (e *fetchEncoder) insertAborted() {
	list := &e.aborted
	if list.count == 0 {
		return
	}
	flexible := e.call.request.Flexible
	emptyBytes := len(connection.AppendLength(nil, 0, 4, flexible))
	encoded := append(connection.AppendLength(nil, list.count, 4, flexible), list.entries...)
	e.frame = slices.Replace(e.frame, list.position, list.position+emptyBytes, encoded...)
	e.batchBytes += list.sizeBound()
}
