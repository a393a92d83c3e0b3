package unstable

import (
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/service"
	"felix/netio"
)

// Stats is a snapshot of a broker's main counters. The fields are read one after another, so they
// may be slightly inconsistent with each other. Broker.WriteMetrics reports many more values.
type Stats struct {
	ServerStats

	EventsQueued  uint64 // records queued for subscribers, counted once per subscription
	EventsDropped uint64 // records dropped for slow subscribers
	Lagged        uint64 // subscriptions to durable streams that were ended instead of dropping records
	HeldBytes     int64  // memory used by event frames
	RingBytes     int64  // part of HeldBytes that is in replay rings

	Lanes []datadir.LaneStats // the write-ahead logs on this broker
}

// ServerStats counts connections, client streams and publishes. The int64 fields are gauges, and the
// uint64 fields are counters that only increase.
type ServerStats struct {
	Connections, Unauthenticated, Streams, Subscriptions int64
	IngressBytes, SlotsInUse, SlotsWaiting               int64

	ConnectionsAccepted uint64
	ConnectionsPerCore  []uint64 // accepted connections, by core

	PublishFrames, PublishRecords uint64 // appended to a shard
	PublishDuplicates             uint64 // records dropped because of their message IDs

	PublishRejected uint64 // frames that got an error response

	WaitersAdmitted, SlotsFreedWhileWaiting uint64

	Subscribes       uint64
	RequestsRejected uint64 // requests rejected by Limits.RequestsPerSecond

	Memory  netio.MemoryStats
	Tenants []service.TenantStats // tenants with a nonzero counter, sorted by name
}
