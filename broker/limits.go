package broker

import (
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/inner/auth"
	"felix/broker/inner/flx"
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
	Field   string // of Config, as Limits.QueueWait; empty for a limit that is fixed
	Key     string // of felixd's setting; empty where only Config has it
	Reloads bool   // Broker.Reload puts a change in force

	Unit      string // of Low, High and the setting. Of a time.Duration: us, ms or s
	Low, High int64  // of what is set. The zero value of the field is its default
	Off       bool   // -1 in the field, 0 in the setting, switches the limit off
	Default   string // in words, where it depends on something else; the value of a fixed limit

	What    string // is bounded
	AtBound string // what happens there; empty where nobody comes up against it
}

// inBytes is the unit of sizes, which are written as 64 KiB.
const inBytes = "bytes"

// allLimits is the table, in the order in which a client meets them.
var allLimits = []Limit{
	{Field: "Listeners", Key: "listeners", Low: 1, High: core.MaxCores, Default: "one per core",
		What: "listening cores; 1 = the shared port only"},
	{Field: "Cores", Low: 1, High: core.MaxCores, Default: "min(CPUs, 8)",
		What: "cores without a thread of their own"},
	{Field: "CoreShards", Key: "core_shards", High: core.MaxCores,
		What: "cores with a thread and a CPU of their own; 0 = ordinary goroutines, min(CPUs, 8) cores"},
	{Field: "CoreSpin", Key: "core_spin_us", Unit: "us", High: 1000,
		What: "how long an idle core looks for work before it sleeps"},
	{Field: "TimerSlack", Key: "timer_slack_us", Unit: "us", High: 10_000,
		What: "how much longer the kernel may let short sleeps of threads last; 0 = leave it as it is"},
	{Field: "MemoryBudget", Key: "memory_budget", Unit: inBytes, Low: minMemoryBudget, High: 1 << 46, Default: "25 % of memory",
		What: "memory for publishes, replay rings, queues and windows; felixd sets GOMEMLIMIT to it",
		AtBound: "at half of it the oldest records of rings go, over all shards; at 7/8 windows grow no more; at all of it " +
			"connections are refused in the handshake, and those with the most unread data or the largest window are closed, code 2 overloaded"},
	{Field: "DevShards", Key: "dev_shards", Low: 1, High: 1024,
		What: "shards of streams made by first use"},
	{Field: "Log.SyncInterval", Key: "fsync_interval_ms", Unit: "ms", Low: 1, High: 60_000,
		What: "how long a record under periodic may stay unsynced; does not choose the mode"},
	{Field: "Log.SegmentBytes", Key: "segment_bytes", Unit: inBytes, Low: 1 << 20, High: 4 << 30, Default: "64 MiB",
		What: "size of a file of the log, a multiple of 4 KiB"},
	{Field: "Log.Retention.MaxAge", Key: "retention_seconds", Reloads: true,
		Unit: "s", Low: 1, High: 100 * 365 * 24 * 3600, Default: "none",
		What: "age of records in a durable shard, where its stream names nothing", AtBound: "older ones go"},
	{Field: "Log.Retention.MaxSizeBytes", Key: "retention_bytes", Reloads: true,
		Unit: inBytes, Low: 1, High: 1 << 50, Default: "none",
		What: "size of a durable shard, where its stream names nothing", AtBound: "the oldest records go"},
	{Field: "MaxPacketBytes", Key: "max_packet_bytes", Low: udp.MinPacketBytes, High: udp.MaxPacketBytes,
		Default: strconv.Itoa(udp.MaxPacketBytes),
		What:    "largest QUIC packet; fixed on loopback, found by path MTU discovery from 1280 elsewhere"},
	{Field: "DrainTimeout", Key: "shutdown_drain_timeout_ms", Reloads: true,
		Unit: "ms", Low: 1, High: 600_000,
		What: "how long draining may take in all", AtBound: "what is still open is cut off"},
	{Field: "DrainLinger", Unit: "ms", Low: 1, High: 60_000,
		What: "how long closing waits for a peer to read what was written", AtBound: "the rest is lost to it"},

	{Field: "Limits.Connections", Key: "max_client_connections", Reloads: true,
		Unit: "connections", Low: 1, High: 1 << 20, Off: true,
		What:    "clients: a QUIC connection is one, and so are up to 64 TCP connections of one client",
		AtBound: "further ones are refused: in the QUIC handshake, CONNECTION_REFUSED; over TCP with overloaded"},
	{Field: "Limits.ConnectionsPerIP", Key: "max_connections_per_ip", Reloads: true,
		Unit: "connections", Low: 1, High: 1 << 20, Off: true,
		What:    "clients of one source address (IPv6: /64)",
		AtBound: "further ones are refused likewise"},
	{Unit: "connections", Default: "half of the files that the process may open",
		What: "TCP connections", AtBound: "further ones are closed at once"},
	{Field: "Limits.Unauthenticated", Unit: "connections", Low: 1, High: 1 << 20,
		What:    "connections without an authenticated stream",
		AtBound: "further ones are refused in the handshake; from half of it on a QUIC peer must first answer a Retry"},
	{Field: "Limits.UnauthenticatedPerIP", Unit: "connections", Low: 1, High: 1 << 20,
		What:    "such connections of one source address, loopback excepted",
		AtBound: "further ones are refused in the handshake"},
	{Field: "Limits.HandshakesPerSecond", Unit: "handshakes/s", Low: 1, High: 1 << 20, Off: true,
		What: "QUIC handshakes that begin at a listening core", AtBound: "a peer must first answer a Retry"},
	{Field: "Limits.AuthTimeout", Key: "auth_timeout_ms", Reloads: true,
		Unit: "ms", Low: 1, High: 3_600_000, Off: true,
		What: "time in which a connection must authenticate a stream", AtBound: "it is closed, code 1"},
	{Field: "SessionMaxAge", Key: "session_max_age_seconds", Unit: "s", Low: 1, High: 7 * 24 * 3600, Off: true,
		What:    "how long open streams go on when their token has expired",
		AtBound: "draining; the client connects again, with a new token"},
	{Field: "Cluster.StaleMax", Key: "access_stale_max", Reloads: true,
		Unit: "s", Low: 5, High: 365 * 24 * 3600, Off: true,
		What:    "how long a broker lets clients in while it hears nothing of its cluster's majority",
		AtBound: "sessions end, and none begins"},
	{Field: "Cluster.CopyRate", Key: "copy_bytes_per_sec", Reloads: true,
		Unit: inBytes, Low: 1 << 20, High: 1 << 40,
		What:    "older records that a broker fetches a second for new, late or damaged copies; new ones come besides",
		AtBound: "it takes longer"},
	{Field: "TokenLife", Key: "exchange_token_ttl_seconds", Unit: "s", Low: 2, High: 900,
		What:    "how long a token of an exchange or a refresh opens streams",
		AtBound: "unauthenticated; the client refreshes it"},
	{Field: "Limits.PreauthStreams", Key: "preauth_max_streams_per_conn", Reloads: true,
		Unit: "streams", Low: 1, High: 1 << 16,
		What: "unauthenticated streams of a connection that are read at a time", AtBound: "further ones wait, unread"},
	{Field: "Limits.PreauthFrameBytes", Key: "preauth_max_frame_bytes", Reloads: true,
		Unit: inBytes, Low: 1 << 10, High: 16 << 20,
		What: "payload of a frame on an unauthenticated stream", AtBound: "the stream ends, from the header alone"},
	{Field: "Limits.Streams", Key: "max_streams_per_conn", Unit: "streams", Low: 41, High: 1 << 16,
		What: "open two-way streams of a connection", AtBound: "further ones wait at the client (QUIC credit)"},
	{Field: "Limits.UniStreams", Unit: "streams", Low: 1, High: 1 << 16,
		What: "open one-way streams of a connection", AtBound: "further ones wait at the client"},
	{Field: "Limits.FrameBytes", Key: "max_frame_bytes", Unit: inBytes, Low: 1 << 10, High: 16 << 20,
		What:    "payload of a frame, both ways",
		AtBound: "invalid_request where somebody waits for an answer; the stream ends"},
	{Field: "Limits.FrameTimeout", Unit: "ms", Low: 1, High: 600_000,
		What: "time for the rest of a frame, and a second for each 64 KiB of it", AtBound: "the stream is reset"},
	{Unit: inBytes, Default: strconv.Itoa(wire.MaxNameBytes),
		What: "a name", AtBound: "invalid_request"},
	{Field: "Limits.InitialStreamWindow", Unit: inBytes, Low: 1 << 10, High: 1 << 30,
		What: "receive window of a new stream", AtBound: "the client waits (QUIC flow control)"},
	{Field: "Limits.InitialConnectionWindow", Unit: inBytes, Low: 1 << 10, High: 1 << 30,
		What: "receive window of a new connection; over TCP the size of its socket's buffers, and 1 MiB once it is used",
		AtBound: "it grows while the client is authenticated and the memory budget has room, at most to an eighth of the room " +
			"for windows; otherwise it stays"},
	{Field: "Limits.MaxStreamWindow", Key: "max_stream_window", Unit: inBytes, Low: 1 << 10, High: 1 << 30,
		What: "what the window of a stream can grow to", AtBound: "the client waits"},
	{Field: "Limits.MaxConnectionWindow", Key: "max_conn_window", Unit: inBytes, Low: 1 << 10, High: 1 << 30,
		What: "what the window of a connection can grow to", AtBound: "the client waits"},

	{Field: "Limits.ConnectionBytes", Key: "publish_conn_inflight_bytes", Reloads: true,
		Unit: inBytes, Low: 1 << 10, High: 1 << 40,
		What:    "publish bytes held for a connection, at least max_frame_bytes",
		AtBound: "its streams are not read; without pub_ingress_wait publishes without ack are dropped and counted"},
	{Field: "Limits.IngressBytes", Key: "publish_inflight_bytes", Reloads: true,
		Unit: inBytes, Low: 1 << 20, High: 1 << 40,
		Default: "64 MiB, at most a quarter of memory_budget",
		What:    "publish bytes held in all, at most half of memory_budget",
		AtBound: "as for a connection; a quarter of it is for frames above 64 KiB, another for those above 1 MiB"},
	{Field: "Quotas.Default.BytesPerSec", Key: "tenant_publish_bytes_per_sec", Reloads: true,
		Unit: inBytes, High: flx.MaxQuota,
		What:    "bytes that each tenant may publish in a second; 0 = any number",
		AtBound: "acked publishes are refused (overloaded, tenant_quota) with a time to wait; others pause their stream, or are dropped"},
	{Field: "Quotas.Default.MsgsPerSec", Key: "tenant_publish_msgs_per_sec", Reloads: true,
		Unit: "records", High: flx.MaxQuota,
		What: "records that each tenant may publish in a second; 0 = any number", AtBound: "as for bytes"},
	{Field: "Quotas.Burst", Key: "tenant_publish_burst_ms", Reloads: true,
		Unit: "ms", Low: 1, High: 3_600_000,
		What:    "how much of its rate a tenant may use at once, as time",
		AtBound: "a larger batch goes through with an overdraft of at most 5 s"},
	{Field: "Limits.Slots", Key: "pub_queue_depth", Unit: "frames", Low: 1, High: 1 << 20,
		What:    "publish frames in work for each core",
		AtBound: "further ones wait, tenants in turn by bytes; without pub_ingress_wait those without ack are dropped and counted"},
	{Field: "Limits.QueueWait", Key: "publish_queue_wait_ms", Unit: "ms", Low: 1, High: 600_000,
		What:    "how long an acked publish waits for a slot and for room at its shard",
		AtBound: "overloaded, publish_queue_full; nothing is kept"},
	{Field: "Limits.AckWait", Key: "ack_wait_timeout_ms", Reloads: true,
		Unit: "ms", Low: 1, High: 600_000,
		What: "how long an acked publish waits for its shard", AtBound: "unacknowledged: the outcome is not known"},
	{Field: "Limits.PublishWindow", Key: "publish_window", Unit: "frames", Low: 1, High: 1 << 16, Off: true,
		What: "unanswered acked publishes of a stream", AtBound: "the stream is not read"},
	{Field: "Limits.UnackedWindow", Unit: "frames", Low: 1, High: 1 << 16,
		What: "publishes without ack of a stream that wait for a slot", AtBound: "the stream is not read"},
	{Field: "Limits.AnswerTimeout", Unit: "ms", Low: 1, High: 600_000,
		What: "time in which a client must make room for its answers", AtBound: "the stream is reset"},
	{Unit: "batches", Default: "64",
		What: "batches of a producer and shard that are remembered", AtBound: "older ones: sequence_expired"},
	{Unit: "producers", Default: "4096",
		What:    "producers of a shard that are remembered",
		AtBound: "the one that was quiet longest is forgotten: unknown_producer"},

	{Field: "Limits.Requests", Key: "max_requests_per_conn_per_sec", Reloads: true,
		Unit: "requests/s", Low: 1, High: 1 << 20, Off: true,
		What:    "requests of a connection other than publishes, two seconds' worth at once",
		AtBound: "limit_exceeded, with a time to wait"},
	{Field: "Limits.Calls", Unit: "requests", Low: 2, High: 1 << 16,
		What:    "unanswered requests of a connection to clients that serve streams, and those that such a client takes at a time",
		AtBound: "the connection's requests are not read; another client gets them, or overloaded"},
	{Unit: inBytes, Default: "1 MiB",
		What: "such a request, and its reply", AtBound: "invalid_request"},
	{Unit: "min", Default: "10",
		What: "wait for the reply, where the caller sets no earlier end", AtBound: "unacknowledged: the outcome is not known"},
	{Unit: "clients", Default: "1024",
		What: "clients that serve a stream", AtBound: "limit_exceeded"},
	{Field: "Limits.Subscriptions", Key: "max_subscriptions_per_conn", Reloads: true,
		Unit: "subscriptions", Low: 1, High: 1 << 20,
		What: "subscriptions of a connection", AtBound: "limit_exceeded"},
	{Field: "Delivery.Subscriptions", Unit: "subscriptions", Low: 1, High: 1 << 20,
		What: "subscriptions of a shard", AtBound: "limit_exceeded"},
	{Field: "Limits.SubscriberQueue", Key: "subscriber_queue_capacity", Reloads: true,
		Unit: "batches", Low: 1, High: fanout.MaxCapacity,
		What: "queue of a subscriber",
		AtBound: "the stream's rule: catch_up reads the log, drop_new and drop_old drop and count, block holds publishes to the " +
			"shard back"},
	{Field: "Limits.SubscriberQueueMax", Key: "subscriber_queue_capacity_max", Reloads: true,
		Unit: "batches", Low: 1, High: fanout.MaxCapacity,
		What: "queue that a client may ask for", AtBound: "it gets this many"},
	{Field: "Delivery.MaxBlock", Key: "max_block_ms", Unit: "ms", Low: 1, High: 60_000,
		What:    "how long one stall of a subscriber with the rule block may hold back publishes",
		AtBound: "as drop_new from then on"},
	{Field: "Delivery.FrameRecords", Key: "event_batch_max_events", Unit: "records", Low: 1, High: 8192,
		What:    "records merged into one event frame while there is a backlog",
		AtBound: "what comes behind is the next frame"},
	{Field: "Delivery.FrameBytes", Key: "event_batch_max_bytes", Unit: inBytes, Low: 1 << 10, High: 1 << 20,
		What: "bytes of such a frame, at most max_frame_bytes", AtBound: "what comes behind is the next frame"},
	{Field: "Limits.ReadRecords", Key: "max_records_per_read", Reloads: true,
		Unit: "records", Low: 1, High: shard.MaxReadRecords,
		What: "records of a read without subscription", AtBound: "the rest is the next page"},
	{Unit: inBytes, Default: "4 MiB",
		What: "bytes of such a page", AtBound: "the rest is the next page"},
	{Unit: inBytes, Default: "64 MiB",
		What: "such pages in all", AtBound: "further reads wait"},
	{Field: "Delivery.RingRecords", Unit: "records", Low: 1, High: 1 << 24,
		What: "records that a shard keeps for replay", AtBound: "the oldest go"},
	{Field: "Delivery.RingBytes", Key: "replay_ring_max_bytes", Unit: inBytes, Low: 64 << 10, High: 1 << 36,
		What: "bytes that a shard keeps for replay", AtBound: "the oldest records go"},
	{Field: "Delivery.MinRecords", Unit: "records", Low: 1, High: 1 << 24,
		What:    "records that a shard keeps for replay while memory is short",
		AtBound: "they go only when rings alone exceed their half of the memory"},
	{Field: "Groups.MaxWait", Key: "group_max_wait_ms", Reloads: true,
		Unit: "ms", Low: 1, High: 3_600_000,
		What: "how long a poll of a consumer group may wait for a record", AtBound: "it is answered without records"},
	{Field: "Groups.Visibility", Key: "group_visibility_timeout_ms", Reloads: true,
		Unit: "ms", Low: 1, High: 86_400_000,
		What:    "how long a record is one consumer's, where the poll names no time; at most group_max_visibility_ms",
		AtBound: "it is handed out again, as the next attempt"},
	{Field: "Groups.MaxVisibility", Key: "group_max_visibility_ms", Reloads: true,
		Unit: "ms", Low: 1, High: 7 * 86_400_000,
		What:    "times that consumers name: of claims, extensions and delays",
		AtBound: "invalid_request; group_extend gets this much, and is told"},
	{Field: "Groups.MaxInFlight", Key: "group_max_in_flight", Reloads: true,
		Unit: "records", Low: 1, High: 1 << 20,
		What:    "records that a shard has handed out for a group and that are not settled, delayed ones included",
		AtBound: "polls are answered without records, and counted"},
	{Field: "Groups.MaxAttempts", Key: "group_max_attempts", Unit: "attempts", Low: 1, High: 1 << 16,
		What: "how often a record is handed out", AtBound: "it becomes a dead letter"},
	{Field: "Groups.DeadLetterBytes", Key: "group_dead_letter_bytes", Reloads: true,
		Unit: inBytes, Low: 1 << 20, High: 1 << 40,
		What:    "dead letters that a shard keeps for a group, with their records",
		AtBound: "further ones are handed out again at the longest delay; none is lost"},
	{Field: "Groups.MaxPerShard", Unit: "groups", Low: 1, High: 1 << 16,
		What: "consumer groups of a shard", AtBound: "limit_exceeded"},
	{Field: "Groups.MaxPerCore", Key: "group_max_per_core", Reloads: true,
		Unit: "groups", Low: 1, High: 1 << 24,
		What:    "consumer groups of all shards of a core; a group counts once for each shard that it uses",
		AtBound: "limit_exceeded for a group that is new to a shard; recovery and replication are not limited"},
	{Unit: "entries", Default: "32768",
		What: "groups times shards in one page of a stream's group list", AtBound: "the rest is the next page"},
	{Unit: "polls", Default: "16",
		What:    "polls of a core that fetch or hold records from another broker",
		AtBound: "further ones wait; after 1 s the consumer polls again"},
	{Unit: inBytes, Default: "32 KiB",
		What: "key of a publish, a cache or a counter", AtBound: "invalid_request"},
	{Unit: inBytes, Default: "4 MiB",
		What: "key of a batch from a published client, times its records", AtBound: "invalid_request"},
	{Unit: "headers", Default: strconv.Itoa(record.MaxHeaders),
		What: "headers of a record", AtBound: "invalid_request"},
	{Unit: inBytes, Default: "16 KiB",
		What: "all of them, with 3 bytes for each", AtBound: "invalid_request"},
	{Unit: "years", Default: "50",
		What: "time to live of a value in a cache", AtBound: "invalid_request"},
	{Unit: inBytes, Default: "an eighth of memory_budget",
		What:    "values of caches in memory, the same part for each core",
		AtBound: "those not used for longest are read from the log; in a cache in memory they are gone"},
	{Unit: inBytes, Default: "three eighths of memory_budget, with these values",
		What:    "keys of caches and counters, which stay in memory: about 45 bytes each, and the key",
		AtBound: "new ones are refused: overloaded"},
	{Unit: "records", Default: "1000", What: "records of one poll", AtBound: "the next poll gets the rest"},
	{Unit: "records", Default: "10000", What: "records that a consumer holds", AtBound: "invalid_request"},
	{Unit: "records", Default: "10000",
		What:    "records that one settle frame names; a dead-letter range names one",
		AtBound: "invalid_request"},
	{Unit: "ranges", Default: "32768",
		What:    "pending settle ranges beyond the first of each frame; half as many for one connection",
		AtBound: "overloaded; nothing is applied"},
	{Unit: "changes", Default: "10000",
		What:    "changes of one commit",
		AtBound: "invalid_request"},
	{Unit: inBytes, Default: "max_frame_bytes",
		What:    "records of one batch; changes of one commit, each with the entity key",
		AtBound: "invalid_request"},
	{Unit: inBytes, Default: "64 KiB",
		What:    "body of an admin request, with or without a token",
		AtBound: "413; multipart bodies get 400 and are not read"},
	{Unit: "waits", Default: "16384",
		What:    "consumers times their shards, plus waiting polls, of a connection; in all 65,536, or one per 8 KiB of memory_budget if that is more",
		AtBound: "overloaded"},
	{Unit: "responses", Default: "4",
		What:    "responses with claimed records that are read and encoded at a time",
		AtBound: "further ones wait"},
	{Unit: inBytes, Default: "16 MiB",
		What:    "auth frames above 4 KiB that are arriving, in all",
		AtBound: "further ones wait, unread"},
	{Unit: "s", Default: "60",
		What:    "how long compaction waits for a watch to take the values that there are",
		AtBound: "the watch ends with an error"},
	{Unit: "rules", Default: "10000",
		What: "rules of a tenant, and as many groupings and bars", AtBound: "limit_exceeded"},
	{Unit: "bars", Default: "1000",
		What: "local bars of a broker, each with a subject of at most 1024 bytes", AtBound: "limit_exceeded"},
	{Unit: "keys", Default: "1000", What: "API keys of a tenant", AtBound: "limit_exceeded"},
	{Unit: "issuers", Default: "16", What: "identity providers of a tenant", AtBound: "limit_exceeded"},
	{Unit: "logins", Default: "4096",
		What: "logins of a principal, among 262,144 of its tenant", AtBound: "a new one ends another; limit_exceeded"},
	{Unit: "tokens", Default: "1024", What: "new tokens that wait to be verified", AtBound: "overloaded"},
	{Unit: inBytes, Default: "16 GiB", What: "audit trail, of 30 days at most", AtBound: "the oldest events go"},
	{Unit: "streams", Default: "1024",
		What: "streams and caches made by first use", AtBound: "limit_exceeded"},
	{Field: "Limits.LogLines", Unit: "lines/min", Low: 1, High: 1 << 20,
		What: "log lines about each thing that clients do wrong", AtBound: "further ones are counted, and told as one"},
	{Unit: "tenants", Default: "100",
		What: "tenants with a name in the metrics", AtBound: "the others are told together, as _overflow"},
	{Unit: "connections", Default: "64",
		What:    "admin connections",
		AtBound: "the oldest is closed that has shown no valid token, or else that is idle"},
}

