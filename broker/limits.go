package broker

import (
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"time"

	"felix/broker/internal/cluster"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/unstable"
	"felix/core"
	"felix/fanout"
	"felix/netio"
	"felix/netio/udp"
	"felix/wal"
)

// A configLimit describes a numeric field of Config: its range, its default, and the behaviour when it is
// reached. Start's validation, felixd's settings and their documentation are all generated from
// allLimits. docs/reference/limits.md also lists the fixed limits.
type configLimit struct {
	// Field is the path of the Config field, such as "Limits.QueueWait".
	Field string
	// Key is the name of felixd's setting, or "SETTING: NAME" for an entry of a setting that is a mapping. It is empty
	// if only Config can set the limit. The names in tenant_quota are also the flags of `felix tenant quota`.
	Key        string
	Reloadable bool // Broker.Reload applies a change without a restart

	Unit       string // unit of Min, Max and the setting; "us", "ms" or "s" for a time.Duration
	Min, Max   int64  // valid range; a zero field always selects the default
	CanDisable bool   // -1 in the field, or 0 in the setting, disables the limit
	HasSoftMin bool   // Config accepts any positive value below Min, which only tests need
	Default    string // text of a computed default; see DefaultText

	Description string // the quantity that is limited
	AtLimit     string // behaviour at the limit; empty if clients cannot reach it

	section string // if not empty, this row begins a section of docs/reference/limits.md
}

// unitBytes is the Unit of sizes, which accept suffixes such as KiB.
const unitBytes = "bytes"

