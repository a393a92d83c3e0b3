package broker

import (
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/internal/auth"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio/udp"
	"felix/netio/wire"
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
}

// unitBytes is the Unit of sizes, which accept suffixes such as KiB.
const unitBytes = "bytes"

// allLimits lists the limits in the order in which a client encounters them. To add a setting, add
// a Config field with its default, and a row here that has a Key.
var allLimits = []Limit{
	{Field: "Listeners", Key: "listeners", Min: 1, Max: core.MaxCores, Default: "one per core",
		Description: "number of cores that listen on a dedicated port; 1 = only the shared port"},
	{Field: "Cores", Min: 1, Max: core.MaxCores, Default: "min(CPUs, 8)",
		Description: "number of event loops that run as ordinary goroutines"},
	{Field: "CoreShards", Key: "core_shards", Max: core.MaxCores,
		Description: "number of cores pinned to a CPU each; 0 = min(CPUs, 8) unpinned cores"},
	{Field: "CoreSpin", Key: "core_spin_us", Unit: "us", Max: 1000,
		Description: "how long an idle core polls for work before it sleeps"},
	{Field: "TimerSlack", Key: "timer_slack_us", Unit: "us", Max: 10_000,
		Description: "how much the kernel may delay the wake-up of a sleeping thread; 0 = unchanged"},
	{Field: "MemoryBudget", Key: "memory_budget", Unit: unitBytes, Min: minMemoryBudget, Max: 1 << 46, Default: "25 % of memory",
		Description: "memory for publishes, replay rings, queues and receive windows; felixd sets GOMEMLIMIT to it",
		AtLimit: "at 1/2, replay rings evict their oldest records; at 7/8, windows stop growing; at the limit, " +
			"new connections are rejected, and the connections with the most unread data or the largest " +
			"window are closed with code 2 (overloaded)"},
	{Field: "DevShards", Key: "dev_shards", Min: 1, Max: 1024,
		Description: "shard count of auto-created streams"},
	{Field: "Log.SyncInterval", Key: "fsync_interval_ms", Unit: "ms", Min: 1, Max: 60_000,
		Description: "longest time that a record stays unsynced with fsync_mode periodic; does not select that " +
			"mode"},
	{Field: "Log.SegmentBytes", Key: "segment_bytes", Unit: unitBytes, Min: 1 << 20, Max: 4 << 30, Default: "64 MiB",
		Description: "size of a log segment, a multiple of 4 KiB"},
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
		Description: "maximum QUIC packet size; used at once on loopback, and reached by path MTU discovery from " +
			"1280 elsewhere"},
	{Field: "DrainTimeout", Key: "shutdown_drain_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 600_000,
		Description: "maximum duration of a graceful shutdown",
		AtLimit:     "the remaining connections are closed"},
	{Field: "DrainLinger", Unit: "ms", Min: 1, Max: 60_000,
		Description: "how long a closing connection waits for the client to read the remaining data",
		AtLimit:     "the unread data is discarded"},

	{Field: "Limits.Connections", Key: "max_client_connections", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "connected clients; a QUIC connection counts as one, and so do up to 64 TCP connections of " +
			"the same client",
		AtLimit: "new clients are rejected, with CONNECTION_REFUSED over QUIC and overloaded over TCP"},
	{Field: "Limits.ConnectionsPerIP", Key: "max_connections_per_ip", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "connected clients per source address (IPv6: per /64)",
		AtLimit:     "new clients are rejected, as for max_client_connections"},
	{Unit: "connections", Default: "half of the open file limit",
		Description: "TCP connections",
		AtLimit:     "new connections are closed immediately"},
	{Field: "Limits.Unauthenticated", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "unauthenticated connections",
		AtLimit: "new connections are rejected in the handshake; above half of the limit, QUIC clients must " +
			"first complete a Retry"},
	{Field: "Limits.UnauthenticatedPerIP", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "unauthenticated connections per source address, except loopback",
		AtLimit:     "new connections are rejected in the handshake"},
	{Field: "Limits.HandshakesPerSecond", Unit: "handshakes/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "rate of new QUIC handshakes per listening core",
		AtLimit:     "clients must first complete a Retry"},
	{Field: "Limits.AuthTimeout", Key: "auth_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000, CanDisable: true,
		Description: "time for a new connection to authenticate",
		AtLimit:     "the connection is closed with code 1"},
	{Field: "SessionMaxAge", Key: "session_max_age_seconds", Unit: "s", Min: 1, Max: 7 * 24 * 3600, CanDisable: true,
		Description: "how long open client streams keep working after their token has expired",
		AtLimit:     "draining; the client reconnects with a new token"},
	{Field: "Cluster.MaxStaleness", Key: "access_stale_max", Reloadable: true,
		Unit: "s", Min: 5, Max: 365 * 24 * 3600, CanDisable: true,
		Description: "how long a broker admits clients while it cannot reach its cluster's quorum",
		AtLimit:     "sessions are ended, and new sessions are rejected"},
	{Field: "Cluster.RepairBytesPerSec", Key: "repair_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "bytes per second that a broker fetches for new, lagging or corrupt replicas; live " +
			"replication is not limited",
		AtLimit: "the repair takes longer"},
	{Field: "TokenLifetime", Key: "exchange_token_ttl_seconds", Unit: "s", Min: 2, Max: 900,
		Description: "lifetime of the tokens issued by a token exchange or refresh",
		AtLimit:     "unauthenticated; the client refreshes the token"},
	{Field: "Limits.PreauthStreams", Key: "preauth_max_streams_per_conn", Reloadable: true,
		Unit: "streams", Min: 1, Max: 1 << 16,
		Description: "unauthenticated client streams of a connection that are read concurrently",
		AtLimit:     "further streams wait without being read"},
	{Field: "Limits.PreauthFrameBytes", Key: "preauth_max_frame_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 10, Max: 16 << 20,
		Description: "frame payload size on an unauthenticated client stream",
		AtLimit:     "the stream is closed without reading the payload"},
	{Field: "Limits.Streams", Key: "max_streams_per_conn", Unit: "streams", Min: 41, Max: 1 << 16,
		Description: "open bidirectional streams per connection",
		AtLimit:     "further streams wait in the client (QUIC flow control)"},
	{Field: "Limits.UniStreams", Unit: "streams", Min: 1, Max: 1 << 16,
		Description: "open unidirectional streams per connection",
		AtLimit:     "further streams wait in the client"},
	{Field: "Limits.FrameBytes", Key: "max_frame_bytes", Unit: unitBytes, Min: 1 << 10, Max: 16 << 20,
		Description: "frame payload size, in both directions",
		AtLimit:     "invalid_request if a response is expected; the stream is closed"},
	{Field: "Limits.FrameTimeout", Unit: "ms", Min: 1, Max: 600_000,
		Description: "time to receive a frame once it has begun, plus 1 s per 64 KiB",
		AtLimit:     "the stream is reset"},
	{Unit: unitBytes, Default: strconv.Itoa(wire.MaxNameBytes),
		Description: "length of a name",
		AtLimit:     "invalid_request"},
	{Field: "Limits.InitialStreamWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "initial receive window of a client stream",
		AtLimit:     "the client waits (QUIC flow control)"},
	{Field: "Limits.InitialConnectionWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "initial receive window of a connection; for TCP, the socket buffer size, which becomes 1 MiB " +
			"once the connection is used",
		AtLimit: "the window grows if the client is authenticated and the memory budget allows it, up to an " +
			"eighth of the memory for windows"},
	{Field: "Limits.MaxStreamWindow", Key: "max_stream_window", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "maximum receive window of a client stream",
		AtLimit:     "the client waits"},
	{Field: "Limits.MaxConnectionWindow", Key: "max_conn_window", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "maximum receive window of a connection",
		AtLimit:     "the client waits"},

	{Field: "Limits.ConnectionBytes", Key: "publish_conn_inflight_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 10, Max: 1 << 40,
		Description: "bytes of publishes in flight per connection; at least max_frame_bytes",
		AtLimit: "the connection's streams are not read; without pub_ingress_wait, unacked publishes are " +
			"dropped and counted"},
	{Field: "Limits.IngressBytes", Key: "publish_inflight_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Default:     "64 MiB, at most a quarter of memory_budget",
		Description: "bytes of publishes in flight for the whole broker; at most half of memory_budget",
		AtLimit: "as for a connection; a quarter is set aside for frames above 64 KiB, and another quarter for " +
			"frames above 1 MiB"},
	{Field: "Quotas.Default.BytesPerSec", Key: "tenant_publish_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Max: service.MaxQuotaRate,
		Description: "bytes per second that each tenant may publish; 0 = unlimited",
		AtLimit: "acked publishes are rejected (overloaded, tenant_quota) with a retry delay; unacked " +
			"publishes pause their stream or are dropped"},
	{Field: "Quotas.Default.MsgsPerSec", Key: "tenant_publish_msgs_per_sec", Reloadable: true,
		Unit: "records", Max: service.MaxQuotaRate,
		Description: "records per second that each tenant may publish; 0 = unlimited",
		AtLimit:     "as for bytes"},
	{Field: "Quotas.Burst", Key: "tenant_publish_burst_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000,
		Description: "burst size of a tenant's quota, expressed as time at the quota's rate",
		AtLimit:     "a larger batch is accepted if it exceeds the burst by at most 5 s"},
	{Field: "Limits.Slots", Key: "pub_queue_depth", Unit: "frames", Min: 1, Max: 1 << 20,
		Description: "publish frames in flight per core",
		AtLimit: "further frames are queued, fairly by bytes among tenants; without pub_ingress_wait, unacked " +
			"publishes are dropped and counted"},
	{Field: "Limits.QueueWait", Key: "publish_queue_wait_ms", Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long an acked publish waits for a slot and for capacity at its shard",
		AtLimit:     "overloaded, publish_queue_full; nothing is stored"},
	{Field: "Limits.AckWait", Key: "ack_wait_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long an acked publish waits for its shard's result",
		AtLimit:     "unacknowledged: the outcome is unknown"},
	{Field: "Limits.PublishWindow", Key: "publish_window", Unit: "frames", Min: 1, Max: 1 << 16, CanDisable: true,
		Description: "acked publishes in flight per client stream",
		AtLimit:     "the stream is not read"},
	{Field: "Limits.UnackedWindow", Unit: "frames", Min: 1, Max: 1 << 16,
		Description: "unacked publishes per client stream that are queued for a slot",
		AtLimit:     "the stream is not read"},
	{Field: "Limits.ResponseTimeout", Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long the broker waits for a client to read its responses",
		AtLimit:     "the stream is reset"},
	{Unit: "batches", Default: "64",
		Description: "batches remembered for deduplication, per producer and shard",
		AtLimit:     "a retry of an older batch fails with sequence_expired"},
	{Unit: "producers", Default: "4096",
		Description: "idempotent producers remembered per shard",
		AtLimit:     "the least recently active producer is evicted and gets unknown_producer"},

	{Field: "Limits.RequestsPerSecond", Key: "max_requests_per_conn_per_sec", Reloadable: true,
		Unit: "requests/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "rate of requests other than publishes per connection, with a burst of two seconds",
		AtLimit:     "limit_exceeded, with a retry delay"},
	{Field: "Limits.PendingRequests", Unit: "requests", Min: 2, Max: 1 << 16,
		Description: "request-reply calls in flight per calling connection, and per serving client",
		AtLimit: "the caller's requests are not read; calls go to another serving client, or fail with " +
			"overloaded"},
	{Unit: unitBytes, Default: "1 MiB",
		Description: "size of a call's request and of its reply",
		AtLimit:     "invalid_request"},
	{Unit: "min", Default: "10",
		Description: "wait for a call's reply, unless the caller sets an earlier deadline",
		AtLimit:     "unacknowledged: the outcome is unknown"},
	{Unit: "clients", Default: "1024",
		Description: "clients that serve calls on a stream",
		AtLimit:     "limit_exceeded"},
	{Field: "Limits.Subscriptions", Key: "max_subscriptions_per_conn", Reloadable: true,
		Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "subscriptions per connection",
		AtLimit:     "limit_exceeded"},
	{Field: "Delivery.Subscriptions", Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "subscriptions per shard",
		AtLimit:     "limit_exceeded"},
	{Field: "Limits.SubscriberQueue", Key: "subscriber_queue_capacity", Reloadable: true,
		Unit: "batches", Min: 1, Max: fanout.MaxQueueFrames,
		Description: "default capacity of a subscriber's queue",
		AtLimit: "the stream's overflow policy applies: catch_up reads the log, drop_new and drop_old drop and " +
			"count records, and block applies backpressure to the shard's publishers"},
	{Field: "Limits.SubscriberQueueMax", Key: "subscriber_queue_capacity_max", Reloadable: true,
		Unit: "batches", Min: 1, Max: fanout.MaxQueueFrames,
		Description: "largest queue capacity that a subscriber may request",
		AtLimit:     "the capacity is reduced to this value"},
	{Field: "Delivery.MaxBlock", Key: "max_block_ms", Unit: "ms", Min: 1, Max: 60_000,
		Description: "how long a stalled subscriber with policy block may delay publishes",
		AtLimit:     "the subscriber is then treated as drop_new"},
	{Field: "Delivery.FrameRecords", Key: "event_batch_max_events", Unit: "records", Min: 1, Max: 8192,
		Description: "records combined into one event frame while a subscriber has a backlog",
		AtLimit:     "the remaining records go into the next frame"},
	{Field: "Delivery.FrameBytes", Key: "event_batch_max_bytes", Unit: unitBytes, Min: 1 << 10, Max: 1 << 20,
		Description: "size of a combined event frame; at most max_frame_bytes",
		AtLimit:     "the remaining records go into the next frame"},
	{Field: "Limits.ReadRecords", Key: "max_records_per_read", Reloadable: true,
		Unit: "records", Min: 1, Max: shard.MaxReadRecords,
		Description: "records per page of a read request",
		AtLimit:     "the remaining records are on the next page"},
	{Unit: unitBytes, Default: "4 MiB",
		Description: "size of a page of a read request",
		AtLimit:     "the remaining records are on the next page"},
	{Unit: unitBytes, Default: "64 MiB",
		Description: "total size of the read pages in flight",
		AtLimit:     "further reads wait"},
	{Field: "Delivery.RingRecords", Unit: "records", Min: 1, Max: 1 << 24,
		Description: "records in a shard's in-memory replay ring",
		AtLimit:     "the oldest records are evicted"},
	{Field: "Delivery.RingBytes", Key: "replay_ring_max_bytes", Unit: unitBytes, Min: 64 << 10, Max: 1 << 36,
		Description: "size of a shard's in-memory replay ring",
		AtLimit:     "the oldest records are evicted"},
	{Field: "Delivery.MinRecords", Unit: "records", Min: 1, Max: 1 << 24,
		Description: "records that a replay ring keeps under memory pressure",
		AtLimit:     "they are evicted only if the rings alone exceed half of memory_budget"},
	{Field: "Groups.MaxWait", Key: "group_max_wait_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000,
		Description: "how long a consumer group's poll may wait for a record",
		AtLimit:     "the response is empty"},
	{Field: "Groups.Visibility", Key: "group_visibility_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 86_400_000,
		Description: "default lease on a delivered record; at most group_max_visibility_ms",
		AtLimit:     "the record is redelivered, which counts as another attempt"},
	{Field: "Groups.MaxVisibility", Key: "group_max_visibility_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 7 * 86_400_000,
		Description: "longest lease, extension or redelivery delay that a consumer may request",
		AtLimit:     "invalid_request; group_extend is reduced to this value and reports that"},
	{Field: "Groups.MaxInFlight", Key: "group_max_in_flight", Reloadable: true,
		Unit: "records", Min: 1, Max: 1 << 20,
		Description: "delivered but unsettled records per group and shard, including delayed records",
		AtLimit:     "polls return no records, and are counted"},
	{Field: "Groups.MaxAttempts", Key: "group_max_attempts", Unit: "attempts", Min: 1, Max: 1 << 16,
		Description: "delivery attempts per record",
		AtLimit:     "the record is dead-lettered"},
	{Field: "Groups.DeadLetterBytes", Key: "group_dead_letter_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "size of the dead letters per group and shard, including their records",
		AtLimit:     "further records are redelivered with the longest delay instead; no record is lost"},
	{Field: "Groups.MaxPerShard", Unit: "groups", Min: 1, Max: 1 << 16,
		Description: "consumer groups per shard",
		AtLimit:     "limit_exceeded"},
	{Field: "Groups.MaxPerCore", Key: "group_max_per_core", Reloadable: true,
		Unit: "groups", Min: 1, Max: 1 << 24,
		Description: "consumer groups per core; a group counts once for each shard that it uses",
		AtLimit:     "limit_exceeded for a group that is new to a shard; recovery and replication are not limited"},
	{Unit: "entries", Default: "32768",
		Description: "pairs of group and shard per page of a stream's group list",
		AtLimit:     "the remaining groups are on the next page"},
	{Unit: "polls", Default: "16",
		Description: "polls per core that fetch or hold records from another broker",
		AtLimit:     "further polls wait; after 1 s the consumer polls again"},
	{Unit: unitBytes, Default: "32 KiB",
		Description: "size of a record, cache or counter key",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "4 MiB",
		Description: "key size times record count of a batch from the Python or Rust client",
		AtLimit:     "invalid_request"},
	{Unit: "headers", Default: strconv.Itoa(record.MaxHeaders),
		Description: "headers per record",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "16 KiB",
		Description: "total size of a record's headers, plus 3 bytes per header",
		AtLimit:     "invalid_request"},
	{Unit: "years", Default: "50",
		Description: "TTL of a cache value",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "an eighth of memory_budget",
		Description: "memory for cache values, divided equally among the cores",
		AtLimit: "the least recently used values are evicted; a durable cache reads them from the log, and an " +
			"in-memory cache loses them"},
	{Unit: unitBytes, Default: "three eighths of memory_budget, shared with the values",
		Description: "memory for cache and counter keys, which are never evicted; each takes about 45 bytes plus " +
			"its length",
		AtLimit: "new keys are rejected with overloaded"},
	{Unit: "records", Default: "1000",
		Description: "records per poll",
		AtLimit:     "the next poll returns the remaining records"},
	{Unit: "records", Default: "10000",
		Description: "unsettled records that a consumer may hold",
		AtLimit:     "invalid_request"},
	{Unit: "records", Default: "10000",
		Description: "records per settle frame; a dead-letter range may contain only one record",
		AtLimit:     "invalid_request"},
	{Unit: "ranges", Default: "32768",
		Description: "pending settle ranges beyond the first of each frame; half as many for one connection",
		AtLimit:     "overloaded; nothing is applied"},
	{Unit: "changes", Default: "10000",
		Description: "changes per commit",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "max_frame_bytes",
		Description: "size of a batch's records, or of a commit's changes with the entity key counted for each",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "64 KiB",
		Description: "body size of an admin request, whether or not it is authenticated",
		AtLimit:     "413; multipart bodies get 400 and are not read"},
	{Unit: "waits", Default: "16384",
		Description: "waiting polls plus pairs of consumer and shard, per connection; the broker allows 65,536 in " +
			"total, or one per 8 KiB of memory_budget if that is more",
		AtLimit: "overloaded"},
	{Unit: "responses", Default: "4",
		Description: "responses with claimed records that are read and encoded concurrently",
		AtLimit:     "further responses wait"},
	{Unit: unitBytes, Default: "16 MiB",
		Description: "total size of the auth frames above 4 KiB that are being received",
		AtLimit:     "further frames wait without being read"},
	{Unit: "s", Default: "60",
		Description: "how long compaction waits for a watch to receive its initial values",
		AtLimit:     "the watch ends with an error"},
	{Unit: "rules", Default: "10000",
		Description: "permission rules per tenant; the same limit applies to groupings and to denylist entries",
		AtLimit:     "limit_exceeded"},
	{Unit: "entries", Default: "1000",
		Description: "entries in a broker's local denylist, each with a subject of at most 1024 bytes",
		AtLimit:     "limit_exceeded"},
	{Unit: "keys", Default: "1000",
		Description: "API keys per tenant",
		AtLimit:     "limit_exceeded"},
	{Unit: "issuers", Default: "16",
		Description: "identity providers per tenant",
		AtLimit:     "limit_exceeded"},
	{Unit: "logins", Default: "4096",
		Description: "logins per principal; a tenant may have 262,144 in total",
		AtLimit:     "a new login ends another login of the principal; limit_exceeded for the tenant"},
	{Unit: "tokens", Default: "1024",
		Description: "new tokens waiting for verification",
		AtLimit:     "overloaded"},
	{Unit: unitBytes, Default: "16 GiB",
		Description: "size of the audit trail, which also keeps at most 30 days",
		AtLimit:     "the oldest events are deleted"},
	{Unit: "streams", Default: "1024",
		Description: "auto-created streams and caches",
		AtLimit:     "limit_exceeded"},
	{Field: "Limits.LogLinesPerMinute", Unit: "lines/min", Min: 1, Max: 1 << 20,
		Description: "log lines for each kind of client error",
		AtLimit:     "further lines are suppressed and reported as a count"},
	{Unit: "tenants", Default: "100",
		Description: "tenants that have their own label in the metrics",
		AtLimit:     "the other tenants are combined as _overflow"},
	{Unit: "connections", Default: "64",
		Description: "admin connections",
		AtLimit:     "the oldest unauthenticated connection is closed, or else the oldest idle connection"},
}

// AllLimits returns a copy of the table of limits, in the order in which a client encounters them.
func AllLimits() []Limit { return slices.Clone(allLimits) }

// defaultConfig holds the default values of the numeric Config fields.
var defaultConfig = Config{
	DevShards:     1,
	Cluster:       ClusterConfig{MaxStaleness: 12 * time.Hour, RepairBytesPerSec: 256 << 20},
	DrainTimeout:  25 * time.Second,
	SessionMaxAge: 12 * time.Hour,
	TokenLifetime: auth.TokenLifetime,
	DrainLinger:   100 * time.Millisecond,
	Log:           LogConfig{SyncInterval: 250 * time.Millisecond},
	Limits:        Limits{}.WithDefaults(),
	Delivery:      DeliveryLimits{}.WithDefaults(),
	Groups:        GroupLimits{}.WithDefaults(),
	Quotas:        QuotaConfig{Burst: time.Second},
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
