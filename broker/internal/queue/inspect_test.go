package queue

import (
	"context"
	"sync"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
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
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	stream := b.Stream(model.StreamConfig{Name: "s", Durable: true})
	s := stream.Shards()[0]
	must(b.T, s, &Admin{Op: Configure})
	var groups *consumerGroups
	b.On(s, func(*core.Loop) {
		groups = groupsOf(s)
		s.Attachments[shard.GroupService] = nil
		shard.SetServedForTest(s, false)
	})
	startServing := sync.OnceFunc(func() {
		b.On(s, func(*core.Loop) { // runs after the loop has inspected the shard
			s.Attachments[shard.GroupService] = groups
			shard.SetServedForTest(s, true)
		})
	})
	page, _, err := List(waitHook{t.Context(), startServing}, stream, Selection{Limit: 10})
	shardtest.Check(t, "error", err, nil)
	shardtest.Check(t, "number of groups", len(page), 1)
}
