package flx

import (
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/service"
	"felix/broker/rbac"
	"felix/netio/wire"
)

// A stream remembers at most a publish window of rejections, and only for a limited time. After
// that, later batches get the shard's own error.
func TestRejectedBatchesExpire(t *testing.T) {
	var clock atomic.Int64
	f := startServer(t, fixtureOptions{cores: 1, now: func() time.Duration { return time.Duration(clock.Load()) }, change: func(c *testConfig) {
		c.Quotas = service.QuotaConfig{Tenants: map[string]service.Quota{"t1": {MsgsPerSec: 1}}, Burst: time.Millisecond}
	}})
	f.createStream("updates", 1, 0)
	k := f.connect().openAuthenticated()
	k.publish(batch(0, "updates", "", "x", "y", "z")) // exhausts the quota
	k.readAck()
	producers := uint64(f.server.publishWindow() + 1)
	for id := range producers {
		k.publish(idempotent(id, id, 0))
		if e, ok := k.readMessage().(*wire.PublishError); !ok || e.Reason != wire.ReasonTenantQuota {
			t.Fatalf("producer %d: %+v", id, e)
		}
	}
	f.setQuota(rbac.Quota{PublishRecordsPerSec: service.MaxQuotaRate})
	behind := func(producer uint64, remembered bool) {
		t.Helper()
		k.publish(idempotent(0, producer, 1))
		switch m := k.readMessage().(type) {
		case *wire.PublishError:
			if !remembered || m.Reason != wire.ReasonTenantQuota {
				t.Errorf("producer %d: %+v", producer, m)
			}
		case *wire.PublishRefused:
			if remembered || m.Reason.Kind != wire.RefusalUnknownProducer {
				t.Errorf("producer %d: %+v", producer, m)
			}
		default:
			t.Errorf("producer %d: %#v", producer, m)
		}
	}
	behind(0, false) // the oldest
	behind(1, true)
	behind(producers-1, true)
	clock.Add(int64(f.service.Limits().QueueWait + rejectedBatchTTL))
	behind(producers-1, false)
}
