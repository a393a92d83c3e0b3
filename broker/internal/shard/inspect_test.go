package shard

import (
	"context"
	"sync"
	"testing"

	"felix/broker/internal/model"
	"felix/core"
)

// A waitHook is a context that calls a function when its user begins to wait.
type waitHook struct {
	context.Context
	onWait func()
}

func (c waitHook) Done() <-chan struct{} {
	c.onWait()
	return c.Context.Done()
}

// The destination of a move has no groups until it starts to serve the shard.
func TestGroupsOfAShardThatStartsServingDuringTheList(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	stream := b.stream(model.StreamConfig{Name: "s", Durable: true})
	s := stream.Shards()[0]
	b.must(s, GroupRequest{Op: GroupConfigure})
	var groups *consumerGroups
	b.on(s, func(*core.Loop) {
		groups = s.groups
		s.groups = nil
		s.notServing.Store(true)
	})
	startServing := sync.OnceFunc(func() {
		b.on(s, func(*core.Loop) { // runs after the loop has inspected the shard
			s.groups = groups
			s.notServing.Store(false)
		})
	})
	page, _, err := stream.Groups(waitHook{t.Context(), startServing}, GroupSelection{Limit: 10})
	check(t, "error", err, nil)
	check(t, "number of groups", len(page), 1)
}
