package fanout

import (
	"testing"

	"felix/netio/wire"
	"felix/wal/record"
)

// A sparseReader subscribes to a history that has a record only at the offsets 999, 1999 and so on. It interprets
// the bytes of the frames as a client does.
type sparseReader struct {
	*archiveLog
	sub                  *Subscription
	next                 record.Offset
	records, lost, reads int
}

const (
	sparseStep    = 1000
	sparseRecords = 3000
	sparseEnd     = sparseRecords*sparseStep + sparseStep/2
)

func newSparseReader(t *testing.T, s *Subscription) *sparseReader {
	g := newArchiveLog(t, Limits{})
	g.SkipTo(sparseEnd)
	g.historyEnd, g.delivered, g.committed = sparseEnd, sparseEnd, sparseEnd
	return &sparseReader{archiveLog: g, sub: g.subscribe(s, earliest)}
}

func (r *sparseReader) completeRead() {
	read := r.pendingReads[0]
	r.pendingReads = r.pendingReads[1:]
	r.reads++
	p := NewFrameBuilder(r.slabs, nil, r.local.limits)
	for from := read.from; from < read.to && p.FrameCount() < read.maxFrames; {
		base := from - from%sparseStep + sparseStep - 1
		p.AddRemoved(from, min(base, read.to))
		if base < read.to {
			p.Add(base, batch(base, 1), 1, 0, "ann", false, 0)
		}
		from = base + 1
	}
	read.done(r.l, p.TakeFrames(), nil)
}

// finish reads until the subscription is live, and checks the numbers of records and of lost offsets.
func (r *sparseReader) finish(records, lost int) {
	t := r.t
	for !r.sub.isLive() || r.sub.queue.depth() > 0 {
		if len(r.pendingReads) > 0 {
			r.completeRead()
		}
		check(t, "has work", r.sub.Ready() || len(r.pendingReads) > 0, true)
		check(t, "live with an overfull queue", r.sub.isLive() && r.sub.queue.depth() > r.sub.QueueFrames, false)
		for _, f := range r.sub.TakeFrames(nil, 4<<10) {
			var e wire.Events
			check(t, "error", e.Parse(f.flags(), f.Bytes()[wire.HeaderBytes:]), nil)
			check(t, "records", string(e.Records), string(batch(e.BaseOffset, int(e.Count))))
			check(t, "Frame.Records", string(f.Records()), string(e.Records))
			check(t, "has the publisher", string(f.Publisher()) == "ann", e.Count > 0)
			r.records += int(e.Count)
			r.lost += int(e.BaseOffset-r.next) - int(e.SkippedOffsets)
			r.next = f.End()
			f.Release()
		}
		if r.sub.NeedsRefill() {
			r.topic.Refill(r.l, r.sub)
		}
		r.checkTotals()
	}
	check(t, "position", r.next, sparseEnd)
	check(t, "records", r.records, records)
	check(t, "lost offsets", r.lost, lost)
	check(t, "dropped records", r.sub.Stats().DroppedRecords, uint64(lost))
	r.close()
}

func TestRemovedOffsetsAreNoLossUnderAnyPolicy(t *testing.T) {
	for _, policy := range []Policy{DropNew, DropOld, Block, CatchUp} {
		for _, frames := range []int{1, DefaultQueueFrames, MaxQueueFrames} {
			r := newSparseReader(t, &Subscription{Policy: policy, QueueFrames: frames, EndOnTrailingGap: true})
			r.finish(sparseRecords, 0)
			check(t, "reads", r.reads, 3)
		}
	}
}

func TestTrimNextToRemovedOffsetsIsALoss(t *testing.T) {
	const firstRead = archiveReadBytes / slabBytesPerFrame
	for _, start := range []int{2000*sparseStep + 7, sparseEnd - 1} {
		r := newSparseReader(t, &Subscription{Policy: CatchUp})
		r.completeRead()
		r.start = record.Offset(start)
		r.finish(firstRead+sparseRecords-start/sparseStep, start-firstRead*sparseStep)
	}
}

func TestShedQueueReportsRemovedOffsetsAgain(t *testing.T) {
	r := newSparseReader(t, &Subscription{Policy: CatchUp})
	r.completeRead()
	r.topic.shedQueue(r.l, r.sub)
	r.finish(sparseRecords, 0)
}

func TestSubscriptionAdvancesIntoRemovedOffsetsDuringARead(t *testing.T) {
	for _, to := range []int{1, sparseStep - 1, sparseStep, sparseStep + 1} {
		r := newSparseReader(t, &Subscription{Policy: Block})
		r.sub.skipTo(record.Offset(to))
		r.finish(sparseRecords-to/sparseStep, to)
	}
}
