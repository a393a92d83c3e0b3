package broker

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
)

const lossStreamPath = "/v1/tenants/default/namespaces/default/streams/jobs"

// A lossTest has a stream named jobs with one shard, and a group named workers.
type lossTest struct {
	*testCluster
	client   *client.Client
	admin    *client.Group
	reported uint64 // the sum of the losses that consumers have reported
}

func newLossTest(t *testing.T, settings client.GroupSettings, brokers ...string) *lossTest {
	f := &lossTest{testCluster: newTestCluster(t, brokers...)}
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "jobs", Shards: 1, Durable: true}))
	f.client = f.dial("a")
	f.admin = f.consumer()
	f.must(f.admin.Configure(f.ctx, settings))
	return f
}

func (f *lossTest) consumer() *client.Group {
	g, err := f.client.Group("jobs", "workers", client.OnLoss(func(e *client.LossError) { f.reported += e.Records }))
	f.must(err)
	f.t.Cleanup(func() { g.Close() })
	return g
}

// publish stores n records with mixed sizes and the keys 0 to n-1.
func (f *lossTest) publish(n int) {
	for i := range n {
		f.must(errorOf(f.client.Publish(f.ctx, "jobs", make([]byte, i%3*9000), client.Key(fmt.Sprint(i)))))
	}
}

// take returns up to n records that g yields within a second.
func (f *lossTest) take(g *client.Group, n int) (claims []client.Claim) {
	ctx, cancel := context.WithTimeout(f.ctx, time.Second)
	defer cancel()
	for m, err := range g.Messages(ctx) {
		if err != nil {
			break
		}
		claims = append(claims, m)
		if len(claims) == n {
			break
		}
	}
	return claims
}

// request sends a REST request and lets it take effect. The time is too short for a renewal of the leases.
func (f *lossTest) request(method, path string, body any) {
	f.must(f.call("a", "", method, path, body, nil))
	memnet.Advance(3 * time.Second)
}

func (f *lossTest) clear() { f.request("POST", lossStreamPath+"/trim", map[string]any{"all": true}) }

func (f *lossTest) wantLost(n uint64) {
	f.t.Helper()
	shards, err := f.admin.Describe(f.ctx)
	f.must(err)
	if shards[0].LostRecords != n || f.reported != n {
		f.t.Errorf("GroupInfo has %d lost records and consumers reported %d, want %d", shards[0].LostRecords, f.reported, n)
	}
}

var lossOrderings = map[string]client.GroupSettings{"unordered": {}, "by key": {Ordering: client.OrderByKey}}

func TestOperationsInvalidateClaimedRecords(t *testing.T) {
	t.Parallel()
	type object = map[string]any
	const records = 20
	for _, test := range []struct {
		name, method, path string
		body               any
		remaining          int
		lost               uint64
	}{
		{"clear", "POST", lossStreamPath + "/trim", object{"all": true}, 0, records},
		{"trim", "POST", lossStreamPath + "/trim", object{"shard": 0, "before_offset": 15}, 5, 15},
		{"retention", "PATCH", lossStreamPath, object{"retention": object{"max_age_seconds": 1}}, 0, records},
		{"reset", "POST", lossStreamPath + "/groups/workers/reset", object{"start": "latest"}, 0, 0},
		{"delete group", "DELETE", lossStreamPath + "/groups/workers", nil, 0, 0},
		{"delete stream", "DELETE", lossStreamPath, nil, 0, 0},
		{"delete namespace", "DELETE", "/v1/tenants/default/namespaces/default", nil, 0, 0},
		{"delete tenant", "DELETE", "/v1/tenants/default", nil, 0, 0},
	} {
		for ordering, settings := range lossOrderings {
			memnet.Run(t, test.name+"/"+ordering, func(t *testing.T) {
				f := newLossTest(t, settings, "a")
				f.publish(records)
				g := f.consumer()
				running := f.take(g, 1)[0]
				memnet.Advance(100 * time.Millisecond) // The consumer prefetches the other records.
				f.request(test.method, test.path, test.body)
				// If retention canceled handlers, a group at the edge of the retention would finish nothing.
				if err := running.Context().Err(); (err == nil) != (test.name == "retention") {
					t.Errorf("the context of the running record has the error %v", err)
				}
				if got := len(f.take(g, records)); got != test.remaining {
					t.Errorf("the consumer yields %d records, want %d", got, test.remaining)
				}
				if test.lost > 0 {
					f.must(g.Nack(f.ctx, running, 0))
					f.take(g, 1)
					f.wantLost(test.lost)
				}
			})
		}
	}
}

