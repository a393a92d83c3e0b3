package cut

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/shard/route/routetest"
	"felix/core/golden"
)

func TestPeerFormat(t *testing.T) {
	routetest.CheckCall(t, &stepMethod)
	routetest.CheckCall(t, &readMethod)
	golden.JSON(t, "testdata/operations.json", []string{opPrepare, opHold, opRelease, opDirect, opDrop, opRenew})
}

func TestInvalidRequestsAreRejected(t *testing.T) {
	s := New(Config{Elapsed: func() time.Duration { return 0 }})
	for op, want := range map[string]string{
		"later": "upgrade that node", opHold: "expired", opRelease: "expired", opRenew: "expired",
	} {
		_, err := s.Handle(t.Context(), Request{Op: op, Parts: []Part{{Token: 1}}})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", op, err, want)
		}
	}
	_, err := s.read(t.Context(), readRequest{Part: Part{Token: 1}})
	if err == nil || !strings.Contains(err.Error(), "expired") {
		t.Errorf("read: got %v", err)
	}
}
