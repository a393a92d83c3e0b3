package monitor

import (
	"felix/broker/health"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
)

// backlogObjects is the number of pending objects of one shard from which its uploads count as too slow.
const backlogObjects = 4

// Uploads describes whether tiered streams can leave a broker's disk. It is zero without an object store.
type Uploads struct {
	MayDropLocal bool // the store can confirm the objects of local copies
	AreFailing   bool
	ObjectBytes  int64 // see bucket.Settings.TierObjectBytes
}

// forecastTiered corrects the growth of a tiered stream. A filling disk drops the uploaded records, so only the records
// that await their upload can fill it, and only if the uploads fail or are too slow.
func (s *trafficSampler) forecastTiered(
	t *trafficSnapshot, stream *shard.Stream, u *health.StreamUsage, sizes *sizeHistory,
) {
	uploads := s.config.Uploads()
	if !uploads.MayDropLocal {
		return
	}
	isStalled := uploads.AreFailing
	var pendingBytes int64
	for _, sh := range stream.Shards() {
		progress := inspect.LocalTiering(sh)
		pendingBytes += progress.PendingBytes
		t.droppableBytes += progress.DroppableBytes
		isStalled = isStalled || progress.PendingBytes >= backlogObjects*uploads.ObjectBytes
	}
	u.GrowthBytesPerSec = sizes.pending.add(s.sampleTime, float64(pendingBytes))
	if !isStalled {
		u.GrowthBytesPerSec = 0
	}
}
