package broker

import (
	"felix/broker/internal/cluster/balancer"
)

// newBalancer returns the broker's balancer. The catalog must exist.
func (b *Broker) newBalancer() *balancer.Balancer {
	return balancer.New(balancer.Config{
		Catalog: b.catalog,
		Hosts:   b.cores.hosts,
		Node:    b.node,
		Disk: func() (freeBytes, totalBytes int64, err error) {
			disk, err := b.disk.usageForPlacement()
			return disk.FreeBytes, disk.TotalBytes(), err
		},
		Enabled: func() bool { return !b.reloader.currentConfig().DisableBalancer },
		Elapsed: b.uptime,
		Log:     b.log,
	})
}
