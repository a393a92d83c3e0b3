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
	receive Receive

	// in records; written only by the reader's goroutine
	delivered, duplicates, gaps atomic.Int64
	err                         error // why the subscription failed; valid after receiveLoop returns

	// Owned by the reader's goroutine.
	next []uint64 // next expected offset by shard; 0 before the first record

	// These fields describe the current call of receive: the arrival time of its records, their
	// counts, and the timestamps and length of the latest sequence of records with identical
	// timestamps.
	now                                     int64
	callDelivered, callDuplicates, callGaps int64
	due, sent, sameStampCount               int64
}

// receiveLoop receives records until ctx is canceled or the subscription fails.
func (s *reader) receiveLoop(ctx context.Context) {
	handle := s.handleRecord
	for {
		s.now = -1
		err := s.receive(ctx, handle)
		s.flushLatencies()
		s.duplicates.Add(s.callDuplicates)
		s.gaps.Add(s.callGaps)
		s.delivered.Add(s.callDelivered)
		if s.run.config.Scenario == Queue {
			s.run.jobs.update(int64(s.run.config.Batch), s.callDelivered)
		}
		s.callDelivered, s.callDuplicates, s.callGaps = 0, 0, 0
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
	if s.now < 0 {
		s.now = s.run.now() // All records of one call share an arrival time.
	}
	if r.HasOffset && !s.trackOffset(r.Shard, r.Offset) {
		s.callDuplicates++
		return
	}
	s.callDelivered++
	if !r.ReceivedAt.IsZero() { // A job was delivered at ReceivedAt and is finished now.
		taken := int64(r.ReceivedAt.Sub(s.run.epoch))
		if s.run.inMeasuredPeriod(taken) {
			s.run.finishes.add(s.index, 0, s.now-taken, 1)
		}
		s.now = taken
	}
	due, sent, ok := s.run.stamps.get(r.Payload, s.now)
	switch {
	case !ok:
	case due == s.due && sent == s.sent:
		s.sameStampCount++ // Records of one batch have identical timestamps.
	default:
		s.flushLatencies()
		s.due, s.sent, s.sameStampCount = due, sent, 1
	}
}

// flushLatencies records the latency of the pending records with identical timestamps in a single
// histogram update.
func (s *reader) flushLatencies() {
	if s.sameStampCount > 0 && s.run.inMeasuredPeriod(s.due) {
		s.run.deliveries.add(s.index, s.now-s.due, s.now-s.sent, s.sameStampCount)
	}
	s.due, s.sent, s.sameStampCount = -1, -1, 0
}

// trackOffset advances the shard's expected offset and counts any gap. It returns false if the
// offset is a duplicate.
func (s *reader) trackOffset(shard uint32, offset uint64) bool {
	if shard >= maxTrackedShards {
		return true
	}
	for int(shard) >= len(s.next) {
		s.next = append(s.next, 0)
	}
	if next := s.next[shard]; next > 0 {
		if offset < next {
			return false
		}
		s.callGaps += int64(offset - next)
	}
	s.next[shard] = offset + 1
	return true
}
