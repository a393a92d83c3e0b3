package broker

import (
	"errors"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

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
