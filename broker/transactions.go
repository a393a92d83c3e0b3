package broker

import (
	"context"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
)

// TransactionSettings holds the time limits of transactions. A zero field selects the default.
type TransactionSettings = coordinator.Settings

// newTransactionCoordinator returns the coordinator of transactions, with the participants that belong to shards.
func (b *Broker) newTransactionCoordinator() *coordinator.Coordinator {
	c := coordinator.New(coordinator.Config{
		Settings: b.config.Transactions,
		Catalog:  b.catalog,
		Hosts:    b.cores.hosts,
		Tenants:  b.tenants,
		Now:      b.clusterNow,
		Elapsed:  b.uptime,
		Log:      b.log,
	})
	c.Register(txn.Records, participant.New(b.catalog, b.cores.hosts))
	c.Register(txn.Claims, queue.NewClaims(queue.ClaimsConfig{
		Hosts:       b.cores.hosts,
		Coordinator: c,
		FindShard: func(ctx context.Context, p txn.Participant) (*shard.Shard, error) {
			return participant.Find(ctx, b.catalog, p)
		},
	}))
	return c
}
