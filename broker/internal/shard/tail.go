package shard

import (
	"math"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

const (
	// pullInterval is the least time for which the ring keeps the records after a requested offset, even if faster
	// readers have passed them. A reader that is affected therefore reads the log at most ten times per second.
	pullInterval = 100 * time.Millisecond
	// pullTimeout is the time after the last request at which a shard assumes that its pulling readers have left.
	// It is four times the default fetch.max.wait.ms of Kafka clients.
	pullTimeout = 2 * time.Second
)

// A TailReader is an Attachment whose clients read the records of a durable shard from its ring.
type TailReader interface {
	// OldestWantedOffset returns the lowest offset that a client may still read, or fanout.NoReader. It ignores
	// clients that have not reached the offset from. It is called once per slab, and once per second.
	OldestWantedOffset(from record.Offset) record.Offset
}

// A logTail decides which records of a durable shard are kept in the ring; see "The ring of a durable shard" in the
// package documentation. It is owned by the shard's loop.
type logTail struct {
	shard *Shard
	// isFilling is set when a reader comes near the end of the log, and cleared when review finds no reader there.
	isFilling bool
	pulls     recentPulls
	// recentBytes and recentRecords measure the latest appends. Both are halved when they exceed the ring's limits.
	recentBytes, recentRecords int64
}

// add advances the shard's appended offset past a batch that the lane has accepted. It copies the batch into the
// ring if a reader is near the end of the log. The arguments are those of fanout.Ring.AppendCompressed.
func (t *logTail) add(
	l *core.Loop, records, compressed []byte, count uint32, micros int64, publisher string, attributed bool,
) {
	s := t.shard
	if s.Transactions().HasOpen() {
		// The batch may be aborted. Even if it is not, the ring could not evict it before the transaction ends.
		t.bypass(count, len(records))
		return
	}
	t.isFilling = t.isFilling || s.topic.HasLiveSubscriptions()
	s.ring.SealIfOlder(micros)
	if t.isFilling && s.ring.NeedsNewSlabForCompressed(records, compressed, count, publisher, attributed) {
		s.flush(l)
		// Exchanging one slab for another keeps the pool from overflowing. trim frees any others.
		s.ring.EvictSlabBefore(t.review(l))
	}
	if !t.isFilling {
		t.bypass(count, len(records))
		return
	}
	s.ring.AppendCompressed(records, compressed, count, micros, publisher, attributed)
	t.advance(count, len(records))
}

// bypass is like add, but never copies the batch, whose records take the given bytes when they are decoded. The ring
// has no gaps, so it loses its earlier records too. Readers find all of them in the log.
func (t *logTail) bypass(count uint32, bytes int) {
	t.advance(count, bytes)
	t.shard.ring.SkipTo(t.shard.appended)
}

// advance counts an appended batch.
func (t *logTail) advance(count uint32, bytes int) {
	t.shard.appended += record.Offset(count)
	limits := t.shard.host.Fanout.Limits()
	if t.recentBytes > limits.RingBytes || t.recentRecords > int64(limits.RingRecords) {
		t.recentBytes /= 2
		t.recentRecords /= 2
	}
	t.recentBytes += int64(bytes)
	t.recentRecords += int64(count)
}

// deliverBypassed makes the committed records before the start of the ring visible, and sends the waiting readers
// to the log for them.
func (t *logTail) deliverBypassed(l *core.Loop) {
	s := t.shard
	from, to := s.delivered, min(s.VisibleEnd(), s.ring.Start())
	if from >= to {
		return
	}
	s.delivered = to
	if s.fetches.HasWaiters() {
		s.fetches.Notify(s.estimateBytes(from, to))
	}
	s.topic.OfferArchived(l)
}

// nearOffset returns the lowest offset at which a reader counts as near the end of the log. A reader must come
// within half of the ring's capacity to start the filling, and lag by the whole capacity to stop it, so that a
// reader with a steady lag does not switch it back and forth.
func (t *logTail) nearOffset() record.Offset {
	s := t.shard
	limits := s.host.Fanout.Limits()
	lag := record.Offset(min(int64(limits.RingRecords), limits.RingBytes/max(s.MeanRecordBytes(), 1)))
	if !t.isFilling {
		lag /= 2
	}
	return min(s.ring.Start(), s.delivered-min(lag, s.delivered))
}

// onRead starts the filling if a read at the given offset is near the end of the log, and reports whether it is.
func (t *logTail) onRead(from record.Offset) (isNear bool) {
	isNear = from >= t.shard.ring.Start() || from >= t.nearOffset()
	t.isFilling = t.isFilling || isNear
	return isNear
}

// review returns the lowest offset that a reader near the end of the log still wants. If there is no such reader, it
// stops the filling and returns fanout.NoReader. It visits every subscription and consumer group.
func (t *logTail) review(l *core.Loop) record.Offset {
	s := t.shard
	near := t.nearOffset()
	oldest := min(s.topic.OldestWantedOffset(near), s.fetches.OldestWantedOffset(near), t.pulls.oldest(l.Now(), near))
	for _, a := range &s.Attachments {
		if reader, ok := a.(TailReader); ok {
			oldest = min(oldest, reader.OldestWantedOffset(near))
		}
	}
	t.isFilling = oldest != fanout.NoReader
	return oldest
}

// trim frees the delivered records that all readers have passed.
func (t *logTail) trim(l *core.Loop) {
	if ring := &t.shard.ring; ring.MemoryBytes() > 0 {
		ring.EvictBefore(t.review(l), math.MaxInt64)
	}
}

// OnPull reports a request for the records from the given offset on, by a reader that keeps no subscription. If the
// offset is near the end of a durable shard, the shard keeps new records in its ring for the reader's next request.
func (s *Shard) OnPull(l *core.Loop, from record.Offset) {
	if s.log != nil && s.log.tail.onRead(from) {
		s.log.tail.pulls.add(l.Now(), from)
	}
}

// MeanRecordBytes returns the approximate mean size of the shard's recent records, or 0 if it is unknown.
func (s *Shard) MeanRecordBytes() int64 {
	if s.log == nil {
		return s.ring.MeanRecordBytes()
	}
	return s.log.tail.recentBytes / max(s.log.tail.recentRecords, 1)
}

// estimateBytes returns the approximate size of the recent offsets [from, to), which may include a gap.
func (s *Shard) estimateBytes(from, to record.Offset) int {
	return int(min(to-from, math.MaxInt32)) * int(max(s.MeanRecordBytes(), 1))
}

// recentPulls summarizes the offsets that readers without a subscription have requested. Its size does not depend
// on the number of these readers, which the shard cannot tell apart. Times are on the loop's clock.
type recentPulls struct {
	// previous and current are the lowest offsets of the last two intervals that had requests.
	previous, current record.Offset
	highest           record.Offset // the offset of the fastest reader
	intervalEnd       time.Duration
	expiry            time.Duration
}

func (p *recentPulls) add(now time.Duration, from record.Offset) {
	if now >= p.expiry {
		p.current, p.highest = from, from
	}
	if now >= p.intervalEnd {
		p.previous, p.current = p.current, from
		p.intervalEnd = now + pullInterval
	}
	p.current = min(p.current, from)
	p.highest = max(p.highest, from)
	p.expiry = now + pullTimeout
}

// oldest returns the lowest recently requested offset, but at least from. It returns fanout.NoReader if no
// reader has reached from.
func (p *recentPulls) oldest(now time.Duration, from record.Offset) record.Offset {
	if now >= p.expiry || p.highest < from {
		return fanout.NoReader
	}
	return max(min(p.previous, p.current), from)
}
