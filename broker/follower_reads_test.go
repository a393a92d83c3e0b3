package broker

import (
	"errors"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
)

func TestFollowerEnforcesPermissions(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testFollowerEnforcesPermissions)
}

func testFollowerEnforcesPermissions(t *testing.T) {
	const recordBytes = 100_000
	f := &absenceTest{testCluster: newTestCluster(t), tokens: map[string]string{}}
	for _, name := range []string{"a", "b", "c"} {
		f.config(name).Cluster.Zone = name
		f.config(name).Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
		f.addNodes(name)
	}
	f.moveLeadersTo("a")
	f.addIdentity("writer")
	f.addIdentity("reader")
	writer := f.dial("a", client.WithToken(keyOf("writer")))
	f.must(writer.CreateStream(f.ctx, "orders", client.StreamOptions{}))
	publish := func() {
		memnet.Advance(2 * time.Second)
		f.must(errorOf(writer.Publish(f.ctx, "orders", make([]byte, recordBytes))))
	}
	publish()

	kafkaAddr := f.brokers["c"].KafkaAddr().String()
	links := []*memnet.Link{f.shapeClientPath("c", memnet.Shape{}), memnet.NewLink(t, memnet.Shape{}, kafkaAddr)}
	reader := f.dial("c", client.WithToken(keyOf("reader")), client.WithZone("c"))
	sub, err := reader.Subscribe(f.ctx, "orders", client.FromEarliest())
	f.must(err)
	defer sub.Close()
	consumer, err := kgo.NewClient(kgo.SeedBrokers(kafkaAddr), kgo.Dialer(memnet.For(t).DialContext),
		kgo.SASL(asPlain("reader")), kgo.Rack("c"), kgo.ConsumeTopics("orders"))
	f.must(err)
	defer consumer.Close()
	f.must(errorOf(sub.Next(f.ctx)))
	f.must(consumer.PollFetches(f.ctx).Err())

	f.bindRole("reader", true)
	publish()
	if _, err := sub.Next(f.ctx); !errors.Is(err, client.ErrForbidden) {
		t.Errorf("the subscription continues with error %v", err)
	}
	if err := consumer.PollFetches(f.ctx).Err(); !errors.Is(err, kerr.TopicAuthorizationFailed) {
		t.Errorf("the Kafka consumer continues with error %v", err)
	}
	for i, link := range links {
		if got := link.BytesFromServer() / recordBytes; got != 1 {
			t.Errorf("the follower has sent %d records to reader %d, want only the first", got, i)
		}
	}
}

func TestSubscriberGoesAroundItsBrokenPath(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testSubscriberGoesAroundItsBrokenPath)
}

func testSubscriberGoesAroundItsBrokenPath(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.moveLeadersTo("b")
	path := f.shapeClientPath("b", memnet.Shape{})
	defer path.Set(memnet.Shape{})
	writer := f.dial("a")
	f.must(writer.CreateStream(f.ctx, "orders", client.StreamOptions{}))
	var subscriptions []*client.Subscription
	subscribe := func(c *client.Client) {
		sub, err := c.Subscribe(f.ctx, "orders")
		f.must(err)
		t.Cleanup(func() { sub.Close() })
		subscriptions = append(subscriptions, sub)
	}
	deliver := func(count, bytes int, pause, limit time.Duration) {
		t.Helper()
		for range count {
			memnet.Advance(pause)
			start := time.Now()
			ack, err := writer.Publish(f.ctx, "orders", make([]byte, bytes))
			f.must(err)
			for i, sub := range subscriptions {
				m, err := sub.Next(f.ctx)
				if took := memnet.Since(start); err != nil || m.Offset != ack.Offset || took > limit {
					t.Fatalf("subscriber %d has received %d instead of %d after %v: %v", i, m.Offset, ack.Offset, took, err)
				}
			}
		}
	}
	subscribe(f.dial("a"))
	subscribe(f.dial("b"))
	deliver(30, 10, 50*time.Millisecond, 50*time.Millisecond)

	path.Set(memnet.Shape{BlackHole: true})
	deliver(2, 10, 0, 1500*time.Millisecond)
	subscribe(writer) // The follower has yet to learn of the latest commit.
	subscribe(f.dial("c"))
	// The period includes the end of the abandoned connections, and that of the first subscriptions on the followers.
	deliver(24, 10, 500*time.Millisecond, 300*time.Millisecond)

	path.Set(memnet.Shape{})
	memnet.Advance(20 * time.Second)
	const recordBytes = 100_000
	before := path.BytesFromServer()
	deliver(1, recordBytes, 0, time.Second)
	if got := int(path.BytesFromServer()-before) / recordBytes; got != len(subscriptions) {
		t.Errorf("%d of %d subscribers have returned to the leader", got, len(subscriptions))
	}
}

// The client cannot reach the leader b, so the broker a forwards its publishes and serves its subscription.
func TestIndirectPathEnforcesQuotasAndPermissions(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testIndirectPathEnforcesQuotasAndPermissions)
}

func testIndirectPathEnforcesQuotasAndPermissions(t *testing.T) {
	const records, recordBytes = 5, 100_000
	f := &absenceTest{testCluster: newTestCluster(t, "a", "b", "c"), tokens: map[string]string{}}
	f.moveLeadersTo("b")
	f.addIdentity("admin")
	f.addIdentity("app")
	f.change(rbac.Change{Quota: &rbac.Quota{PublishBytesPerSec: recordBytes, DeliverBytesPerSec: recordBytes}})
	path := f.shapeClientPath("b", memnet.Shape{BlackHole: true})
	defer path.Set(memnet.Shape{})
	c := f.dial("a", client.WithToken(keyOf("app")))
	f.must(c.CreateStream(f.ctx, "orders", client.StreamOptions{}))
	publish := func() error { return errorOf(c.Publish(f.ctx, "orders", make([]byte, recordBytes))) }
	expectThrottling := func(name string, step func() error) {
		f.must(step())
		start := time.Now()
		for range records - 1 {
			f.must(step())
		}
		if took := memnet.Since(start); took < 2*time.Second {
			t.Errorf("the %s took only %v", name, took)
		}
	}
	expectThrottling("publishes", publish)
	sub, err := c.Subscribe(f.ctx, "orders", client.FromEarliest())
	f.must(err)
	defer sub.Close()
	receive := func() error { return errorOf(sub.Next(f.ctx)) }
	expectThrottling("deliveries", receive)

	f.bindRole("app", true)
	for _, err := range []error{receive(), publish()} {
		if !errors.Is(err, client.ErrForbidden) {
			t.Errorf("the client continues with error %v", err)
		}
	}
}
