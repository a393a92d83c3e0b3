package swarm

import (
	"context"
	"testing"
	"time"
)

func TestSnapshotCheckFindsTornLostAndAbortedTransactions(t *testing.T) {
	both := records("the debit", "the credit")
	for name, test := range map[string]struct {
		outcome outcome
		found   []content
		isLate  bool // the transaction has ended after the start of the snapshot
		first   uint64
		isValid bool
	}{
		"complete":             {outcome: committed, found: both, isValid: true},
		"absent":               {outcome: unknown, isValid: true},
		"after the backup":     {outcome: committed, isLate: true, isValid: true},
		"trimmed":              {outcome: committed, found: both[1:], first: 1, isValid: true},
		"lost":                 {outcome: committed},
		"torn":                 {outcome: unknown, found: both[1:]},
		"torn by the backup":   {outcome: committed, found: both[:1], isLate: true},
		"read after its abort": {outcome: aborted, found: both},
	} {
		_, s := newTestApp(t)
		p := replay{shards: []extent{{test.first, 9}}, payloads: make(map[digest]bool)}
		for _, c := range test.found {
			p.payloads[c.payload] = true
		}
		x := &transaction{outcome: test.outcome, writes: []*write{{message: &message{contents: both}, stream: s}}}
		if test.isLate {
			x.endedAt = time.Unix(2, 0)
		}
		err := snapshot{startedAt: time.Unix(1, 0), replays: map[*stream]replay{s: p}}.check(x)
		if (err == nil) != test.isValid {
			t.Errorf("%s: the result is %v", name, err)
		}
	}
}

func TestReadersMayPassOnlyHiddenOffsets(t *testing.T) {
	stored := records("a", "b", "c", "aborted", "marker", "d")
	for name, test := range map[string]struct {
		offsets []uint64
		isValid bool
	}{
		"committed records": {[]uint64{0, 1, 2, 5}, true},
		"missed record":     {[]uint64{0, 1, 5}, false},
		"late start":        {[]uint64{1, 2, 5}, false},
		"aborted read":      {[]uint64{0, 1, 2, 3, 5}, false},
	} {
		for _, isGroup := range []bool{false, true} {
			a, s := newTestApp(t)
			s.history.hasTransactions = true
			s.firstMarkers = []uint64{6}
			for offset, result := range map[int]outcome{3: aborted, 5: committed} {
				m := &message{contents: stored[offset : offset+1]}
				s.history.sending(m.contents, false)
				a.endTransaction(&transaction{writes: []*write{{message: m, stream: s}}}, result)
			}
			receive := a.newSequence(s).receive
			if isGroup {
				receive = a.newCoverage(s).receive
			}
			for _, offset := range test.offsets {
				receive(position{0, offset}, stored[offset])
			}
			a.must("duplicates", s.history.checkDuplicates())
			for _, check := range append(s.audits, s.history.checkLosses) {
				a.must("audit", check([]extent{{0, 6}}))
			}
			if err := context.Cause(a.ctx); (err == nil) != test.isValid {
				t.Errorf("%s (group: %t): the result is %v", name, isGroup, err)
			}
		}
	}
}