// allLimits lists the limits, grouped by topic. To add a setting, add
// a Config field with its default, and a row here that has a Key. Fixed limits belong in
// testdata/limits.md.
var allLimits = []configLimit{
	{Field: "Listeners", Key: "listeners", Min: 1, Max: core.MaxCores, Default: "one per core",
		Description: "number of cores that also accept clients on a port of their own; with 1, only the listen " +
			"port is used"},
	{Field: "Cores", Min: 1, Max: core.MaxCores, Default: fmt.Sprintf("min(CPUs, %d)", core.MaxCores),
		Description: "number of event loops that run as ordinary goroutines"},
	{Field: "CoreShards", Key: "core_shards", Max: core.MaxCores,
		Description: "number of cores (event loops), each pinned to a CPU; 0 runs one unpinned core per CPU, " +
			"up to " + strconv.Itoa(core.MaxCores) + "; unrelated to the shards of a stream"},
	{Field: "CoreSpin", Key: "core_spin_us", Unit: "us", Max: 1000,
		Description: "how long an idle core polls for work before it sleeps"},
	{Field: "TimerSlack", Key: "timer_slack_us", Unit: "us", Max: 10_000,
		Description: "how much the kernel may delay the wake-up of a sleeping thread; 0 = unchanged"},

	{section: "Memory, retention and shutdown",
		Field: "MemoryBudget", Key: "memory_budget", Unit: unitBytes, Min: minMemoryBudget, Max: 1 << 46,
		Default: strconv.Itoa(defaultMemoryPercent) + " % of memory",
		Description: "memory for connections, requests, responses, subscriber queues, replay rings, caches and " +
			"the state of shards; resident memory is higher, as docs/operations/routine/size.md explains",
		AtLimit: "the tenant with the largest replay rings loses its oldest records; a tenant beyond its share " +
			"loses its long subscriber queues, and its new client streams and subscriptions fail with overloaded; " +
			"then its largest connections are closed as overloaded"},
	{Field: "DevShards", Key: "dev_shards", Min: 1, Max: 1024,
		Description: "shard count of auto-created streams"},
	{Field: "Log.SyncInterval", Key: "fsync_interval_ms", Unit: "ms", Min: 1, Max: 60_000,
		Description: "longest time that a record stays unsynced when fsync_mode is periodic; it has no effect " +
			"in the other modes"},
	{Field: "Log.CommitDelay", Key: "commit_delay_ms", Unit: "ms", Max: 100,
		Description: "minimum time between commit groups of a lane, unless a group is full; trades latency " +
			"for fewer syncs and less padding"},
	{Field: "Log.SegmentBytes", Key: "segment_bytes", Unit: unitBytes, Min: 1 << 20, Max: 4 << 30,
		Default:     formatSize(wal.DefaultSegmentBytes),
		Description: "full size of a log segment, a multiple of 4 KiB"},
	{Field: "Log.PurgeAfter", Key: "purge_after", Unit: "s", Min: 5, Max: 365 * 24 * 3600,
		Description: "longest time that deleted data stays in the log's files",
		AtLimit:     "defragmentation copies the files that hold the data, however little space that frees"},
	{Field: "Log.DefragBytesPerSec", Key: "defrag_bytes_per_sec", Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "bytes per second that each lane may defragment, in addition to its own write rate; not " +
			"limited on a nearly full disk",
		AtLimit: "defragmentation takes longer"},
	{Field: "Log.ScrubInterval", Key: "scrub_interval", Unit: "s", Min: 1, Max: 365 * 24 * 3600,
		Description: "time between the starts of two passes of the scrubber, which verifies all stored records",
		AtLimit:     "the next pass starts"},
	{Field: "Log.ScrubBytesPerSec", Key: "scrub_bytes_per_sec", Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "bytes per second that the scrubber reads from all lanes of a broker together; " +
			"it also scales the rate for tiered objects",
		AtLimit: "a pass takes longer, and may delay the next pass"},
	{Field: "Log.MoveBytesPerSec", Key: "move_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Min: 4 << 20, Max: 1 << 40,
		Description: "bytes per second that a broker copies for the shards that move to its lanes; catching up " +
			"with new records is not limited",
		AtLimit: "the moves take longer"},
	{Field: "Log.CleanerMemoryBytes", Key: "cleaner_memory_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 16 << 30,
		Default: fmt.Sprintf("1/%d of memory_budget, at most %s",
			cleanerBudgetDivisor, formatSize(defaultConfig.Log.CleanerMemoryBytes)),
		Description: "memory for the keys of the streams that a broker is compacting by key; it is part of " +
			fmt.Sprintf("memory_budget, and may be at most 1/%d of it", maxCleanerDivisor),
		AtLimit: "compaction reads the shard several times"},
	{Field: "Log.CleanerBytesPerSec", Key: "cleaner_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "bytes per second that a broker reads, after decompression, and writes for compaction by key",
		AtLimit:     "compaction takes longer"},
	{Field: "Log.IndexCacheBytes", Key: "index_cache_bytes", Unit: unitBytes, Min: 64 << 10, Max: 16 << 30,
		Description: "memory in which each lane caches the index of its sealed segments; not part of memory_budget",
		AtLimit:     "index pages are evicted, and are read again when they are needed"},
	{Field: "Log.Retention.MaxAge", Key: "retention_seconds", Reloadable: true,
		Unit: "s", Min: 1, Max: 100 * 365 * 24 * 3600, Default: "none",
		Description: "maximum age of records in durable streams that set no retention",
		AtLimit:     "older records are deleted"},
	{Field: "Log.Retention.MaxSizeBytes", Key: "retention_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1, Max: 1 << 50, Default: "none",
		Description: "maximum size of a shard in durable streams that set no retention",
		AtLimit:     "the oldest records are deleted"},
	{Field: "MaxPacketBytes", Key: "max_packet_bytes",
		Min: udp.MinPacketBytes, Max: udp.MaxPacketBytes, Default: strconv.Itoa(udp.MaxPacketBytes),
		Description: "maximum size of a QUIC packet in bytes; except on loopback, a connection starts with " +
			"small packets, which grow by path MTU discovery"},
	{Field: "DrainTimeout", Key: "shutdown_drain_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 600_000,
		Description: "maximum duration of a graceful shutdown",
		AtLimit:     "the remaining connections are closed"},
	{Field: "DrainLinger", Unit: "ms", Min: 1, Max: 60_000,
		Description: "how long a closing connection waits for the client to read the remaining data",
		AtLimit:     "the unread data is discarded"},

	{section: "Connections",
		Field: "Limits.Connections", Key: "max_client_connections", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "maximum number of connected clients; a client is one QUIC connection, or up to " +
			strconv.Itoa(netio.MaxConnsPerClient) + " TCP connections",
		AtLimit: "new clients are rejected, with CONNECTION_REFUSED over QUIC and overloaded over TCP"},
	{Field: "Limits.ConnectionsPerIP", Key: "max_connections_per_ip", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "maximum number of connected clients per source IP address, or per /64 prefix for IPv6",
		AtLimit:     "new clients are rejected, as for max_client_connections"},
	{Field: "Limits.Unauthenticated", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "unauthenticated connections",
		AtLimit: "a new connection evicts the oldest connection of the address and handshake stage that have the " +
			"most; above half of the limit, QUIC clients must first prove their address with a Retry packet"},
	{Field: "Limits.UnauthenticatedPerIP", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "unauthenticated connections per source address, except loopback",
		AtLimit:     "a new connection evicts an unauthenticated connection from the same address"},
	{Field: "Limits.HandshakesPerSecond", Unit: "handshakes/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "rate of new QUIC handshakes per listening core",
		AtLimit:     "clients must first prove their address with a QUIC Retry packet"},
	{Field: "Limits.AuthTimeout", Key: "auth_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000, CanDisable: true,
		Description: "time that a new connection has to authenticate",
		AtLimit:     "the connection is closed"},
	{Field: "Limits.QUICIdleTimeout", Key: "quic_idle_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 500, Max: 60_000,
		Default: fmt.Sprintf("%d ms in a cluster, otherwise %d ms",
			cluster.ClientIdleTimeout.Milliseconds(), netio.DefaultQUICIdleTimeout.Milliseconds()),
		Description: "time without any packet on a QUIC connection, unless the client's timeout is shorter; the " +
			"broker sends keep-alives; a change applies to new connections",
		AtLimit: "the connection is closed, and the client of a crashed broker moves to another broker"},
	{Field: "SessionMaxAge", Key: "session_max_age_seconds", Unit: "s", Min: 1, Max: 7 * 24 * 3600, CanDisable: true,
		Description: "how long open client streams keep working after a token that was obtained with an API key or " +
			"a password has expired",
		AtLimit: "requests fail with the error draining, and the client reconnects with a new token"},
	{Field: "Cluster.MaxStaleness", Key: "access_stale_max", Reloadable: true,
		Unit: "s", Min: 5, Max: 365 * 24 * 3600, CanDisable: true,
		Description: "how long a broker that cannot reach its cluster's quorum keeps serving clients with " +
			"permissions that may be out of date",
		AtLimit: "clients lose access to this broker until it reaches a quorum again"},
	{Field: "Cluster.RepairBytesPerSec", Key: "repair_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "bytes per second that a broker fetches for new, lagging or corrupt replicas; live " +
			"replication is not limited",
		AtLimit: "the repair takes longer"},
	{Field: "TokenLifetime", Key: "exchange_token_ttl_seconds", Unit: "s", Min: 2, Max: 900,
		Description: "lifetime of the tokens issued by a token exchange or refresh",
		AtLimit:     "the token is rejected as unauthenticated, and the client refreshes it"},
	{Field: "Limits.Streams", Unit: "streams", Min: 41, Max: 1 << 16,
		Description: "maximum number of open bidirectional client streams (QUIC streams) per connection",
		AtLimit:     "further streams wait in the client (QUIC flow control)"},
	{Field: "Limits.UniStreams", Unit: "streams", Min: 1, Max: 1 << 16,
		Description: "open unidirectional client streams per connection",
		AtLimit:     "further streams wait in the client"},
	{Field: "Limits.FrameBytes", Key: "max_frame_bytes", Unit: unitBytes, Min: 1 << 10, Max: 16 << 20,
		Description: "maximum size of a frame's payload in either direction, which also limits the size of a " +
			"batch or record",
		AtLimit: "invalid_request if the frame expects a response; the client stream is then closed, " +
			"unless the frame is a binary publish with an ack"},
	{Field: "Limits.FrameTimeout", Unit: "ms", Min: 1, Max: 600_000,
		Description: "time for which an incomplete frame may make no progress; a large frame gets extra time",
		AtLimit:     "the client stream is reset"},
	{Field: "Limits.InitialStreamWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "initial receive window of a client stream",
		AtLimit:     "the client waits (QUIC flow control)"},
	{Field: "Limits.InitialConnectionWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "initial receive window of a connection, or the initial socket buffer size for TCP",
		AtLimit:     "the window grows if the client is authenticated and the memory for windows allows it"},
	{Field: "Limits.MaxStreamWindow", Key: "max_stream_window", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "maximum flow-control window of a client stream, which is the data that a client may send " +
			"ahead",
		AtLimit: "the client waits"},
	{Field: "Limits.MaxConnectionWindow", Key: "max_conn_window", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "maximum flow-control window of a connection, shared by its client streams",
		AtLimit:     "the client waits"},

	{section: "Publishing",
		Field: "Limits.ConnectionBytes", Key: "publish_conn_inflight_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 10, Max: 1 << 40,
		Description: "maximum size of the publishes in flight per connection; it must be at least " +
			"max_frame_bytes",
		AtLimit: "the broker stops reading the connection (backpressure); if pub_ingress_wait is false, " +
			"publishes without an ack are dropped and counted"},
	{Field: "Limits.IngressBytes", Key: "publish_inflight_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Default: fmt.Sprintf("the larger of 1/%d of memory_budget and publish_conn_inflight_bytes, at most %s",
			ingressBudgetDivisor, formatSize(defaultConfig.Limits.IngressBytes)),
		Description: "maximum size of the publishes in flight on the broker; it may be at most half of " +
			"memory_budget",
		AtLimit: "the same as for the limit per connection; each tenant and connection gets a fair share, " +
			"and one frame that is too large for a share may exceed the limit"},
	{Field: "Quotas.Default.BytesPerSec", Key: "tenant_quota: publish-bytes",
		Reloadable: true, Unit: unitBytes, Max: service.MaxQuotaRate,
		Description: "bytes per second that each tenant may publish; 0 = unlimited",
		AtLimit: "a publish with an ack fails with overloaded (reason tenant_quota) and a retry delay; a " +
			"publish without an ack waits, or is dropped if pub_ingress_wait is false"},
	{Field: "Quotas.Default.MsgsPerSec", Key: "tenant_quota: publish-records",
		Reloadable: true, Unit: "records", Max: service.MaxQuotaRate,
		Description: "records per second that each tenant may publish; 0 = unlimited",
		AtLimit:     "the same as for the bytes per second"},
	{Field: "Quotas.Burst", Key: "tenant_publish_burst_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000,
		Description: "size of the burst that a tenant's quota allows, as the time that the quota's rate needs " +
			"for it",
		AtLimit: "a larger batch is still accepted, and its excess delays the next batches"},
	{Field: "Limits.Slots", Key: "pub_queue_depth", Unit: "frames", Min: 1, Max: 1 << 20,
		Description: "number of slots per core; each publish frame in flight occupies one slot",
		AtLimit: "further frames wait in a queue that is fair among tenants, and one of several tenants may " +
			"hold half of the slots; if pub_ingress_wait is false, publishes without an ack are dropped and counted"},
	{Field: "Limits.QueueWait", Key: "publish_queue_wait_ms", Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long a publish with an ack waits for a slot and for capacity at its shard",
		AtLimit:     "overloaded (reason publish_queue_full); nothing is stored"},
	{Field: "Limits.AckWait", Key: "ack_wait_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long a publish with an ack waits for its shard to store it",
		AtLimit:     "the error unacknowledged; the records may or may not be stored"},
	{Field: "Limits.PublishWindow", Key: "publish_window", Unit: "frames", Min: 1, Max: 1 << 16, CanDisable: true,
		Description: "maximum number of publish frames per client stream that are waiting for their ack",
		AtLimit:     "the broker stops reading the client stream (backpressure)"},
	{Field: "Limits.UnackedWindow", Unit: "frames", Min: 1, Max: 1 << 16,
		Description: "publish frames without an ack that wait for a slot, per client stream",
		AtLimit:     "the broker stops reading the client stream (backpressure)"},
	{Field: "Limits.ResponseTimeout", Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long the broker waits for a client that makes no progress in reading its responses",
		AtLimit:     "the client stream is reset"},

	{section: "Requests and request-reply",
		Field: "Limits.RequestsPerSecond", Key: "max_requests_per_conn_per_sec", Reloadable: true,
		Unit: "requests/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "maximum requests per second on a connection, not counting publishes; a short burst is allowed",
		AtLimit:     "limit_exceeded, with a retry delay"},
	{Field: "Limits.PendingRequests", Unit: "requests", Min: 2, Max: 1 << 16,
		Description: "request-reply calls in flight per calling connection, and per serving client",
		AtLimit: "the caller's requests are not read; calls go to another serving client, or fail with " +
			"overloaded"},

	{section: "Subscriptions and reads",
		Field: "Limits.Subscriptions", Key: "max_subscriptions_per_conn", Reloadable: true,
		Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "maximum number of subscriptions per connection; a client has one for each shard that it " +
			"reads",
		AtLimit: "limit_exceeded"},
	{Field: "Delivery.Subscriptions", Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "subscriptions per shard",
		AtLimit:     "limit_exceeded"},
	{Field: "Limits.SubscriberQueue", Key: "subscriber_queue_capacity", Reloadable: true,
		Unit: "batches", Min: 1, Max: fanout.MaxQueueFrames,
		Description: "default capacity of a subscriber's queue, in batches",
		AtLimit: "the stream's overflow policy applies: catch_up reads the log, drop_new and drop_old drop and " +
			"count records, and block applies backpressure to the shard's publishers"},
	{Field: "Delivery.MaxBlock", Key: "max_block_ms",
		Unit: "ms", Min: 1, Max: 60_000,
		Description: "how long a stalled subscriber with policy block may delay publishes",
		AtLimit:     "the subscriber is then treated as drop_new"},
	{Field: "Delivery.FrameRecords", Key: "event_batch_max_events", Unit: "records", Min: 1, Max: 8192,
		Description: "maximum number of records that are combined into one frame for a subscriber that has a " +
			"backlog",
		AtLimit: "the remaining records go into the next frame"},
	{Field: "Delivery.FrameBytes", Key: "event_batch_max_bytes", Unit: unitBytes, Min: 1 << 10, Max: 1 << 20,
		Description: "maximum size of a frame that combines records for a subscriber; at most max_frame_bytes",
		AtLimit:     "the remaining records go into the next frame"},
	{Field: "Limits.ReadRecords", Key: "max_records_per_read", Reloadable: true,
		Unit: "records", Min: 1, Max: logread.MaxPageRecords,
		Description: "maximum number of records in the response to one read request",
		AtLimit:     "the remaining records are on the next page"},
	{Field: "Delivery.RingRecords", Unit: "records", Min: 1, Max: 1 << 24,
		Description: "records in a shard's in-memory replay ring",
		AtLimit:     "the oldest records are evicted"},
	{Field: "Delivery.RingBytes", Key: "replay_ring_max_bytes", Unit: unitBytes, Min: 64 << 10, Max: 1 << 36,
		Description: "size of a shard's in-memory replay ring",
		AtLimit:     "the oldest records are evicted"},
	{Field: "Delivery.MinRecords", Unit: "records", Min: 1, Max: 1 << 24,
		Description: "records that a replay ring keeps under memory pressure",
		AtLimit:     "they are evicted only if their tenant has the largest rings and no other records to evict"},

	{section: "Consumer groups",
		Field: "Groups.MaxWait", Unit: "ms", Min: 1, Max: 3_600_000,
		Description: "how long a consumer group's poll may wait for a record",
		AtLimit:     "the response is empty"},
	{Field: "Groups.Visibility", Key: "group_visibility_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 86_400_000,
		Description: "default lease on a delivered record; at most the longest lease that a consumer may request",
		AtLimit:     "the record is redelivered, which counts as another attempt"},
	{Field: "Groups.MaxVisibility", Key: "group_max_visibility_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 7 * 86_400_000,
		Description: "longest lease, extension or redelivery delay that a consumer may request",
		AtLimit:     "invalid_request; a longer lease extension is instead shortened to this value"},
	{Field: "Groups.MaxInFlight", Key: "group_max_in_flight", Reloadable: true,
		Unit: "records", Min: 1, Max: 1 << 20,
		Description: "maximum number of delivered but unsettled records per consumer group and shard, " +
			"not counting records in a retry delay",
		AtLimit: "no further records are delivered until some are settled"},
	{Field: "Groups.MaxDeferred", Key: "group_max_deferred", Reloadable: true,
		Unit: "records", Min: 1, Max: 1 << 28,
		Description: "maximum number of records per consumer group and shard that wait for their delivery time, " +
			"a retry or an earlier record of their key",
		AtLimit: "the group stops at the next record that would have to wait; no record is lost"},
	{Field: "Groups.MaxKeyBacklog", Key: "group_max_key_backlog", Reloadable: true,
		Unit: "records", Min: 1, Max: 1 << 24,
		Description: "maximum number of records per key-ordered group and shard that wait for an earlier " +
			"record of their key",
		AtLimit: "the group stops at the next record whose key is busy; no record is lost"},
	{Field: "Groups.MaxAttempts", Key: "group_max_attempts", Unit: "attempts", Min: 1, Max: 1 << 16,
		Description: "number of delivery attempts after which a consumer group dead-letters a record, " +
			"unless the group has its own setting",
		AtLimit: "the record is dead-lettered"},
	{Field: "Groups.DeadLetterBytes", Key: "group_dead_letter_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "maximum total size of the dead letters per consumer group and shard",
		AtLimit: "records that would be dead-lettered are redelivered with the longest retry delay " +
			"instead, until retention deletes them"},
	{Field: "Groups.MaxPerShard", Unit: "groups", Min: 1, Max: 1 << 16,
		Description: "consumer groups per shard",
		AtLimit:     "limit_exceeded"},
	{Field: "Groups.HandoverWindow", Key: "group_handover_window_ms",
		Unit: "ms", Min: 1, Max: 600_000,
		Description: "time for which a key-ordered group holds back the keys that have moved to another shard, " +
			"after shards were added and after a seek",
		AtLimit: "a moved key continues once its records in its former shards are settled"},
	{Field: "Groups.MaxPerCore", Key: "group_max_per_core", Reloadable: true,
		Unit: "groups", Min: 1, Max: 1 << 24,
		Description: "maximum number of consumer groups per core; a group counts once for each shard that it " +
			"uses",
		AtLimit: "limit_exceeded for a group that is new to a shard; recovery and replication are not limited"},
	{Field: "Kafka.Groups.InitialRebalanceDelay", Key: "kafka_groups: initial_delay_ms", Unit: "ms", Min: 1, Max: 300_000,
		CanDisable:  true,
		Description: "how long the first rebalance of an empty Kafka group waits for further members"},
	{Field: "Kafka.Groups.MinSessionTimeout", Key: "kafka_groups: min_session_ms",
		Unit: "ms", Min: 1, Max: 1_800_000,
		Description: "shortest session timeout that a member of a classic Kafka group may request; the longest is " +
			fmt.Sprintf("%g minutes", groups.MaxSessionTimeout.Minutes()),
		AtLimit: "INVALID_SESSION_TIMEOUT"},
	{Field: "Kafka.Groups.ConsumerSessionTimeout", Key: "kafka_groups: session_ms", Unit: "ms", Min: 100,
		Max:         1_800_000,
		Description: "session timeout of the members of Kafka groups that use the consumer protocol (KIP-848)",
		AtLimit:     "the member is removed, and its partitions are reassigned"},
	{Field: "Kafka.Groups.OffsetRetention", Key: "kafka_groups: retention_seconds", Unit: "s", Min: 1,
		Max: 100 * 365 * 24 * 3600,
		Description: "how long a Kafka group keeps an offset whose record was deleted, after its commit and after the " +
			"group's last member has left; other offsets do not expire",
		AtLimit: "the offset is deleted"},

	{section: "Transactions",
		Field: "Transactions.MaxTimeout", Key: "transaction_max_timeout_ms", Unit: "ms", Min: 1000, Max: 1<<31 - 1,
		Description: "longest timeout that the producer of a transaction may request",
		AtLimit:     "INVALID_TRANSACTION_TIMEOUT"},
	{Field: "Transactions.IDRetention", Unit: "s", Min: 1,
		Max:         100 * 365 * 24 * 3600,
		Description: "how long the transactional ID of a Kafka client is kept after its last transaction",
		AtLimit:     "its producer gets INVALID_PRODUCER_ID_MAPPING and must initialize the ID again"},

	{section: "Object storage",
		Field: "ObjectStore.BackupInterval", Key: "backup_interval", Unit: "s", Min: 1, Max: 24 * 3600, HasSoftMin: true,
		Description: "time between the restore points of the continuous backup",
		AtLimit:     "the next round of uploads starts"},
	{Field: "ObjectStore.BackupRetention", Key: "backup_retention", Unit: "s", Min: 1, Max: 365 * 24 * 3600, HasSoftMin: true,
		Description: "how far back a restore from the object store can go",
		AtLimit:     "older restore points are deleted, except for the newest point"},
	{Field: "ObjectStore.Grace", Unit: "s", Min: 1, Max: 30 * 24 * 3600, HasSoftMin: true,
		Description: "age below which an object is never deleted; an upload may take half of this time",
		AtLimit:     "an object that nothing refers to can be deleted"},
	{Field: "ObjectStore.SweepInterval", Key: "object_store_sweep_interval",
		Unit: "s", Min: 1, Max: 30 * 24 * 3600, HasSoftMin: true,
		Description: "time between searches for objects that can be deleted",
		AtLimit:     "the next search starts"},
	{Field: "ObjectStore.TierObjectBytes", Key: "tier_upload: bytes",
		Unit: unitBytes, Min: 4 << 10, Max: 256 << 20, HasSoftMin: true,
		Description: "size at which the new records of a tiered shard are uploaded",
		AtLimit:     "the records become one object"},
	{Field: "ObjectStore.TierUploadAfter", Key: "tier_upload: after", Unit: "s", Min: 1, Max: 30 * 24 * 3600, HasSoftMin: true,
		Description: "age at which the new records of a tiered shard are uploaded, whatever their size",
		AtLimit:     "the records become one object"},
	{Field: "ObjectStore.CacheBytes", Key: "tier_cache_bytes", Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Default: fmt.Sprintf("1/%d of memory_budget, from %s to %s",
			tierCacheDivisor, formatSize(minTierCacheBytes), formatSize(maxTierCacheBytes)),
		Description: "memory for reads of tiered records, in addition to memory_budget",
		AtLimit:     "cached records are evicted, and reads wait"},

	{section: "Default quotas with more than one tenant",
		Field: "Quotas.Shared.Connections", Key: "tenant_quota: connections",
		Reloadable: true, Unit: "connections", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: clients of a tenant on all brokers",
		AtLimit:     "further connections of the tenant are rejected as overloaded"},
	{Field: "Quotas.Shared.Subscriptions", Key: "tenant_quota: subscriptions",
		Reloadable: true, Unit: "subscriptions", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: subscriptions and cache watches of a tenant on all brokers",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.Namespaces", Key: "tenant_quota: namespaces",
		Reloadable: true, Unit: "namespaces", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: namespaces of a tenant",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.Streams", Key: "tenant_quota: streams",
		Reloadable: true, Unit: "streams", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: streams and caches of a tenant",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.Shards", Key: "tenant_quota: shards",
		Reloadable: true, Unit: "shards", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: shards of a tenant",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.AutoCreatedStreams", Key: "tenant_quota: auto-created-streams",
		Reloadable: true, Unit: "streams", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: auto-created streams and caches of a tenant",
		AtLimit:     "limit_exceeded; streams can still be created explicitly"},
	{Field: "Quotas.Shared.Groups", Key: "tenant_quota: groups",
		Reloadable: true, Unit: "groups", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: consumer groups of a tenant on one broker; a group counts once, however many " +
			"shards it uses",
		AtLimit: "a new group replaces the Kafka group that has been idle longest; without one, it is not created"},
	{Field: "Quotas.Shared.Keys", Key: "tenant_quota: keys",
		Reloadable: true, Unit: "keys", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: keys of the caches, counters and keyed state of a tenant on one broker",
		AtLimit:     "writes of new keys are rejected"},
	{Field: "Quotas.Shared.RecordsInFlight", Key: "tenant_quota: records-in-flight",
		Reloadable: true, Unit: "records", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: claimed and unsettled records of a tenant on one broker",
		AtLimit:     "consumers get no new records until some are settled"},
	{Field: "Quotas.Shared.TransactionalIDs", Key: "tenant_quota: transactional-ids",
		Reloadable: true, Unit: "IDs", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: transactional IDs, and thus open transactions, of a tenant on one broker",
		AtLimit:     "no further ID is created"},
	{Field: "Quotas.Shared.CatalogChangesPerSec", Key: "tenant_quota: catalog-changes",
		Reloadable: true, Unit: "changes/s", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: requests of a tenant to change the catalog, per second on one broker; " +
			"a burst is allowed",
		AtLimit: "a request waits briefly, and then fails with quota_reached; revocations and deletions never fail"},
	{Field: "Quotas.Shared.StoredBytes", Key: "tenant_quota: stored-bytes",
		Reloadable: true, Unit: unitBytes, Max: 1 << 60,
		Description: "default quota: bytes that a tenant stores on all brokers; 0 = as much disk space as is still free",
		AtLimit:     "writes fail with overloaded (reason tenant_quota), and nothing is stored"},

	{section: "Audit log, logs and metrics",
		Field: "Limits.LogLinesPerMinute", Unit: "lines/min", Min: 1, Max: 1 << 20,
		Description: "log lines for each kind of client error",
		AtLimit:     "further lines are suppressed and reported as a count"},
}

