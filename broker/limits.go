package broker

import (
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/inner/auth"
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio/udp"
	"felix/netio/wire"
	"felix/wal/record"
)

// A Limit is a bounded number: from where to where it goes, and what happens at the bound. The checks of Start, felixd's
// settings and docs/limits.md are made of AllLimits.
type Limit struct {
	Field      string // of Config, as Limits.QueueWait; empty for a limit that is fixed
	Key        string // of felixd's setting; empty where only Config has it
	Reloadable bool   // Broker.Reload puts a change in force

	Unit       string // of Low, High and the setting. Of a time.Duration: us, ms or s
	Min, Max   int64  // of what is set. The zero value of the field is its default
	CanDisable bool   // -1 in the field, 0 in the setting, switches the limit off
	Default    string // in words, where it depends on something else; the value of a fixed limit

	Description string // is bounded
	AtLimit     string // what happens there; empty where nobody comes up against it
}

// unitBytes is the unit of sizes, which are written as 64 KiB.
const unitBytes = "bytes"

// allLimits is the table, in the order in which a client meets them.
var allLimits = []Limit{
	{Field: "Listeners", Key: "listeners", Min: 1, Max: core.MaxCores, Default: "one per core",
		Description: "listening cores; 1 = the shared port only"},
	{Field: "Cores", Min: 1, Max: core.MaxCores, Default: "min(CPUs, 8)",
		Description: "cores without a thread of their own"},
	{Field: "CoreShards", Key: "core_shards", Max: core.MaxCores,
		Description: "cores with a thread and a CPU of their own; 0 = ordinary goroutines, min(CPUs, 8) cores"},
	{Field: "CoreSpin", Key: "core_spin_us", Unit: "us", Max: 1000,
		Description: "how long an idle core looks for work before it sleeps"},
	{Field: "TimerSlack", Key: "timer_slack_us", Unit: "us", Max: 10_000,
		Description: "how much longer the kernel may let short sleeps of threads last; 0 = leave it as it is"},
	{Field: "MemoryBudget", Key: "memory_budget", Unit: unitBytes, Min: minMemoryBudget, Max: 1 << 46, Default: "25 % of memory",
		Description: "memory for publishes, replay rings, queues and windows; felixd sets GOMEMLIMIT to it",
		AtLimit: "at half of it the oldest records of rings go, over all shards; at 7/8 windows grow no more; at all of it " +
			"connections are refused in the handshake, and those with the most unread data or the largest window are closed, code 2 overloaded"},
	{Field: "DevShards", Key: "dev_shards", Min: 1, Max: 1024,
		Description: "shards of streams made by first use"},
	{Field: "Log.SyncInterval", Key: "fsync_interval_ms", Unit: "ms", Min: 1, Max: 60_000,
		Description: "how long a record under periodic may stay unsynced; does not choose the mode"},
	{Field: "Log.SegmentBytes", Key: "segment_bytes", Unit: unitBytes, Min: 1 << 20, Max: 4 << 30, Default: "64 MiB",
		Description: "size of a file of the log, a multiple of 4 KiB"},
	{Field: "Log.Retention.MaxAge", Key: "retention_seconds", Reloadable: true,
		Unit: "s", Min: 1, Max: 100 * 365 * 24 * 3600, Default: "none",
		Description: "age of records in a durable shard, where its stream names nothing", AtLimit: "older ones go"},
	{Field: "Log.Retention.MaxSizeBytes", Key: "retention_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1, Max: 1 << 50, Default: "none",
		Description: "size of a durable shard, where its stream names nothing", AtLimit: "the oldest records go"},
	{Field: "MaxPacketBytes", Key: "max_packet_bytes", Min: udp.MinPacketBytes, Max: udp.MaxPacketBytes,
		Default:     strconv.Itoa(udp.MaxPacketBytes),
		Description: "largest QUIC packet; fixed on loopback, found by path MTU discovery from 1280 elsewhere"},
	{Field: "DrainTimeout", Key: "shutdown_drain_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long draining may take in all", AtLimit: "what is still open is cut off"},
	{Field: "DrainLinger", Unit: "ms", Min: 1, Max: 60_000,
		Description: "how long closing waits for a peer to read what was written", AtLimit: "the rest is lost to it"},

	{Field: "Limits.Connections", Key: "max_client_connections", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "clients: a QUIC connection is one, and so are up to 64 TCP connections of one client",
		AtLimit:     "further ones are refused: in the QUIC handshake, CONNECTION_REFUSED; over TCP with overloaded"},
	{Field: "Limits.ConnectionsPerIP", Key: "max_connections_per_ip", Reloadable: true,
		Unit: "connections", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "clients of one source address (IPv6: /64)",
		AtLimit:     "further ones are refused likewise"},
	{Unit: "connections", Default: "half of the files that the process may open",
		Description: "TCP connections", AtLimit: "further ones are closed at once"},
	{Field: "Limits.Unauthenticated", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "connections without an authenticated stream",
		AtLimit:     "further ones are refused in the handshake; from half of it on a QUIC peer must first answer a Retry"},
	{Field: "Limits.UnauthenticatedPerIP", Unit: "connections", Min: 1, Max: 1 << 20,
		Description: "such connections of one source address, loopback excepted",
		AtLimit:     "further ones are refused in the handshake"},
	{Field: "Limits.HandshakesPerSecond", Unit: "handshakes/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "QUIC handshakes that begin at a listening core", AtLimit: "a peer must first answer a Retry"},
	{Field: "Limits.AuthTimeout", Key: "auth_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000, CanDisable: true,
		Description: "time in which a connection must authenticate a stream", AtLimit: "it is closed, code 1"},
	{Field: "SessionMaxAge", Key: "session_max_age_seconds", Unit: "s", Min: 1, Max: 7 * 24 * 3600, CanDisable: true,
		Description: "how long open streams go on when their token has expired",
		AtLimit:     "draining; the client connects again, with a new token"},
	{Field: "Cluster.MaxStaleness", Key: "access_stale_max", Reloadable: true,
		Unit: "s", Min: 5, Max: 365 * 24 * 3600, CanDisable: true,
		Description: "how long a broker lets clients in while it hears nothing of its cluster's majority",
		AtLimit:     "sessions end, and none begins"},
	{Field: "Cluster.RepairBytesPerSec", Key: "repair_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "older records that a broker fetches a second for new, late or damaged copies; new ones come besides",
		AtLimit:     "it takes longer"},
	{Field: "TokenLifetime", Key: "exchange_token_ttl_seconds", Unit: "s", Min: 2, Max: 900,
		Description: "how long a token of an exchange or a refresh opens streams",
		AtLimit:     "unauthenticated; the client refreshes it"},
	{Field: "Limits.PreauthStreams", Key: "preauth_max_streams_per_conn", Reloadable: true,
		Unit: "streams", Min: 1, Max: 1 << 16,
		Description: "unauthenticated streams of a connection that are read at a time", AtLimit: "further ones wait, unread"},
	{Field: "Limits.PreauthFrameBytes", Key: "preauth_max_frame_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 10, Max: 16 << 20,
		Description: "payload of a frame on an unauthenticated stream", AtLimit: "the stream ends, from the header alone"},
	{Field: "Limits.Streams", Key: "max_streams_per_conn", Unit: "streams", Min: 41, Max: 1 << 16,
		Description: "open two-way streams of a connection", AtLimit: "further ones wait at the client (QUIC credit)"},
	{Field: "Limits.UniStreams", Unit: "streams", Min: 1, Max: 1 << 16,
		Description: "open one-way streams of a connection", AtLimit: "further ones wait at the client"},
	{Field: "Limits.FrameBytes", Key: "max_frame_bytes", Unit: unitBytes, Min: 1 << 10, Max: 16 << 20,
		Description: "payload of a frame, both ways",
		AtLimit:     "invalid_request where somebody waits for an answer; the stream ends"},
	{Field: "Limits.FrameTimeout", Unit: "ms", Min: 1, Max: 600_000,
		Description: "time for the rest of a frame, and a second for each 64 KiB of it", AtLimit: "the stream is reset"},
	{Unit: unitBytes, Default: strconv.Itoa(wire.MaxNameBytes),
		Description: "a name", AtLimit: "invalid_request"},
	{Field: "Limits.InitialStreamWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "receive window of a new stream", AtLimit: "the client waits (QUIC flow control)"},
	{Field: "Limits.InitialConnectionWindow", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "receive window of a new connection; over TCP the size of its socket's buffers, and 1 MiB once it is used",
		AtLimit: "it grows while the client is authenticated and the memory budget has room, at most to an eighth of the room " +
			"for windows; otherwise it stays"},
	{Field: "Limits.MaxStreamWindow", Key: "max_stream_window", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "what the window of a stream can grow to", AtLimit: "the client waits"},
	{Field: "Limits.MaxConnectionWindow", Key: "max_conn_window", Unit: unitBytes, Min: 1 << 10, Max: 1 << 30,
		Description: "what the window of a connection can grow to", AtLimit: "the client waits"},

	{Field: "Limits.ConnectionBytes", Key: "publish_conn_inflight_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 10, Max: 1 << 40,
		Description: "publish bytes held for a connection, at least max_frame_bytes",
		AtLimit:     "its streams are not read; without pub_ingress_wait publishes without ack are dropped and counted"},
	{Field: "Limits.IngressBytes", Key: "publish_inflight_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Default:     "64 MiB, at most a quarter of memory_budget",
		Description: "publish bytes held in all, at most half of memory_budget",
		AtLimit:     "as for a connection; a quarter of it is for frames above 64 KiB, another for those above 1 MiB"},
	{Field: "Quotas.Default.BytesPerSec", Key: "tenant_publish_bytes_per_sec", Reloadable: true,
		Unit: unitBytes, Max: service.MaxQuota,
		Description: "bytes that each tenant may publish in a second; 0 = any number",
		AtLimit:     "acked publishes are refused (overloaded, tenant_quota) with a time to wait; others pause their stream, or are dropped"},
	{Field: "Quotas.Default.MsgsPerSec", Key: "tenant_publish_msgs_per_sec", Reloadable: true,
		Unit: "records", Max: service.MaxQuota,
		Description: "records that each tenant may publish in a second; 0 = any number", AtLimit: "as for bytes"},
	{Field: "Quotas.Burst", Key: "tenant_publish_burst_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000,
		Description: "how much of its rate a tenant may use at once, as time",
		AtLimit:     "a larger batch goes through with an overdraft of at most 5 s"},
	{Field: "Limits.Slots", Key: "pub_queue_depth", Unit: "frames", Min: 1, Max: 1 << 20,
		Description: "publish frames in work for each core",
		AtLimit:     "further ones wait, tenants in turn by bytes; without pub_ingress_wait those without ack are dropped and counted"},
	{Field: "Limits.QueueWait", Key: "publish_queue_wait_ms", Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long an acked publish waits for a slot and for room at its shard",
		AtLimit:     "overloaded, publish_queue_full; nothing is kept"},
	{Field: "Limits.AckWait", Key: "ack_wait_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 600_000,
		Description: "how long an acked publish waits for its shard", AtLimit: "unacknowledged: the outcome is not known"},
	{Field: "Limits.PublishWindow", Key: "publish_window", Unit: "frames", Min: 1, Max: 1 << 16, CanDisable: true,
		Description: "unanswered acked publishes of a stream", AtLimit: "the stream is not read"},
	{Field: "Limits.UnackedWindow", Unit: "frames", Min: 1, Max: 1 << 16,
		Description: "publishes without ack of a stream that wait for a slot", AtLimit: "the stream is not read"},
	{Field: "Limits.AnswerTimeout", Unit: "ms", Min: 1, Max: 600_000,
		Description: "time in which a client must make room for its answers", AtLimit: "the stream is reset"},
	{Unit: "batches", Default: "64",
		Description: "batches of a producer and shard that are remembered", AtLimit: "older ones: sequence_expired"},
	{Unit: "producers", Default: "4096",
		Description: "producers of a shard that are remembered",
		AtLimit:     "the one that was quiet longest is forgotten: unknown_producer"},

	{Field: "Limits.Requests", Key: "max_requests_per_conn_per_sec", Reloadable: true,
		Unit: "requests/s", Min: 1, Max: 1 << 20, CanDisable: true,
		Description: "requests of a connection other than publishes, two seconds' worth at once",
		AtLimit:     "limit_exceeded, with a time to wait"},
	{Field: "Limits.Calls", Unit: "requests", Min: 2, Max: 1 << 16,
		Description: "unanswered requests of a connection to clients that serve streams, and those that such a client takes at a time",
		AtLimit:     "the connection's requests are not read; another client gets them, or overloaded"},
	{Unit: unitBytes, Default: "1 MiB",
		Description: "such a request, and its reply", AtLimit: "invalid_request"},
	{Unit: "min", Default: "10",
		Description: "wait for the reply, where the caller sets no earlier end", AtLimit: "unacknowledged: the outcome is not known"},
	{Unit: "clients", Default: "1024",
		Description: "clients that serve a stream", AtLimit: "limit_exceeded"},
	{Field: "Limits.Subscriptions", Key: "max_subscriptions_per_conn", Reloadable: true,
		Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "subscriptions of a connection", AtLimit: "limit_exceeded"},
	{Field: "Delivery.Subscriptions", Unit: "subscriptions", Min: 1, Max: 1 << 20,
		Description: "subscriptions of a shard", AtLimit: "limit_exceeded"},
	{Field: "Limits.SubscriberQueue", Key: "subscriber_queue_capacity", Reloadable: true,
		Unit: "batches", Min: 1, Max: fanout.MaxCapacity,
		Description: "queue of a subscriber",
		AtLimit: "the stream's rule: catch_up reads the log, drop_new and drop_old drop and count, block holds publishes to the " +
			"shard back"},
	{Field: "Limits.SubscriberQueueMax", Key: "subscriber_queue_capacity_max", Reloadable: true,
		Unit: "batches", Min: 1, Max: fanout.MaxCapacity,
		Description: "queue that a client may ask for", AtLimit: "it gets this many"},
	{Field: "Delivery.MaxBlock", Key: "max_block_ms", Unit: "ms", Min: 1, Max: 60_000,
		Description: "how long one stall of a subscriber with the rule block may hold back publishes",
		AtLimit:     "as drop_new from then on"},
	{Field: "Delivery.FrameRecords", Key: "event_batch_max_events", Unit: "records", Min: 1, Max: 8192,
		Description: "records merged into one event frame while there is a backlog",
		AtLimit:     "what comes behind is the next frame"},
	{Field: "Delivery.FrameBytes", Key: "event_batch_max_bytes", Unit: unitBytes, Min: 1 << 10, Max: 1 << 20,
		Description: "bytes of such a frame, at most max_frame_bytes", AtLimit: "what comes behind is the next frame"},
	{Field: "Limits.ReadRecords", Key: "max_records_per_read", Reloadable: true,
		Unit: "records", Min: 1, Max: shard.MaxReadRecords,
		Description: "records of a read without subscription", AtLimit: "the rest is the next page"},
	{Unit: unitBytes, Default: "4 MiB",
		Description: "bytes of such a page", AtLimit: "the rest is the next page"},
	{Unit: unitBytes, Default: "64 MiB",
		Description: "such pages in all", AtLimit: "further reads wait"},
	{Field: "Delivery.RingRecords", Unit: "records", Min: 1, Max: 1 << 24,
		Description: "records that a shard keeps for replay", AtLimit: "the oldest go"},
	{Field: "Delivery.RingBytes", Key: "replay_ring_max_bytes", Unit: unitBytes, Min: 64 << 10, Max: 1 << 36,
		Description: "bytes that a shard keeps for replay", AtLimit: "the oldest records go"},
	{Field: "Delivery.MinRecords", Unit: "records", Min: 1, Max: 1 << 24,
		Description: "records that a shard keeps for replay while memory is short",
		AtLimit:     "they go only when rings alone exceed their half of the memory"},
	{Field: "Groups.MaxWait", Key: "group_max_wait_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 3_600_000,
		Description: "how long a poll of a consumer group may wait for a record", AtLimit: "it is answered without records"},
	{Field: "Groups.Visibility", Key: "group_visibility_timeout_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 86_400_000,
		Description: "how long a record is one consumer's, where the poll names no time; at most group_max_visibility_ms",
		AtLimit:     "it is handed out again, as the next attempt"},
	{Field: "Groups.MaxVisibility", Key: "group_max_visibility_ms", Reloadable: true,
		Unit: "ms", Min: 1, Max: 7 * 86_400_000,
		Description: "times that consumers name: of claims, extensions and delays",
		AtLimit:     "invalid_request; group_extend gets this much, and is told"},
	{Field: "Groups.MaxInFlight", Key: "group_max_in_flight", Reloadable: true,
		Unit: "records", Min: 1, Max: 1 << 20,
		Description: "records that a shard has handed out for a group and that are not settled, delayed ones included",
		AtLimit:     "polls are answered without records, and counted"},
	{Field: "Groups.MaxAttempts", Key: "group_max_attempts", Unit: "attempts", Min: 1, Max: 1 << 16,
		Description: "how often a record is handed out", AtLimit: "it becomes a dead letter"},
	{Field: "Groups.DeadLetterBytes", Key: "group_dead_letter_bytes", Reloadable: true,
		Unit: unitBytes, Min: 1 << 20, Max: 1 << 40,
		Description: "dead letters that a shard keeps for a group, with their records",
		AtLimit:     "further ones are handed out again at the longest delay; none is lost"},
	{Field: "Groups.MaxPerShard", Unit: "groups", Min: 1, Max: 1 << 16,
		Description: "consumer groups of a shard", AtLimit: "limit_exceeded"},
	{Field: "Groups.MaxPerCore", Key: "group_max_per_core", Reloadable: true,
		Unit: "groups", Min: 1, Max: 1 << 24,
		Description: "consumer groups of all shards of a core; a group counts once for each shard that it uses",
		AtLimit:     "limit_exceeded for a group that is new to a shard; recovery and replication are not limited"},
	{Unit: "entries", Default: "32768",
		Description: "groups times shards in one page of a stream's group list", AtLimit: "the rest is the next page"},
	{Unit: "polls", Default: "16",
		Description: "polls of a core that fetch or hold records from another broker",
		AtLimit:     "further ones wait; after 1 s the consumer polls again"},
	{Unit: unitBytes, Default: "32 KiB",
		Description: "key of a publish, a cache or a counter", AtLimit: "invalid_request"},
	{Unit: unitBytes, Default: "4 MiB",
		Description: "key of a batch from a published client, times its records", AtLimit: "invalid_request"},
	{Unit: "headers", Default: strconv.Itoa(record.MaxHeaders),
		Description: "headers of a record", AtLimit: "invalid_request"},
	{Unit: unitBytes, Default: "16 KiB",
		Description: "all of them, with 3 bytes for each", AtLimit: "invalid_request"},
	{Unit: "years", Default: "50",
		Description: "time to live of a value in a cache", AtLimit: "invalid_request"},
	{Unit: unitBytes, Default: "an eighth of memory_budget",
		Description: "values of caches in memory, the same part for each core",
		AtLimit:     "those not used for longest are read from the log; in a cache in memory they are gone"},
	{Unit: unitBytes, Default: "three eighths of memory_budget, with these values",
		Description: "keys of caches and counters, which stay in memory: about 45 bytes each, and the key",
		AtLimit:     "new ones are refused: overloaded"},
	{Unit: "records", Default: "1000", Description: "records of one poll", AtLimit: "the next poll gets the rest"},
	{Unit: "records", Default: "10000", Description: "records that a consumer holds", AtLimit: "invalid_request"},
	{Unit: "records", Default: "10000",
		Description: "records that one settle frame names; a dead-letter range names one",
		AtLimit:     "invalid_request"},
	{Unit: "ranges", Default: "32768",
		Description: "pending settle ranges beyond the first of each frame; half as many for one connection",
		AtLimit:     "overloaded; nothing is applied"},
	{Unit: "changes", Default: "10000",
		Description: "changes of one commit",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "max_frame_bytes",
		Description: "records of one batch; changes of one commit, each with the entity key",
		AtLimit:     "invalid_request"},
	{Unit: unitBytes, Default: "64 KiB",
		Description: "body of an admin request, with or without a token",
		AtLimit:     "413; multipart bodies get 400 and are not read"},
	{Unit: "waits", Default: "16384",
		Description: "consumers times their shards, plus waiting polls, of a connection; in all 65,536, or one per 8 KiB of memory_budget if that is more",
		AtLimit:     "overloaded"},
	{Unit: "responses", Default: "4",
		Description: "responses with claimed records that are read and encoded at a time",
		AtLimit:     "further ones wait"},
	{Unit: unitBytes, Default: "16 MiB",
		Description: "auth frames above 4 KiB that are arriving, in all",
		AtLimit:     "further ones wait, unread"},
	{Unit: "s", Default: "60",
		Description: "how long compaction waits for a watch to take the values that there are",
		AtLimit:     "the watch ends with an error"},
	{Unit: "rules", Default: "10000",
		Description: "rules of a tenant, and as many groupings and bars", AtLimit: "limit_exceeded"},
	{Unit: "bars", Default: "1000",
		Description: "local bars of a broker, each with a subject of at most 1024 bytes", AtLimit: "limit_exceeded"},
	{Unit: "keys", Default: "1000", Description: "API keys of a tenant", AtLimit: "limit_exceeded"},
	{Unit: "issuers", Default: "16", Description: "identity providers of a tenant", AtLimit: "limit_exceeded"},
	{Unit: "logins", Default: "4096",
		Description: "logins of a principal, among 262,144 of its tenant", AtLimit: "a new one ends another; limit_exceeded"},
	{Unit: "tokens", Default: "1024", Description: "new tokens that wait to be verified", AtLimit: "overloaded"},
	{Unit: unitBytes, Default: "16 GiB", Description: "audit trail, of 30 days at most", AtLimit: "the oldest events go"},
	{Unit: "streams", Default: "1024",
		Description: "streams and caches made by first use", AtLimit: "limit_exceeded"},
	{Field: "Limits.LogLines", Unit: "lines/min", Min: 1, Max: 1 << 20,
		Description: "log lines about each thing that clients do wrong", AtLimit: "further ones are counted, and told as one"},
	{Unit: "tenants", Default: "100",
		Description: "tenants with a name in the metrics", AtLimit: "the others are told together, as _overflow"},
	{Unit: "connections", Default: "64",
		Description: "admin connections",
		AtLimit:     "the oldest is closed that has shown no valid token, or else that is idle"},
}

// AllLimits returns the table of limits, in the order in which a client meets them.
func AllLimits() []Limit { return slices.Clone(allLimits) }

// defaults are the values of the fields that have one of their own.
var defaults = Config{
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

// durationUnits are those of fields that are a time.Duration.
var durationUnits = map[string]time.Duration{"us": time.Microsecond, "ms": time.Millisecond, "s": time.Second}

// fieldOf is the field of c that l bounds.
func (l Limit) fieldOf(c *Config) reflect.Value { return c.field(l.Field) }

// field returns the field at a path such as Limits.QueueWait.
func (c *Config) field(path string) reflect.Value {
	v := reflect.ValueOf(c).Elem()
	for name := range strings.SplitSeq(path, ".") {
		v = v.FieldByName(name)
	}
	return v
}

// scale is what one unit of l is in its field.
func (l Limit) scale() int64 { return max(int64(durationUnits[l.Unit]), 1) }

// checkOrDefault reports a value of c that is out of bounds, and sets one that is zero to its default.
func (l Limit) checkOrDefault(c *Config) error {
	v := l.fieldOf(c)
	switch n := v.Int(); {
	case n == 0:
		if l.Default == "" {
			v.Set(l.fieldOf(&defaults))
		}
	case l.CanDisable && n == -1:
	case n < l.Min*l.scale() || n > l.Max*l.scale():
		name, given := l.Field, fmt.Sprint(v) // a time.Duration with its unit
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

// Set reads a setting into the field of c. The error says what to give instead.
func (l Limit) Set(c *Config, text string) error {
	parse := func(text string) (int64, error) { return strconv.ParseInt(text, 10, 64) }
	if l.Unit == unitBytes {
		parse = ParseSize
	}
	n, err := parse(text)
	switch {
	case err == nil && n == 0 && l.CanDisable:
		l.fieldOf(c).SetInt(-1)
	case err != nil || n < l.Min || n > l.Max:
		return fmt.Errorf("give %s", l.RangeText())
	default:
		l.fieldOf(c).SetInt(n * l.scale())
	}
	return nil
}

// RangeText says what may be set.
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

// DefaultText is the default as one would set it, or in words.
func (l Limit) DefaultText() string {
	if l.Default != "" {
		return l.Default
	}
	return l.ValueText(&defaults)
}

// ValueText is the value that c has, as one would set it.
func (l Limit) ValueText(c *Config) string {
	n := max(l.fieldOf(c).Int(), 0) / l.scale()
	if l.Unit == unitBytes {
		return formatSize(n)
	}
	return strconv.FormatInt(n, 10)
}
