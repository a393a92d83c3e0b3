package client_test

import (
	"errors"
	"strings"
	"testing"

	"felix/client"
	"felix/client/clienttest"
)

func TestPartlyAppliedGroupChangesReturnErrPartial(t *testing.T) {
	b := clienttest.Run(t)
	durable(t, b, "jobs", 2)
	ctx := within(t)
	c := b.Client()
	for range 3 {
		_, err := c.Publish(ctx, "jobs", nil, client.ToShard(0))
		check(t, err)
	}
	g := group(t, c)
	wantPartial := func(err error, words string) {
		t.Helper()
		if !errors.Is(err, client.ErrPartial) || !errors.Is(err, client.ErrOutcomeUnknown) ||
			errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), words) {
			t.Errorf("got %v, want a partial result with %q", err, words)
		}
	}

	check(t, g.DeadLetter(ctx, claim(t, ctx, g, 1)[0]))
	err := g.Redrive(ctx, client.DeadLetter{Offset: 0}, client.DeadLetter{Offset: 2})
	wantPartial(err, "applied to 1 of 2 dead letters")

	err = g.Seek(ctx, client.FromOffsets(map[uint32]client.Offset{0: 2, 1: 99}))
	wantPartial(err, "applied to 1 of 2 shards")

	for _, offsets := range []map[uint32]client.Offset{{0: 99, 1: 99}, {0: 1, 2: 0}} {
		err = g.Seek(ctx, client.FromOffsets(offsets))
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("seek to %v: got %v, want ErrInvalid", offsets, err)
		}
	}
	if at := groupTotals(t, ctx, g).Committed; at != 2 {
		t.Errorf("the group is at %d after rejected seeks, want 2", at)
	}
}