// init passes the table to package unstable, from which felixd builds its settings.
func init() {
	unstable.IsReloadable = isReloadable
	for _, l := range allLimits {
		if l.Key == "" {
			continue
		}
		unstable.NumericSettings = append(unstable.NumericSettings, unstable.NumericSetting{
			Key:         l.Key,
			Default:     l.DefaultText(),
			Range:       l.RangeText(),
			Description: l.Description,
			Set:         func(config any, text string) error { return l.Set(config.(*Config), text) },
			Format:      func(config any) string { return l.ValueText(config.(*Config)) },
		})
	}
}

// formatSize formats a number of bytes in the syntax of the settings.
func formatSize(n int64) string { return unstable.FormatSize(n) }

// defaultConfig holds the default values of the numeric Config fields.
var defaultConfig = Config{
	DevShards:     1,
	Cluster:       ClusterConfig{MaxStaleness: 5 * time.Minute, RepairBytesPerSec: 256 << 20},
	DrainTimeout:  25 * time.Second,
	SessionMaxAge: 12 * time.Hour,
	TokenLifetime: auth.TokenLifetime,
	DrainLinger:   100 * time.Millisecond,
	Log: LogConfig{
		SyncInterval:       250 * time.Millisecond,
		PurgeAfter:         wal.DefaultPurgeAfter,
		DefragBytesPerSec:  64 << 20,
		ScrubInterval:      24 * time.Hour,
		ScrubBytesPerSec:   wal.DefaultScrubBytesPerSec,
		MoveBytesPerSec:    64 << 20,
		CleanerMemoryBytes: 64 << 20,
		CleanerBytesPerSec: 256 << 20,
		IndexCacheBytes:    8 << 20,
	},
	Limits:   Limits(service.Limits{}.WithDefaults()),
	Delivery: defaultDeliveryLimits(),
	Groups:   GroupLimits(queue.Limits{}.WithDefaults()),
	Kafka:    KafkaConfig{Groups: groups.DefaultSettings()},
	Quotas: QuotaConfig{Burst: time.Second, Shared: SharedQuota{
		Connections:          8192,
		Subscriptions:        16384,
		Namespaces:           256,
		Streams:              8192,
		Shards:               16384,
		AutoCreatedStreams:   256,
		Groups:               8192,
		Keys:                 4_000_000,
		RecordsInFlight:      500_000,
		TransactionalIDs:     65536,
		CatalogChangesPerSec: 100,
	}},
	Transactions: coordinator.DefaultSettings(),
	ObjectStore:  ObjectStoreConfig(bucket.Settings{}.WithDefaults()),
}

