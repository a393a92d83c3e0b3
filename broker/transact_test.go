package broker

import (
	"errors"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
)

// transactShards exceeds the number of writes that a transaction runs at a time.
const transactShards = 70

// transactOnEveryShard publishes one record to each shard of the stream "ledger".
func (f *testCluster) transactOnEveryShard(c *client.Client) error {
	return c.Transact(f.ctx, func(tx *client.Tx) error {
		for shard := range uint32(transactShards) {
			f.must(tx.Publish("ledger", nil, client.ToShard(shard)))
		}
		return nil
	})
}

func (f *testCluster) wantLedgerEntries(c *client.Client, want int) {
	f.t.Helper()
	for shard := range uint32(transactShards) {
		page, err := c.ReadPage(f.ctx, "ledger", shard, 0, client.ReadOptions{})
		if err != nil || len(page.Records) != want {
			f.t.Fatalf("shard %d has %d records, want %d (error: %v)", shard, len(page.Records), want, err)
		}
	}
}

func TestTransactChargesThePublishQuotaAsOneRequest(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t)
		f.config("a").Quotas.Default.MsgsPerSec = transactShards / 2
		f.must(f.start("a"))
		c := f.dial("a", client.WithTuning(client.Tuning{Attempts: 1}))
		f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: transactShards}))
		f.must(f.transactOnEveryShard(c))
		if err := f.transactOnEveryShard(c); !errors.Is(err, client.ErrOverloaded) {
			t.Errorf("got %v, want ErrOverloaded", err)
		}
		memnet.Advance(3 * time.Second)
		f.must(f.transactOnEveryShard(c))
		f.wantLedgerEntries(c, 2)
	})
}

func TestTransactContinuesWhileBrokersStop(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		names := []string{"a", "b", "c"}
		f := newTestCluster(t, names...)
		f.awaitStable()
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: transactShards}))
		for i, name := range names {
			f.must(f.transactOnEveryShard(c))
			f.wantLedgerEntries(c, 2*i+1)
			result := make(chan error, 1)
			go func() { result <- f.transactOnEveryShard(c) }()
			f.stop(name)
			f.must(<-result)
			f.restart(name)
			f.awaitStable()
		}
		f.wantLedgerEntries(c, 2*len(names))
	})
}
