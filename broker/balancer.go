package broker

import (
	"felix/affinity/platform"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster/balancer"
)

// newBalancer returns the broker's balancer. The catalog must exist.
func (b *Broker) newBalancer() *balancer.Balancer {
	return balancer.New(balancer.Config{
		Catalog: b.catalog,
		Hosts:   b.shardHosts,
		Node:    b.membership.Node,
		Disk: func() (freeBytes, totalBytes int64, err error) {
			disk, err := b.diskForPlacement()
			return disk.FreeBytes, disk.TotalBytes(), err
		},
		Enabled: func() bool { return !b.currentConfig().DisableBalancer },
		Elapsed: b.uptime,
		Log:     b.log,
	})
}

// diskForPlacement returns the usage of the part of the disk that the broker can use. Replicas and shards are
// placed by the fill level of that part.
func (b *Broker) diskForPlacement() (platform.DiskUsage, error) {
	disk, err := platform.StatDisk(b.dir.Path())
	return withoutOtherFiles(disk, b.store.Stats()), err
}

// maxOtherFileBytes limits how much the files outside the data lanes add to the fill level of a disk. It is not
// zero, so that an empty broker still needs 256 MiB of free space on a disk that other files have filled.
const maxOtherFileBytes = 1 << 30

// withoutOtherFiles returns the usage of a disk without the files of other programs. If those files counted,
// a new cluster could not replicate on shared disks that have hundreds of gigabytes free.
func withoutOtherFiles(disk platform.DiskUsage, lanes []datadir.LaneStats) platform.DiskUsage {
	countedBytes := int64(maxOtherFileBytes)
	for _, lane := range lanes {
		countedBytes += lane.DiskBytes
	}
	disk.UsedBytes = min(disk.UsedBytes, countedBytes)
	return disk
}
