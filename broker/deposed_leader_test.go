package broker

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
)

// A leader that is cut off cannot know whether its successor has given a job to another worker, who may have finished
// it.
func TestLeaderWithoutAQuorumDeliversNoJob(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a", "b", "c")
		f.awaitStable()
		f.moveLeadersTo("a")
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{}))
		const delay = 2 * time.Second
		sizes := []int{1, 300, 70_000}
		for _, size := range sizes {
			f.must(errorOf(c.Publish(f.ctx, "jobs", make([]byte, size), client.Delay(delay))))
		}
		g, err := c.Group("jobs", "workers")
		f.must(err)
		ctx, stop := context.WithCancel(f.ctx)
		var started atomic.Int64
		ended := make(chan error)
		go func() {
			ended <- g.Run(ctx, func(context.Context, client.Claim) error {
				started.Add(1)
				return nil
			})
		}()
		defer func() {
			stop()
			<-ended
		}()

		memnet.Advance(delay - 50*time.Millisecond)
		var peers []string
		for _, node := range f.brokers["a"].ClusterReport().Nodes {
			peers = append(peers, node.PeerAddr)
		}
		link := memnet.NewLink(t, memnet.Shape{BlackHole: true}, peers...)
		memnet.Advance(3 * time.Second)
		if n := started.Load(); n > 0 {
			t.Errorf("a leader without a quorum has delivered %d jobs", n)
		}
		link.Set(memnet.Shape{})
		f.await("the jobs are finished", func() bool { return started.Load() >= int64(len(sizes)) })
	})
}
