package broker

import (
	"sync"
	"sync/atomic"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/reclaim/tiering"
)

// diskPressureLifetime is how long a measurement of the disk is reused. A measurement visits every segment.
const diskPressureLifetime = 100 * time.Millisecond

// A diskMeter measures the disk that holds the data directory. It is safe for concurrent use.
type diskMeter struct {
	*environment
	store *datadir.Store
	node  *cluster.LocalNode

	forTest atomic.Pointer[tiering.Disk] // replaces the measurement of the disk's pressure
}

// space returns the free space and the size of the file system that holds the data directory.
func (d *diskMeter) space() (freeBytes, totalBytes int64, err error) {
	disk, err := platform.StatDisk(d.dir.Path())
	return disk.FreeBytes, disk.TotalBytes(), err
}

// usageForPlacement returns the usage of the part of the disk that the broker can use. Replicas and shards are
// placed by the fill level of that part.
func (d *diskMeter) usageForPlacement() (platform.DiskUsage, error) {
	disk, err := platform.StatDisk(d.dir.Path())
	return withoutOtherFiles(disk, d.store.Stats()), err
}

// freeBytesPerReplica implements service.Config.FreeDiskBytes. In a cluster, a broker also stores replicas of
// the shards that other brokers serve, so it divides the free space by the number of replicas.
func (d *diskMeter) freeBytesPerReplica() (int64, bool) {
	disk, err := platform.StatDisk(d.dir.Path())
	if err != nil || disk.TotalBytes() == 0 {
		return 0, false // the lanes report a failed disk
	}
	replicas := 1
	for _, lane := range d.node.Layout().DataLanes() {
		replicas = max(replicas, len(lane.Replicas))
	}
	return disk.FreeBytes / int64(replicas), true
}

// newLanePressureGauge is like newPressureGauge for the highest pressure among the replicas of a lane.
func (d *diskMeter) newLanePressureGauge() func(lane uint64) int {
	ownPressure := d.newPressureGauge()
	return func(lane uint64) int { return max(ownPressure(), d.node.PeerDiskPressure(lane)) }
}

// newPressureGauge returns a function that gives a recent tiering.Disk.Pressure of this broker, and is safe for
// concurrent use.
func (d *diskMeter) newPressureGauge() func() int {
	var mu sync.Mutex
	var pressure int
	var expiresAt time.Duration
	return func() int {
		mu.Lock()
		defer mu.Unlock()
		if now := d.uptime(); now >= expiresAt {
			pressure = d.measurePressure()
			expiresAt = now + diskPressureLifetime
		}
		return pressure
	}
}

func (d *diskMeter) measurePressure() int {
	if disk := d.forTest.Load(); disk != nil {
		return disk.Pressure()
	}
	usage, err := platform.StatDisk(d.dir.Path())
	if err != nil {
		return 0 // the lanes report a failed disk
	}
	lanes := d.store.Stats()
	disk := tiering.Disk{CapacityBytes: withoutOtherFiles(usage, lanes).TotalBytes(), FreeBytes: usage.FreeBytes}
	for _, lane := range lanes {
		disk.ReclaimableBytes += lane.ReclaimableBytes
	}
	return disk.Pressure()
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
