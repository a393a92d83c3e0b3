package broker

import (
	"felix/broker/internal/cluster"
	"felix/broker/internal/monitor"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard"
)

// uploadMemoryDivisor gives the share of the memory budget for the tiered objects that are being uploaded.
const uploadMemoryDivisor = 16

// newOffloader returns the uploader of tiered streams.
func (o *objectStorage) newOffloader(
	hosts []*shard.Host, disk *diskMeter, node *cluster.LocalNode,
) *tiering.Offloader {
	return tiering.New(tiering.Config{
		Hosts:           hosts,
		Bucket:          o.bucket,
		Store:           o.bucket.Store(),
		Settings:        o.bucket.Settings(),
		MemoryBytes:     o.memoryBudget / uploadMemoryDivisor,
		Pressure:        disk.newLanePressureGauge(),
		IsUnrecoverable: node.IsUnrecoverable,
		Elapsed:         o.uptime,
		Random:          bucket.Random,
		Log:             o.log,
	})
}

// uploadState implements monitor.Config.Uploads. A follower uploads nothing, so it relies on its other requests.
func (o *objectStorage) uploadState() monitor.Uploads {
	if o.offloader == nil {
		return monitor.Uploads{}
	}
	_, err := o.bucket.Writable()
	status := o.offloader.Status()
	isUnavailable := err != nil || o.bucket.Store().Stats().LastError != ""
	return monitor.Uploads{
		MayDropLocal: !isUnavailable && !status.AreDropsBlocked,
		AreFailing:   status.Err != nil,
		ObjectBytes:  o.bucket.Settings().TierObjectBytes,
	}
}
