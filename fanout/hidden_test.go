package fanout

import (
	"testing"

	"felix/wal/record"
)

// A markedLog is an archiveLog with one hidden offset, which only the tests themselves pass.
type markedLog struct {
	*archiveLog
	marker record.Offset
}

func newMarkedLog(t *testing.T, marker record.Offset) markedLog {
	g := markedLog{newArchiveLog(t, Limits{}), marker}
	g.topic.Init(g.local, g, g)
	return g
}

func (g markedLog) HighWatermark() record.Offset { return g.Tail() }

func (g markedLog) CountHidden(from, to record.Offset) uint64 {
	if from <= g.marker && g.marker < to {
		return 1
	}
	return 0
}

func (g markedLog) SkipHidden(from record.Offset) record.Offset {
	return from + record.Offset(g.CountHidden(from, from+1))
}

// commit makes the offsets up to the marker readable from the archive.
func (g markedLog) commit() {
	g.SkipTo(g.marker + 1)
	g.delivered, g.committed = g.Tail(), g.Tail()
	g.topic.OfferArchived(g.l)
}

func TestTransactionThatFillsTheQueueCausesNoDrop(t *testing.T) {
	for _, policy := range []Policy{DropNew, DropOld, Block, CatchUp} {
		g := newMarkedLog(t, 5)
		s := g.subscribe(&Subscription{Policy: policy, QueueFrames: 2}, earliest)
		g.commit()
		p := NewFrameBuilder(g.slabs, nil, g.local.limits)
		p.Add(0, batch(0, 5), 5, 0, "", false, 0)
		p.AddRemoved(5, 6)
		g.pendingReads[0].done(g.l, p.TakeFrames(), nil)
		g.add(1)
		g.deliver(7)
		check(t, "blocks appends", g.topic.BlocksAppends(), false)
		ReleaseAll(s.TakeFrames(nil, 1<<20))
		check(t, "needs a refill", s.NeedsRefill(), true)
		g.topic.Refill(g.l, s)
		ReleaseAll(s.TakeFrames(nil, 1<<20))
		check(t, "records", s.Stats().TakenRecords, 6)
		check(t, "live", s.isLive(), true)
		g.close()
	}
}

func TestTrimmedHiddenOffsetIsNotCountedAsDropped(t *testing.T) {
	g := newMarkedLog(t, 5)
	s := g.subscribe(&Subscription{}, earliest)
	g.start = 6
	g.commit()
	check(t, "dropped records", s.Stats().DroppedRecords, 5)
	g.checkTotals()
	g.close()
}
