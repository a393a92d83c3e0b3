package kafka_test

import (
	"math"
	"net/http"
	"slices"
	"strings"
	"testing"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/health"
	"felix/client"
	"felix/netio/kafkabatch"
	"felix/netio/memnet"
)

// wantDelivered checks the area that read adds below the console's chart of delivered records. It must be called in a
// bubble, where read takes less time than one sample.
func (b *testBroker) wantDelivered(reader string, read func() (records int)) {
	b.t.Helper()
	area := func() (records float64) {
		memnet.Advance(3*health.HistoryStep + health.EvaluationInterval)
		var history struct{ Series []struct{ Values []float64 } }
		if !b.readAdminRoute("/v1/history?series=out", &history) {
			b.t.Fatal("cannot read the history")
		}
		for _, rate := range history.Series[0].Values {
			records += rate * health.HistoryStep.Seconds()
		}
		return records
	}
	before := area()
	want := read()
	if got := area() - before; math.Round(got) != float64(want) {
		b.t.Errorf("%s has received %d records, and the chart shows %v", reader, want, got)
	}
}

// fetchFirstPage returns the number of records in one response for partition 0 of "orders".
func (b *testBroker) fetchFirstPage() int {
	count := len(fetchedRecords(b.t, firstPartition(b.dialRaw().do(fetchFrom("orders", 0)))))
	if count == 0 {
		b.t.Fatal("the fetch has returned no record")
	}
	return count
}

func TestDeliveredChartCountsEveryReaderOnce(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testDeliveredChartCountsEveryReaderOnce)
}

func testDeliveredChartCountsEveryReaderOnce(t *testing.T) {
	const count = 40
	store := newTierStore(t)
	b := startBroker(t, store.configure, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	ctx := t.Context()
	b.createTopic("orders", 1)
	b.storeValues("orders", 0, slices.Repeat([]string{"small"}, count-1)...)
	b.storeValues("orders", 0, strings.Repeat("large", 20_000))
	b.restart() // the records are now only on the disk
	native := b.dialNative()
	replay := func() int {
		sub, err := native.Subscribe(ctx, "orders", client.FromEarliest())
		must(t, err)
		defer sub.Close()
		for range count {
			_, err := sub.Next(ctx)
			must(t, err)
		}
		return count
	}
	browse := func() int {
		var page api.RecordPage
		b.callREST(http.StatusOK, "GET streams/orders/records?limit=7", nil, &page)
		return len(page.Items)
	}

	b.wantDelivered("a fetch from the disk", b.fetchFirstPage)
	b.commitFirstPartition("g", 0, "orders")
	b.wantDelivered("a Kafka group", func() int {
		defer b.commitFirstPartition("g", count, "orders")
		return b.fetchFirstPage()
	})
	b.wantDelivered("a replay", replay)
	b.wantDelivered("a REST client", browse)
	b.callREST(http.StatusCreated, "POST streams/orders/groups", api.GroupRequest{Group: "workers"}, nil)
	b.wantDelivered("a group that skips all records", func() int {
		b.callREST(http.StatusOK, "POST streams/orders/groups/workers/reset", api.GroupResetRequest{Start: "latest"},
			nil)
		return 0
	})
	b.callREST(http.StatusOK, "POST streams/orders/groups/workers/reset", api.GroupResetRequest{Start: "earliest"}, nil)
	b.wantDelivered("a native group", func() int {
		g, err := native.Group("orders", "workers")
		must(t, err)
		defer g.Close()
		received := 0
		for m, err := range g.Messages(ctx) {
			must(t, err)
			must(t, g.Ack(ctx, m))
			received++
			if received == count {
				break
			}
		}
		return received
	})

	store.offload(b.shardOfTopic("orders", 0), 1<<20, math.MaxUint64)
	b.wantDelivered("a tiered fetch", b.fetchFirstPage)
	b.wantDelivered("a tiered replay", replay)
}

func TestDeliveredChartCountsOnlyTheSurvivorsOfCompaction(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newCompactedTopic(t)
		c.put(kafkabatch.CodecNone, "a", "1", "b", "1", "a", "2", "c", "1", "c", "")
		c.awaitCompaction()
		c.broker.wantDelivered("a fetch of the history", c.broker.fetchFirstPage)
	})
}
