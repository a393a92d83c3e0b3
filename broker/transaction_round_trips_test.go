package broker

import (
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client"
	"felix/netio/memnet"
)

func TestRoundTripsOfTransactions(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRoundTripsOfTransactions)
}

func testRoundTripsOfTransactions(t *testing.T) {
	const roundTrip = 10 * time.Millisecond
	names := []string{"a", "b", "c"}
	f := newTestCluster(t)
	for _, name := range names {
		f.config(name).Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
	}
	f.addNodes(names...)
	c := f.dial("a")
	f.must(c.CreateStream(f.ctx, "payments", client.StreamOptions{Shards: 3}))
	for _, b := range f.brokers {
		memnet.NewLink(t, memnet.Shape{Delay: roundTrip / 2}, b.membership.PeerAddr())
	}
	producer, err := kgo.NewClient(kgo.SeedBrokers(f.brokers["a"].KafkaAddr().String()), kgo.TransactionalID("app"),
		kgo.Dialer(memnet.For(t).DialContext), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	f.must(err)
	defer producer.Close()

	native := func(shards []int) {
		f.must(c.Transact(f.ctx, func(tx *client.Tx) error {
			for _, shard := range shards {
				f.must(tx.Publish("payments", nil, client.ToShard(uint32(shard))))
			}
			return nil
		}))
	}
	kafka := func(shards []int) {
		var records []*kgo.Record
		for _, shard := range shards {
			records = append(records, &kgo.Record{Topic: "payments", Partition: int32(shard)})
		}
		f.must(producer.BeginTransaction())
		f.must(producer.ProduceSync(f.ctx, records...).FirstErr())
		f.must(producer.EndTransaction(f.ctx, kgo.TryCommit))
	}
	for _, test := range []struct {
		name     string
		transact func(shards []int)
		step     int           // between the shards of the three records
		pause    time.Duration // lets the markers of the previous transaction arrive
		want     float64
	}{
		{"Go, one leader", native, 0, 0, 4},
		{"Go, three leaders", native, 1, 0, 6},
		{"Kafka, three leaders, after a pause", kafka, 1, 3 * roundTrip, 4},
		{"Kafka, three leaders", kafka, 1, 0, 5.5},
	} {
		var counts []float64
		for i := range 15 {
			memnet.Advance(test.pause)
			start := time.Now()
			test.transact([]int{i % 3, (i + test.step) % 3, (i + 2*test.step) % 3})
			counts = append(counts, float64(time.Since(start))/float64(roundTrip))
		}
		t.Logf("%s: %.1f", test.name, counts)
		slices.Sort(counts)
		if median := counts[len(counts)/2]; median > test.want+0.25 {
			t.Errorf("%s: a transaction takes %.1f round trips between brokers, want %v", test.name, median, test.want)
		}
	}
}
