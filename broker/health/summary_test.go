package health

import (
	"fmt"
	"testing"
)

func TestSummaryKeepsEveryInputOfTheRules(t *testing.T) {
	const count = 1001
	var r Report
	for i := range count {
		stalled, open := orders, orders
		stalled.Stream = fmt.Sprint("stalled", i)
		open.Stream = fmt.Sprint("open", i)
		r.Streams = append(r.Streams,
			Stream{StreamName: stalled, CompactionStall: CompactionStall{ShardCount: 1}},
			Stream{StreamName: open, OpenTransaction: OpenTransaction{Age: hour}})
		r.GroupMembers = append(r.GroupMembers, GroupMembers{StreamName: open, Group: "mail", IDs: []uint32{1}})
	}
	if s := r.Summary(); len(s.Streams) != 2*count || len(s.GroupMembers) != count {
		t.Errorf("the summary has %d streams and the members of %d groups", len(s.Streams), len(s.GroupMembers))
	}
}