// AllLimits returns the table of limits, in the order in which a client meets them.
func AllLimits() []Limit { return slices.Clone(allLimits) }

// defaults are the values of the fields that have one of their own.
var defaults = Config{
	DevShards:     1,
	Cluster:       Cluster{StaleMax: 12 * time.Hour, CopyRate: 256 << 20},
	DrainTimeout:  25 * time.Second,
	SessionMaxAge: 12 * time.Hour,
	TokenLife:     auth.TokenLifetime,
	DrainLinger:   100 * time.Millisecond,
	Log:           Log{SyncInterval: 250 * time.Millisecond},
	Limits:        Limits{}.WithDefaults(),
	Delivery:      Delivery{}.WithDefaults(),
	Groups:        GroupLimits{}.WithDefaults(),
	Quotas:        QuotaConfig{Burst: time.Second},
}

// units are those of fields that are a time.Duration.
var units = map[string]time.Duration{"us": time.Microsecond, "ms": time.Millisecond, "s": time.Second}

// value is the field of c that l bounds.
func (l Limit) value(c *Config) reflect.Value { return c.field(l.Field) }

// field returns the field at a path such as Limits.QueueWait.
func (c *Config) field(path string) reflect.Value {
	v := reflect.ValueOf(c).Elem()
	for name := range strings.SplitSeq(path, ".") {
		v = v.FieldByName(name)
	}
	return v
}

