package fanout

import (
	"testing"

	"felix/wal/record"
)

func TestTimestampIndexCoversAllSlabsOfABatch(t *testing.T) {
	g := newTestLog(t, Limits{})
	g.IndexTimestamp(g.Append(batchOf(1, 8), 1, 0, "", false), 5)
	const count = 2 * maxFrameRecords
	g.IndexTimestamp(g.Append(batchOf(count, 8), count, 0, "", false), 9)
	check(t, "slabs", len(g.Ring.slabs), 3)
	p := record.NewTimestampProbe(6, 0, g.Tail())
	g.ProbeTimestamps(&p)
	check(t, "start of the candidate", p.From, 1)
	check(t, "end of the candidate", p.To, 1+maxFrameRecords)
	check(t, "skipped timestamp", p.SkippedMillis, 5)
	g.close()
}
