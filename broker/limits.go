package broker

import (
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/auth"
	"felix/broker/internal/coordinator"
	"felix/broker/internal/coordinator/consumer"
	"felix/broker/internal/datadir"
	"felix/broker/internal/flx"
	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/fanout"
	"felix/netio/udp"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// A Limit describes a numeric setting or a fixed limit: its range, its default, and the behaviour
// when it is reached. Start's validation, felixd's settings and docs/limits.md are all generated
// from AllLimits.
type Limit struct {
	// Field is the path of the Config field, such as "Limits.QueueWait", or "" for a fixed limit.
	Field      string
	Key        string // name of felixd's setting; empty if only Config can set the limit
	Reloadable bool   // Broker.Reload applies a change without a restart

	Unit       string // unit of Min, Max and the setting; "us", "ms" or "s" for a time.Duration
	Min, Max   int64  // valid range; a zero field always selects the default
	CanDisable bool   // -1 in the field, or 0 in the setting, disables the limit
	Default    string // text of a computed default or of a fixed limit; see DefaultText

	Description string // the quantity that is limited
	AtLimit     string // behaviour at the limit; empty if clients cannot reach it

	section string // if not empty, this row begins a section of docs/limits.md
}

// unitBytes is the Unit of sizes, which accept suffixes such as KiB.
const unitBytes = "bytes"

// allLimits lists the limits, grouped by topic. To add a setting, add
// a Config field with its default, and a row here that has a Key.
var allLimits = []Limit{
	{Field: "Listeners", Key: "listeners", Min: 1, Max: core.MaxCores, Default: "one per core",
		Description: "number of cores that also accept clients on a port of their own; with 1, only the listen " +
			"port is used"},
	{Field: "Cores", Min: 1, Max: core.MaxCores, Default: "min(CPUs, 64)",
		Description: "number of event loops that run as ordinary goroutines"},
	{Field: "CoreShards", Key: "core_shards", Max: core.MaxCores,
		Description: "number of cores (event loops), each pinned to a CPU; 0 runs one unpinned core per CPU, " +
			"up to 64; unrelated to the shards of a stream"},
	{Field: "CoreSpin", Key: "core_spin_us", Unit: "us", Max: 1000,
		Description: "how long an idle core polls for work before it sleeps"},
	{Field: "TimerSlack", Key: "timer_slack_us", Unit: "us", Max: 10_000,
		Description: "how much the kernel may delay the wake-up of a sleeping thread; 0 = unchanged"},
	{section: "Memory, retention and shutdown",
		Field: "MemoryBudget", Key: "memory_budget", Unit: unitBytes, Min: minMemoryBudget, Max: 1 << 46, Default: "25 % of memory",
		Description: "memory for connections, requests, responses, subscriber queues, replay rings, caches and " +
			"the state of shards; resident memory stays within 1.25 times the budget plus 88 MiB plus 12 MiB per lane",
		AtLimit: "the tenant with the largest replay rings loses its oldest records; a tenant beyond its share " +
			"loses its long subscriber queues, and its new client streams and subscriptions fail with overloaded; " +
			"then its largest connections are closed as overloaded"},
	{Unit: unitBytes, Default: "an eighth of memory_budget",
		Description: "growth of all receive windows; one connection may have an eighth of it, and one of " +
			"several tenants half",
		AtLimit: "windows stop growing, except that a second eighth serves tenants whose windows are below " +
			"1/32 of memory_budget"},
	{Unit: unitBytes, Default: "a quarter of memory_budget",
		Description: "memory of unauthenticated connections and their client streams",
		AtLimit:     "the connections with the most client streams are closed as overloaded"},
	{Field: "DevShards", Key: "dev_shards", Min: 1, Max: 1024,
		Description: "shard count of auto-created streams"},
	{Field: "Log.SyncInterval", Key: "fsync_interval_ms", Unit: "ms", Min: 1, Max: 60_000,
		Description: "longest time that a record stays unsynced when fsync_mode is periodic; it has no effect " +
			"in the other modes"},
	{Field: "Log.SegmentBytes", Key: "segment_bytes", Unit: unitBytes, Min: 1 << 20, Max: 4 << 30, Default: "64 MiB",
		Description: "size of a log segment, a multiple of 4 KiB"},
	{Field: "Log.PurgeAfter", Key: "purge_after", Unit: "s", Min: 5, Max: 365 * 24 * 3600,
		Description: "longest time that deleted data stays in the log's files",
		AtLimit:     "compaction rewrites the files that hold the data, however little space that frees"},
	{Field: "Log.CompactionBytesPerSec", Key: "compaction_bytes_per_sec", Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "bytes per second that each lane may compact, in addition to its own write rate; not " +
			"limited on a nearly full disk",
		AtLimit: "the compaction takes longer"},
	{Field: "Log.ScrubInterval", Key: "scrub_interval", Unit: "s", Min: 1, Max: 365 * 24 * 3600,
		Description: "time between the starts of two passes of the scrubber, which verifies all stored records",
		AtLimit:     "the next pass starts"},
	{Field: "Log.ScrubBytesPerSec", Key: "scrub_bytes_per_sec", Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "bytes per second that the scrubber reads from all lanes of a broker together",
		AtLimit:     "a pass takes longer, and may delay the next pass"},
	{Field: "Log.MoveBytesPerSec", Key: "move_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Min: 4 << 20, Max: 1 << 40,
		Description: "bytes per second that a broker copies for the shards that move to its lanes; catching up " +
			"with new records is not limited",
		AtLimit: "the moves take longer"},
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
	{Field: "MaxPacketBytes", Key: "max_packet_bytes", Min: udp.MinPacketBytes, Max: udp.MaxPacketBytes,
		Default: strconv.Itoa(udp.MaxPacketBytes),
		Description: "maximum size of a QUIC packet in bytes; except on loopback, a connection starts at 1280 " +
			"and grows by path MTU discovery"},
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
		Description: "maximum number of connected clients; a client is one QUIC connection, or up to 64 TCP " +
			"connections",
		AtLimit: "new clients are rejected, with CONNECTION_REFUSED over QUIC and overloaded over TCP"},
	{Field: "Limits.ConnectionsPerIP", Key: "max_connections_per_ip", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "maximum number of connected clients per source IP address, or per /64 prefix for IPv6",
		AtLimit:     "new clients are rejected, as for max_client_connections"},
	{Unit: "connections", Default: "half of the open file limit",
		Description: "TCP connections",
		AtLimit:     "a new connection evicts an unauthenticated connection, or else is closed immediately"},
	{Field: "Limits.Unauthenticated", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "unauthenticated connections",
		AtLimit: "a new connection evicts the oldest connection of the address and handshake stage that have the " +
			"most; above half of the limit, QUIC clients must first prove their address with a Retry packet"},
	{Field: "Limits.UnauthenticatedPerIP", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "unauthenticated connections per source address, except loopback",
		AtLimit:     "a new connection evicts an unauthenticated connection from the same address"},
	{Unit: "connections", Default: "256",
		Description: "unauthenticated connections to the peer port",
		AtLimit:     "a new connection evicts an older connection, as on the client port"},
	{Unit: unitBytes, Default: "64 MiB",
		Description: "unsent Raft messages of all cores for one peer, and likewise their forwarded requests; " +
			"each core may queue 64 KiB and one frame more",
		AtLimit: "Raft sends the messages again later, and forwarded requests wait"},
	{Unit: "s", Default: "30 to 60 s",
		Description: "time for which a core keeps an unused connection to a peer",
		AtLimit:     "the connection is closed, and the core dials again when it needs the connection"},
	{Field: "Limits.HandshakesPerSecond", Unit: "handshakes/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "rate of new QUIC handshakes per listening core",
		AtLimit:     "clients must first prove their address with a QUIC Retry packet"},
	{Field: "Limits.AuthTimeout", Key: "auth_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000, CanDisable: true,
		Description: "time that a new connection has to authenticate",
		AtLimit:     "the connection is closed"},
	{Field: "Limits.QUICIdleTimeout", Key: "quic_idle_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 500, Max: 60_000, Default: "3000 ms in a cluster, otherwise 6000 ms",
		Description: "time without any packet on a QUIC connection, unless the client's timeout is shorter; the " +
			"broker sends keep-alives; a change applies to new connections",
		AtLimit: "the connection is closed, and the client of a crashed broker moves to another broker"},
	{Field: "SessionMaxAge", Key: "session_max_age_seconds", Unit: "s", Min: 1, Max: 7 * 24 * 3600, CanDisable: true,
		Description: "how long open client streams keep working after their token has expired",
		AtLimit:     "requests fail with the error draining, and the client reconnects with a new token"},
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
	{Unit: "streams", Default: "16",
		Description: "maximum number of unauthenticated client streams that the broker reads at once on a " +
			"connection",
		AtLimit: "further streams wait without being read; if more than 256 wait before any has authenticated, the connection is closed"},
	{Unit: unitBytes, Default: "64 KiB",
		Description: "maximum size of a frame's payload before the client stream has authenticated",
		AtLimit:     "the client stream is closed without reading the payload"},
	{Field: "Limits.Streams", Unit: "streams", Min: 41, Max: 1 << 16,
		Description: "maximum number of open bidirectional client streams (QUIC streams) per connection",
		AtLimit:     "further streams wait in the client (QUIC flow control)"},
	{Field: "Limits.UniStreams", Unit: "streams", Min: 1, Max: 1 << 16,
		Description: "open unidirectional client streams per connection",
		AtLimit:     "further streams wait in the client"},
	{Field: "Limits.FrameBytes", Key: "max_frame_bytes", Unit: unitBytes, Min: 1 << 10, Max: 16 << 20,
		Description: "maximum size of a frame's payload in either direction, which also limits the size of a " +
			"batch or record",
		AtLimit: "the client stream is closed, after invalid_request if the frame expects a response"},
	{Field: "Limits.FrameTimeout", Unit: "ms", Min: 1, Max: 600_000,
		Description: "time to receive a frame once it has begun, plus 1 s per 64 KiB",
		AtLimit:     "the client stream is reset"},
	{Field: "Limits.InitialStreamWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "initial receive window of a client stream",
		AtLimit:     "the client waits (QUIC flow control)"},
	{Field: "Limits.InitialConnectionWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "initial receive window of a connection; for TCP, the socket buffer size, which becomes 1 MiB " +
			"once the connection is used; the receive buffer has at least 64 KiB",
		AtLimit: "the window grows if the client is authenticated and the memory budget allows it, up to an " +
			"eighth of the memory for windows"},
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
	{Field: "Quotas.Default.BytesPerSec", Key: "tenant_publish_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Max: service.MaxQuotaRate,
		Description: "bytes per second that each tenant may publish; 0 = unlimited",
		AtLimit: "a publish with an ack fails with overloaded (reason tenant_quota) and a retry delay; a " +
			"publish without an ack waits, or is dropped if pub_ingress_wait is false"},
	{Field: "Quotas.Default.MsgsPerSec", Key: "tenant_publish_msgs_per_sec", Reloadable: true,
		Unit: "records", Max: service.MaxQuotaRate,
		Description: "records per second that each tenant may publish; 0 = unlimited",
		AtLimit:     "the same as for tenant_publish_bytes_per_sec"},
	{Field: "Quotas.Burst", Key: "tenant_publish_burst_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000,
		Description: "size of the burst that a tenant's quota allows, as the time that the quota's rate needs " +
			"for it",
		AtLimit: "a larger batch is still accepted if the excess is at most 5 s of the quota's rate"},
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
		Description: "how long the broker waits for a client to read its responses",
		AtLimit:     "the client stream is reset"},
	{Unit: "batches", Default: "64",
		Description: "batches remembered for deduplication, per producer and shard",
		AtLimit:     "a retry of an older batch fails with sequence_expired"},
	{Unit: "producers", Default: "4096",
		Description: "idempotent producers remembered per shard",
		AtLimit:     "the least recently active producer is evicted and gets unknown_producer"},
	{Unit: unitBytes, Default: "an eighth of memory_budget",
		Description: "memory for idempotent producers and writers, divided equally among the cores; each takes 0.2 to " +
			"1.2 KiB per shard; a tenant keeps at most 65,536 per core, and may always use 128 KiB per core",
		AtLimit: "a tenant that exceeds its fair share evicts its own least recently active producer, which gets " +
			"unknown_producer"},
	{Unit: "batches", Default: "16",
		Description: "batches whose offsets are remembered for deduplication, per Kafka producer and shard",
		AtLimit:     "a retry of an older batch gets DUPLICATE_SEQUENCE_NUMBER and is not stored again"},
	{Unit: "partitions", Default: "512",
		Description: "partitions for which a Kafka connection remembers a failed idempotent batch",
		AtLimit:     "one of them is forgotten, and its producer may need another retry"},
	{Unit: "entries", Default: "16384",
		Description: "topics and partitions of one Kafka Produce request",
		AtLimit:     "the connection is closed"},
	{Unit: unitBytes, Default: "256 MiB",
		Description: "uncompressed records of one Kafka Produce request",
		AtLimit:     "the remaining batches get NOT_ENOUGH_REPLICAS, and the client sends them again"},
	{Unit: "s", Default: "30 s",
		Description: "time for which Kafka requests can leave a rate quota exhausted; one batch adds at most the " +
			"burst plus 5 s",
		AtLimit: "from 25 s on, further batches get NOT_ENOUGH_REPLICAS, and Fetch responses have no records"},
	{Unit: "s", Default: "1 h",
		Description: "time for which a Kafka batch above the burst plus 5 s of a rate quota delays the next such batch",
		AtLimit:     "a further excess is not counted"},
	{Unit: "s", Default: "30 s",
		Description: "wait for the rate quota of a Kafka Produce request whose client has disconnected",
		AtLimit:     "the request is dropped"},
	{Unit: "runs", Default: "1024",
		Description: "unfinished runs of up to 256 batches on a Kafka connection",
		AtLimit:     "the broker stops reading from the connection"},
	{Unit: unitBytes, Default: strconv.Itoa(record.MaxIDBytes),
		Description: "length of a message ID",
		AtLimit:     "invalid_request"},
	{Unit: "IDs", Default: strconv.Itoa(record.MaxBatchIDs),
		Description: "message IDs per publish frame",
		AtLimit:     "invalid_request"},
	{Unit: "s", Default: strconv.Itoa(int(shard.MaxDedupWindow / time.Second)),
		Description: "longest deduplication window of a stream",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "seven eighths of the memory for state",
		Description: "memory for state up to which new message IDs are accepted; each takes 56 bytes until its window ends",
		AtLimit:     "a batch with a new ID fails with overloaded; no ID is forgotten early"},

	{section: "Requests and request-reply",
		Field: "Limits.RequestsPerSecond", Key: "max_requests_per_conn_per_sec", Reloadable: true,
		Unit: "requests/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "maximum requests per second on a connection, not counting publishes; a burst of two " +
			"seconds is allowed",
		AtLimit: "limit_exceeded, with a retry delay"},
	{Unit: unitBytes, Default: "100 MiB for Produce, otherwise 1 MiB",
		Description: "size of a Kafka request; before authentication, 64 KiB",
		AtLimit:     "the connection is closed"},
	{Unit: "entries", Default: "32768",
		Description: "array elements and tagged fields of a Kafka request other than Produce; " +
			"64 for ApiVersions and SASL",
		AtLimit: "the connection is closed"},
	{Unit: "fields", Default: "64",
		Description: "tagged fields of one structure in a Kafka request",
		AtLimit:     "the connection is closed"},
	{Unit: unitBytes, Default: "32767",
		Description: "length of a string in a Kafka request; 255 for a topic name in Produce",
		AtLimit:     "the connection is closed"},
	{Unit: unitBytes, Default: "255",
		Description: "length of a Kafka client ID",
		AtLimit:     "the rest is ignored"},
	{Unit: unitBytes, Default: "1 KiB",
		Description: "error message in a Kafka response; Produce has messages only in the first 64 KiB of a response",
		AtLimit:     "the rest is omitted"},
	{Unit: "requests", Default: "64",
		Description: "pending Produce requests of a Kafka connection, with up to 64 KiB of unread responses",
		AtLimit:     "the broker stops reading from the connection"},
	{Unit: "requests", Default: "4 per tenant",
		Description: "concurrent Kafka requests that list groups or offsets, or that have more than 1,024 entries " +
			"and are neither Produce nor Fetch",
		AtLimit: "further requests wait"},
	{Unit: "topics", Default: "16",
		Description: "topics that one Kafka Metadata request creates automatically",
		AtLimit:     "the other topics are unknown until the client asks again"},
	{Unit: "partitions", Default: "2000",
		Description: "partitions in a response to Kafka's DescribeTopicPartitions",
		AtLimit:     "the response has a cursor for the next page"},
	{Unit: "s", Default: "5 s",
		Description: "time that a Kafka search by time waits for the tenant's delivery quota",
		AtLimit:     "REQUEST_TIMED_OUT"},
	{Unit: "s", Default: "8 s",
		Description: "time that a Kafka DeleteRecords request waits for one partition",
		AtLimit:     "the partition gets an error, and its records may still be deleted"},
	{Field: "Limits.PendingRequests", Unit: "requests", Min: 2, Max: 1 << 16,
		Description: "request-reply calls in flight per calling connection, and per serving client",
		AtLimit: "the caller's requests are not read; calls go to another serving client, or fail with " +
			"overloaded"},
	{Unit: unitBytes, Default: "1 MiB",
		Description: "size of a call's request and of its reply",
		AtLimit:     "invalid_request"},
	{Unit: "min", Default: "10",
		Description: "wait for a call's reply, unless the caller sets an earlier deadline",
		AtLimit:     "the error unacknowledged; the request may or may not have been processed"},
	{Unit: "clients", Default: "1024",
		Description: "clients that serve calls on a stream",
		AtLimit:     "limit_exceeded"},
	{Unit: unitBytes, Default: "4 MiB per client stream, 1/16 of memory_budget in total",
		Description: "requests and replies that wait to be written to clients",
		AtLimit:     "the call fails"},
	{section: "Subscriptions and reads",
		Field: "Limits.Subscriptions", Key: "max_subscriptions_per_conn", Reloadable: true,
		Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "maximum number of subscriptions per connection; a client has one for each shard that it " +
			"reads",
		AtLimit: "limit_exceeded"},
	{Unit: "shards", Default: "4096",
		Description: "shards of the streams that match a pattern, unless MaxShards or --max-shards is set",
		AtLimit:     "the subscription fails with ErrTooManyShards"},
	{Unit: "streams", Default: "256",
		Description: "streams per page of stream_list; every 256 names that the broker examines count as one request",
		AtLimit:     "the remaining streams are on the next page, and a scan waits for the connection's request rate"},
	{Unit: "s", Default: "20",
		Description: "time for which stream_list_wait waits for a change",
		AtLimit:     "the broker responds, and the client lists the streams again"},
	{Field: "Delivery.Subscriptions", Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "subscriptions per shard",
		AtLimit:     "limit_exceeded"},
	{Field: "Limits.SubscriberQueue", Key: "subscriber_queue_capacity", Reloadable: true,
		Unit: "batches", Min: 1, Max: fanout.MaxQueueFrames,
		Description: "default capacity of a subscriber's queue, in batches",
		AtLimit: "the stream's overflow policy applies: catch_up reads the log, drop_new and drop_old drop and " +
			"count records, and block applies backpressure to the shard's publishers"},
	{Unit: "batches", Default: "4096",
		Description: "largest queue capacity that a subscriber may request",
		AtLimit:     "the capacity is reduced to this value"},
	{Field: "Delivery.MaxBlock", Key: "max_block_ms", Unit: "ms", Min: 1, Max: 60_000,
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
	{Unit: unitBytes, Default: "4 MiB",
		Description: "size of the response to one read request, unless it holds a single larger record",
		AtLimit:     "the remaining records are on the next page"},
	{Unit: "s", Default: "10 s",
		Description: "period in which a client must accept 64 KiB of a page or of the large records that it has polled",
		AtLimit:     "the client stream is reset, and polled records return to their group"},
	{Unit: unitBytes, Default: "3/16 of memory_budget",
		Description: "total size of the responses in flight, such as pages, cache values and claimed records; " +
			"each tenant and connection gets a fair share, and one larger response may exceed the limit",
		AtLimit: "further reads wait"},
	{Unit: "ms", Default: "250 ms to 2 s",
		Description: "time for which a client may stall in a frame or a response while other clients wait for " +
			"its memory; the shorter times apply to a tenant that is over its share",
		AtLimit: "the client stream is ended"},
	{Unit: "reads", Default: "4 to 16 reads",
		Description: "read requests that wait for the disk at once, one per 128 MiB of memory_budget; each " +
			"tenant and connection gets a fair share",
		AtLimit: "further reads wait"},
	{Unit: "reads", Default: "16 reads",
		Description: "disk reads of cache values, retried jobs and other single records at once per core; one tenant may use 12",
		AtLimit:     "further reads wait; tenants take turns, and so do the shards of a tenant"},
	{Unit: "reads", Default: "4 reads",
		Description: "disk reads of consumer groups' backlogs at once per core; one tenant may use 3",
		AtLimit:     "further reads wait; tenants take turns, and so do the shards of a tenant"},
	{Unit: unitBytes, Default: "a sixteenth of memory_budget",
		Description: "buffers of the running disk reads that load more than 256 KiB; two tenants may exceed the " +
			"limit by one read each",
		AtLimit: "further such reads wait, and tenants take turns"},
	{Unit: "reads", Default: "6 reads",
		Description: "disk reads for replays, pages and cache compaction at once per core; one tenant may use 4",
		AtLimit:     "further reads wait; tenants take turns, and so do the shards of a tenant"},
	{Unit: unitBytes, Default: "8 MiB",
		Description: "response to a Kafka Fetch request, apart from its first record; less while memory is short",
		AtLimit:     "the partitions are served in random order, and the client fetches the rest later"},
	{Unit: "s", Default: "30 s",
		Description: "time that a Kafka Fetch request waits for records",
		AtLimit:     "the response has the records that are available"},
	{Unit: "entries", Default: "16384",
		Description: "topics and partitions in a Kafka Fetch or ListOffsets request",
		AtLimit:     "the connection is closed"},
	{Unit: unitBytes, Default: "16 MiB",
		Description: "records of a partition that a Kafka search by time scans; 256 MiB for a whole request",
		AtLimit:     "the result is an offset before the first match"},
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
		Description: "default lease on a delivered record; at most group_max_visibility_ms",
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
			"instead, so none is lost"},
	{Field: "Groups.MaxPerShard", Unit: "groups", Min: 1, Max: 1 << 16,
		Description: "consumer groups per shard",
		AtLimit:     "limit_exceeded"},
	{Field: "Groups.HandoverWindow", Key: "group_handover_window_ms", Unit: "ms", Min: 1, Max: 600_000,
		Description: "time for which a key-ordered group holds back the keys that have moved to another shard, " +
			"after shards were added and after a seek",
		AtLimit: "a moved key continues once its records in its former shards are settled"},
	{Field: "Groups.MaxPerCore", Key: "group_max_per_core", Reloadable: true,
		Unit: "groups", Min: 1, Max: 1 << 24,
		Description: "maximum number of consumer groups per core; a group counts once for each shard that it " +
			"uses",
		AtLimit: "limit_exceeded for a group that is new to a shard; recovery and replication are not limited"},
	{Field: "Kafka.Groups.InitialRebalanceDelay", Key: "kafka_group_initial_delay_ms", Unit: "ms", Min: 1, Max: 300_000,
		CanDisable:  true,
		Description: "how long the first rebalance of an empty Kafka group waits for further members"},
	{Field: "Kafka.Groups.MinSessionTimeout", Key: "kafka_group_min_session_ms", Unit: "ms", Min: 1, Max: 1_800_000,
		Description: "shortest session timeout that a member of a classic Kafka group may request; the longest is " +
			"30 minutes",
		AtLimit: "INVALID_SESSION_TIMEOUT"},
	{Field: "Kafka.Groups.ConsumerSessionTimeout", Key: "kafka_group_session_ms", Unit: "ms", Min: 100,
		Max:         1_800_000,
		Description: "session timeout of the members of Kafka groups that use the consumer protocol (KIP-848)",
		AtLimit:     "the member is removed, and its partitions are reassigned"},
	{Field: "Kafka.Groups.OffsetRetention", Key: "kafka_group_retention_seconds", Unit: "s", Min: 1,
		Max:         100 * 365 * 24 * 3600,
		Description: "how long a Kafka group keeps an offset after its commit and after the group's last member has left",
		AtLimit:     "the offset is deleted"},
	{Unit: unitBytes, Default: formatSize(coordinator.MaxMembershipBytes),
		Description: "members of one Kafka group, with their subscriptions and assignments",
		AtLimit:     "GROUP_MAX_SIZE_REACHED"},
	{Unit: "members", Default: strconv.Itoa(coordinator.MaxConsumerMembers),
		Description: "members of one Kafka group that uses the consumer protocol",
		AtLimit:     "GROUP_MAX_SIZE_REACHED"},
	{Unit: "topics", Default: strconv.Itoa(consumer.MaxTopics),
		Description: "subscription of one member in the consumer protocol",
		AtLimit:     "INVALID_REQUEST, or GROUP_MAX_SIZE_REACHED for the matches of a regular expression"},
	{Unit: unitBytes, Default: formatSize(consumer.MaxRegexBytes),
		Description: "regular expression of a subscription in the consumer protocol; its complexity, multiplied " +
			"by the length of all readable topic names, is also limited",
		AtLimit: "INVALID_REGULAR_EXPRESSION"},
	{Unit: unitBytes, Default: strconv.Itoa(consumer.MaxIDBytes),
		Description: "member ID, instance ID or rack ID in the consumer protocol",
		AtLimit:     "INVALID_REQUEST"},
	{Unit: "protocols", Default: "32",
		Description: "assignment strategies of a member of a classic Kafka group",
		AtLimit:     "INCONSISTENT_GROUP_PROTOCOL"},
	{Unit: "topics", Default: "65536",
		Description: "topics of a member of a classic Kafka group whose permissions are checked one by one",
		AtLimit:     "the group requires the permission for the whole namespace"},
	{Unit: "s", Default: "5 s",
		Description: "time that a Kafka group request waits for the log; 2 s while the coordinator loads its groups",
		AtLimit:     "COORDINATOR_NOT_AVAILABLE or COORDINATOR_LOAD_IN_PROGRESS, and the client retries"},
	{Unit: "writes", Default: "1 per group",
		Description: "writes in flight with at least 16 KiB of members or 128 KiB of offsets of a Kafka group",
		AtLimit:     "further requests of the group wait"},
	{Unit: "expressions", Default: "1 per tenant",
		Description: "regular expressions of Kafka consumers that are evaluated at a time",
		AtLimit:     "further heartbeats wait"},
	{Unit: unitBytes, Default: strconv.Itoa(coordinator.MaxNameBytes),
		Description: "name of a Kafka group",
		AtLimit:     "INVALID_GROUP_ID"},
	{Unit: unitBytes, Default: formatSize(coordinator.MaxMetadataBytes),
		Description: "metadata of an offset that a Kafka group commits",
		AtLimit:     "OFFSET_METADATA_TOO_LARGE"},
	{Unit: "entries", Default: "32768",
		Description: "entries per page of a stream's group list; a group counts once for each shard",
		AtLimit:     "the remaining groups are on the next page"},
	{Unit: "polls", Default: "16",
		Description: "polls per core that are forwarded to another broker and are transferring records; " +
			"each tenant gets a fair share",
		AtLimit: "further polls wait; after 1 s the consumer polls again"},
	{Unit: "requests", Default: "65536",
		Description: "consumer requests per lane that other brokers have forwarded and that are in progress or waiting",
		AtLimit:     "overloaded; the consumer retries"},
	{Unit: "polls", Default: "64",
		Description: "forwarded polls per lane whose records are large or are being read from disk",
		AtLimit:     "further such polls return no records, and the consumer polls again"},
	{Unit: "records", Default: "1000",
		Description: "records per poll",
		AtLimit:     "the next poll returns the remaining records"},
	{Unit: unitBytes, Default: "4 MiB",
		Description: "records that one tenant is dead-lettering at once per core, plus two records that are being read",
		AtLimit:     "further dead letters wait"},
	{Unit: "records", Default: "10000",
		Description: "unsettled records that a consumer may hold",
		AtLimit:     "invalid_request"},
	{Unit: "records", Default: "10000",
		Description: "records per settle frame; a dead-letter range may contain only one record",
		AtLimit:     "invalid_request"},
	{Unit: "ranges", Default: "32768",
		Description: "offset ranges in settle frames that wait to be applied, not counting the first range of " +
			"each frame; one connection may use half of them",
		AtLimit: "overloaded; nothing is applied"},
	{Unit: "waits", Default: "16384",
		Description: "waiting polls and consumers per connection, where a consumer counts once for each shard; " +
			"the whole broker allows 65,536, or one per 8 KiB of memory_budget if that is more",
		AtLimit: "overloaded"},
	{Unit: "responses", Default: "4 to 16 responses",
		Description: "responses to consumers whose records are being read from the disk at once, one per " +
			"128 MiB of memory_budget; each tenant and connection gets a fair share",
		AtLimit: "further responses wait"},
	{Unit: "delays", Default: strconv.Itoa(queue.MaxRetryDelays),
		Description: "entries in a group's list of retry delays",
		AtLimit:     "invalid_request"},
	{Unit: "attempts", Default: "65535",
		Description: "a group's own maximum number of delivery attempts",
		AtLimit:     "invalid_request"},
	{Unit: "records", Default: "1000",
		Description: "dead letters in one response to a Go client; a response also ends after about 1 MiB",
		AtLimit:     "the client requests the next page"},

	{section: "Records",
		Unit: unitBytes, Default: "max_frame_bytes",
		Description: "total size of the records in a batch, and so the size of one record; for a commit, the " +
			"entity key counts once for each change",
		AtLimit: "invalid_request"},
	{Unit: unitBytes, Default: "12 MiB less 64 KiB",
		Description: "size of a record in a durable stream, with its key and headers, so that it fits a 16 MiB frame " +
			"in Base64; a response with a single record may exceed a lower max_frame_bytes",
		AtLimit: "invalid_request, or MESSAGE_TOO_LARGE for Kafka"},
	{Unit: unitBytes, Default: "16 MiB less 21 bytes",
		Description: "size of a batch with the key of each record and the name of its publisher, so that it fits an " +
			"event frame",
		AtLimit: "invalid_request, or MESSAGE_TOO_LARGE for Kafka"},
	{Unit: unitBytes, Default: "about 3/4 of max_frame_bytes",
		Description: "size of a cache value; each byte of its key lowers the limit by 4.5 bytes",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "32 KiB",
		Description: "size of the key of a record, a cache value or a counter",
		AtLimit:     "invalid_request"},
	{Unit: "records", Default: strconv.Itoa(shard.MaxBatchRecords),
		Description: "records per batch",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "1 MiB, or four times the size of the batch or commit up to 4 MiB",
		Description: "key size multiplied by the number of records, for a batch with one key for all its " +
			"records, as the Python and Rust clients send it; and a commit's entity key multiplied by its changes",
		AtLimit: "invalid_request"},
	{Unit: unitBytes, Default: "65535",
		Description: "length of a string in a JSON request, other than base64 data",
		AtLimit:     "invalid_request"},
	{Unit: "headers", Default: strconv.Itoa(record.MaxHeaders),
		Description: "headers per record, request or reply",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "16 KiB",
		Description: "total size of the headers of a record, request or reply, plus 3 bytes per header",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: strconv.Itoa(record.MaxHeaderNameBytes),
		Description: "length of a header name",
		AtLimit:     "invalid_request"},
	{Unit: "changes", Default: "10000",
		Description: "changes per commit",
		AtLimit:     "invalid_request"},

	{section: "Caches",
		Unit: "years", Default: "50",
		Description: "TTL of a cache value",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "an eighth of memory_budget",
		Description: "memory for cache values, divided equally among the cores",
		AtLimit: "the tenant that holds the most loses its least recently used values; a durable cache reads " +
			"them from the log, and an in-memory cache loses them"},
	{Unit: unitBytes, Default: "three eighths of memory_budget",
		Description: "memory for shards, consumer groups and keys, of which one of several tenants may use at most " +
			"half; a key takes about 45 bytes plus its length, a record in flight 40 bytes, a group 0.5 KiB per " +
			"shard, and a shard 1 to 8 KiB",
		AtLimit: "new keys are rejected with overloaded, and new groups and streams with limit_exceeded; a group " +
			"gets no new records while it has 16 in flight"},
	{Unit: "s", Default: "60",
		Description: "time that a cache watch has to receive its initial values while it delays compaction",
		AtLimit:     "the watch ends with an error"},
	{Unit: unitBytes, Default: "16 MiB",
		Description: "initial values that one watch copies from memory",
		AtLimit: "a durable cache reads the remaining values from the log; on an in-memory cache, the " +
			"watch fails"},

	{section: "Default quotas with more than one tenant",
		Field: "Quotas.Shared.Connections", Key: "tenant_max_connections", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: clients of a tenant on all brokers",
		AtLimit:     "further connections of the tenant are rejected as overloaded"},
	{Field: "Quotas.Shared.Subscriptions", Key: "tenant_max_subscriptions", Reloadable: true,
		Unit: "subscriptions", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: subscriptions and cache watches of a tenant on all brokers",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.Namespaces", Key: "tenant_max_namespaces", Reloadable: true,
		Unit: "namespaces", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: namespaces of a tenant",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.Streams", Key: "tenant_max_streams", Reloadable: true,
		Unit: "streams", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: streams and caches of a tenant",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.Shards", Key: "tenant_max_shards", Reloadable: true,
		Unit: "shards", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: shards of a tenant",
		AtLimit:     "limit_exceeded"},
	{Field: "Quotas.Shared.AutoCreatedStreams", Key: "tenant_max_auto_created_streams", Reloadable: true,
		Unit: "streams", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: auto-created streams and caches of a tenant",
		AtLimit:     "limit_exceeded; streams can still be created explicitly"},
	{Field: "Quotas.Shared.Groups", Key: "tenant_max_groups", Reloadable: true,
		Unit: "groups", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: consumer groups of a tenant on one broker; a group counts once, however many " +
			"shards it uses",
		AtLimit: "no further group is created"},
	{Field: "Quotas.Shared.Keys", Key: "tenant_max_keys", Reloadable: true,
		Unit: "keys", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: keys of the caches, counters and keyed state of a tenant on one broker",
		AtLimit:     "writes of new keys are rejected"},
	{Field: "Quotas.Shared.RecordsInFlight", Key: "tenant_max_records_in_flight", Reloadable: true,
		Unit: "records", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: claimed and unsettled records of a tenant on one broker",
		AtLimit:     "consumers get no new records until some are settled"},
	{Field: "Quotas.Shared.CatalogChangesPerSec", Key: "tenant_catalog_changes_per_sec", Reloadable: true,
		Unit: "changes/s", Min: 1, Max: 1 << 30, CanDisable: true,
		Description: "default quota: requests of a tenant to change the catalog, per second on one broker, with a burst of 30 s",
		AtLimit:     "a request waits for up to 1 s, and then fails with quota_reached; revocations and deletions never fail"},
	{Field: "Quotas.Shared.StoredBytes", Key: "tenant_max_stored_bytes", Reloadable: true,
		Unit: unitBytes, Max: 1 << 60,
		Description: "default quota: bytes that a tenant stores on all brokers; 0 = as much disk space as is still free",
		AtLimit:     "writes fail with overloaded (reason tenant_quota), and nothing is stored"},

	{section: "Streams and the catalog", Unit: "tenants", Default: "4096",
		Description: "tenants",
		AtLimit:     "limit_exceeded"},
	{Unit: "namespaces", Default: "16384",
		Description: "namespaces of all tenants",
		AtLimit:     "limit_exceeded"},
	{Unit: "streams", Default: "65536",
		Description: "streams and caches of all tenants",
		AtLimit:     "limit_exceeded"},
	{Unit: "shards", Default: "131072",
		Description: "shards of all streams and caches",
		AtLimit:     "limit_exceeded"},
	{Unit: "shards", Default: strconv.Itoa(model.MaxShards),
		Description: "shards of one stream or cache; the shard count of a stream can grow, and that of a cache is fixed",
		AtLimit:     "invalid_request"},
	{Unit: "streams", Default: "1024",
		Description: "auto-created streams and caches",
		AtLimit:     "limit_exceeded"},
	{Unit: unitBytes, Default: strconv.Itoa(record.MaxNameBytes),
		Description: "length of the name of a tenant, namespace, cache or consumer group",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: strconv.Itoa(record.MaxStreamNameBytes),
		Description: "length of the name of a stream or Kafka topic",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: strconv.Itoa(model.MaxTopicConfigBytes),
		Description: "names and values of the Kafka topic settings that are stored with a stream",
		AtLimit:     "INVALID_CONFIG"},
	{Unit: "items", Default: "10000",
		Description: "topics or partitions in one administrative request of a Kafka client; after 20 s, " +
			"the broker starts no further item",
		AtLimit: "POLICY_VIOLATION or REQUEST_TIMED_OUT for the remaining items"},
	{Unit: "names", Default: "65536",
		Description: "deleted names that are remembered, so that they are not auto-created again",
		AtLimit:     "the oldest name is forgotten; a tenant above its fair share loses its own oldest name"},
	{Unit: "groups", Default: "16",
		Description: "consumer groups in a stream's retention rule",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "256",
		Description: "length of a display name",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "128",
		Description: "length of a stream's region",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "8 MiB",
		Description: "total size of all display names, regions, Kafka topic settings and lists of groups in " +
			"retention rules, as JSON",
		AtLimit: "limit_exceeded"},
	{Unit: unitBytes, Default: "8 MiB per tenant, 32 MiB in total",
		Description: "size of the rules, role bindings, API keys, identity providers and denylist entries, as " +
			"JSON",
		AtLimit: "limit_exceeded; denylisting and key rotation may use a quarter more, so that a leaked " +
			"credential can still be revoked; removals always succeed"},

	{section: "Permissions and credentials",
		Unit: "rules", Default: "10000",
		Description: "permission rules per tenant; the same limit applies to role bindings and to denylist entries",
		AtLimit:     "limit_exceeded"},
	{Unit: unitBytes, Default: strconv.Itoa(rbac.MaxSubjectBytes),
		Description: "length of the subject or the object of a rule",
		AtLimit:     "invalid_request"},
	{Unit: "entries", Default: "1000",
		Description: "entries in a broker's local denylist, each with a subject of at most 1024 bytes",
		AtLimit:     "limit_exceeded"},
	{Unit: "keys", Default: "1000",
		Description: "API keys per tenant",
		AtLimit:     "limit_exceeded"},
	{Unit: "years", Default: "100",
		Description: "lifetime of an API key that expires",
		AtLimit:     "invalid_request"},
	{Unit: "issuers", Default: "16",
		Description: "identity providers per tenant",
		AtLimit:     "limit_exceeded"},
	{Unit: "audiences", Default: "32",
		Description: "audiences of an identity provider",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "1024",
		Description: "length of an identity provider's audience, claim path, console client ID or scopes",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "32 KiB",
		Description: "size of a key set that is given in an identity provider's settings",
		AtLimit:     "invalid_request"},
	{Unit: "keys", Default: "64",
		Description: "keys in an identity provider's key set, which may have up to 1 MiB if it is fetched",
		AtLimit:     "the key set is rejected"},
	{Unit: unitBytes, Default: "16 KiB",
		Description: "size of a token",
		AtLimit:     "the token is rejected"},
	{Unit: "h", Default: "24",
		Description: "remaining lifetime of an identity provider's token, with 1 min of tolerance for clock skew",
		AtLimit:     "the token is rejected"},
	{Unit: "permissions", Default: "1024",
		Description: "permissions to which a token exchange restricts a token, each of at most 1024 bytes",
		AtLimit:     "invalid_request"},
	{Unit: "days", Default: "30",
		Description: "lifetime of a login, which is a chain of refresh tokens",
		AtLimit:     "the user must log in again"},
	{Unit: "logins", Default: "4096",
		Description: "logins per principal, and at most 1/8 of the tenant's limit. That limit is 262,144 or, with several " +
			"tenants, one login per 16 KiB of memory_budget, from 1,024 to 262,144",
		AtLimit: "a new login ends another login of the principal; limit_exceeded for the tenant"},
	{Unit: "keys", Default: strconv.Itoa(rbac.MaxSigningKeys),
		Description: "token signing keys per tenant",
		AtLimit:     "limit_exceeded"},
	{Unit: "secrets", Default: strconv.Itoa(datadir.MaxSigningSecrets),
		Description: "rotated token signing secrets that have not expired yet",
		AtLimit:     "limit_exceeded, unless the rotation is marked as leaked"},
	{Unit: "tokens", Default: "1024",
		Description: "new tokens waiting for verification; client addresses and tenants take turns",
		AtLimit:     "overloaded, for the addresses and tenants that have their share of the queue"},
	{Unit: unitBytes, Default: "512 KiB",
		Description: "size of the group names of an identity provider's token, each with the issuer's URL",
		AtLimit:     "the token is rejected"},
	{Unit: unitBytes, Default: "1/8 of memory_budget",
		Description: "memory of the verified tokens in use; among several tenants, each may hold as much as is still free",
		AtLimit:     "further tokens are rejected as overloaded; API keys are still accepted"},
	{Unit: unitBytes, Default: "1/32 of memory_budget",
		Description: "memory of the cached credentials that are not in use",
		AtLimit:     "the tenant with the most loses its oldest entry, which is verified again on its next use"},
	{Unit: "bits", Default: "8192",
		Description: "size of an identity provider's RSA key; a key's ID may have about 1 KiB",
		AtLimit:     "the key set is rejected"},
	{Unit: unitBytes, Default: "8 MiB",
		Description: "total size of the auth frames above 4 KiB that are being received",
		AtLimit:     "the client streams with the oldest frames are reset"},
	{Unit: "tokens", Default: "3",
		Description: "rejected tokens on a connection that has not authenticated yet",
		AtLimit:     "the connection is closed"},

	{section: "Cores and clusters", Unit: "brokers", Default: strconv.Itoa(placement.MaxNodes),
		Description: "brokers in a cluster; at most 65,535 can join over its lifetime",
		AtLimit:     "the join is rejected"},
	{Unit: "cores", Default: strconv.Itoa(core.MaxCores),
		Description: "cores (event loops) per broker",
		AtLimit:     "the broker rejects the setting"},
	{Unit: "replicas", Default: strconv.Itoa(placement.MaxReplicationFactor),
		Description: "replicas of a lane, and so of each durable shard; a cluster keeps 3 unless " +
			"`felix cluster replication-factor` has set 5",
		AtLimit: "further brokers add capacity, but no further replicas"},
	{Unit: "lanes", Default: "256",
		Description: "lanes in a cluster; a cluster adds lanes until it has one per core",
		AtLimit:     "no further lanes are added"},
	{Unit: "moves", Default: "32",
		Description: "shard moves that the balancer runs at once: 2 per broker, or per core of a standalone broker, " +
			"but at least 4",
		AtLimit: "the next moves start when others have ended"},
	{Unit: "rotations", Default: strconv.Itoa(maxCrossCerts),
		Description: "rotations of the cluster's CA after which a client with an old CA certificate can still connect",
		AtLimit:     "the client needs the current tls/cert.pem"},
	{Unit: "invitations", Default: strconv.Itoa(maxInvitations),
		Description: "invitations that a broker remembers; each is valid for 1 h and is forgotten 1 h after that",
		AtLimit:     "limit_exceeded"},
	{Unit: "times", Default: "15",
		Description: "broker restarts that accept the loss of one or more lanes (accept_lost_lane)",
		AtLimit:     "the broker does not start; use an empty data directory"},

	{section: "HTTP API",
		Unit: "connections", Default: "64",
		Description: "connections to the admin listener; a further 512 may wait for their first request",
		AtLimit: "an unauthenticated connection is closed if there are more than 16, or else a connection of " +
			"the tenant that has the most"},
	{Unit: "requests", Default: "4",
		Description: "GET requests of one tenant whose responses are being built; operators are exempt",
		AtLimit:     "further requests wait for up to 8 s and then fail with busy"},
	{Unit: unitBytes, Default: "40 MiB",
		Description: "responses that clients have not finished reading; at most 1/4 of memory_budget",
		AtLimit:     "the tenant with the most unread bytes loses the connection of its oldest response"},
	{Unit: "requests", Default: "16",
		Description: "sign-ins and issuer changes that wait for an identity provider, at most 2 of them per tenant",
		AtLimit:     "further requests wait for up to 5 s and then fail with busy"},
	{Unit: unitBytes, Default: "64 KiB",
		Description: "size of a request body, and so of a record that is published over HTTP",
		AtLimit:     "too_large (413)"},
	{Unit: "values", Default: "2048",
		Description: "fields and list elements in a request body",
		AtLimit:     "invalid_request (400)"},
	{Unit: unitBytes, Default: "16 KiB",
		Description: "size of the request headers, with 4 KiB of tolerance",
		AtLimit:     "status 431"},
	{Unit: "s", Default: "10",
		Description: "time to send a request, of which 5 s are for the headers",
		AtLimit:     "the request fails"},
	{Unit: "s", Default: "30",
		Description: "time to receive a response, except for profiles, backups and server-sent events",
		AtLimit:     "the connection is closed"},
	{Unit: "items", Default: strconv.Itoa(api.MaxPageSize),
		Description: "items per page of a list; 1,000 for subscriptions and dead letters, and 200 for records",
		AtLimit:     "the remaining items are on the next page"},
	{Unit: "records", Default: "100000",
		Description: "records that one search reads; it also stops after 32 MiB or 2 s",
		AtLimit:     "the response has a cursor from which the search continues"},
	{Unit: "requests", Default: "8",
		Description: "concurrent record searches, payload downloads and listings of dead letters, at most 2 of them per tenant",
		AtLimit:     "further requests wait for up to 8 s and then fail with busy"},
	{Unit: "responses", Default: "2",
		Description: "payload downloads and listings of dead letters that one tenant has not finished reading",
		AtLimit:     "further requests wait for up to 8 s and then fail with busy"},
	{Unit: "responses", Default: "16",
		Description: "open responses with server-sent events, at most 3 per client host and " +
			"at most 8 per tenant",
		AtLimit: "further requests are rejected, and the console polls instead"},
	{Unit: "s", Default: "60",
		Description: "duration of a profile or an execution trace",
		AtLimit:     "invalid_request"},
	{Unit: "sessions", Default: "1024",
		Description: "console sessions; each ends after 12 h without a request",
		AtLimit:     "a new sign-in ends another session"},

	{section: "Audit log, logs and metrics",
		Unit: unitBytes, Default: "16 GiB",
		Description: "size of the audit log, which also keeps at most 30 days",
		AtLimit:     "the oldest events are deleted"},
	{Unit: "events", Default: "32768",
		Description: "audit events that wait to be written; they may also use at most 16 MiB",
		AtLimit:     "events are dropped and counted in felix_audit_lost_total"},
	{Unit: "events/min", Default: "10",
		Description: "similar audit events for rejected requests and issued tokens",
		AtLimit:     "further events are only counted"},
	{Field: "Limits.LogLinesPerMinute", Unit: "lines/min", Min: 1, Max: 1 << 20,
		Description: "log lines for each kind of client error",
		AtLimit:     "further lines are suppressed and reported as a count"},
	{Unit: "pollers", Default: strconv.Itoa(flx.MaxPollersPerConn),
		Description: "polling consumers of one connection that count as members of their groups",
		AtLimit:     "further consumers are served but not counted"},
	{Unit: "tenants", Default: "100",
		Description: "tenants that have their own label in the metrics",
		AtLimit:     "the other tenants are combined as _overflow"},
	{Unit: "streams", Default: strconv.Itoa(health.MaxBusiestStreams),
		Description: "streams that have their own label in the metrics",
		AtLimit:     "the other streams are combined as _overflow"},
}

