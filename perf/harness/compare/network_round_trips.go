package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client"
	"felix/perf/harness/internal/links"
	"felix/perf/harness/internal/scenario"
)

const (
	countedRoundTrip = 50 * time.Millisecond
	// roundTripTolerance allows for the noise in a count that is derived from times.
	roundTripTolerance = 0.25
)

func measureRoundTrips(r run) {
	for _, transport := range []client.Transport{client.Auto, client.QUIC} {
		r.networkCase("first-publish/"+transport.String(), clusterSize, 1, func(t *testbed) {
			t.countColdPublishes(transport, 1, 5)
		})
		r.networkCase("all-shards/"+transport.String(), clusterSize, 1, func(t *testbed) {
			t.countColdPublishes(transport, networkShards, 18)
		})
	}
	const transactionTarget = 4
	r.networkCase("transaction/go", clusterSize, 1, func(t *testbed) {
		t.deployFelix()
		transact := openTransactions(t).do
		t.countRoundTrips(t.brokers, 4*t.runs, transactionTarget, func(i int) { t.Must(transact(t.Context(), i)) })
	})
	r.networkCase("transaction/franz-go", clusterSize, 1, func(t *testbed) {
		t.deployFelix()
		topic := t.newStream(t.dial(), networkShards)
		producer := t.dialKafkaFrom(t.clients[0], kgo.TransactionalID(shortID()))
		t.countRoundTrips(t.brokers, 4*t.runs, transactionTarget, func(i int) {
			var records []*kgo.Record
			for j := range transactionRecords {
				records = append(records, kafkaRecordWithID(topic, i+j))
			}
			t.Must(producer.BeginTransaction())
			t.Must(producer.ProduceSync(t.Context(), records...).FirstErr())
			t.Must(producer.EndTransaction(t.Context(), kgo.TryCommit))
		})
	})
}

// countColdPublishes measures a new client that publishes to some shards in turn. Each run starts at another shard.
func (t *testbed) countColdPublishes(transport client.Transport, shards int, target float64) {
	t.deployFelix()
	stream := t.newStream(t.dial(), networkShards)
	t.countRoundTrips(t.clients, t.runs, target, func(first int) {
		publish := publishTo(t.dial(client.WithTransport(transport)), stream, pacedRecordBytes)
		for i := range shards {
			t.Must(publish(t.Context(), first+i))
		}
	})
}

// countRoundTrips reports how many round trips between the given hosts and the brokers a call of f waits for. It
// subtracts the time that f takes without any delay.
func (t *testbed) countRoundTrips(hosts []*links.Host, runs int, target float64, f func(run int)) {
	timeCalls := func() (times []float64) {
		for i := range runs {
			start := time.Now()
			f(i)
			times = append(times, float64(time.Since(start))/float64(countedRoundTrip))
		}
		return times
	}
	t.setRoundTrip(t.network.Hosts, t.network.Hosts, 0)
	timeCalls() // warm-up
	base := scenario.Median(timeCalls())
	t.setRoundTrip(hosts, t.brokers, countedRoundTrip)
	times := timeCalls()
	median := scenario.Median(times) - base
	measured := fmt.Sprintf("%.1f round trips (%.1f to %.1f)", median, slices.Min(times)-base, slices.Max(times)-base)
	t.ReportTarget(t.caseName, measured, fmt.Sprint(target), median <= target+roundTripTolerance)
}
