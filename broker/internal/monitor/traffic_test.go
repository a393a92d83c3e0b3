package monitor

import (
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard/inspect"
	"felix/wal"
)

func TestLossForecastUsesTheEarlierRetentionLimit(t *testing.T) {
	for retention, want := range map[wal.Retention]health.Seconds{
		{}: 0, {MaxBytes: 100_000}: 90, {MaxAge: time.Hour}: 3580, {MaxAge: time.Minute, MaxBytes: 100_000}: 40,
	} {
		sample := queue.TrafficSample{TrafficSample: &inspect.TrafficSample{
			Contents: wal.ShardContents{RecordCount: 500, Bytes: 50_000}, Retention: retention,
		}}
		stuck := health.Subscriber{LagRecords: 100, Lag: 20, PublishedRecordsPerSec: 10}
		s := subscriberSample{
			Subscriber: stuck, subscriberHistory: new(subscriberHistory), shard: &sampledShard{sample: &sample},
		}
		if s.forecastRetentionLoss(1); s.TimeToRetentionLoss != want || (s.RequiredRetentionBytes > 0) != (want == 90) {
			t.Errorf("%+v: loses in %v, and needs %d bytes", retention, s.TimeToRetentionLoss, s.RequiredRetentionBytes)
		}
	}
}

func TestLostRecordsStayRecentForTheReportPeriod(t *testing.T) {
	var h lossHistory
	for _, step := range []struct {
		now         time.Duration
		total, want uint64
	}{{time.Hour, 7, 0}, {61 * time.Minute, 9, 2}, {66 * time.Minute, 9, 2}, {67 * time.Minute, 9, 0}} {
		if got := h.add(step.now, step.total); got != step.want {
			t.Errorf("%+v: got %d", step, got)
		}
	}
}