// durationUnits maps the Unit of a time.Duration field to its length.
var durationUnits = map[string]time.Duration{"us": time.Microsecond, "ms": time.Millisecond, "s": time.Second}

// configField returns the field of c that l describes.
func (l configLimit) configField(c *Config) reflect.Value { return c.fieldByPath(l.Field) }

// fieldByPath returns the field at a path such as Limits.QueueWait.
func (c *Config) fieldByPath(path string) reflect.Value {
	v := reflect.ValueOf(c).Elem()
	for name := range strings.SplitSeq(path, ".") {
		v = v.FieldByName(name)
	}
	return v
}

// unitMultiplier returns the factor that converts a value in l.Unit to the value of the Config field.
func (l configLimit) unitMultiplier() int64 { return max(int64(durationUnits[l.Unit]), 1) }

// validateOrSetDefault returns an error if l's field in c is out of range. It sets a zero field to its
// default, unless that default is computed elsewhere.
func (l configLimit) validateOrSetDefault(c *Config) error {
	v := l.configField(c)
	switch n := v.Int(); {
	case n == 0:
		if l.Default == "" {
			v.Set(l.configField(&defaultConfig))
		}
	case l.CanDisable && n == -1:
	case l.HasSoftMin && n > 0 && n < l.Min*l.unitMultiplier():
	case n < l.Min*l.unitMultiplier() || n > l.Max*l.unitMultiplier():
		name, given := l.Field, fmt.Sprint(v) // prints a time.Duration with its unit
		if l.Key != "" {
			name += " [" + l.Key + "]"
		}
		if l.Unit == unitBytes {
			given = formatSize(n)
		}
		return fmt.Errorf("%s is %s; give %s", name, given, l.RangeText())
	}
	return nil
}

