package broker

import (
	"slices"

	"felix/broker/internal/admin/connections"
	"felix/broker/internal/cluster/balancer"
	"felix/broker/internal/reclaim/purge"
	"felix/broker/internal/shard/route"
)

// newStorageManager returns the manager behind `felix storage`. The store, catalog and cleaner must exist.
func (b *Broker) newStorageManager() *purge.Manager {
	local := &purge.Local{
		Name:    b.identity.Name,
		Dir:     b.dir,
		Store:   b.store,
		Hosts:   b.cores.hosts,
		Catalog: b.catalog,
		Cleaner: b.cleaner,
		Node:    b.node,
	}
	return purge.New(purge.Config{
		Name: b.identity.Name, Broker: local, Now: b.config.Now, Logger: b.log, PauseBalancer: b.balancer.Pause,
	})
}

// peerHandlers returns the handlers of all methods that other brokers call. Their components must exist.
func (b *Broker) peerHandlers() []route.Handler {
	return slices.Concat(
		b.monitor.Handlers(),
		b.storage.Handlers(),
		b.cuts.Handlers(),
		b.objects.archiver.Handlers(),
		[]route.Handler{
			b.membership.Handler(),
			balancer.Method.Handler(b.balancer.Handle),
			connections.Method.Handler(b.connectionDirectory().Handle),
		},
	)
}
