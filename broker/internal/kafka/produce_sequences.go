package kafka

import (
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/shard/dedup"
)

// This file decides when a producer that a shard does not know may continue at a sequence number other than 0.
//
// Such a producer has either been evicted, or it is new and its earlier batches were rejected or are still in
// flight, possibly to another broker. Accepting the batch in the second case would reorder records, and
// librdkafka would report the earlier batches as delivered. Rejecting it permanently in the first case would stop
// librdkafka with a fatal error.
//
// The batch therefore first gets a retriable error. Clients retry the batches of a partition in order, and only
// after the earlier batches have their results. A batch is thus the oldest batch that its producer still has if its
// sequence number is not after that of the connection's latest failed batch, and no other batch for the partition is
// in flight. Only such a batch may start at a sequence number other than 0.

// maxFailedBatches limits the partitions for which a connection remembers a failed batch. At the limit it
// forgets an arbitrary partition, whose producer may then need another retry.
const maxFailedBatches = 512

var (
	errUnknownProducer = produceErrorf(codes.NotEnoughReplicas,
		"the partition does not know the producer, and nothing was stored; send its oldest batch again")
	errEarlierBatchFailed = produceErrorf(codes.NotEnoughReplicas,
		"an earlier batch of the producer has failed, and nothing was stored; send both again in order")
	errSequenceGap = produceErrorf(codes.OutOfOrderSequenceNumber,
		"the batch does not have the producer's next sequence number, and nothing was stored")
	errStaleEpoch = produceErrorf(codes.InvalidProducerEpoch,
		"the partition has a batch from a later epoch of the producer, and nothing was stored")
	errStoredEarlier = produceErrorf(codes.DuplicateSequenceNumber,
		"the batch is already stored, at an offset that the partition no longer remembers")
)

// A topicPartition names a partition, which need not exist.
type topicPartition struct {
	topic string
	index int32
}

// failedBatches holds the partitions whose latest idempotent batch on a connection has failed. It is owned by
// the connection's loop.
type failedBatches struct {
	byPartition map[topicPartition]failedBatch
	// submittedRuns and finishedRuns count the connection's runs, which finish in order.
	submittedRuns, finishedRuns uint64
}

type failedBatch struct {
	producerID  uint64
	sequence    dedup.RecordSequence
	isRetriable bool
	// lastRun is the number of the latest run that may have a batch for the partition.
	lastRun uint64
}

// sameProducer reports whether b has the producer and the epoch of the failed batch.
func (f failedBatch) sameProducer(b *produceBatch) bool {
	return b.Idempotent && b.ProducerID == f.producerID && b.RecordSequence.SameEpoch(f.sequence)
}

// onSubmit sets b.MayResume. It must be called for every batch of the latest run, in order.
func (t *failedBatches) onSubmit(b *produceBatch) {
	failed, ok := t.byPartition[b.partition]
	if !ok {
		return
	}
	b.MayResume = failed.sameProducer(b) && !b.RecordSequence.After(failed.sequence) &&
		failed.lastRun <= t.finishedRuns
	failed.lastRun = t.submittedRuns
	t.byPartition[b.partition] = failed
}

// onResult records the result of a batch, in request order, and returns the result for the client.
func (t *failedBatches) onResult(b *produceBatch, result *produceError) *produceError {
	failed, ok := t.byPartition[b.partition]
	isStored := result == nil || result == errStoredEarlier
	switch {
	case isStored && (!ok || b.ProducerID != failed.producerID):
		return result
	case isStored, !b.Idempotent:
		// A batch that was rejected unread may precede any later batch, so no later batch counts as a retry.
		delete(t.byPartition, b.partition)
		return result
	}
	followsFailure := ok && failed.sameProducer(b) && b.RecordSequence.After(failed.sequence)
	if followsFailure && (result == errSequenceGap || result == errUnknownProducer) {
		// OUT_OF_ORDER_SEQUENCE_NUMBER makes librdkafka start a new epoch, in which the earlier batch could be
		// stored a second time. That is safe only if the client does not retry the earlier batch.
		result = errSequenceGap
		if failed.isRetriable {
			result = errEarlierBatchFailed
		}
	}
	if !ok {
		t.evictIfFull()
		failed.lastRun = t.submittedRuns
	}
	failed.producerID, failed.sequence = b.ProducerID, b.RecordSequence
	failed.isRetriable = isRetriableProduceCode(result.code)
	t.byPartition[b.partition] = failed
	return result
}

// evictIfFull allocates the map if necessary, and removes an arbitrary partition if the map is full.
func (t *failedBatches) evictIfFull() {
	if t.byPartition == nil {
		t.byPartition = make(map[topicPartition]failedBatch)
	}
	for partition := range t.byPartition {
		if len(t.byPartition) < maxFailedBatches {
			break
		}
		delete(t.byPartition, partition)
	}
}

// isRetriableProduceCode reports whether clients send a batch again after the given error.
func isRetriableProduceCode(code int16) bool {
	switch code {
	case codes.NotEnoughReplicas, codes.NotLeaderOrFollower, codes.RequestTimedOut, codes.KafkaStorageError,
		codes.UnknownTopicOrPartition:
		return true
	}
	return false
}
