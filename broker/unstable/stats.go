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

	FramesSealed  uint64 // event frames built from appended batches
	Encodes       uint64 // event frames encoded, including partial frames for new subscriptions
	EventsQueued  uint64 // records queued for subscribers, counted once per subscription
	EventsDropped uint64 // records dropped for slow subscribers
	Lagged        uint64 // subscriptions to durable streams that were ended instead of dropping records
	HeldBytes     int64  // memory used by event frames
	RingBytes     int64  // part of HeldBytes that is in replay rings

	Lanes []LaneStats // the write-ahead logs on this broker
}

// ServerStats counts connections, client streams and publishes. The int64 fields are gauges, and the
// uint64 fields are counters that only increase.
type ServerStats struct {
	Connections, Unauthenticated, Streams, Subscriptions int64
	IngressBytes, SlotsInUse, SlotsWaiting               int64

	ConnectionsAccepted     uint64
	ConnectionsPerCore      []uint64 // accepted connections, by core
	RejectedTotalLimit      uint64   // connections rejected by Limits.Connections
	RejectedPerIPLimit      uint64   // connections rejected by Limits.ConnectionsPerIP
	RejectedUnauthenticated uint64   // connections rejected by a limit on unauthenticated connections
	EvictedUnauthenticated  uint64   // unauthenticated connections closed in favour of newer connections
	RetriesSent             uint64   // QUIC Retry packets
	AuthTimeouts            uint64

	PublishFrames, PublishRecords, PublishBytes uint64 // appended to a shard
	PublishDuplicates                           uint64 // records dropped because of their message IDs

	PublishAcked    uint64 // frames that were acknowledged as successful
	PublishRejected uint64 // frames that got an error response
	PublishDropped  uint64 // fire-and-forget frames that were not appended
	PublishShed     uint64 // the part of PublishDropped caused by Limits.ShedUnacked

	MalformedFrames, UnknownFlags, OversizedFrames, SlowFrames uint64
	WaitersAdmitted, SlotsFreedWhileWaiting                    uint64

	Subscribes         uint64
	StreamsAbandoned   uint64 // streams with requests still in flight Limits.AckWait after Close
	SubscriberStalls   uint64 // subscriptions that the watchdog found stalled
	RequestsRejected   uint64 // requests rejected by Limits.RequestsPerSecond
	LogLinesSuppressed uint64 // log lines suppressed by Limits.LogLinesPerMinute

	Memory  netio.MemoryStats
	Tenants []TenantStats // tenants with a nonzero counter, sorted by name
}

type (
	// TenantStats holds the counters of a tenant in ServerStats.
	TenantStats = service.TenantStats
	// LaneStats holds the statistics of a lane, which is a write-ahead log that many shards share.
	LaneStats = datadir.LaneStats
)