// AllLimits returns a copy of the table of limits, grouped by topic.
func AllLimits() []Limit { return slices.Clone(allLimits) }

// defaultConfig holds the default values of the numeric Config fields.
var defaultConfig = Config{
	DevShards:     1,
	Cluster:       ClusterConfig{MaxStaleness: 12 * time.Hour, RepairBytesPerSec: 256 << 20},
	DrainTimeout:  25 * time.Second,
	SessionMaxAge: 12 * time.Hour,
	TokenLifetime: auth.TokenLifetime,
	DrainLinger:   100 * time.Millisecond,
	Log: LogConfig{
		SyncInterval:          250 * time.Millisecond,
		PurgeAfter:            wal.DefaultPurgeAfter,
		CompactionBytesPerSec: 64 << 20,
		ScrubInterval:         24 * time.Hour,
		ScrubBytesPerSec:      wal.DefaultScrubBytesPerSec,
		MoveBytesPerSec:       64 << 20,
		IndexCacheBytes:       8 << 20,
	},
	Limits:   Limits{}.WithDefaults(),
	Delivery: DeliveryLimits{}.WithDefaults(),
	Groups:   GroupLimits{}.WithDefaults(),
	Kafka:    KafkaConfig{Groups: coordinator.DefaultSettings()},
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
		CatalogChangesPerSec: 100,
	}},
}