func TestPurgeAfterALeaderChangeSparesRedrivenDeadLetters(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newLossTest(t, client.GroupSettings{}, "a", "b", "c")
		f.publish(4)
		g := f.consumer()
		for _, m := range f.take(g, 2) {
			f.must(g.DeadLetter(f.ctx, m))
		}
		f.must(g.Redrive(f.ctx, client.DeadLetter{Offset: 0}))
		f.moveLeadersTo("b")
		f.moveLeadersTo("c")
		f.clear()
		f.must(g.Redrive(f.ctx, client.DeadLetter{Offset: 1}))
		claims := f.take(g, 4)
		if len(claims) != 2 {
			t.Fatalf("got %d records, want the 2 dead letters", len(claims))
		}
		f.must(g.Ack(f.ctx, claims...))
		f.wantLost(2)
	})
}

func TestTrimmedRunningRecordHoldsBackItsKey(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newLossTest(t, client.GroupSettings{Ordering: client.OrderByKey}, "a")
		f.publish(2)
		g := f.consumer()
		running := f.take(g, 1)[0]
		f.clear()
		f.publish(2)
		if claims := f.take(g, 2); len(claims) != 1 || claims[0].Offset != 3 {
			t.Fatalf("got %d records, want only offset 3", len(claims))
		}
		f.must(g.Ack(f.ctx, running))
		if len(f.take(g, 1)) != 1 {
			t.Error("the key is blocked after the ack")
		}
	})
}

func TestLossIsReportedOnceToALaterConsumer(t *testing.T) {
	t.Parallel()
	for ordering, settings := range lossOrderings {
		memnet.Run(t, ordering, func(t *testing.T) {
			f := newLossTest(t, settings, "a")
			f.publish(20)
			f.clear()
			for range 2 {
				f.stop("a")
				f.must(f.start("a"))
				f.client = f.dial("a")
				f.admin = f.consumer()
				g := f.consumer()
				f.publish(1)
				f.must(g.Ack(f.ctx, f.take(g, 1)...))
				f.wantLost(20)
				f.must(g.Close())
			}

			f.publish(3)
			f.clear()
			g, err := f.client.Group("jobs", "workers")
			f.must(err)
			ctx, cancel := context.WithTimeout(f.ctx, time.Second)
			defer cancel()
			var loss *client.LossError
			onError := client.OnError(func(err error) { errors.As(err, &loss) })
			f.must(g.Run(ctx, func(context.Context, client.Claim) error { return nil }, onError))
			if loss == nil || loss.Records != 3 {
				t.Errorf("Run reported %v, want a loss of 3 records", loss)
			}
		})
	}
}

func TestSubscriptionReportsDeletedRecordsOfAnAddedShard(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]client.SubscribeOption{"unnamed": nil, "named": {client.Named("report")}} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newLossTest(t, client.GroupSettings{}, "a")
			// A new client looks for added shards after a second, and therefore after the purge.
			s, err := f.dial("a").Subscribe(f.ctx, "jobs", options...)
			f.must(err)
			defer s.Close()
			f.must(f.client.GrowStream(f.ctx, "jobs", 2))
			f.must(errorOf(f.client.Publish(f.ctx, "jobs", []byte("purged"), client.ToShard(1))))
			f.clear()
			f.must(errorOf(f.client.Publish(f.ctx, "jobs", []byte("kept"), client.ToShard(1))))
			m, err := s.Next(f.ctx)
			if gap, ok := errors.AsType[*client.GapError](err); !ok || gap.Shard != 1 || gap.From != 0 || gap.To != 1 {
				t.Fatalf("got %q, %v; want a gap at offset 0 of shard 1", m.Data, err)
			}
			if m, err := s.Next(f.ctx); err != nil || string(m.Data) != "kept" {
				t.Errorf("after the gap: got %q, %v", m.Data, err)
			}
		})
	}
}

func TestConsumerReportsTheDeletionOfItsStream(t *testing.T) {
	t.Parallel()
	for name, recreate := range map[string]bool{"deleted": false, "recreated": true} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newLossTest(t, client.GroupSettings{}, "a")
			f.publish(1)
			g := f.consumer()
			f.take(g, 1)
			f.must(f.call("a", "", "DELETE", lossStreamPath, nil, nil))
			if recreate {
				f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "jobs", Shards: 1, Durable: true}))
			}
			for _, err := range g.Messages(f.ctx) {
				if !errors.Is(err, client.ErrStreamDeleted) || !errors.Is(err, client.ErrNotFound) {
					t.Errorf("got %v, want ErrStreamDeleted and ErrNotFound", err)
				}
			}
		})
	}
}
