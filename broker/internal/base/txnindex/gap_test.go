package txnindex

import (
	"testing"

	"felix/broker/internal/base/txn"
	"felix/wal"
	"felix/wal/record"
)

func TestGapIsHiddenOnceCommitted(t *testing.T) {
	const end = 1 << 45
	b := &wal.Batch{Kind: wal.KindRecords, Base: 10, Count: 1}
	txn.MarkGap(b, end)
	x := New("s")
	x.AddGap(b)
	check(t, "last stable offset before the commit", x.View().StableEnd(end), 10)
	check(t, "empty from its start", x.IsEmptyFrom(10, end), true)

	restored, follower := New("s"), New("s")
	checkErr(t, "restore", restored.Restore(x.AppendSnapshot(nil)), nil)
	follower.Apply(b)
	x.Commit(end)
	for _, x := range []*Index{x, restored, follower} {
		check(t, "last stable offset", x.View().StableEnd(end), end)
		check(t, "records", x.View().CountVisible(0, end+5), 15)
		check(t, "empty from its start", x.IsEmptyFrom(10, end), true)
		check(t, "empty from inside", x.IsEmptyFrom(50, end), false)
		check(t, "empty despite a later record", x.IsEmptyFrom(10, end+1), false)
	}

	x = New("s")
	x.AddGap(b)
	x.RollBack(10)
	check(t, "held back after a rollback", x.View().HasOpen(), false)
}

func TestCoarseningKeepsGapsExact(t *testing.T) {
	rs := runList{}.push(5, 6, 1).push(10, 1<<20, 1<<20-10).push(1<<21, 1<<45, 1<<45-1<<21)
	for i := range record.Offset(2 * maxRuns) {
		rs = rs.push(1<<45+2*i+1, 1<<45+2*i+2, 1).limit()
	}
	check(t, "end of the first gap", (&View{hidden: rs}).SkipHidden(50), 1<<20)
}