// durationUnits maps the Unit of a time.Duration field to its length.
var durationUnits = map[string]time.Duration{"us": time.Microsecond, "ms": time.Millisecond, "s": time.Second}

// configField returns the field of c that l describes.
func (l Limit) configField(c *Config) reflect.Value { return c.fieldByPath(l.Field) }

// fieldByPath returns the field at a path such as Limits.QueueWait.
func (c *Config) fieldByPath(path string) reflect.Value {
	v := reflect.ValueOf(c).Elem()
	for name := range strings.SplitSeq(path, ".") {
		v = v.FieldByName(name)
	}
	return v
}

// unitMultiplier returns the factor that converts a value in l.Unit to the value of the Config field.
func (l Limit) unitMultiplier() int64 { return max(int64(durationUnits[l.Unit]), 1) }

// validateOrSetDefault returns an error if l's field in c is out of range. It sets a zero field to its
// default, unless that default is computed elsewhere.
func (l Limit) validateOrSetDefault(c *Config) error {
	v := l.configField(c)
	switch n := v.Int(); {
	case n == 0:
		if l.Default == "" {
			v.Set(l.configField(&defaultConfig))
		}
	case l.CanDisable && n == -1:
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

// Set parses text as a value of the setting and stores it in c. The error states the valid range. l
// must not be a fixed limit.
func (l Limit) Set(c *Config, text string) error {
	parse := func(text string) (int64, error) { return strconv.ParseInt(text, 10, 64) }
	if l.Unit == unitBytes {
		parse = ParseSize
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

// RangeText returns the range of valid values as text, or "fixed".
func (l Limit) RangeText() string {
	text := ""
	switch {
	case l.Field == "":
		return "fixed"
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
func (l Limit) DefaultText() string {
	if l.Default != "" {
		return l.Default
	}
	return l.ValueText(&defaultConfig)
}

// ValueText returns the value in c in the setting's syntax. l must not be a fixed limit.
func (l Limit) ValueText(c *Config) string {
	n := max(l.configField(c).Int(), 0) / l.unitMultiplier()
	if l.Unit == unitBytes {
		return formatSize(n)
	}
	return strconv.FormatInt(n, 10)
}
