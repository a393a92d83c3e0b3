package queue

import (
	"context"
	"errors"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
)

// The caller repeats a call after ErrNotLeader, so only a query may expire with that error.
func TestErrorOfExpiredAdminCall(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	resume := make(chan struct{})
	defer close(resume)
	if err := s.Host().Loop().PostOffCore(core.Func(func(*core.Loop) { <-resume })); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for op, want := range map[AdminOp]error{
		Describe: model.ErrNotLeader, ListDeadLetters: model.ErrNotLeader,
		Seek: route.ErrNoLeader, Delete: route.ErrNoLeader, SetUp: context.Canceled,
	} {
		if _, err := serveAdmin(ctx, s, Admin{Header: Header{Group: "g"}, Op: op}); !errors.Is(err, want) {
			t.Errorf("operation %d: got %v, want %v", op, err, want)
		}
	}
}
