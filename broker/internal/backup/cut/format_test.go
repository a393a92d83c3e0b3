package cut

import (
	"strings"
	"testing"
	"time"

	"felix/core/golden"
	"felix/wal"
)

func TestPeerFormat(t *testing.T) {
	var queries []map[string]Request
	for _, op := range []string{opPrepare, opHold, opRelease, opDirect, opDrop, opRenew, opSnapshot, opFetch} {
		queries = append(queries, map[string]Request{Method.Name: {Op: op}})
	}
	queries[0][Method.Name] = Request{
		Op: opPrepare, Parts: []Part{{Lane: 1, Node: 2, Token: 3}}, Limit: time.Second,
		Ranges: []wal.MissingRange{{Shard: 4, From: 5, To: 6, Slot: 7}},
	}
	golden.JSON(t, "testdata/queries.json", queries)
	golden.JSON(t, "testdata/response.json", Response{Rest: time.Millisecond, Revision: 8})
}

func TestInvalidRequestsAreRejected(t *testing.T) {
	s := New(Config{Elapsed: func() time.Duration { return 0 }})
	for op, want := range map[string]string{
		"later": "upgrade that node", opHold: "expired", opRelease: "expired", opRenew: "expired", opFetch: "expired",
	} {
		_, err := s.Handle(t.Context(), Request{Op: op, Parts: []Part{{Token: 1}}})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", op, err, want)
		}
	}
}
