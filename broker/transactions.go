package broker

import (
	"context"

	"felix/broker/internal/groups"
	"felix/broker/internal/shard"
	"felix/broker/internal/txn"
	"felix/broker/internal/txncoord"
	"felix/broker/internal/txnshard"
)

// TransactionSettings holds the time limits of transactions. A zero field selects the default.
type TransactionSettings = txncoord.Settings

// newTransactionCoordinator returns the coordinator of transactions, with the participants that belong to shards.
func (b *Broker) newTransactionCoordinator() *txncoord.Coordinator {
	c := txncoord.New(txncoord.Config{
		Settings: b.config.Transactions,
		Catalog:  b.catalog,
		Hosts:    b.shardHosts,
		Tenants:  b.tenants,
		Now:      b.clusterNow,
		Elapsed:  b.uptime,
		Log:      b.log,
	})
	c.Register(txn.Records, txnshard.New(b.catalog, b.shardHosts))
	c.Register(txn.Claims, groups.NewClaims(groups.ClaimsConfig{
		Hosts:       b.shardHosts,
		Coordinator: c,
		FindShard: func(ctx context.Context, p txn.Participant) (*shard.Shard, error) {
			return txnshard.Find(ctx, b.catalog, p)
		},
	}))
	return c
}
