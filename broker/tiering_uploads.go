package broker

import (
	"sync"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/monitor"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/reclaim/tiering"
	"felix/wal"
)

const (
	// uploadMemoryDivisor gives the share of the memory budget for the tiered objects that are being uploaded.
	uploadMemoryDivisor = 16
	// diskPressureLifetime is how long a measurement of the disk is reused. A measurement visits every segment.
	diskPressureLifetime = 100 * time.Millisecond
)

// newOffloader returns the uploader of tiered streams, or nil without an object store.
func (b *Broker) newOffloader() *tiering.Offloader {
	if b.bucket == nil {
		return nil
	}
	return tiering.New(tiering.Config{
		Hosts:       b.shardHosts,
		Bucket:      b.bucket,
		Store:       b.bucket.Store(),
		Settings:    b.bucket.Settings(),
		Version:     b.catalog.Version,
		MemoryBytes: b.memoryBudget / uploadMemoryDivisor,
		Pressure:    b.newLanePressureGauge(),
		IsUnrecoverable: func(lane uint64, r wal.MissingRange) bool {
			node := b.membership.Node()
			return node == nil || node.IsUnrecoverable(lane, r)
		},
		Elapsed: b.uptime,
		Random:  bucket.Random,
		Log:     b.log,
	})
}

// uploadState implements monitor.Config.Uploads. A follower uploads nothing, so it relies on its other requests.
func (b *Broker) uploadState() monitor.Uploads {
	if b.offloader == nil {
		return monitor.Uploads{}
	}
	_, err := b.bucket.Writable()
	status := b.offloader.Status()
	isUnavailable := err != nil || b.bucket.Store().Stats().LastError != ""
	return monitor.Uploads{
		MayDropLocal: !isUnavailable && !status.AreDropsBlocked,
		AreFailing:   status.Err != nil,
		ObjectBytes:  b.bucket.Settings().TierObjectBytes,
	}
}

// newLanePressureGauge is like newDiskPressureGauge for the highest pressure among the replicas of a lane.
func (b *Broker) newLanePressureGauge() func(lane uint64) int {
	ownPressure := b.newDiskPressureGauge()
	return func(lane uint64) int {
		if node := b.membership.Node(); node != nil {
			return max(ownPressure(), node.PeerDiskPressure(lane))
		}
		return ownPressure()
	}
}

// newDiskPressureGauge returns a function that gives a recent tiering.Disk.Pressure of this broker, and is safe for
// concurrent use.
func (b *Broker) newDiskPressureGauge() func() int {
	var mu sync.Mutex
	var pressure int
	var expiresAt time.Duration
	return func() int {
		mu.Lock()
		defer mu.Unlock()
		if now := b.uptime(); now >= expiresAt {
			pressure = b.measureDiskPressure()
			expiresAt = now + diskPressureLifetime
		}
		return pressure
	}
}

func (b *Broker) measureDiskPressure() int {
	if disk := b.diskForTest.Load(); disk != nil {
		return disk.Pressure()
	}
	usage, err := platform.StatDisk(b.dir.Path())
	if err != nil {
		return 0 // the lanes report a failed disk
	}
	lanes := b.store.Stats()
	disk := tiering.Disk{CapacityBytes: withoutOtherFiles(usage, lanes).TotalBytes(), FreeBytes: usage.FreeBytes}
	for _, lane := range lanes {
		disk.ReclaimableBytes += lane.ReclaimableBytes
	}
	return disk.Pressure()
}
