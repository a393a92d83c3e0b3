package broker

import (
	"context"
	"errors"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
)

func TestSubscriptionReportsAGapAtTheEndOfTheShard(t *testing.T) {
	t.Parallel()
	const records = 400 // enough to fill the buffers between the shard and the program
	type reader interface {
		Next(context.Context) (client.Msg, error)
		Close() error
	}
	for _, name := range []string{"clear", "retention", "in memory", "named", "pattern"} {
		memnet.Run(t, name, func(t *testing.T) {
			f := &lossTest{testCluster: newTestCluster(t, "a")}
			durable := name != "in memory"
			f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "jobs", Shards: 1, InMemory: !durable}))
			c := f.dial("a")
			data := make([]byte, 64<<10)
			for range records {
				f.must(errorOf(c.Publish(f.ctx, "jobs", data)))
			}
			start, capacity := client.FromEarliest(), client.QueueCapacity(1)
			var sub reader
			var err error
			switch name {
			case "named":
				sub, err = c.Subscribe(f.ctx, "jobs", start, capacity, client.Named("report"))
			case "pattern":
				sub, err = c.SubscribePattern(f.ctx, "*", start, capacity)
			default:
				sub, err = c.Subscribe(f.ctx, "jobs", start, capacity)
			}
			f.must(err)
			defer sub.Close()
			m, err := sub.Next(f.ctx)
			f.must(err)
			if name == "retention" {
				f.request("PATCH", lossStreamPath, map[string]any{"retention": map[string]any{"max_age_seconds": 1}})
			} else {
				f.clear()
			}

			ctx, cancel := context.WithTimeout(f.ctx, 5*time.Second)
			defer cancel()
			var next client.Offset
			for err == nil {
				next = m.Offset + 1
				m, err = sub.Next(ctx)
			}
			if gap, ok := errors.AsType[*client.GapError](err); !ok || gap.From != next || gap.To != records {
				t.Fatalf("got %v, want a gap from %d to %d", err, next, records)
			}
			f.must(errorOf(c.Publish(ctx, "jobs", data)))
			if m, err := sub.Next(ctx); err != nil || m.Offset != records {
				t.Errorf("after the gap: offset %d, %v", m.Offset, err)
			}
		})
	}
}
