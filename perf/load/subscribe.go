package load

import (
	"context"
	"sync/atomic"
)

// maxTrackedShards limits the number of shards whose offsets a reader tracks. Records of higher
// shards are not checked for gaps or duplicates.
const maxTrackedShards = 65536

// A reader drives one subscriber. It detects gaps and duplicates by offset and records end-to-end
// latencies.
type reader struct {
	run     *run
	index   int
	receive ReceiveFunc

	// These counters are written only by the reader's goroutine.
	deliveredRecords, duplicateRecords, missedRecords atomic.Int64
	err                                               error // why the subscription failed; valid after receiveLoop returns

	// Owned by the reader's goroutine.
	nextOffsets []uint64 // next expected offset by shard; 0 before the first record

	// These fields describe the current call of receive. The pending counts are added to the totals
	// when the call returns. The batch fields describe the latest consecutive records that have
	// identical timestamps.
	arrivalNanos                                              int64
	pendingDelivered, pendingDuplicates, pendingMissed        int64
	batchScheduledAtNanos, batchSentAtNanos, batchRecordCount int64
}

// receiveLoop receives records until ctx is canceled or the subscription fails.
func (s *reader) receiveLoop(ctx context.Context) {
	handle := s.handleRecord
	for {
		s.arrivalNanos = -1
		err := s.receive(ctx, handle)
		s.flushLatencies()
		s.duplicateRecords.Add(s.pendingDuplicates)
		s.missedRecords.Add(s.pendingMissed)
		s.deliveredRecords.Add(s.pendingDelivered)
		if s.run.config.Scenario == ScenarioQueue {
			s.run.jobBackpressure.releaseFinishedBatches(int64(s.run.config.BatchRecords), s.pendingDelivered)
		}
		s.pendingDelivered, s.pendingDuplicates, s.pendingMissed = 0, 0, 0
		if err != nil {
			if ctx.Err() == nil {
				s.err = err
			}
			return
		}
	}
}

// handleRecord counts a received record and tracks its latency.
func (s *reader) handleRecord(r Record) {
	if s.arrivalNanos < 0 {
		s.arrivalNanos = s.run.elapsedNanos() // All records of one call share an arrival time.
	}
	if r.HasOffset && !s.trackOffset(r.Shard, r.Offset) {
		s.pendingDuplicates++
		return
	}
	s.pendingDelivered++
	if !r.ReceivedAt.IsZero() { // A job was delivered at ReceivedAt and is finished now.
		taken := int64(r.ReceivedAt.Sub(s.run.clockOrigin))
		if s.run.inMeasuredPeriod(taken) {
			s.run.jobAckLatencies.add(s.index, 0, s.arrivalNanos-taken, 1)
		}
		s.arrivalNanos = taken
	}
	scheduledAt, sent, ok := s.run.timestamps.decode(r.Payload, s.arrivalNanos)
	switch {
	case !ok:
	case scheduledAt == s.batchScheduledAtNanos && sent == s.batchSentAtNanos:
		s.batchRecordCount++ // Records of one batch have identical timestamps.
	default:
		s.flushLatencies()
		s.batchScheduledAtNanos, s.batchSentAtNanos, s.batchRecordCount = scheduledAt, sent, 1
	}
}

// flushLatencies records the latency of the pending records with identical timestamps in a single
// histogram update.
func (s *reader) flushLatencies() {
	if s.batchRecordCount > 0 && s.run.inMeasuredPeriod(s.batchScheduledAtNanos) {
		s.run.deliveryLatencies.add(s.index, s.arrivalNanos-s.batchScheduledAtNanos,
			s.arrivalNanos-s.batchSentAtNanos, s.batchRecordCount)
	}
	s.batchScheduledAtNanos, s.batchSentAtNanos, s.batchRecordCount = -1, -1, 0
}

// trackOffset advances the shard's expected offset and counts any gap. It returns false if the
// offset is a duplicate.
func (s *reader) trackOffset(shard uint32, offset uint64) bool {
	if shard >= maxTrackedShards {
		return true
	}
	for int(shard) >= len(s.nextOffsets) {
		s.nextOffsets = append(s.nextOffsets, 0)
	}
	if next := s.nextOffsets[shard]; next > 0 {
		if offset < next {
			return false
		}
		s.pendingMissed += int64(offset - next)
	}
	s.nextOffsets[shard] = offset + 1
	return true
}