// Set parses text as a value of the setting and stores it in c. The error states the valid range.
func (l configLimit) Set(c *Config, text string) error {
	parse := func(text string) (int64, error) { return strconv.ParseInt(text, 10, 64) }
	if l.Unit == unitBytes {
		parse = unstable.ParseSize
	}
	n, err := parse(text)
	switch {
	case err == nil && n == 0 && l.CanDisable:
		l.configField(c).SetInt(-1)
	case err != nil || n < l.Min || n > l.Max:
		return fmt.Errorf("give %s", l.RangeText())
	default:
		l.configField(c).SetInt(n * l.unitMultiplier())
	}
	return nil
}

// RangeText returns the range of valid values as text.
func (l configLimit) RangeText() string {
	text := ""
	switch {
	case l.Unit == unitBytes:
		text = formatSize(l.Min) + " to " + formatSize(l.Max)
	case durationUnits[l.Unit] > 0:
		text = fmt.Sprintf("%d to %d %s", l.Min, l.Max, l.Unit)
	default:
		text = fmt.Sprintf("%d to %d", l.Min, l.Max)
	}
	if l.CanDisable {
		text += ", 0 = off"
	}
	return text
}

// DefaultText returns the default in the setting's syntax, or a description if it is computed.
func (l configLimit) DefaultText() string {
	if l.Default != "" {
		return l.Default
	}
	return l.ValueText(&defaultConfig)
}

// ValueText returns the value in c in the setting's syntax.
func (l configLimit) ValueText(c *Config) string {
	n := max(l.configField(c).Int(), 0) / l.unitMultiplier()
	if l.Unit == unitBytes {
		return formatSize(n)
	}
	return strconv.FormatInt(n, 10)
}