// scale is what one unit of l is in its field.
func (l Limit) scale() int64 { return max(int64(units[l.Unit]), 1) }

// settle reports a value of c that is out of bounds, and sets one that is zero to its default.
func (l Limit) settle(c *Config) error {
	v := l.value(c)
	switch n := v.Int(); {
	case n == 0:
		if l.Default == "" {
			v.Set(l.value(&defaults))
		}
	case l.Off && n == -1:
	case n < l.Low*l.scale() || n > l.High*l.scale():
		name, given := l.Field, fmt.Sprint(v) // a time.Duration with its unit
		if l.Key != "" {
			name += " [" + l.Key + "]"
		}
		if l.Unit == inBytes {
			given = formatSize(n)
		}
		return fmt.Errorf("%s is %s; give %s", name, given, l.Bounds())
	}
	return nil
}

// Set reads a setting into the field of c. The error says what to give instead.
func (l Limit) Set(c *Config, text string) error {
	parse := func(text string) (int64, error) { return strconv.ParseInt(text, 10, 64) }
	if l.Unit == inBytes {
		parse = ParseSize
	}
	n, err := parse(text)
	switch {
	case err == nil && n == 0 && l.Off:
		l.value(c).SetInt(-1)
	case err != nil || n < l.Low || n > l.High:
		return fmt.Errorf("give %s", l.Bounds())
	default:
		l.value(c).SetInt(n * l.scale())
	}
	return nil
}

// Bounds says what may be set.
func (l Limit) Bounds() string {
	text := ""
	switch {
	case l.Field == "":
		return "fixed"
	case l.Unit == inBytes:
		text = formatSize(l.Low) + " to " + formatSize(l.High)
	case units[l.Unit] > 0:
		text = fmt.Sprintf("%d to %d %s", l.Low, l.High, l.Unit)
	default:
		text = fmt.Sprintf("%d to %d", l.Low, l.High)
	}
	if l.Off {
		text += ", 0 = off"
	}
	return text
}

// DefaultText is the default as one would set it, or in words.
func (l Limit) DefaultText() string {
	if l.Default != "" {
		return l.Default
	}
	return l.Text(&defaults)
}

// Text is the value that c has, as one would set it.
func (l Limit) Text(c *Config) string {
	n := max(l.value(c).Int(), 0) / l.scale()
	if l.Unit == inBytes {
		return formatSize(n)
	}
	return strconv.FormatInt(n, 10)
}
