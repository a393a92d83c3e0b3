package kafka_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

// startBrokerWithQuota starts a broker with the topic "t" and a quota for the default tenant.
func startBrokerWithQuota(t *testing.T, quota rbac.Quota) *testBroker {
	b := startBroker(t, withoutInitialDelay, func(c *felixbroker.Config) { c.Cores = 1 })
	b.createTopic("t", 1)
	b.changeAccess(rbac.Change{Quota: &quota})
	return b
}

func TestOneProduceRequestPausesOtherPublishersBriefly(t *testing.T) {
	t.Parallel()
	compressed := func(bytes int) []byte {
		return batchSpec{attributes: zstdAttribute}.encode(strings.Repeat("x", bytes))
	}
	for name, test := range map[string]struct {
		batches  [][]byte
		maxPause time.Duration
	}{
		"compressed":   {[][]byte{compressed(4 << 20)}, 6 * time.Second},
		"uncompressed": {[][]byte{batchSpec{}.encode(strings.Repeat("x", 900_000))}, 6 * time.Second},
		"invalid":      {[][]byte{compressed(17 << 20)}, 6 * time.Second},
		"many records": {[][]byte{batchSpec{}.encode(make([]string, 2000)...)}, 6 * time.Second},
		"many batches": {slices.Repeat([][]byte{compressed(50_000)}, 100), 31 * time.Second},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			b := startBrokerWithQuota(t, rbac.Quota{PublishBytesPerSec: 10_000, PublishRecordsPerSec: 10})
			b.dialRaw().do(produceRequestFor("t", test.batches...))
			start := time.Now()
			got := describeProduced(b.dialRaw().do(produceRequestFor("t", batchSpec{}.encode("small"))))
			if strings.Trim(got, "0123456789") != "" {
				t.Errorf("another producer got %s, want an offset", got)
			}
			_, err := b.dialNative().Publish(testContext(t), "t", []byte("small"))
			must(t, err)
			if pause := time.Since(start); pause > test.maxPause {
				t.Errorf("the other publishers waited for %v, want at most %v", pause, test.maxPause)
			}
		})
	}
}

func TestNewConnectionDoesNotAvoidTheDebtOfALargeBatch(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBrokerWithQuota(t, rbac.Quota{PublishBytesPerSec: 10_000})
		large := batchSpec{attributes: zstdAttribute}.encode(strings.Repeat("x", 400_000))
		b.dialRaw().expectBatches("0", large)
		start := time.Now()
		c := b.dialRaw()
		c.expectBatches("NOT_ENOUGH_REPLICAS", large)
		c.expectBatches("1", large)
		if elapsed := time.Since(start).Round(time.Second); elapsed != 39*time.Second {
			t.Errorf("the second batch was stored after %v, want 40 s less the burst", elapsed)
		}
	})
}

func TestOneLargeRecordPausesOtherConsumersBriefly(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBrokerWithQuota(t, rbac.Quota{DeliverBytesPerSec: 10_000})
		b.storeValues("t", 0, strings.Repeat("x", 2<<20))
		b.storeValues("t", 0, slices.Repeat([]string{strings.Repeat("x", 1000)}, 200)...)
		getsRecords := func(offset int64) bool {
			request := fetchFrom("t", offset)
			request.MaxWaitMillis = 6000
			topics := b.dialRaw().do(request).(*kmsg.FetchResponse).Topics
			return len(topics) > 0 && len(topics[0].Partitions[0].RecordBatches) > 0
		}
		if !getsRecords(0) {
			t.Fatal("the large record was not delivered")
		}
		if getsRecords(0) {
			t.Error("the large record was delivered again before the quota had covered it")
		}
		if !getsRecords(1) {
			t.Error("a consumer of small records got nothing within 6 s")
		}
	})
}
