package load

import (
	"context"
	"sync/atomic"
)

// maxTrackedShards bounds the offsets that a reader remembers. Records of shards beyond it are not checked for gaps.
const maxTrackedShards = 65536

// A reader is a subscriber that reads. It keeps the offsets of each shard and the times of records.
type reader struct {
	run     *run
	index   int
	receive Receive

	delivered, duplicates, gaps atomic.Int64 // records; written by the reader
	err                         error        // that ended it; set when the goroutine has ended

	// Owned by the reader's goroutine.
	next []uint64 // by shard: the offset expected, 0 before the first record

	// Of one call of receive: when it brought something, how much, and the run of equal stamps at its end.
	now                                     int64
	callDelivered, callDuplicates, callGaps int64
	due, sent, sameStampCount               int64
}

// receiveLoop receives until ctx ends or the subscription does.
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

// handleRecord is called for each record.
func (s *reader) handleRecord(r Record) {
	if s.now < 0 {
		s.now = s.run.now() // records of one call were there together
	}
	if r.HasOffset && !s.trackOffset(r.Shard, r.Offset) {
		s.callDuplicates++
		return
	}
	s.callDelivered++
	if !r.ReceivedAt.IsZero() { // it is delivered then, and finished now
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
		s.sameStampCount++ // records of a batch have one stamp
	default:
		s.flushLatencies()
		s.due, s.sent, s.sameStampCount = due, sent, 1
	}
}

// flushLatencies enters the times of the records that had equal stamps.
func (s *reader) flushLatencies() {
	if s.sameStampCount > 0 && s.run.inMeasuredPeriod(s.due) {
		s.run.deliveries.add(s.index, s.now-s.due, s.now-s.sent, s.sameStampCount)
	}
	s.due, s.sent, s.sameStampCount = -1, -1, 0
}

// trackOffset takes up an offset and reports false when it was there before.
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
