package broker

import (
	"cmp"
	"math"
	"slices"

	"felix/broker/health"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/diskguard"
	"felix/replicate/placement"
)

// newDiskGuard returns the guard against streams whose limits are suspended. The monitor must exist before it runs.
func (b *Broker) newDiskGuard() *diskguard.Guard {
	return diskguard.New(diskguard.Config{
		Hosts: b.cores.hosts,
		Abort: b.transactions.Abort,
		PeerLimitBytes: func(lane uint64) int64 {
			return peerHoldLimit(b.monitor.LatestStatus(), b.catalog.Layout(), lane)
		},
		TenantLimitBytes: b.service.HoldLimitBytes,
		Log:              b.log,
	})
}

// newCleaner returns the component that compacts shards by key. The monitor must exist before it runs.
func (b *Broker) newCleaner() *compaction.Cleaner {
	diskPressure := b.disk.newLanePressureGauge()
	return compaction.New(compaction.Config{
		Hosts: b.cores.hosts,
		MemoryBytes: func() int64 {
			return cmp.Or(b.reloader.currentConfig().Log.CleanerMemoryBytes, defaultCleanerBytes(b.memoryBudget))
		},
		Log:              b.log,
		BytesPerSec:      func() int64 { return b.reloader.currentConfig().Log.CleanerBytesPerSec },
		IsAtStorageLimit: b.service.IsAtStorageLimit,
		MaxSegmentBytes: func(lane uint64) int64 {
			if diskPressure(lane) == 0 {
				return math.MaxInt64
			}
			return activeSegmentLimit(b.monitor.LatestStatus(), b.catalog.Layout(), lane)
		},
		Elapsed: b.uptime,
	})
}

// peerHoldLimit implements diskguard.Config.PeerLimitBytes. layout may be nil.
//
// The guard's limit for the leader's own disk also protects a replica with nearly as much free space. A replica with
// less gets half of its free space as the limit, because its report is seconds old. The limit is at least a sixteenth
// of its disk, so that a replica that is full for another reason does not stop the transactions of the whole cluster.
func peerHoldLimit(status *health.Status, layout *placement.Layout, laneID uint64) int64 {
	limit := int64(math.MaxInt64)
	if layout == nil || layout.Lane(laneID) == nil {
		return limit
	}
	diskOf := func(name string) health.Disk {
		if i := slices.IndexFunc(status.Brokers, func(b health.Broker) bool { return b.Name == name }); i >= 0 {
			return status.Brokers[i].Disk
		}
		return health.Disk{}
	}
	own := diskOf(status.ReportingBroker)
	for _, replica := range layout.Lane(laneID).Replicas {
		disk := diskOf(layout.NodeName(replica.Node()))
		if disk.CapacityBytes > 0 && disk.FreeBytes < own.FreeBytes/4*3 {
			limit = min(limit, max(disk.FreeBytes/2, disk.CapacityBytes/16))
		}
	}
	return limit
}

// activeSegmentLimit implements compaction.Config.MaxSegmentBytes for a lane with a disk that is filling up.
// layout may be nil. The limit falls with the free space, so the segments of many topics cannot fill a disk either.
func activeSegmentLimit(status *health.Status, layout *placement.Layout, laneID uint64) int64 {
	const freeSpaceDivisor, minFreePercent = 16, 5
	limit := int64(math.MaxInt64)
	names := []string{status.ReportingBroker}
	if layout != nil && layout.Lane(laneID) != nil {
		for _, replica := range layout.Lane(laneID).Replicas {
			names = append(names, layout.NodeName(replica.Node()))
		}
	}
	for i := range status.Brokers {
		disk := &status.Brokers[i].Disk
		if disk.CapacityBytes == 0 || !slices.Contains(names, status.Brokers[i].Name) {
			continue
		}
		if disk.Full || disk.FreeBytes < disk.CapacityBytes/100*minFreePercent {
			return 0
		}
		limit = min(limit, disk.FreeBytes/freeSpaceDivisor)
	}
	return limit
}
