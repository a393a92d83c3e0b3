package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client"
	"felix/perf/load"
)

const minLocalShare = 0.95

// A zoneReader starts to read a stream on the client's host of a zone. It calls deliver from one goroutine.
type zoneReader func(t *testbed, zone int, stream string, deliver func(shard int, offset uint64, data []byte))

func subscribeInZone(t *testbed, zone int, stream string, deliver func(int, uint64, []byte)) {
	c := must(t.dialFrom(t.clients[zone], client.WithZone(load.NodeName(zone))))
	subscription := must(c.Subscribe(t.Context(), stream, client.FromEarliest()))
	t.Go(func(ctx context.Context) {
		for m, err := range subscription.All(ctx) {
			if err != nil {
				t.mustUnlessEnded(ctx, err)
				return
			}
			deliver(int(m.Shard), uint64(m.Offset), m.Data)
		}
	})
}

func consumeInRack(t *testbed, zone int, topic string, deliver func(int, uint64, []byte)) {
	consumer := t.dialKafkaFrom(t.clients[zone], kgo.ConsumeTopics(topic), kgo.Rack(load.NodeName(zone)))
	t.Go(func(ctx context.Context) {
		for ctx.Err() == nil {
			fetches := consumer.PollFetches(ctx)
			t.mustUnlessEnded(ctx, fetches.Err())
			fetches.EachRecord(func(r *kgo.Record) { deliver(int(r.Partition), uint64(r.Offset), r.Value) })
		}
	})
}

// measureZones has the cases CONDITION/CLIENT. Each zone has a broker and a reader, and the publisher has a further
// host.
func measureZones(r run) {
	isolate := func(t *testbed, broker int) func() { return t.block(t.brokers, broker) }
	faults := []fault{{name: "isolated-replica", inject: isolate}, {name: "degraded-replica", inject: throttleCPU}}
	for _, reader := range []struct {
		name  string
		start zoneReader
	}{{"go", subscribeInZone}, {"franz-go", consumeInRack}} {
		r.networkCase("healthy/"+reader.name, clusterSize, clusterSize+1, func(t *testbed) {
			finish := t.startZoneLoad(reader.start)
			t.Sleep(t.duration)
			all := finish()
			shares := t.localShares()
			t.ReportTarget(t.caseName,
				fmt.Sprintf("%.1f to %.1f %% of the bytes from the own zone; delivery p50 %s",
					100*slices.Min(shares), 100*slices.Max(shares), formatWait(all.percentile(50))),
				fmt.Sprint(100*minLocalShare, " %"), slices.Min(shares) >= minLocalShare)
		})
		for _, f := range faults {
			r.networkCase(f.name+"/"+reader.name, clusterSize, clusterSize+1, func(t *testbed) {
				finish := t.startZoneLoad(reader.start)
				t.Sleep(healthyTime)
				period := t.applyFault(f)
				all := finish().startedBetween(period.start, period.end)
				late := all.startedBetween(period.end.Add(-t.duration/4), period.end).percentile(99)
				t.ReportTarget(t.caseName,
					fmt.Sprintf("longest delivery %s; p99 %s in the last quarter of the fault",
						formatWait(all.percentile(100)), formatWait(late)),
					"readers leave the replica: p99 below 100 ms", late < 100*time.Millisecond)
			})
		}
	}
}

// startZoneLoad starts felix and a load whose operations last until the readers of all zones have the record. A gap,
// a repeated offset or a missing record fails the scenario.
func (t *testbed) startZoneLoad(startReader zoneReader) (finish func() outcomes) {
	t.deployFelix()
	publisher := must(t.dialFrom(t.clients[clusterSize]))
	stream := t.newStream(publisher, networkShards)
	do := publishTo(publisher, stream, floodRecordBytes)
	for zone := range t.brokers {
		delivered := new(receipts)
		do = delivered.after(do)
		var next [networkShards]uint64
		startReader(t, zone, stream, func(shard int, offset uint64, data []byte) {
			if offset != next[shard] {
				t.Errorf("%s: zone %d received offset %d of shard %d, want %d",
					t.caseName, zone, offset, shard, next[shard])
			}
			next[shard] = offset + 1
			delivered.report(data, nil)
		})
	}
	finishLoad := t.startPaced(time.Second/pacedRecordsPerSec, do)
	return func() outcomes {
		all := finishLoad()
		if failures, description := all.failures(); failures > 0 {
			t.Errorf("%s: %s", t.caseName, description)
		}
		return all
	}
}

// localShares returns, for the reader of each zone, the share of all received bytes that came from that zone.
func (t *testbed) localShares() (shares []float64) {
	for zone, local := range t.brokers {
		var total int64
		for _, broker := range t.brokers {
			total += t.network.DeliveredBytes(broker, t.clients[zone])
		}
		shares = append(shares, float64(t.network.DeliveredBytes(local, t.clients[zone]))/float64(total))
	}
	return shares
}
